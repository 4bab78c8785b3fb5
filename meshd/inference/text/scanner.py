"""A scanner for streamed text. This module does no I/O.

Its methods are generators that yield when they need more input, so chunk boundaries cannot affect the result. Lookahead
is limited to `MAX_LOOKAHEAD_CHARS` characters, which keeps the running time linear.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Generator
from typing import Final, TypeVar

# A regex match may look this far ahead, which is enough for the longest tool name with its markup.
MAX_LOOKAHEAD_CHARS: Final = 320
_SPACE: Final = re.compile(r"\s*")
_JSON_DELIMITER: Final = re.compile(r'["\\<{}\[\],]')

_T = TypeVar("_T")
Parse = Generator[None, None, _T]
Sink = Callable[[str], object]


class Scanner:
    """A cursor over text that arrives in chunks.

    ``text[at:]`` is the unconsumed input, and ``taken`` collects the consumed text.
    """

    def __init__(self) -> None:
        self.text = ""
        self.at = 0
        self.ended = False
        self.taken: list[str] = []
        self._space: list[str] = []  # `peek` has skipped this whitespace, but it is not yet consumed.

    def feed(self, text: str, *, last: bool) -> None:
        """Append a chunk of input. ``last`` marks the end of the stream."""
        self.text, self.at, self.ended = self.text[self.at :] + text, 0, last

    def take(self, end: int) -> str:
        """Consume and return the text before the index ``end``."""
        self.taken.append("".join(self._space) + self.text[self.at : end])
        self._space, self.at = [], end
        return self.taken[-1]

    def rewind(self) -> None:
        """Put the text in ``taken`` back, so that it is parsed again."""
        self.text = "".join([*self.taken, *self._space, self.text[self.at :]])
        self.at, self.taken, self._space = 0, [], []

    def peek(self, count: int = 1) -> Parse[str]:
        """Skip whitespace, and return the next ``count`` characters without consuming them.

        The result is shorter only at the end of the stream.
        """
        while True:
            if (space := _SPACE.match(self.text, self.at)) and space[0]:
                self._space.append(space[0])
                self.at = space.end()
            if self.ended or len(self.text) - self.at >= count:
                return self.text[self.at : self.at + count]
            yield

    def sees(self, *literals: str) -> Parse[str]:
        """Return the first of ``literals`` that follows after any whitespace, or an empty string. Nothing is consumed."""
        for literal in filter(None, literals):
            yield from self.peek()
            while (ahead := self.text[self.at : self.at + len(literal)]) != literal:
                if self.ended or not literal.startswith(ahead):
                    break
                yield
            else:
                return literal
        return ""

    def accept(self, *literals: str) -> Parse[str]:
        """Consume and return the first of ``literals`` that matches at the cursor, or return an empty string."""
        if found := (yield from self.sees(*literals)):
            self.take(self.at + len(found))
        return found

    def match(self, pattern: str) -> Parse[re.Match[str] | None]:
        """Skip whitespace, then consume and return a match of the regex ``pattern``, or return None.

        The pattern must be written so that further input cannot change a match once it is found.
        """
        yield from self.peek()
        while not (found := re.compile(pattern).match(self.text, self.at, self.at + MAX_LOOKAHEAD_CHARS)):
            if self.ended or len(self.text) - self.at >= MAX_LOOKAHEAD_CHARS:
                return None
            yield
        self.take(found.end())
        return found

    def until(self, sink: Sink, *marks: str) -> Parse[str]:
        """Send the text before the first delimiter in ``marks`` to ``sink``, and return that delimiter.

        The delimiter is not consumed. The result is an empty string if the stream ends first.
        """
        whole, begun, longest = _patterns(marks)
        while True:
            found, size = whole.search(self.text, self.at), len(self.text)
            held = None if self.ended else begun.search(self.text, max(self.at, size - longest))
            if found and not (held and held.start() <= found.start()):
                sink(self.take(found.start()))
                return found[0]
            sink(self.take(held.start() if held else size))
            if self.ended:
                return ""
            yield

    def before(self, *marks: str) -> Parse[tuple[str, str]]:
        """Return the text before the first delimiter in ``marks``, and that delimiter, which is not consumed."""
        parts: list[str] = []
        mark = yield from self.until(parts.append, *marks)
        return "".join(parts), mark

    def rest(self) -> Parse[None]:
        """Wait for the end of the stream, so that ``text`` has all remaining input."""
        parts = []
        while not self.ended:
            parts.append(self.text[self.at :])
            self.at = len(self.text)
            yield
        if parts:
            self.text, self.at = "".join(parts) + self.text[self.at :], 0

    def json(self, sink: Sink) -> Parse[None]:
        """Stream one JSON value to ``sink`` by tracking quotes and brackets. A tag outside a string ends an unclosed value."""
        yield from self.peek()
        self.take(self.at)
        depth, quoted, at = 0, False, self.at
        while True:
            while found := _JSON_DELIMITER.search(self.text, at):
                sign, at = found[0], found.end()
                if quoted:
                    quoted, at = sign != '"', at + (sign == "\\")
                elif sign == "<" or (depth == 0 and sign in ",}]"):
                    sink(self.take(found.start()))
                    return
                else:
                    quoted = sign == '"'
                    depth += (sign in "{[") - (sign in "}]")
                if depth == 0 and not quoted and sign in '"}]':
                    sink(self.take(at))
                    return
            escaped = at > len(self.text)
            sink(self.take(len(self.text)))
            if self.ended:
                return
            yield
            at = self.at + escaped


@functools.lru_cache(maxsize=256)
def _patterns(marks: tuple[str, ...]) -> tuple[re.Pattern[str], re.Pattern[str], int]:
    """Return a pattern for the delimiters, a pattern for a partial delimiter at the end, and the maximum length."""
    whole = sorted(filter(None, marks), key=len, reverse=True)
    begun = {mark[:size] for mark in whole for size in range(1, len(mark))}
    either, beginning = ("|".join(map(re.escape, texts)) or "(?!)" for texts in (whole, begun))
    return re.compile(either), re.compile(rf"(?:{beginning})\Z"), max(map(len, whole), default=0)
