"""Decodes the files attached to a conversation, and extracts the text of PDFs and text files.

A file is always in the request itself: no URL is ever fetched.
"""

from __future__ import annotations

import binascii
import codecs
import io
import re
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote_to_bytes

import trio

from meshd.api.attachments.blocks import Attachment
from meshd.api.attachments.notes import Notes
from meshd.api.attachments.pdf_reader import PdfText, is_pdf
from meshd.errors import CallerError, UnsupportedParameter
from meshd.inference.images import MAX_FILE_BYTES

ReadPdf = Callable[[bytes], Awaitable[PdfText]]

# This matches the prefix of a base64 data URL. Some apps add the prefix twice.
_DATA_URL: Final = re.compile(r"(?:\s{0,80}data:[^,]{0,200}base64 ?,){1,2}", re.IGNORECASE)
_TEXT_URL: Final = re.compile(r"data:text/[^,]{0,200},", re.IGNORECASE)
_URL: Final = re.compile(r"[A-Za-z][\w+.-]{0,20}:")
# Base64 is decoded in chunks of this size, each of which holds the GIL for about a millisecond.
_DECODE_CHUNK_CHARS: Final = 256 << 10
# This table translates URL-safe base64 to standard base64.
_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")


async def document_text(document: Attachment, notes: Notes, read_pdf: ReadPdf) -> str:
    """Return the text of a PDF or a text file, or a placeholder note if it is unreadable.

    Raises CallerError, and propagates other errors from ``read_pdf``.
    """
    try:
        data = await trio.to_thread.run_sync(file_bytes, document.data, "file")
        if not is_pdf(data):
            return await trio.to_thread.run_sync(_plain_text, data)
        read = await read_pdf(data)
    except CallerError as error:
        return notes.for_kind(document.kind, document.param, error.message)
    text = "\n\n".join(read.pages)
    if len(read.pages) < read.total_pages:
        notes.name(f"content.{document.kind}.pages")
        text += f"\n\n[pages {len(read.pages) + 1} to {read.total_pages} left out: the PDF is too long]"
    return text


def _plain_text(data: bytes) -> str:
    """Decode a text file. Raises UnsupportedParameter for a binary file.

    Besides UTF-8, this accepts the encodings that Windows uses: UTF-16 with a byte order mark, and cp1252.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16", "replace")
    if b"\0" in data:
        raise UnsupportedParameter("only text, PDFs and images can be read")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError:
        return data.decode("cp1252", "replace")


def file_bytes(text: str, what: str) -> bytes:
    """Decode a ``data:`` URL or bare base64. Raises CallerError, whose message refers to the file as ``what``."""
    header = _DATA_URL.match(text)
    if header is None and (plain := _TEXT_URL.match(text)):
        return unquote_to_bytes(text[plain.end() :])
    if not text or (header is None and _URL.match(text)):
        raise UnsupportedParameter(
            f"send the {what} itself, in base64 or as a data: URL; a node fetches no URL or file"
        )
    file = io.BytesIO()
    rest = b""
    try:
        for at in range(header.end() if header else 0, len(text), _DECODE_CHUNK_CHARS):
            rest = unquote_to_bytes(rest + text[at : at + _DECODE_CHUNK_CHARS].encode("ascii"))
            rest = rest.translate(_URL_SAFE, b" \t\r\n=")
            # Leave at least two characters for the next chunk, because they may start an escape such as %2B.
            whole = max(len(rest) - 2, 0) // 4 * 4
            file.write(binascii.a2b_base64(rest[:whole], strict_mode=True))
            rest = rest[whole:]
        file.write(binascii.a2b_base64(rest + b"=" * (-len(rest) % 4), strict_mode=True))
    except ValueError:
        raise CallerError(f"the {what} is not in base64, or is cut off") from None
    if file.tell() > MAX_FILE_BYTES:
        raise CallerError(f"the {what} has {file.tell() >> 20} MB, and at most {MAX_FILE_BYTES >> 20} MB are allowed")
    return file.getvalue()
