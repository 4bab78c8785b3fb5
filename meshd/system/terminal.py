"""Filters control characters from terminal output, where they could set the title, hide lines or write the clipboard.

Text from models, peers and devices is printed in many places, so the standard streams are filtered as a whole. Code
that writes meshd's own escape sequences uses the `unfiltered` stream. Pipes and files are not filtered.
"""

from __future__ import annotations

import sys
import unicodedata
from itertools import accumulate
from typing import Any, Final, TextIO, cast

# This `str.translate` table replaces control characters with "?" and removes carriage returns.
_CONTROLS: Final = {code: "?" for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) not in "\t\n"} | {0x0D: ""}


def printable(text: str) -> str:
    """Return the text with ``?`` for each control character. Tabs and line ends stay."""
    return text.translate(_CONTROLS)


def padded(text: str, columns: int) -> str:
    """Pad the text with spaces to a width of ``columns`` terminal columns."""
    return text + " " * (columns - sum(map(_columns_of, text)))


def clipped(text: str, columns: int) -> str:
    """Cut the text to a width of at most ``columns`` terminal columns."""
    return text[: sum(end <= columns for end in accumulate(map(_columns_of, text)))]


def _columns_of(char: str) -> int:
    if unicodedata.category(char) in ("Mn", "Me", "Cf"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in ("W", "F") else 1


class _Filtered:
    """A text stream wrapper that replaces control characters on write."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        self.stream.write(printable(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


def filter_terminals() -> None:
    """Filter standard output and standard error, where they are terminals."""
    for name in ("stdout", "stderr"):
        if (stream := getattr(sys, name)) is not None and stream.isatty():
            setattr(sys, name, _Filtered(unfiltered(stream)))


def unfiltered(stream: TextIO) -> TextIO:
    """Return the underlying stream, without the filter that replaces control characters.

    Pass untrusted text through `printable` before writing it to this stream.
    """
    found = cast(object, stream)
    return found.stream if isinstance(found, _Filtered) else stream
