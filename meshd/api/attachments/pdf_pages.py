"""Extracts glyphs and form input from PDF pages with PDFium. Only the `pdf_reader` subprocess imports this module.

PDFium's own text extraction misorders Hebrew and Arabic words and loses columns and annotations, so `pdf_layout`
assembles the text instead.
"""

from __future__ import annotations

import ctypes
import functools
import math
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, Final

import pypdfium2
from pypdfium2 import raw

from meshd.api.attachments.pdf_layout import Glyph, TypedText, page_text
from meshd.errors import CallerError

# This character stands for a glyph that has no Unicode mapping.
_UNKNOWN: Final = "\ufffd"
_HYPHEN: Final = 2  # PDFium reports this character code for a hyphen at the end of a line.
# An annotation with either of these flags is not displayed.
_HIDDEN: Final = raw.FPDF_ANNOT_FLAG_HIDDEN | raw.FPDF_ANNOT_FLAG_NOVIEW
_BUTTONS: Final = (raw.FPDF_FORMFIELD_CHECKBOX, raw.FPDF_FORMFIELD_RADIOBUTTON)
# These code points are ligatures such as "fi" and the positional forms of Arabic letters. They are normalised to the
# plain letters that models know.
_PRESENTATION_FORMS: Final = (*range(0xFB00, 0xFDFC), *range(0xFE70, 0xFEFD))
# This maps each ligature or presentation form to its plain letters.
_LETTERS: Final = {code: unicodedata.normalize("NFKC", chr(code)).strip() for code in _PRESENTATION_FORMS}
_LIGATURES: Final = frozenset(_LETTERS.values())


@dataclass(frozen=True, slots=True)
class Page:
    """The text of a PDF page. ``glyphs`` counts its glyphs, and ``unknown`` counts those without a Unicode mapping."""

    text: str
    glyphs: int
    unknown: int


class Document:
    """A PDF document opened with PDFium. Raises CallerError if the file is damaged or needs a password."""

    def __init__(self, data: bytes) -> None:
        try:
            self._pdf = pypdfium2.PdfDocument(data)
        except pypdfium2.PdfiumError as error:
            if error.err_code in (raw.FPDF_ERR_PASSWORD, raw.FPDF_ERR_SECURITY):
                raise CallerError("the PDF needs a password: save a copy without one") from None
            raise CallerError("the PDF is cut off or damaged") from None
        # Reading form fields requires a form environment. PdfDocument creates one only if the file declares its fields,
        # and some files do not.
        self._form_info = raw.FPDF_FORMFILLINFO(version=1)
        self._form = raw.FPDFDOC_InitFormFillEnvironment(self._pdf, self._form_info)

    def __len__(self) -> int:
        return len(self._pdf)

    def close(self) -> None:
        raw.FPDFDOC_ExitFormFillEnvironment(self._form)
        self._pdf.close()

    def page(self, index: int) -> Page:
        try:
            with closing(self._pdf[index]) as page:
                glyphs = _glyphs_of(page)
                angles = Counter(glyph.angle for glyph in glyphs)
                typed = dict.fromkeys(self._typed(page, max(angles, key=angles.__getitem__, default=0)))
                has_changed = self._flatten_drawn_text(page)
            if has_changed:
                with closing(self._pdf[index]) as page:
                    glyphs = _glyphs_of(page)
        except pypdfium2.PdfiumError:
            raise CallerError(f"the PDF is cut off or damaged at page {index + 1}") from None
        text = re.sub(f"{_UNKNOWN}+", _UNKNOWN, page_text(glyphs, typed))
        shown = [glyph.text for glyph in glyphs if not glyph.text.isspace()]
        return Page(text, len(shown), sum(_UNKNOWN in each for each in shown))

    def _typed(self, page: Any, angle: int) -> Iterator[TypedText]:
        """Yield the text boxes and filled-in form fields, which are not part of the page's own text."""
        for index in range(raw.FPDFPage_GetAnnotCount(page)):
            annotation = raw.FPDFPage_GetAnnot(page, index)
            label, text = self._label_and_text(annotation)
            box = raw.FS_RECTF()
            raw.FPDFAnnot_GetRect(annotation, box)
            is_hidden = raw.FPDFAnnot_GetFlags(annotation) & _HIDDEN
            raw.FPDFPage_CloseAnnot(annotation)
            if text.strip() and not is_hidden:
                left, right, bottom, top = _rotated_box(box, angle)
                yield TypedText(" ".join(text.split()), left, right, bottom, top, label)

    def _flatten_drawn_text(self, page: Any) -> bool:
        """Flatten stamps and appearance-only text boxes into the page content. Return whether the page changed."""
        count = raw.FPDFPage_GetAnnotCount(page)
        others = []
        for index in range(count):
            annotation = raw.FPDFPage_GetAnnot(page, index)
            may_draw_text = raw.FPDFAnnot_GetSubtype(annotation) in (raw.FPDF_ANNOT_FREETEXT, raw.FPDF_ANNOT_STAMP)
            if not may_draw_text or self._label_and_text(annotation)[1].strip():
                others.append(index)
            raw.FPDFPage_CloseAnnot(annotation)
        if len(others) == count:
            return False
        for index in reversed(others):
            raw.FPDFPage_RemoveAnnot(page, index)
        return bool(raw.FPDFPage_Flatten(page, raw.FLAT_NORMALDISPLAY) == raw.FLATTEN_SUCCESS)

    def _label_and_text(self, annotation: Any) -> tuple[str, str]:
        def entry(key: bytes) -> str:
            return _string(raw.FPDFAnnot_GetStringValue, annotation, key)

        def of_field(getter: Callable[..., int]) -> str:
            return _string(getter, self._form, annotation)

        kind = raw.FPDFAnnot_GetSubtype(annotation)
        if kind == raw.FPDF_ANNOT_FREETEXT:
            return "", entry(b"Contents") or re.sub(r"<[^<>]*>", " ", entry(b"RC"))
        if kind != raw.FPDF_ANNOT_WIDGET:
            return "", ""
        label = of_field(raw.FPDFAnnot_GetFormFieldAlternateName) or of_field(raw.FPDFAnnot_GetFormFieldName)
        label = label or entry(b"TU") or entry(b"T")
        value = entry(b"V") or of_field(raw.FPDFAnnot_GetFormFieldValue)
        # Every button in a group reports the group's value, so the button's own state (AS) is checked too.
        if "Off" in (value, entry(b"AS")):
            return "", ""
        if value and raw.FPDFAnnot_GetFormFieldType(self._form, annotation) in _BUTTONS:
            return "", f"{label}: {value}"
        return label, ", ".join(self._chosen(annotation)) or value

    def _chosen(self, annotation: Any) -> Iterator[str]:
        """Yield the labels of a list field's selected options."""
        for index in range(raw.FPDFAnnot_GetOptionCount(self._form, annotation)):
            if raw.FPDFAnnot_IsOptionSelected(self._form, annotation, index):
                yield _string(raw.FPDFAnnot_GetOptionLabel, self._form, annotation, index)


