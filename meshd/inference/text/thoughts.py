"""Tells a model's reasoning from its answer in the text as it is written, for stop strings and thinking budgets. Pure.

`MessageParser` takes the markup out of a message, and may wait for its end to do so. This keeps all text, and is never more than
a tag behind. The division into pieces cannot change what it finds.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from meshd.inference.text.scanner import Parse, Scanner

THINK: Final = "<think>"
THINK_END: Final = "</think>"
CHANNEL_TAGS: Final = ("<|channel|>analysis<|message|>", "<|end|>")  # Harmony's
_HEADER_END: Final = "<|message|>"
_PROSE: Final = re.compile(r"<\w+>|[^<\[]*")


def only_leads(begin: str) -> bool:
    """Whether this tag opens a thought only at an answer's beginning.

    Models also write about tags like ``<think>``. Stranger ones are markup wherever they stand.
    """
    return bool(_PROSE.fullmatch(begin))


@dataclass(frozen=True, slots=True)
class ThoughtMarks:
    """The ``tags`` around reasoning, and ``other_ends`` of it. If the prompt has ``opened`` it, the text begins inside."""

    tags: tuple[str, str]
    other_ends: tuple[str, ...] = ()
    opened: bool = False

    @property
    def closing(self) -> str:
        """The text that ends a thought, as the models were trained to write it."""
        end = self.tags[1]
        return f"\n{end}" if end == THINK_END else end


@dataclass(frozen=True, slots=True)
class TextSpan:
    """A piece of generated text, marked by whether it belongs to the answer.

    Reasoning, its markup and the whitespace around it are no ``answer``.
    """

    text: str
    answer: bool


class ThoughtSplitter:
    """Splits one streamed text into reasoning and answer. ``thinking`` is true while a thought is open."""

    def __init__(self, marks: ThoughtMarks) -> None:
        self.thinking = marks.opened
        self._marks = marks
        self._in = Scanner()
        self._spans: list[TextSpan] = []
        self._steps = self._channels() if marks.tags == CHANNEL_TAGS else self._tagged()

    @property
    def within_tag(self) -> bool:
        """Whether the text so far ends with what may become a tag."""
        return self._in.at < len(self._in.text)

    def push(self, text: str, *, last: bool = False) -> list[TextSpan]:
        """Take more text, and return the spans that are now known to be reasoning or answer.

        The ``last`` piece releases all that was held back.
        """
        self._in.feed(text, last=last)
        next(self._steps, None)
        self._in.taken.clear()
        spans = [span for span in self._spans if span.text]
        self._spans.clear()
        return spans

    def _answer(self, text: str) -> None:
        self._spans.append(TextSpan(text, answer=True))

    def _aside(self, text: str) -> None:
        self._spans.append(TextSpan(text, answer=False))

    def _markup(self, *tags: str) -> Parse[str]:
        """Pass over one of the tags, if it comes next."""
        found = yield from self._in.sees(*tags)
        if found:
            self._aside(self._in.take(self._in.at + len(found)))
        return found

    def _tagged(self) -> Parse[None]:
        begin, end = self._marks.tags
        if self._marks.opened or (yield from self._markup(begin)):
            yield from self._thought()
        elif (yield from self._markup(end)):
            yield from self._space()
        later = () if only_leads(begin) else (begin,)
        while (yield from self._in.until(self._answer, *later)):
            yield from self._markup(begin)
            yield from self._thought()

    def _thought(self) -> Parse[None]:
        self.thinking = True
        end = yield from self._in.until(self._aside, self._marks.tags[1], *self._marks.other_ends)
        yield from self._markup(end)
        self.thinking = False
        yield from self._space()

    def _space(self) -> Parse[None]:
        yield from self._in.peek()
        self._aside(self._in.take(self._in.at))

    def _channels(self) -> Parse[None]:
        """Split a text in the Harmony format, where each message has a header that names its channel.

        An answer that is continued begins without one.
        """
        scan = self._in
        end = CHANNEL_TAGS[1]
        if not (yield from scan.sees("<|")):
            yield from scan.until(self._answer, end)
        while (yield from scan.peek()):
            header, _ = yield from scan.before(_HEADER_END)
            self._aside(header)
            yield from self._markup(_HEADER_END)
            if "analysis" in header:
                yield from self._thought()
            else:
                yield from scan.until(self._answer, end)
        yield from self._space()
