"""The process that reads a PDF: the body of ``POST /pdf`` is its input, and the answer its output.

A file is untrusted, so this process does nothing else, has little memory, and is killed if it takes too long.
"""

from __future__ import annotations

import io
import json
import logging
import sys
import unicodedata
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from meshd import system
from meshd.errors import CallerError

if TYPE_CHECKING:
    from pypdf import PageObject, PdfReader

REFUSED: Final = 3  # the exit status when the output says what is wrong with the request
MAX_CHARS: Final = 2_000_000
_MEMORY_BYTES: Final = 512 << 20
_NICE: Final = 5  # running answers come first
# Typesetters join letters such as "fi" into one sign, which a model would read as a rare token.
_PLAIN: Final = {code: unicodedata.normalize("NFKC", chr(code)) for code in range(0xFB00, 0xFB07)} | {0: ""}


class _Asked(msgspec.Struct):
    data: bytes
    max_chars: Annotated[int, msgspec.Meta(ge=1, le=MAX_CHARS)] = MAX_CHARS


def read_untrusted(body: bytes) -> dict[str, Any]:
    """The text of each page until ``max_chars`` is reached, and the number of all pages. Raises CallerError."""
    from pypdf import PdfReader  # noqa: PLC0415 - not for the daemon

    try:
        asked = msgspec.json.decode(body, type=_Asked)
    except (ValueError, RecursionError) as error:
        raise CallerError(f'the body must be {{"data": the PDF in base64}}: {error}') from None
    if b"%PDF-" not in asked.data[:1024]:
        raise CallerError("the file is no PDF")
    try:
        pages, total = _pages(PdfReader(io.BytesIO(asked.data)), asked.max_chars)
    except CallerError:
        raise
    except MemoryError:
        raise CallerError("the PDF takes too much memory to read") from None
    except Exception as error:  # noqa: BLE001 - a damaged file raises errors of any kind
        raise CallerError(f"the PDF is cut off or damaged: {str(error)[:200]}") from None
    if not any(pages):
        raise CallerError("the PDF has no text, as with a scan: run text recognition (OCR) on it, or send pictures")
    return {"pages": pages, "total_pages": total}


def _pages(reader: PdfReader, max_chars: int) -> tuple[list[str], int]:
    if reader.is_encrypted and not reader.decrypt(""):  # files that only forbid changes open without a password
        raise CallerError("the PDF needs a password: save a copy without one")
    pages, left = [], max_chars
    for page in reader.pages:
        text = "\n".join([page.extract_text().strip(), *_filled_in(page)])
        text = text.translate(_PLAIN).encode(errors="replace").decode().strip()
        pages.append(text[:MAX_CHARS])
        if (left := left - len(text)) <= 0:
            break
    return pages, len(reader.pages)


def _filled_in(page: PageObject) -> list[str]:
    """A line for each field of a form that has a value. Those are no part of the page's text."""
    lines = []
    for annotation in page.annotations or ():
        if isinstance(widget := annotation.get_object(), dict) and widget.get("/Subtype") == "/Widget":
            field: Any = widget if "/T" in widget or "/Parent" not in widget else widget["/Parent"]
            known = {
                key: field[key] for key in ("/TU", "/T", "/V") if key in field
            }  # `get` would not follow references
            values = value if isinstance(value := known.get("/V"), list) else [value]
            if chosen := [
                each.removeprefix("/") for each in values if isinstance(each, str) and each not in ("", "/Off")
            ]:
                lines.append(f"{known.get('/TU') or known.get('/T', '')}: {', '.join(chosen)}")
    return list(dict.fromkeys(lines))  # each button of a group has the group's value


def main() -> int:
    """Return the exit status."""
    logging.disable()  # pypdf warns of every flaw that it steps over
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
