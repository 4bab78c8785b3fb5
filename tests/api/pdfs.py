"""Small PDFs."""

import io

from pypdf import PdfWriter
from pypdf.generic import ContentStream, DictionaryObject, NameObject, TextStringObject


def pdf(*pages: str, password: str | None = None) -> bytes:
    """A page of Helvetica for each text. An empty ``password`` encrypts the file, but lets everybody open it."""
    writer = PdfWriter()
    font = _named(Type="/Font", Subtype="/Type1", BaseFont="/Helvetica")
    for text in pages:
        page, content = writer.add_blank_page(595, 842), ContentStream(None, None)
        page[NameObject("/Resources")] = _named(Font=_named(F1=font))
        lines = "".join(f"({line}) Tj T* " for line in text.splitlines())
        content.set_data(f"BT /F1 12 Tf 14 TL 50 800 Td {lines}ET".encode("latin-1"))
        page.replace_contents(content)
    if password is not None:
        writer.encrypt(password, "owner", algorithm="AES-256-R5")
    writer.write(out := io.BytesIO())
    return out.getvalue()


def form(text: str, **fields: str) -> bytes:
    """A page with filled-in fields. A value with a slash is that of a box to tick."""
    writer = PdfWriter(clone_from=io.BytesIO(pdf(text)))
    for name, value in fields.items():
        kind = NameObject if value.startswith("/") else TextStringObject
        widget = _named(Subtype="/Widget")
        widget |= {NameObject("/T"): TextStringObject(name), NameObject("/V"): kind(value)}
        writer.add_annotation(0, widget)
    writer.write(out := io.BytesIO())
    return out.getvalue()


def _named(**entries: object) -> DictionaryObject:
    return DictionaryObject(
        {
            NameObject(f"/{key}"): NameObject(value) if isinstance(value, str) else value
            for key, value in entries.items()
        }
    )
