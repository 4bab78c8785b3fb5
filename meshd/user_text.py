"""Lenient parsing of user-edited text: settings, lists, keys. Every such file is read here, whatever editor or system saved it.

Files may be UTF-8 or UTF-16, with or without a byte-order mark, with any line ends. TOML may lack its quotes, and keys may be
spelled as flags. Ambiguous input raises Unreadable, whose message names the line, the cause and the fix.

Only the standard library is imported: `meshd.fleet` sends this module to devices.
"""

from __future__ import annotations

import codecs
import json
import math
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

MAX_BYTES: Final = 4 << 20  # of a file that people edit

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# Web pages and messengers insert these no-break spaces and zero-width characters.
_UNSEEN: Final = str.maketrans({"\u00a0": " ", "\u202f": " ", "\u200b": "", "\u2060": "", "\ufeff": ""})
_QUOTES: Final = str.maketrans("\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a", '"""""\'\'\'')
_ASSIGNMENT: Final = re.compile(r"\s*(?P<key>-*[A-Za-z][\w .-]*?)\s*[=:]\s*(?P<value>\S.*?)\s*")
_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
_PLACE: Final = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)")


class Unreadable(ValueError):
    """Unreadable or ambiguous text. The message is printed after the file name."""


# --- files ------------------------------------------------------------------------------------------------------------


