"""Lenient parsing of user-edited text: settings, lists, keys. Every such file is read here, whatever editor or system saved it.

Files may be UTF-8 or UTF-16, with or without a byte-order mark, with any line ends. TOML may lack its quotes, and keys may be
spelled as flags. Ambiguous input raises Unreadable, whose message names the line, the cause and the fix.

Only the standard library is imported: `meshd.fleet` sends this module to devices.
"""

from __future__ import annotations

import codecs
import difflib
import json
import math
import re
import shlex
import tomllib
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

MAX_BYTES: Final = 4 << 20  # This is the size limit for a user-edited file.

_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# These are the Unicode spaces and invisible characters that web pages, messengers and word processors insert. The
# ideographic space and the zero-width joiners are listed separately, because names in some scripts contain them.
_SPACES: Final = (0xA0, 0x1680, *range(0x2000, 0x200B), 0x202F, 0x205F)
_INVISIBLE: Final = (0xAD, 0x61C, 0x200B, 0x200E, 0x200F, *range(0x202A, 0x202F), *range(0x2060, 0x206A), 0xFEFF)
_INVISIBLE_REPLACEMENTS: Final = dict.fromkeys(_SPACES, " ") | dict.fromkeys(_INVISIBLE, "")
_WIDE_SPACE: Final = "\u3000"
_JOINERS: Final = "\u200c\u200d"
_DASHES: Final = "\u2010\u2011\u2012\u2013\u2014\u2015\u2212\uff0d"
_ASCII_REPLACEMENTS: Final = str.maketrans(_DASHES, "-" * len(_DASHES), _JOINERS)
# These are the typographic quotation marks.
_CURLY: Final = "\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a"
# This matches a string in straight or typographic quotes.
_QUOTED: Final = re.compile(
    rf"""(?<![^\s=,;|\[])(?:"[^"\n]*"|'[^'\n]*'|[{_CURLY}](?P<curly>[^"\n]{{0,4096}}?)[{_CURLY}](?![^\s,;|\]}}]))"""
)
# This table translates typographic quotes to straight ones.
_QUOTES: Final = str.maketrans(_CURLY, '"""""\'\'\'')
# This matches a ``key = value`` or ``key: value`` line, even if it is not valid TOML.
_ASSIGNMENT: Final = re.compile(
    rf"\s*(?P<key>[{_DASHES}-]*[A-Za-z][\w .{_DASHES}-]*?)\s*[=:\uff1d\uff1a]\s*(?P<value>\S.*?)\s*"
)
# This matches a TOML key that needs no quotes.
_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
_ERROR_LOCATION: Final = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)")


class Unreadable(ValueError):
    """Unreadable or ambiguous text. The message is printed after the file name."""


# --- files ------------------------------------------------------------------------------------------------------------


def read(path: Path) -> str:
    r"""Read a text file and normalise its line endings to ``\\n``. Raises OSError or Unreadable."""
    with path.open("rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise Unreadable(f"the file is larger than {MAX_BYTES >> 20} MB: is it the right one?")
    return re.sub(r"\r\n?|[\x85\u2028\u2029]", "\n", decode(data))


def decode(data: bytes) -> str:
    """Decode UTF-8 or UTF-16 bytes, preserving line endings. Raises Unreadable."""
    mark, encoding = next((found for found in _BYTE_ORDER_MARKS if data.startswith(found[0])), (b"", "utf-8"))
    # This detects UTF-16 without a byte-order mark, assuming that the first character is ASCII.
    if not mark and b"\0" in data[:2]:
        encoding = "utf-16-be" if data[:1] == b"\0" else "utf-16-le"
    try:
        text = data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, len(mark) + error.start) + 1
        raise Unreadable(f"line {line} is not {encoding[:6].upper()} text; save the file as UTF-8") from None
    if "\0" in text:
        raise Unreadable("this is binary data, not text: is it the right file?")
    return text


def entries(text: str) -> Iterator[tuple[int, str]]:
    """Yield (line number, text) for each line, skipping blank lines and ``#`` comments."""
    for number, line in enumerate(visible(text).split("\n"), 1):
        entry = line.strip()
        if entry and not entry.startswith("#"):
            yield number, entry


