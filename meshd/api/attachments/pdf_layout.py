"""Lays out the text of a PDF page from its glyphs and their coordinates.

This module does no I/O. Lengths are in points, and ``baseline`` grows upwards.

Lines stay in drawing order, which matches the reading order even on multi-column pages. Within a line, only glyph
positions are used, because a PDF does not record spaces, table cells or text direction.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from operator import itemgetter
from statistics import median
from typing import Final

# The next three lengths are multiples of the font size.
_MIN_WORD_GAP: Final = 0.15  # A gap between glyphs that is wider than this separates two words.
_CELL_GAP: Final = 1.2  # A line that has a gap wider than this is treated as a table row.
_MAX_BASELINE_SHIFT: Final = 0.5  # The baseline may shift this much within a line, as in a subscript.

_PROSE_GLYPHS: Final = 22  # A column whose median line has this many glyphs is treated as prose instead of table cells.
# A table's layout is scaled down to be at most this many characters wide.
_MAX_COLUMNS: Final = 400
# On a page with more lines than this, which is probably a map or a chart, separately drawn table cells are not merged
# into rows.
_MAX_LINES: Final = 2000

# This maps Unicode bidirectional classes to the one-letter codes that `_classes` returns.
_BIDI_CLASSES: Final = {"R": "R", "AL": "R", "L": "L", "EN": "D", "AN": "D", "CS": "s", "ES": "s", "ET": "t"}
# In Arabic text, signs such as + and % are not part of a number.
_ARABIC_CLASSES: Final = _BIDI_CLASSES | {"ES": "n", "ET": "n"}
# The next three patterns match strings of bidirectional class codes (see `_classes`), not the text itself.
_NUMBER: Final = r"t{0,2}D+(?:sD+)*t{0,2}"
_LEFT_TO_RIGHT: Final = re.compile(rf"D{{0,20}}L(?:[^R]*[LD])?|{_NUMBER}")
_RIGHT_TO_LEFT: Final = re.compile(r"R(?:[^L]*R)?")
_MIRRORED_OPENING_BRACKET: Final = re.compile(r"(?<!\S)[)\]}](?=\w)")
_MIRRORED_CLOSING_BRACKET: Final = re.compile(r"(?<=\S)[(\[{](?!\w)")
# This table swaps opening and closing brackets.
_MIRRORED: Final = str.maketrans("()[]{}", ")(][}{")


@dataclass(frozen=True, slots=True)
class Glyph:
    """One character or ligature on a PDF page, with its position.

    ``spaced`` indicates whether a space precedes the glyph, and is None if that must be inferred from its position.
    ``angle`` is the direction of its line in degrees. The coordinates are measured along and across that line.
    """

    text: str
    left: float
    right: float
    baseline: float
    size: float
    spaced: bool | None = None
    angle: int = 0


@dataclass(frozen=True, slots=True)
class TypedText:
    """Text that was typed into a PDF's form field or text box, with its bounding box.

    The text is prefixed with ``label`` unless it is on the same line as printed text.
    """

    text: str
    left: float
    right: float
    bottom: float
    top: float
    label: str = ""


_Line = list[Glyph]


def page_text(glyphs: Sequence[Glyph], typed: Iterable[TypedText] = ()) -> str:
    """Return a page's text. Table rows are padded with spaces so that their columns line up."""
    lines = _with_late_cells(_drawn_lines(glyphs))
    for each in typed:
        _insert(each, lines)
    lines = [line for line in map(_from_left, lines) if line]
    if not lines:
        return ""
    shown = [glyph for line in lines for glyph in line]
    classes = _classes([glyph.text for glyph in shown])
    is_mirrored = classes.count("R") > classes.count("L")
    step = median((glyph.right - glyph.left) / len(glyph.text) for glyph in shown)
    texts: list[str] = []
    for is_table, run in groupby(zip(_in_table(lines), lines, strict=True), key=itemgetter(0)):
        block = [line for _, line in run]
        if is_table:
            texts += _table(block, step, is_mirrored=is_mirrored)
        else:
            texts += [_words(line, is_mirrored=is_mirrored) for line in block]
    return "\n".join(texts)


