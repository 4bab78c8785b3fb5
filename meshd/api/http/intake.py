"""Admission of JSON bodies to the event loop, which also carries every running answer's tokens.

`fields` bounds what one body can cost. This module bounds what they cost together. Large bodies are read one at a time, with a
pause before each in which tokens flow, and tenants take turns. What a body occupies once it is parsed counts against a budget.
A thread would not help: the parser holds the interpreter's lock. So the megabytes of a photo go round the parser, a piece at
a time.
"""

from __future__ import annotations

import json
import math
import re
import secrets
import string
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final
from weakref import WeakValueDictionary

import trio

from meshd.api.fields import ESCAPED_MARK, Fields, parsed_bytes, read_json, well_formed
from meshd.api.http.budget import Budget
from meshd.api.http.message import Request
from meshd.errors import CallerError
from meshd.vocabulary import MB

ALL_PARSED_BYTES: Final = 256 * MB
_SMALL_BYTES: Final = 8 * 1024  # read in under a millisecond, whatever they hold
_PAUSE_S_PER_MB: Final = 0.1
_USUAL_PAUSE_S: Final = 0.05
_LONGEST_PAUSE_S: Final = 1.0
_PIECE_BYTES: Final = 256 * 1024  # looked at in under a millisecond
_BASE64: Final = f"{string.ascii_letters}{string.digits}+/=-_\\".encode()  # JSON may escape its line breaks, / and +
_AFTER_ESCAPES: Final = re.compile(rb"[^\\]{6}")  # no escape reaches beyond so many other characters
_EDGE_BYTES: Final = 128  # at each end of a piece, in which such a place is looked for


class Intake:
    """Limits how many request bodies a node parses and holds at a time."""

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
                rest, _ = await _without_base64(request.body, b"")
                memory = parsed_bytes(rest) + 2 * (size - len(rest))
                await trio.sleep(pause_s)
            finally:
                self._released_at = trio.current_time()
        with self._parsed.share(request.tenant, memory):
            yield


async def read_body(body: bytes) -> Fields:
    """Parse a JSON body that may hold pictures in base64. Raises CallerError."""
    word = f"base64{secrets.token_hex(8)}"
    rest, runs = await _without_base64(body, word.encode())
    fields, texts = read_json(rest), []
    if not runs:
        return fields
    for run in runs:
        try:
            text = json.loads(b'"%b"' % bytes(run))
        except json.JSONDecodeError as error:
            raise CallerError(f"the body is not JSON: {error.msg} in a long string") from None
        texts.append(text if text.isascii() else well_formed(text))
        await trio.lowlevel.checkpoint()

    def restored(value: Any) -> Any:
        if isinstance(value, str) and word in value:
            first, *others = value.split(word)
            return "".join([first, *(part for other in others for part in (texts[int(other[:8])], other[8:]))])
        if isinstance(value, dict):
            return {restored(key): restored(item) for key, item in value.items()}
        return list(map(restored, value)) if isinstance(value, list) else value

    return Fields(restored(fields.document))


async def _without_base64(body: bytes, word: bytes) -> tuple[bytes, list[memoryview]]:
    """Cut long pieces of base64 out of a JSON body, and return the shortened body and the pieces.

    Each piece is replaced by ``word`` and its index in eight digits.

    In valid JSON such a piece lies within one string. Anywhere else, the word is as wrong as the piece.
    """
    if len(body) <= 2 * _PIECE_BYTES or b"\0" in body[:4]:  # the second is UTF-16 or UTF-32
        return body, []
    rest, runs, view = [], list[memoryview](), memoryview(body)
    for at in range(0, len(body), _PIECE_BYTES):
        piece = body[at : at + _PIECE_BYTES]
        if len(piece) == _PIECE_BYTES and not piece.translate(None, _BASE64) and not ESCAPED_MARK.search(piece):
            first = _AFTER_ESCAPES.search(piece, 0, _EDGE_BYTES)
            last = _AFTER_ESCAPES.search(piece, _PIECE_BYTES - _EDGE_BYTES)
            if first and last:
                piece = b"%b%b%08d%b" % (piece[: first.end()], word, len(runs), piece[last.end() :])
                runs.append(view[at + first.end() : at + last.end()])
        rest.append(piece)
        await trio.lowlevel.checkpoint()
    return b"".join(rest), runs