def _glyphs_of(page: Any) -> list[Glyph]:
    with closing(page.get_textpage()) as characters:
        return list(_Glyphs(page, characters.raw))


class _Glyphs:
    """Iterates over the glyphs of a PDF page.

    PDFium's characters differ from glyphs: it reports each letter of a ligature separately, and inserts its own spaces
    and line breaks.
    """

    def __init__(self, page: Any, characters: Any) -> None:
        self._page = page
        self._characters = characters
        self._box = raw.FS_RECTF()
        self._matrix = raw.FS_MATRIX()
        self._x = ctypes.c_double()
        self._y = ctypes.c_double()

    def __iter__(self) -> Iterator[Glyph]:
        spaced: bool | None = None
        seen_marks = set[int]()
        for index, text, origin in self._clusters():
            glyph = self._placed(index, text, origin, spaced)
            # Whitespace with no width was inferred by PDFium and is not a real glyph.
            if text.isspace() and glyph.right - glyph.left < glyph.size / 100:
                spaced = True if text == " " else None
                continue
            mark, stated = 0, ""
            if not text.isascii():
                mark, stated = _actual_text(raw.FPDFText_GetTextObject(self._characters, index))
            if set(text) <= set(stated) and not any(map(str.isascii, stated)):
                spaced = None  # PDFium infers spaces from this glyph's visible outline, which is unreliable.
                if mark not in seen_marks:  # Emit each ActualText span once, because PDFium may scatter its letters.
                    seen_marks.add(mark)
                    yield self._with_actual_text(glyph, mark, stated)
            else:
                spaced = False
                yield glyph if len(text) == 1 else replace(glyph, text=_in_reading_order(text))

    def _clusters(self) -> Iterator[tuple[int, str, tuple[float, float]]]:
        """Yield the first index, the text and the origin of each run of characters drawn at the same position."""
        first, text, origin = 0, "", (0.0, 0.0)
        for index in range(raw.FPDFText_CountChars(self._characters)):
            character = self._character(index)
            raw.FPDFText_GetCharOrigin(self._characters, index, self._x, self._y)
            place = self._x.value, self._y.value
            if text and (place != origin or text.isspace() or character.isspace()):
                yield first, _joined_surrogates(text), origin
                text = ""
            if not text:
                first = index
                origin = place
            text += character
        if text:
            yield first, _joined_surrogates(text), origin

    def _character(self, index: int) -> str:
        code = raw.FPDFText_GetUnicode(self._characters, index)
        if code == _HYPHEN and raw.FPDFText_IsHyphen(self._characters, index):
            return "-"
        if raw.FPDFText_HasUnicodeMapError(self._characters, index) and not self._is_bitmap_ascii(index, code):
            return _UNKNOWN
        character = chr(code) if code <= 0x10FFFF else _UNKNOWN
        is_meaningless = character not in "\r\n\t" and unicodedata.category(character) in ("Cc", "Co")
        return _UNKNOWN if is_meaningless else _LETTERS.get(code, character)

    def _is_bitmap_ascii(self, index: int, code: int) -> bool:
        """Whether a character is printable ASCII in a font without a name.

        Bitmap fonts from old TeX versions have neither a name nor a Unicode mapping, but their character codes are
        ASCII.
        """
        return 32 <= code < 127 and raw.FPDFText_GetFontInfo(self._characters, index, None, 0, None) <= 1

    def _placed(self, index: int, text: str, origin: tuple[float, float], spaced: bool | None) -> Glyph:
        matrix = self._matrix
        raw.FPDFText_GetLooseCharBox(self._characters, index, self._box)
        raw.FPDFText_GetMatrix(self._characters, index, matrix)
        size = abs(raw.FPDFText_GetFontSize(self._characters, index)) * math.hypot(matrix.c, matrix.d)
        angle = round(math.degrees(math.atan2(matrix.b, matrix.a)))
        left, right, _, _ = _rotated_box(self._box, angle)
        return Glyph(text, left, right, _rotated(*origin, angle)[1], max(size, 0.1), spaced, angle)

    def _with_actual_text(self, glyph: Glyph, mark: int, text: str) -> Glyph:
        """Return the glyph with the text of its ``ActualText`` mark, and the width of all objects under that mark."""
        left, right = (
            (glyph.left, glyph.right) if glyph.angle else self._actual_text_extents.get(mark, (glyph.left, glyph.right))
        )
        return replace(glyph, text=text, left=left, right=right, spaced=None)

    @functools.cached_property
    def _actual_text_extents(self) -> dict[int, tuple[float, float]]:
        """The left and right edges of each group of text objects that share an ``ActualText`` mark.

        The tallest object in a group is taken to be the base letter.
        """
        parts = defaultdict(list)
        for each in self._page.get_objects([raw.FPDF_PAGEOBJ_TEXT], max_depth=1):
            mark, _ = _actual_text(each.raw)
            if mark:
                left, bottom, right, top = each.get_bounds()
                parts[mark].append((top - bottom, each.get_matrix().e, left, right))
        widths = {}
        for mark, objects in parts.items():
            _, origin, _, _ = max(objects)
            _, _, lefts, rights = zip(*objects, strict=True)
            widths[mark] = min(origin, *lefts), max(rights)
        return widths