# --- lines ------------------------------------------------------------------------------------------------------------


def _is_level(one: Glyph, other: Glyph) -> bool:
    return one.angle == other.angle and abs(one.baseline - other.baseline) <= _MAX_BASELINE_SHIFT * max(
        one.size, other.size
    )


def _drawn_lines(glyphs: Sequence[Glyph]) -> list[_Line]:
    lines: list[_Line] = []
    for glyph in glyphs:
        if lines and _is_level(lines[-1][0], glyph):
            lines[-1].append(glyph)
        else:
            lines.append([glyph])
    return lines


def _with_late_cells(drawn: list[_Line]) -> list[_Line]:
    """Return the lines, with cells that were drawn later joined to their rows.

    Some programs draw a table column by column, or a form's values after its labels.
    """
    if len(drawn) > _MAX_LINES:
        return drawn
    lines: list[_Line] = []
    for column in _columns(drawn):
        is_prose = median(map(len, column)) >= _PROSE_GLYPHS
        earlier = [] if is_prose else lines[::-1]
        for line in column:
            row = next((row for row in earlier if _is_level(row[0], line[0]) and not _overlap(row, line)), None)
            if row is None:
                lines.append(line)
            else:
                row += line
    return lines


def _columns(lines: Sequence[_Line]) -> Iterator[Sequence[_Line]]:
    """Split a page's lines into columns. A new column begins where a line lies above the previous one."""
    starts = [at for at, line in enumerate(lines) if not at or line[0].baseline > lines[at - 1][0].baseline]
    for start, end in pairwise([*starts, len(lines)]):
        yield lines[start:end]


def _overlap(row: _Line, line: _Line) -> bool:
    """Return whether ``line`` overlaps a letter or digit in ``row``. The underscores or dots of a form's blank do not count."""
    left = min(glyph.left for glyph in line)
    right = max(glyph.right for glyph in line)
    return any(glyph.text.isalnum() and left < (glyph.left + glyph.right) / 2 < right for glyph in row)


def _insert(typed: TypedText, lines: list[_Line]) -> None:
    """Insert a form field's text into the printed line at the same height, or as a new line if there is none."""
    size = min(max(typed.top - typed.bottom, 1.0), 12.0)
    baseline = typed.top - size
    beside = [line for line in lines if typed.bottom - size / 4 <= line[0].baseline < typed.top - size / 4]
    text = typed.text if beside or not typed.label else f"{typed.label}: {typed.text}"
    right = min(typed.right, typed.left + len(text) * size / 2)
    glyph = Glyph(f" {text} ", typed.left, right, baseline, size)
    if not beside:
        below = (at for at, line in enumerate(lines) if line[0].baseline < baseline)
        lines.insert(next(below, len(lines)), [glyph])
        return
    line = min(beside, key=lambda line: abs(line[0].baseline - baseline))
    # A field's box may slightly overlap the end of its label.
    covered = [each.left for each in line if each.text.strip(" _.") and 0 <= each.left - typed.left < size]
    line.append(replace(glyph, left=max(covered, default=typed.left)))


def _from_left(line: _Line) -> _Line:
    """Return a line's glyphs from left to right, with spaces replaced by the next glyph's ``spaced`` flag."""
    # The ``spaced`` flags are unreliable in a line with right-to-left text, because it was not drawn from left to
    # right.
    has_both_directions = "R" in _classes([glyph.text for glyph in line])
    ordered: _Line = []
    after_space = False
    reach = 0.0
    for glyph in sorted(line, key=lambda glyph: glyph.left):
        if glyph.text.isspace():
            after_space = True
        elif ordered and unicodedata.combining(glyph.text[0]):
            ordered[-1] = replace(ordered[-1], text=ordered[-1].text + glyph.text)
        else:
            gap = (glyph.left - reach) / glyph.size
            is_known = glyph.spaced is not None and not has_both_directions and gap < _CELL_GAP
            spaced = after_space or (bool(glyph.spaced) if is_known else gap > _MIN_WORD_GAP)
            reach = max(reach, glyph.right) if ordered else glyph.right
            ordered.append(glyph if glyph.spaced is spaced else replace(glyph, spaced=spaced))
            after_space = False
    return ordered


