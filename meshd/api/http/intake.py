"""Throttles JSON parsing, which shares the event loop with all token streams.

`fields` limits the cost of one body, and this module limits the total. Large bodies are parsed one at a time, with
tenants taking turns and a pause before each body so that tokens can be sent. Parsed bodies count against a memory
budget. A thread would not help, because the parser holds the GIL, so large base64 data such as a photo is extracted and
processed in chunks.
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

from meshd.api.fields import ESCAPED_PUNCTUATION, Fields, parsed_bytes, read_json, well_formed
from meshd.api.http.budget import MemoryBudget
from meshd.api.http.message import Request
from meshd.errors import CallerError
from meshd.vocabulary import MB

# All parsed request bodies together may use this much memory.
PARSED_BUDGET_BYTES: Final = 256 * MB
_SMALL_BYTES: Final = 8 * 1024  # Bodies up to this size parse in under a millisecond, so they are not throttled.
# The server pauses for this long per megabyte before it parses a large body, so that token streams keep flowing.
_PAUSE_S_PER_MB: Final = 0.1
_MAX_SIZE_BASED_PAUSE_S: Final = 0.05
_MAX_LOAD_BASED_PAUSE_S: Final = 1.0
# Bodies are scanned for base64 data in chunks of this size, each of which takes under a millisecond.
_PIECE_BYTES: Final = 256 * 1024
# These characters can occur in base64 data. The backslash is included, because JSON may escape line breaks, / and +.
_BASE64: Final = f"{string.ascii_letters}{string.digits}+/=-_\\".encode()
# After six characters without a backslash, a string can be split without breaking a JSON escape.
_AFTER_ESCAPES: Final = re.compile(rb"[^\\]{6}")
_EDGE_BYTES: Final = 128  # This many bytes at each end of a chunk are searched for a safe split point.


class Intake:
    """Limits how many request bodies a node parses and holds at a time."""

    def __init__(self) -> None:
        self._parsed = MemoryBudget(PARSED_BUDGET_BYTES, "memory for requests")
        self._turn = trio.Lock()
        self._released_at = -math.inf
        # These per-tenant locks let only one request of each tenant queue for the shared lock.
        self._lines = WeakValueDictionary[str, trio.Lock]()

    @asynccontextmanager
    async def admitted(self, request: Request) -> AsyncIterator[None]:
        """Wait until the body may be parsed, and reserve its memory until the context exits. Raises CallerError, Busy."""
        size = len(request.body)
        if size <= _SMALL_BYTES:
            yield
            return
        line, came = self._lines.setdefault(request.tenant, trio.Lock()), trio.current_time()
        pause_s = min(size / MB * _PAUSE_S_PER_MB, _MAX_SIZE_BASED_PAUSE_S)
        async with line, self._turn:
            # Pause for as long as the previous body blocked the event loop. This gives token streams more time on slow
            # devices.
            busy_s = trio.current_time() - self._released_at if self._released_at > came else 0.0
            await trio.sleep(min(busy_s, _MAX_LOAD_BASED_PAUSE_S))
            try:
                rest, _ = await _without_base64(request.body, b"")
                memory = parsed_bytes(rest) + 2 * (size - len(rest))
                await trio.sleep(pause_s)
            finally:
                self._released_at = trio.current_time()
        with self._parsed.share(request.tenant, memory):
            yield


async def read_body(body: bytes) -> Fields:
    """Parse a JSON body that may contain large base64 images. Raises CallerError."""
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
    """Extract long base64 runs from a JSON body, and return the shortened body and the runs.

    Each run is replaced by the placeholder ``word`` and an eight-digit index. In valid JSON, a run is always inside a
    string. Outside a string, the placeholder is invalid JSON too.
    """
    if len(body) <= 2 * _PIECE_BYTES or b"\0" in body[:4]:  # A zero byte near the start indicates UTF-16 or UTF-32.
        return body, []
    rest, runs, view = [], list[memoryview](), memoryview(body)
    for at in range(0, len(body), _PIECE_BYTES):
        piece = body[at : at + _PIECE_BYTES]
        if len(piece) == _PIECE_BYTES and not piece.translate(None, _BASE64) and not ESCAPED_PUNCTUATION.search(piece):
            first = _AFTER_ESCAPES.search(piece, 0, _EDGE_BYTES)
            last = _AFTER_ESCAPES.search(piece, _PIECE_BYTES - _EDGE_BYTES)
            if first and last:
                piece = b"%b%b%08d%b" % (piece[: first.end()], word, len(runs), piece[last.end() :])
                runs.append(view[at + first.end() : at + last.end()])
        rest.append(piece)
        await trio.lowlevel.checkpoint()
    return b"".join(rest), runs