def _actual_text(page_object: Any) -> tuple[int, str]:
    """Return the address and the text of a page object's ``ActualText`` mark; ``(0, "")`` if it has none."""
    buffer = (ctypes.c_ubyte * 256)()
    size = ctypes.c_ulong()
    for index in range(raw.FPDFPageObj_CountMarks(page_object) if page_object else 0):
        mark = raw.FPDFPageObj_GetMark(page_object, index)
        if raw.FPDFPageObjMark_GetParamBlobValue(mark, b"ActualText", buffer, len(buffer), size):
            return ctypes.addressof(mark.contents), bytes(buffer)[: size.value].decode("utf-16", "replace").translate(
                _LETTERS
            )
    return 0, ""


def _in_reading_order(text: str) -> str:
    """Return a ligature's letters in reading order.

    PDFium reverses the letters of a right-to-left ligature, unless the ligature has its own Unicode code point.
    """
    if not any(unicodedata.bidirectional(each) in ("R", "AL") for each in text):
        return text
    letters = "".join(each for each in text if not unicodedata.combining(each))
    marks = "".join(filter(unicodedata.combining, text))
    is_in_order = letters in _LIGATURES and letters[::-1] not in _LIGATURES
    return (letters if is_in_order else letters[::-1]) + marks


def _joined_surrogates(text: str) -> str:
    return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _rotated(x: float, y: float, angle: int) -> tuple[float, float]:
    """Return a point's coordinates along and across a line at ``angle`` degrees."""
    if not angle:
        return x, y
    place = complex(x, y) * complex(math.cos(math.radians(angle)), -math.sin(math.radians(angle)))
    return place.real, place.imag


def _rotated_box(box: Any, angle: int) -> tuple[float, float, float, float]:
    """Return a box's left, right, bottom and top, measured along and across a line at this angle."""
    x0, y0 = _rotated(box.left, box.bottom, angle)
    x1, y1 = _rotated(box.right, box.top, angle)
    return min(x0, x1), max(x0, x1), min(y0, y1), max(y0, y1)


def _string(getter: Callable[..., int], *arguments: object) -> str:
    """Call a PDFium function that fills a buffer with UTF-16, and return the decoded text."""
    size = getter(*arguments, None, 0)
    buffer = (ctypes.c_ushort * (size // 2))()
    getter(*arguments, buffer, size)
    return bytes(buffer).decode("utf-16-le", "replace").rstrip("\0")
