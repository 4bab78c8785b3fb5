"""The subprocess that extracts a PDF's text. It reads the body of ``POST /pdf`` and writes the response body.

PDFs are untrusted, so this process does nothing else, has a memory limit, and is killed if it takes too long.
"""

from __future__ import annotations

import json
import sys
from contextlib import closing
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from meshd import system
from meshd.errors import CallerError

if TYPE_CHECKING:
    from meshd.api.attachments.pdf_pages import Page

FAILED: Final = 1  # Python exits with this status after an uncaught exception.
REFUSED: Final = 3  # This exit status means that the request is invalid and stdout has the reason.
# Text extraction stops once it has produced this many characters.
MAX_CHARS: Final = 2_000_000
# This is the memory limit of the PDF reader process.
_MEMORY_BYTES: Final = 512 << 20
_NICE: Final = 5  # The reader lowers its CPU priority by this much, so that inference takes precedence.
# A PDF is rejected if more than this fraction of its glyphs has no Unicode mapping. Formulas and bullets stay far below
# this.
_MAX_UNMAPPED_FRACTION: Final = 0.3
_OCR_HINT: Final = "run text recognition (OCR) on it, or send images"


class PdfText(msgspec.Struct):
    """The PDF reader's output: the text of each page that it read, and the total number of pages."""

    pages: list[str]
    total_pages: int


class PdfRequest(msgspec.Struct):
    """The PDF reader's input: a file's bytes, and the number of characters at which to stop."""

    data: bytes
    max_chars: Annotated[int, msgspec.Meta(ge=1, le=MAX_CHARS)] = MAX_CHARS


def is_pdf(data: bytes) -> bool:
    """Whether the data has a PDF's header near its start. Viewers allow some bytes before the header."""
    return b"%PDF-" in data[:1024]


def read_untrusted(body: bytes) -> dict[str, Any]:
    """Extract page texts up to ``max_chars``, and return them in the shape of a `PdfText`. Raises CallerError."""
    try:
        asked = msgspec.json.decode(body, type=PdfRequest)
    except (ValueError, RecursionError) as error:
        raise CallerError(f'the body must be {{"data": the PDF in base64}}: {error}') from None
    if not is_pdf(asked.data):
        raise CallerError("the file is not a PDF")
    try:
        pages, total = _pages(asked)
    except MemoryError:
        raise CallerError("the PDF takes too much memory to read") from None
    except (ValueError, OverflowError):  # For example, a glyph's coordinate may be NaN.
        raise CallerError("the PDF is cut off or damaged") from None
    if not any(page.text for page in pages):
        raise CallerError(f"the PDF has no text, as with a scan: {_OCR_HINT}")
    if sum(page.unknown for page in pages) > _MAX_UNMAPPED_FRACTION * sum(page.glyphs for page in pages):
        raise CallerError(f"the PDF's fonts have no character mapping, so it has no text, as with a scan: {_OCR_HINT}")
    return {"pages": [page.text[:MAX_CHARS] for page in pages], "total_pages": total}


def _pages(asked: PdfRequest) -> tuple[list[Page], int]:
    try:
        from meshd.api.attachments.pdf_pages import Document  # noqa: PLC0415 - The daemon must not load PDFium.
    except ImportError:  # A few platforms have no pypdfium2 wheel.
        raise CallerError("this device cannot read PDFs without PDFium: pip install pypdfium2") from None
    pages = []
    chars_left = asked.max_chars
    with closing(Document(asked.data)) as document:
        for index in range(len(document)):
            pages.append(document.page(index))
            chars_left -= len(pages[-1].text)
            if chars_left <= 0:
                break
        return pages, len(document)


def main() -> int:
    """Read one PDF request from stdin, write the response to stdout, and return the exit status."""
    system.lower_priority(_NICE)
    system.limit_memory(_MEMORY_BYTES)
    try:
        answer, status = json.dumps(read_untrusted(sys.stdin.buffer.read()), ensure_ascii=False), 0
    except CallerError as error:
        answer, status = error.message, REFUSED
    sys.stdout.buffer.write(answer.encode(errors="replace"))
    return status


if __name__ == "__main__":
    sys.exit(main())
