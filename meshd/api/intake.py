"""Admission of JSON bodies to the event loop, which also carries every running answer's tokens.

`fields` bounds what one body can cost. This module bounds what they cost together. Large bodies are read one at a time, with a
pause before each in which tokens flow, and tenants take turns. What a body occupies once it is parsed counts against a budget.
A thread would not help: the parser holds the interpreter's lock.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

import trio

from meshd.api.budget import Budget
from meshd.api.fields import parsed_bytes
from meshd.api.message import Request
from meshd.vocabulary import MB

ALL_PARSED_BYTES: Final = 256 * MB
_SMALL_BYTES: Final = 8 * 1024  # read in under a millisecond, whatever they hold
_PAUSE_S_PER_MB: Final = 0.1
_USUAL_PAUSE_S: Final = 0.05
_LONGEST_PAUSE_S: Final = 1.0


class Intake:
    """One node's gate for bodies."""

    def __init__(self) -> None:
        self._parsed = Budget(ALL_PARSED_BYTES, "memory for requests")
        self._turn = trio.Lock()
        self._released_at = -math.inf
        self._lines = WeakValueDictionary[str, trio.Lock]()  # only the first of each tenant waits for the turn

    @asynccontextmanager
    async def admitted(self, request: Request) -> AsyncIterator[None]:
        """Wait until the body may be parsed, and count its memory meanwhile. Raises CallerError, Busy."""
        size = len(request.body)
        if size <= _SMALL_BYTES:
            yield
            return
        line, came = self._lines.setdefault(request.tenant, trio.Lock()), trio.current_time()
        pause_s = min(size / MB * _PAUSE_S_PER_MB, _USUAL_PAUSE_S)
        async with line, self._turn:
            # This task resumes when the one before it yields again. On a slow device that is late, and tokens need longer too.
            busy_s = trio.current_time() - self._released_at if self._released_at > came else 0.0
            await trio.sleep(min(busy_s, _LONGEST_PAUSE_S))
            try:
                memory = parsed_bytes(request.body)
                await trio.sleep(pause_s)
            finally:
                self._released_at = trio.current_time()
        with self._parsed.share(request.tenant, memory):
            yield
