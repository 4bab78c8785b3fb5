"""Small PDFs."""

import io

from pypdf import PdfWriter
from pypdf.generic import (
    ArrayObject,
    ContentStream,
    DictionaryObject,
    NameObject,
    NumberObject,
    RectangleObject,
    TextStringObject,
)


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


def drawn(*texts: tuple[float, float, str | tuple[str, ...]], boxes=(), mapped: bool = True) -> bytes:
    """A page with texts at their places, each glyph 6 points wide and drawn from the left. A tuple lists the text of each glyph.
    ``boxes`` are annotations. The font says what its glyphs mean only if it is ``mapped``."""
    codes = {glyph: code for code, glyph in enumerate(dict.fromkeys(g for *_, text in texts for g in text), 1)}
    pairs = "".join(f"<{code:04x}> <{glyph.encode('utf-16-be').hex()}>\n" for glyph, code in codes.items())
    ranges = "1 begincodespacerange <0000> <ffff> endcodespacerange"
    writer = PdfWriter()
    inner = _named(Type="/Font", Subtype="/CIDFontType2", BaseFont="/Helvetica", DW=NumberObject(500))
    font = _named(
        Type="/Font",
        Subtype="/Type0",
        BaseFont="/Helvetica",
        Encoding="/Identity-H",
        DescendantFonts=ArrayObject([inner]),
    )
    if mapped:
        font[NameObject("/ToUnicode")] = writer._add_object(
            _stream(f"{ranges} {len(codes)} beginbfchar\n{pairs}endbfchar")
        )
    page = writer.add_blank_page(595, 842)
    page[NameObject("/Resources")] = _named(Font=_named(F1=font))
    shown = (f"BT /F1 12 Tf {x} {y} Td <{''.join(f'{codes[g]:04x}' for g in text)}> Tj ET" for x, y, text in texts)
    page.replace_contents(_stream("\n".join(shown)))
    for annotation in boxes:
        if "/AP" in annotation:  # a stream must be an object of its own
            annotation["/AP"][NameObject("/N")] = writer._add_object(annotation["/AP"]["/N"])
        writer.add_annotation(0, annotation)
    writer.write(out := io.BytesIO())
    return out.getvalue()


def box(kind: str, x: float, y: float, **texts: str) -> DictionaryObject:
    """An annotation of one line that begins at this place."""
    entries = {key: TextStringObject(text) for key, text in texts.items()}
    return _named(Subtype=f"/{kind}", Rect=RectangleObject((x, y - 4, x + 100, y + 14)), **entries)


def stamp(x: float, y: float, text: str) -> DictionaryObject:
    """An annotation that only draws its text."""
    drawing = _stream(f"BT /F2 12 Tf 0 4 Td ({text}) Tj ET")
    font = _named(Type="/Font", Subtype="/Type1", BaseFont="/Helvetica")
    drawing.update(
        _named(Subtype="/Form", BBox=RectangleObject((0, 0, 100, 18)), Resources=_named(Font=_named(F2=font)))
    )
    return DictionaryObject(box("Stamp", x, y) | _named(AP=_named(N=drawing)))


def _stream(text: str) -> ContentStream:
    stream = ContentStream(None, None)
    stream.set_data(text.encode())
    return stream


def _named(**entries: object) -> DictionaryObject:
    return DictionaryObject(
        {NameObject(f"/{key}"): NameObject(value) if type(value) is str else value for key, value in entries.items()}
    )
