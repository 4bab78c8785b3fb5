"""Extracts the text of PDFs, for ``POST /pdf`` and for chats.

The daemon never parses a PDF itself. It runs `pdf_reader` in a subprocess.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import Final

import msgspec
import trio

from meshd.api.attachments import pdf_reader
from meshd.api.attachments.pdf_reader import PdfRequest, PdfText
from meshd.api.http.budget import OWNER
from meshd.errors import CallerError, NotReady
from meshd.fair_queue import FairQueue
from meshd.memory_ledger import MemoryNeed
from meshd.system.jobs import run_job
from meshd.system.python import module_command
from meshd.vocabulary import DEFAULT_SESSIONS, MB

# This is the time limit for extracting the text of one PDF.
READ_TIMEOUT_S: Final = 60.0
# A guest gets half of the queue, which is a place for each of a model's running requests.
_MAX_QUEUED_PDFS: Final = 2 * DEFAULT_SESSIONS
_MAX_CACHE_BYTES: Final = 16 * MB
_MAX_CACHED_FILES: Final = 256
# The reader usually takes this much memory, and this many times the size of its input.
_READER_BYTES: Final = 48 * MB
_READER_COPIES: Final = 3

_Outcome = tuple[int, bytes]  # The tuple holds the PDF reader's exit status and output.


class PdfService:
    """Extracts the text of PDFs, one file at a time.

    Chat clients resend their files with every turn, so recent results and rejections are cached.
    """

    def __init__(self) -> None:
        self._queue = FairQueue(_MAX_QUEUED_PDFS, "PDFs", owner=OWNER)
        self._kept: OrderedDict[tuple[str, bytes], _Outcome] = OrderedDict()  # The cache is in LRU order.

    async def answer(self, tenant: str, body: bytes, limit_s: float) -> bytes:
        """Run the PDF reader on a `PdfRequest` in JSON, and return its output. Raises CallerError, Busy, NotReady."""
        async with self._queue.turn(tenant):
            return _output(await _run_reader(body, limit_s))

    async def text(self, tenant: str, max_chars: int, data: bytes) -> PdfText:
        """Return the text of a PDF attached to a chat, page by page until ``max_chars`` is reached.

        Raises CallerError, Busy, NotReady.
        """
        request = PdfRequest(data, min(max_chars, pdf_reader.MAX_CHARS))
        body = await trio.to_thread.run_sync(msgspec.json.encode, request)
        digest = await trio.to_thread.run_sync(hashlib.sha256, body)
        key = tenant, digest.digest()
        outcome = self._kept.get(key)
        if outcome is None:
            async with self._queue.turn(tenant):
                outcome = self._kept.get(key) or await _run_reader(body, READ_TIMEOUT_S)
        self._keep(key, outcome)
        return msgspec.json.decode(_output(outcome), type=PdfText)

    def _keep(self, key: tuple[str, bytes], outcome: _Outcome) -> None:
        self._kept[key] = outcome
        self._kept.move_to_end(key)
        while (
            len(self._kept) > _MAX_CACHED_FILES
            or sum(len(output) for _, output in self._kept.values()) > _MAX_CACHE_BYTES
        ):
            self._kept.popitem(last=False)


def _output(outcome: _Outcome) -> bytes:
    status, output = outcome
    if status == pdf_reader.REFUSED:
        raise CallerError(output.decode(errors="replace"))
    return output


async def _run_reader(body: bytes, limit_s: float) -> _Outcome:
    """Run the PDF reader subprocess, and return its exit status and output. Transient failures raise an error."""
    command = module_command(pdf_reader.__name__)
    need = MemoryNeed("the PDF", _READER_BYTES + _READER_COPIES * len(body))
    try:
        done = await run_job(command, stdin=body, limit_s=limit_s, need=need)
    except trio.TooSlowError:
        raise CallerError(f"the PDF takes more than {limit_s:g} s to read: send fewer pages") from None
    except OSError as error:
        raise NotReady(f"the PDF reader cannot be started: {error.strerror or error}") from None
    if done.status == pdf_reader.FAILED:
        raise NotReady(f"the PDF reader has failed: {done.last_words[:200]}")
    if done.status not in (0, pdf_reader.REFUSED):  # PDFium aborts the process when it runs out of memory.
        raise CallerError(f"the PDF is damaged or takes too much memory to read (status {done.status})")
    return done.status, done.output
