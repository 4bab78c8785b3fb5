"""Separates reasoning from content in streamed text, for stop strings and thinking budgets. This module does no I/O.

`MessageParser` removes markup, and may wait for the end of the message to do so. This splitter keeps all text, and
never lags by more than one tag. Chunk boundaries cannot affect the result.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from meshd.inference.text.scanner import Parse, Scanner

# These are the default tags around a reasoning block.
THINK: Final = "<think>"
THINK_END: Final = "</think>"
CHANNEL_TAGS: Final = ("<|channel|>analysis<|message|>", "<|end|>")  # The Harmony format uses these reasoning tags.
# This token ends a message's header in the Harmony format of GPT-OSS.
_HEADER_END: Final = "<|message|>"
# This matches reasoning tags that are simple enough to occur in ordinary text, such as <think>.
_PLAIN_TAG: Final = re.compile(r"<\w+>|[^<\[]*")


def opens_only_at_start(begin: str) -> bool:
    """Whether this tag opens a reasoning block only at the start of a response.

    Models may mention plain tags such as ``<think>`` in ordinary text. More unusual tags count as markup anywhere.
    """
    return bool(_PLAIN_TAG.fullmatch(begin))


@dataclass(frozen=True, slots=True)
class ReasoningMarkers:
    """The delimiters of a model's reasoning block.

    ``tags`` holds the opening and closing tags, and any string in ``other_ends`` also closes the block. ``opened``
    means that the prompt has already opened the block.
    """

    tags: tuple[str, str]
    other_ends: tuple[str, ...] = ()
    opened: bool = False

    @property
    def closing(self) -> str:
        """The text that closes a reasoning block, in the form that the models were trained on."""
        end = self.tags[1]
        return f"\n{end}" if end == THINK_END else end


@dataclass(frozen=True, slots=True)
class TextSpan:
    """A piece of generated text. ``answer`` is false for reasoning, its markup and the surrounding whitespace."""

    text: str
    answer: bool


class ReasoningSplitter:
    """Splits streamed text into reasoning and content. ``thinking`` is true inside a reasoning block."""

    def __init__(self, marks: ReasoningMarkers) -> None:
        self.thinking = marks.opened
        self._marks = marks
        self._in = Scanner()
        self._spans: list[TextSpan] = []
        self._steps = self._channels() if marks.tags == CHANNEL_TAGS else self._tagged()

    @property
    def within_tag(self) -> bool:
        """Whether the text so far ends with characters that could be the start of a tag."""
        return self._in.at < len(self._in.text)

    def push(self, text: str, *, last: bool = False) -> list[TextSpan]:
        """Append ``text``, and return the spans that can now be classified as reasoning or content.

        Set ``last`` for the final chunk, to flush all buffered text.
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
        """Consume and return one of ``tags`` if it comes next in the input, or else return an empty string."""
        found = yield from self._in.sees(*tags)
        if found:
            self._aside(self._in.take(self._in.at + len(found)))
        return found

    def _tagged(self) -> Parse[None]:
        begin, end = self._marks.tags
        if self._marks.opened or (yield from self._markup(begin)):
            yield from self._parse_reasoning()
        elif (yield from self._markup(end)):
            yield from self._space()
        later = () if opens_only_at_start(begin) else (begin,)
        while (yield from self._in.until(self._answer, *later)):
            yield from self._markup(begin)
            yield from self._parse_reasoning()

    def _parse_reasoning(self) -> Parse[None]:
        self.thinking = True
        end = yield from self._in.until(self._aside, self._marks.tags[1], *self._marks.other_ends)
        yield from self._markup(end)
        self.thinking = False
        yield from self._space()

    def _space(self) -> Parse[None]:
        yield from self._in.peek()
        self._aside(self._in.take(self._in.at))

    def _channels(self) -> Parse[None]:
        """Split text in the Harmony format, where each message has a header that names its channel.

        A continued response starts without a header.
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
                yield from self._parse_reasoning()
            else:
                yield from scan.until(self._answer, end)
        yield from self._space()