def _gaps(line: _Line) -> Iterator[tuple[float, Glyph]]:
    """Yield each glyph after the first, together with the width of the gap before it."""
    return ((glyph.left - before.right, glyph) for before, glyph in pairwise(line))


# --- tables -----------------------------------------------------------------------------------------------------------


def _in_table(lines: Sequence[_Line]) -> Iterator[bool]:
    """Yield for each line whether it is a table row. A row without wide gaps is recognised by its neighbours."""
    has_cells = [any(gap > _CELL_GAP * glyph.size for gap, glyph in _gaps(line)) for line in lines]
    for at, line in enumerate(lines):
        near = range(max(at - 1, 0), min(at + 2, len(lines)))
        is_beside_rows = any(has_cells[each] and lines[each][0].angle == line[0].angle for each in near)
        yield has_cells[at] or (is_beside_rows and len(line) < 2 * _PROSE_GLYPHS)


def _table(rows: Sequence[_Line], step: float, *, is_mirrored: bool) -> Iterator[str]:
    """Yield a table's rows as aligned text, with one character for every ``step`` points of width.

    A table that ``is_mirrored`` begins at its right edge.
    """
    left = min(row[0].left for row in rows)
    right = max(row[-1].right for row in rows)
    step = max(step, (right - left) / _MAX_COLUMNS, 0.01)
    for row in rows:
        cells = [[row[0]]]
        for gap, glyph in _gaps(row):
            if glyph.spaced and gap > 0.8 * step:
                cells.append([])
            cells[-1].append(glyph)
        text = ""
        for cell in reversed(cells) if is_mirrored else cells:
            offset = right - cell[-1].right if is_mirrored else cell[0].left - left
            text = text.ljust(round(offset / step)) + _words(cell, is_mirrored=is_mirrored) + " "
        yield text.rstrip()


# --- bidirectional text -----------------------------------------------------------------------------------------------


def _words(line: _Line, *, is_mirrored: bool) -> str:
    """Return a line's text in reading order, by reversing Unicode's bidirectional algorithm.

    If the two ends of a line differ in direction, the page's main direction is used.
    """
    pieces = [piece for glyph in line for piece in ((" ", glyph.text) if glyph.spaced else (glyph.text,))]
    classes = _classes(pieces)
    if "R" in classes:
        letters = re.sub("[^LR]", "", classes)
        from_right = letters[0] == "R" if letters[0] == letters[-1] else is_mirrored
        runs = [(0, len(pieces))] if from_right else [run.span() for run in _RIGHT_TO_LEFT.finditer(classes)]
        for start, end in runs:
            for inner in _LEFT_TO_RIGHT.finditer(classes, start, end):
                _reverse(pieces, *inner.span())
            _reverse(pieces, start, end)
    text = " ".join("".join(pieces).split())
    if "R" in classes:  # PDF producers disagree on whether brackets are stored in visual or logical form.
        for pattern in (_MIRRORED_OPENING_BRACKET, _MIRRORED_CLOSING_BRACKET):
            text = pattern.sub(lambda bracket: bracket[0].translate(_MIRRORED), text)
    return text


def _reverse(pieces: list[str], start: int, end: int) -> None:
    pieces[start:end] = reversed(pieces[start:end])


def _classes(pieces: Sequence[str]) -> str:
    """Return the bidirectional class of each piece of text as one letter.

    The letters are R (right-to-left), L (left-to-right), D (digit), s (number separator), t (number terminator) and n
    (neutral).
    """
    kinds = [unicodedata.bidirectional((piece.strip() or " ")[0]) for piece in pieces]
    table = _ARABIC_CLASSES if "AL" in kinds else _BIDI_CLASSES
    return "".join([table.get(kind, "n") for kind in kinds])