def read(path: Path) -> str:
    """The text of a file, lines ended by ``\\n``. Raises OSError, Unreadable."""
    with path.open("rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise Unreadable(f"the file is larger than {MAX_BYTES >> 20} MB: is it the right one?")
    return decode(data).replace("\r\n", "\n").replace("\r", "\n")


def decode(data: bytes) -> str:
    """The text of a file's bytes, its line ends as they are. Raises Unreadable."""
    mark, encoding = next((found for found in _MARKS if data.startswith(found[0])), (b"", "utf-8"))
    if not mark and b"\0" in data[:2]:  # UTF-16 without its mark: such a file begins with an ASCII character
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
    """The lines of a list with their numbers, without blank ones and those that begin with ``#``."""
    for number, line in enumerate(text.translate(_UNSEEN).split("\n"), 1):
        entry = line.strip()
        if entry and not entry.startswith("#"):
            yield number, entry


# --- TOML -------------------------------------------------------------------------------------------------------------


def parse_toml(text: str) -> dict[str, Any]:
    """A TOML document. Lines that only lack their quotes or have curly ones are accepted. Raises Unreadable."""
    text = text.translate(_UNSEEN) + "\n"  # so an error in the last line gets a line number
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        problem = error
    if '"""' not in text and "'''" not in text:  # multi-line strings hold no settings
        try:
            return tomllib.loads("\n".join(map(_with_quotes, text.split("\n"))))
        except tomllib.TOMLDecodeError as error:
            problem = error
    lines = text.split("\n")
    reason, place = _PLACE.sub("", str(problem)), _PLACE.search(str(problem))
    number = int(place[1]) if place and place[1] else 0
    if not number:  # an error at EOF means that an earlier line left something open
        open_lines = (i for i, line in enumerate(lines, 1) if "=" in line and not _is_toml(_with_quotes(line)))
        number, reason = next(open_lines, len(lines) - 1), "a quote or a bracket is not closed"
    reason = {"Cannot overwrite a value": "this is set twice"}.get(reason, reason)
    raise Unreadable(
        f'line {number}: {lines[number - 1].strip()[:80]!r}: {reason}; a setting is written as name = "value"'
    )


def _with_quotes(line: str) -> str:
    """A line of TOML with the quotes that it lacks. Other lines stay."""
    found = _ASSIGNMENT.fullmatch(line)
    if found is None or _is_toml(line):
        return line
    key = found["key"] if _BARE_KEY.fullmatch(found["key"]) else json.dumps(found["key"])
    value = found["value"].translate(_QUOTES)
    if _is_toml(f"{key} = {value}"):
        return f"{key} = {value}"
    value = re.split(r"\s#", value)[0].rstrip(" ,;")
    if value.startswith("[") and value.endswith("]"):
        return f"{key} = [{', '.join(_quoted(part.strip()) for part in value[1:-1].split(',') if part.strip())}]"
    return f"{key} = {_quoted(value)}"


def _quoted(value: str) -> str:
    """Return a TOML value, quoting bare text."""
    return value if _is_toml(f"x = {value}") or re.search(r"[\"'\[\]{}]", value) else json.dumps(value)


def _is_toml(line: str) -> bool:
    try:
        tomllib.loads(line)
    except tomllib.TOMLDecodeError:
        return False
    return True


def line_of(text: str, key: str) -> int:
    """The line that sets ``key``; 0 for none."""
    setting = re.compile(rf"\s*[\"']?{re.escape(key)}[\"']?\s*[=:]")
    lines = text.translate(_UNSEEN).split("\n")
    return next((number for number, line in enumerate(lines, 1) if setting.match(line)), 0)


def unquoted(text: str) -> str:
    """A value without the pair of quotes around it: Docker's env files keep them, messengers make them curly."""
    inner = text.strip()
    plain = inner.translate(_QUOTES)
    return inner[1:-1] if len(inner) > 1 and plain[0] == plain[-1] and plain[0] in "\"'" else text


# --- names and sizes --------------------------------------------------------------------------------------------------


def find_key(given: str, known: Iterable[str]) -> str | None:
    """The known key that is meant: ``capacity-mb``, ``--Capacity-MB`` and ``MESHD_CAPACITY_MB`` are ``capacity_mb``."""
    key = re.sub(r"[\s_-]+", "_", given.strip().lstrip("-\u2013\u2014").lower()).removeprefix("meshd_")
    return key if key in known else None


def did_you_mean(given: str, known: Iterable[str], *, show: Callable[[str], str] = str, likeness: float = 0.6) -> str:
    """Return ``; did you mean X?`` for the closest known name, or "" if none is close. ``show`` formats it."""
    import difflib  # noqa: PLC0415 - only a mistake needs it

    near = difflib.get_close_matches(given.lower(), list(known), n=1, cutoff=likeness)
    return f"; did you mean {show(near[0])}?" if near else ""


def parse_mb(text: str) -> int:
    """MB (2^20 bytes) of ``900``, ``900MB``, ``2 GB`` or ``1.5g``. Raises ValueError naming the text."""
    found = re.fullmatch(r"\s*(\d{1,12}(?:\.\d{1,6})?)\s*(?:([mgt])(?:i?b)?)?\s*", text, re.IGNORECASE | re.ASCII)
    if found is None or ("." in found[1] and found[2] is None):
        raise ValueError(f"{text!r} is not a size in MB, such as 900, 900MB or 2GB")
    return int(float(found[1]) * {"m": 1, "g": 1 << 10, "t": 1 << 20}[(found[2] or "m").lower()])


def parse_seconds(text: str) -> float:
    """Seconds of ``90``, ``90s``, ``15m``, ``1.5 h`` or ``2d``. Raises ValueError naming the text."""
    unit = text.strip()[-1:].lower()
    length = {"s": 1, "m": 60, "h": 3600, "d": 86400}.get(unit)
    try:
        return float(text) if length is None else float(text.strip()[:-1]) * length
    except ValueError:
        raise ValueError(f"{text!r} is not a time in seconds, such as 90 or 15m") from None


def parse_keep_alive(text: str) -> float:
    """Seconds of a keep-alive as Ollama takes it: ``300``, ``5m``, ``1h30m``; infinite if negative. Raises ValueError."""
    amount = r"([0-9]{1,12}(?:\.[0-9]{1,20})?) ?(ms|[smhd]|\Z)"
    plain = text.strip().lower()
    if not re.fullmatch(rf"-?(?:{amount}){{1,5}}", plain):
        raise ValueError(f"{text[:200]!r} is not a time such as 300, 5m or 1h30m, or -1 for no limit")
    parts = re.findall(amount, plain)
    seconds = sum(float(number) / 1000 if unit == "ms" else parse_seconds(number + unit) for number, unit in parts)
    return math.inf if seconds and plain.startswith("-") else seconds