# --- typography -------------------------------------------------------------------------------------------------------


def visible(text: str) -> str:
    """Replace Unicode spaces with ASCII spaces and remove invisible characters. This is safe for paths."""
    return text.translate(_INVISIBLE_REPLACEMENTS)


def plain(text: str) -> str:
    """Normalise the Unicode dashes, digits and punctuation in a number, address or word to ASCII.

    Letters are not transliterated. Do not use this on paths.
    """
    return unicodedata.normalize("NFKC", visible(text)).translate(_ASCII_REPLACEMENTS).strip()


def straight_quotes(text: str) -> str:
    """Replace pairs of curly quotes with straight quotes. Apostrophes and text inside straight quotes are unchanged."""
    return _QUOTED.sub(lambda found: found[0] if found["curly"] is None else f'"{found["curly"]}"', text)


def plain_flag(word: str) -> str:
    """Restore the hyphens in a flag name that an editor turned into dashes. Values and other words are unchanged."""
    name, equals, value = word.partition("=")
    flag = None if name.isascii() else re.fullmatch(r"-+([A-Za-z][\w-]*)", plain(name), re.ASCII)
    if flag is None:
        return word
    return ("--" if len(flag[1]) > 1 else "-") + flag[1] + equals + value


def split_words(text: str, *, comments: bool = False) -> list[str]:
    """Split text like a shell, accepting Unicode spaces, quotes and dashes. Raises ValueError for an unclosed quote."""
    words = shlex.shlex(straight_quotes(visible(text)), posix=True)
    words.whitespace += _WIDE_SPACE
    words.whitespace_split = True
    words.commenters = "#" if comments else ""
    return list(map(plain_flag, words))


# --- TOML -------------------------------------------------------------------------------------------------------------


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document, tolerating missing or curly quotes. Raises Unreadable."""
    # A final newline makes `tomllib` report a line number even for an error on the last line.
    text = visible(text) + "\n"
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        problem = error
    # Line-by-line repair would mistake the content of a multi-line string for settings.
    if '"""' not in text and "'''" not in text:
        try:
            return tomllib.loads("\n".join(map(_with_quotes, text.split("\n"))))
        except tomllib.TOMLDecodeError as error:
            problem = error
    lines = text.split("\n")
    reason, place = _ERROR_LOCATION.sub("", str(problem)), _ERROR_LOCATION.search(str(problem))
    number = int(place[1]) if place and place[1] else 0
    if not number:  # An error at EOF means that an earlier line has an unclosed quote or bracket.
        open_lines = (i for i, line in enumerate(lines, 1) if "=" in line and not _is_toml(_with_quotes(line)))
        number, reason = next(open_lines, len(lines) - 1), "a quote or a bracket is not closed"
    reason = {"Cannot overwrite a value": "this is set twice"}.get(reason, reason)
    raise Unreadable(
        f'line {number}: {lines[number - 1].strip()[:80]!r}: {reason}; a setting is written as name = "value"'
    )


def _with_quotes(line: str) -> str:
    """Add the missing quotes to a line of TOML. A valid line is returned unchanged."""
    if _is_toml(line):
        return line
    line = straight_quotes(re.sub(rf"(?<!\w){_WIDE_SPACE}|{_WIDE_SPACE}(?!\w)", " ", line))
    found = _ASSIGNMENT.fullmatch(line)
    if found is None or _is_toml(line):
        return line
    key = found["key"] if _BARE_KEY.fullmatch(found["key"]) else json.dumps(found["key"])
    value = re.sub(rf"\B[{_CURLY}]|[{_CURLY}]\B", lambda quote: quote[0].translate(_QUOTES), found["value"])
    if _is_toml(f"{key} = {value}"):
        return f"{key} = {value}"
    value = re.split(r"\s#", value)[0].rstrip(" ,;")
    if value.startswith("[") and value.endswith("]"):
        return f"{key} = [{', '.join(_quoted(part.strip()) for part in value[1:-1].split(',') if part.strip())}]"
    return f"{key} = {_quoted(value)}"


