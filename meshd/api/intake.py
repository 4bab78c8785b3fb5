"""Admission of JSON bodies to the event loop, which also carries every running answer's tokens.

`fields` bounds what one body can cost. This module bounds what they cost together. Large bodies are read one at a time, with a
pause before each in which tokens flow, and tenants take turns. What a body occupies once it is parsed counts against a budget.
A thread would not help: the parser holds the interpreter's lock.
"""

from __future__ import annotations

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
_LONGEST_PAUSE_S: Final = 0.05


class Intake:
    """One node's gate for bodies."""

    def __init__(self) -> None:
        self._parsed = Budget(ALL_PARSED_BYTES, "memory for requests")
        self._turn = trio.Lock()
        self._lines = WeakValueDictionary[str, trio.Lock]()  # only the first of each tenant waits for the turn

    @asynccontextmanager
    async def admitted(self, request: Request) -> AsyncIterator[None]:
        """Wait until the body may be parsed, and count its memory meanwhile. Raises CallerError, Busy."""
        size = len(request.body)
        if size <= _SMALL_BYTES:
            yield
            return
        line = self._lines.setdefault(request.tenant, trio.Lock())
        async with line, self._turn:  # the next one's pause begins when this task yields again
            await trio.sleep(min(size / MB * _PAUSE_S_PER_MB, _LONGEST_PAUSE_S))
        with self._parsed.share(request.tenant, parsed_bytes(request.body)):
            yield
