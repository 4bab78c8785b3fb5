"""Word wrapping for text that is streamed to a terminal."""

from __future__ import annotations

import shutil
from typing import Final, TextIO

from rich.cells import cell_len

# Longer words, such as URLs, are streamed as they arrive and left for the terminal to break.
_MAX_WORD_CHARS: Final = 30
_TAB_COLUMNS: Final = 8


def terminal_width(stream: TextIO) -> int | None:
    """Return the terminal's width in columns, or None if ``stream`` is a pipe or a file."""
    return shutil.get_terminal_size().columns if stream.isatty() else None


class WordWrapper:
    """Breaks lines between words, by buffering each word until it is complete. Without a width, text is unchanged."""

    def __init__(self, width: int | None) -> None:
        self._width = width
        self._column = 0
        self._spaces = ""
        self._word = ""

    def push(self, text: str) -> str:
        """Add streamed text, and return the part that can be printed now."""
        return "".join(map(self._push_char, text)) if self._width else text

    def flush(self) -> str:
        """Return the buffered word, on a new line if it does not fit on the current one."""
        text = self._spaces + self._word
        if not (text and self._width):
            return ""
        end = cell_len((" " * self._column + text).expandtabs(_TAB_COLUMNS))
        if end > self._width and self._spaces and self._word and self._column:
            text = "\n" + self._word
            end = cell_len(self._word)
        self._column = end if end <= self._width else (end - 1) % self._width + 1
        self._spaces = ""
        self._word = ""
        return text

    def _push_char(self, char: str) -> str:
        if char == "\n":
            ready = self.flush() + char
            self._column = 0
            return ready
        if char in " \t":
            ready = self.flush() if self._word else ""
            self._spaces += char
            return ready
        self._word += char
        # Scripts with wide characters, such as Chinese, may break anywhere.
        may_move_down = self._spaces and len(self._word) < _MAX_WORD_CHARS and cell_len(char) < 2
        return "" if may_move_down else self.flush()