def _quoted(value: str) -> str:
    """Return a TOML value, quoting bare text."""
    has_syntax = re.search(r"[\"\[\]{}]|\B'|'\B", value)  # An apostrophe inside a word does not count as TOML syntax.
    return value if _is_toml(f"x = {value}") or has_syntax else json.dumps(value, ensure_ascii=False)


def _is_toml(line: str) -> bool:
    try:
        tomllib.loads(line)
    except tomllib.TOMLDecodeError:
        return False
    return True


def line_of(text: str, key: str) -> int:
    """Return the number of the line that sets ``key``, or 0 if there is none."""
    setting = re.compile(rf"\s*[\"']?{re.escape(key)}[\"']?\s*[=:]")
    lines = visible(text).split("\n")
    return next((number for number, line in enumerate(lines, 1) if setting.match(line)), 0)


def unquoted(text: str) -> str:
    """Strip surrounding straight or curly quotes. Docker env files keep quotes, and messengers make them curly."""
    inner = text.strip()
    marks = inner.translate(_QUOTES)
    return inner[1:-1] if len(inner) > 1 and marks[0] == marks[-1] and marks[0] in "\"'" else text


# --- names and sizes --------------------------------------------------------------------------------------------------


def find_key(given: str, known: Iterable[str]) -> str | None:
    """Return the known key that ``given`` refers to, or None.

    For example, ``capacity-mb``, ``--Capacity-MB`` and ``MESHD_CAPACITY_MB`` all match ``capacity_mb``.
    """
    key = re.sub(r"[\s_-]+", "_", plain(given).lstrip("-").lower()).removeprefix("meshd_")
    return key if key in known else None


def did_you_mean(given: str, known: Iterable[str], *, show: Callable[[str], str] = str, likeness: float = 0.6) -> str:
    """Return ``; did you mean X?`` for the closest known name, or "" if none is close. ``show`` formats it."""
    near = difflib.get_close_matches(given.lower(), list(known), n=1, cutoff=likeness)
    return f"; did you mean {show(near[0])}?" if near else ""


def parse_mb(text: str) -> int:
    """Parse ``900``, ``900MB``, ``2 GB`` or ``1.5g`` into MB (2^20 bytes). Raises ValueError naming the text."""
    found = re.fullmatch(
        r"\s*(\d{1,12}(?:\.\d{1,6})?)\s*(?:([mgt])(?:i?b)?)?\s*", plain(text), re.IGNORECASE | re.ASCII
    )
    if found is None or ("." in found[1] and found[2] is None):
        raise ValueError(f"{text!r} is not a size in MB, such as 900, 900MB or 2GB")
    return int(float(found[1]) * {"m": 1, "g": 1 << 10, "t": 1 << 20}[(found[2] or "m").lower()])


def parse_seconds(text: str) -> float:
    """Parse ``90``, ``90s``, ``15m``, ``1.5 h`` or ``2d`` into seconds. Raises ValueError naming the text."""
    unit = text.strip()[-1:].lower()
    length = {"s": 1, "m": 60, "h": 3600, "d": 86400}.get(unit)
    try:
        return float(text) if length is None else float(text.strip()[:-1]) * length
    except ValueError:
        raise ValueError(f"{text!r} is not a time in seconds, such as 90 or 15m") from None


def parse_keep_alive(text: str) -> float:
    """Parse an Ollama keep-alive (``300``, ``5m``, ``1h30m``) into seconds. Negative means infinite. Raises ValueError."""
    units = {"ns": 1e-9, "us": 1e-6, "\u03bcs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600, "d": 86400}
    number = r"(?:[0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})(?:e[-+][0-9]{1,3})?"
    amount = rf"({number}) ?({'|'.join(units)}|\Z)"
    given = plain(text).lower()
    if not re.fullmatch(rf"[-+]?(?:{amount}){{1,7}}", given):
        raise ValueError(f"{text[:200]!r} is not a time such as 300, 5m or 1h30m, or -1 for no limit")
    seconds = sum(float(count) * units[unit or "s"] for count, unit in re.findall(amount, given))
    if seconds * 1e9 >= 2**63:  # This exceeds the longest duration that Ollama (Go) can represent.
        return math.inf
    return math.inf if seconds and given.startswith("-") else seconds
