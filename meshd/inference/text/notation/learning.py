"""Infers a template's tool-call format by choosing the candidate that parses the most sample calls. This module does no I/O.

A matching built-in format is tried first, because it also covers output that the models generate but their template
never renders.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from meshd.inference.text.notation.arguments import FIRST, KEYS, LAST, NUMBERS, STRINGS
from meshd.inference.text.notation.calls import RenderedCalls, format_candidates
from meshd.inference.text.notation.markup import TAG, between, split_end
from meshd.inference.text.notation.think_tags import think_tags
from meshd.inference.text.notation.trials import (
    DESCRIPTION,
    IDS,
    NAMES,
    RESULT,
    TEXT,
    Renderer,
    Trials,
    TurnFrame,
    Values,
    schema_of,
)
from meshd.inference.text.tool_arguments import loads
from meshd.inference.text.tool_formats import DESCRIBED, HARMONY, ID_SLOT, NAME_SLOT, ToolFormat, format_of
from meshd.inference.text.tool_parser import MessageParser

# These sample arguments test how a template renders special characters and nested values.
_NESTED_ARGUMENTS: Final = {KEYS[0]: '\n é "a"\n', KEYS[1]: {"a": [1, {"b": True}]}}
# This matches a plain-text label that introduces a tool result, such as "Observation:".
_LABEL: Final = re.compile(r"^(.{4,40}:)\s*\Z", re.MULTILINE)
# This id tests whether a template accepts tool-call ids of more than nine characters.
_LONG_ID: Final = "call_of_more_than_nine_letters"
# These limits bound the size of an inferred tool-call format, because templates are untrusted and the daemon searches
# every response for the format's delimiters.
_MAX_DELIMITER_CHARS: Final = 120
_MAX_CALL_CHARS: Final = 1000
_MAX_IGNORED_TAGS: Final = 12


@dataclass(frozen=True, slots=True)
class Notation:
    """A model's reasoning tags and tool-call format.

    ``inner`` holds the markup that can occur within a turn without ending it. ``call_end`` is an end tag that is used
    only for turns with tool calls.
    """

    think: tuple[str, str] | None = None
    tools: ToolFormat | None = None
    inner: str = ""
    call_end: str = ""

    @property
    def markup(self) -> str:
        """A string that contains every control token that the reasoning and tool-call parser needs to see."""
        form = self.tools or DESCRIBED
        return " ".join((self.inner, form.opener, form.result, *form.noise))


def infer_tool_format(render: Renderer, source: str) -> Notation:
    """Infer the reasoning tags and tool-call format of the template ``source``, which ``render`` executes."""
    trials = Trials(render)
    whole = trials.whole({KEYS[0]: FIRST})
    known = format_of(whole, NAMES[0])
    if known == HARMONY:
        return Notation(tools=known)
    return _Learner(trials, think_tags(trials, source), whole).notation(known)


class _Learner:
    """Infers the tool-call format of one chat template.

    ``whole`` is a rendered sample conversation with a tool definition, a call and the call's result.
    """

    def __init__(self, trials: Trials, think: tuple[str, str] | None, whole: str) -> None:
        self._trials = trials
        self._think = think
        self._whole = whole
        self._frame = TurnFrame(trials, think or ("", ""))
        self._samples: list[tuple[Sequence[Values], str]] = []
        self._call_end = ""
        self._text_starts = [self._frame.text_start]

    def notation(self, known: ToolFormat | None) -> Notation:
        """Return the inferred format. ``known`` is the built-in format that matches the template, if any."""
        reasoning = " ".join(self._think or ())
        calls = self._rendered() if FIRST in self._whole else None
        if calls is not None:
            rows = [known] if known and known.shows != "tools" else []
            inner = f"{reasoning} {calls.two} {calls.with_strings} {calls.separator}"
            candidates = itertools.chain(rows, map(self._with_limits, format_candidates(calls)))
            if form := self._best(
                self._with_ignored_markup(candidate, inner, calls.separator) for candidate in candidates
            ):
                return Notation(self._think, form, inner, self._call_end)
        form = self._with_ignored_markup(known or DESCRIBED, reasoning, "")
        return Notation(self._think, None if form == DESCRIBED else form, reasoning)

    # --- rendering ----------------------------------------------------------------------------------------------------

    def _rendered(self) -> RenderedCalls | None:
        plain = NUMBERS if LAST in self._trials.turn(NUMBERS) else dict(zip(KEYS, (FIRST, LAST), strict=True))
        self._find_call_end(plain)
        one = self._sample(plain)
        if LAST not in one or len(one) > _MAX_CALL_CHARS:
            return None
        self._sample(_NESTED_ARGUMENTS)
        before_text, _, after_text = _slotted(self._trials.turn(plain, text=TEXT)).partition(TEXT)
        separator = ""
        if LAST in after_text:
            separator = split_end(after_text.partition(NAME_SLOT)[0], one.partition(NAME_SLOT)[0])[0].strip()
            if self._frame.text_start:
                self._text_starts.append(self._frame.after_header(before_text).lstrip())
        if self._begins_another_turn(separator):
            separator = ""
        return RenderedCalls(one, self._sample(plain, plain), self._sample(STRINGS), self._sample({}), separator)

    def _find_call_end(self, values: Values) -> None:
        """Record the tag, if any, that replaces the normal end-of-turn tag after tool calls."""
        text, has_end = self._frame.calls_in(self._trials.turn(values), LAST)
        last = "".join(TAG.findall(text)[-1:])
        if not has_end and text.endswith(last) and "/" not in last:
            ends_each_call = last in between(self._trials.turn(values, values), LAST, LAST)
            self._call_end = "" if ends_each_call else last

    def _sample(self, *calls: Values) -> str:
        """Render an assistant turn with these tool calls, and save it for testing candidate formats.

        Returns the text with placeholders for tool names and call ids, or "" if the template does not render a single
        turn.
        """
        last_name = NAMES[len(calls) - 1]
        text = self._frame.calls_in(self._trials.turn(*calls), last_name)[0].removesuffix(self._call_end)
        if NAMES[0] not in text or last_name not in text or self._begins_another_turn(text):
            return ""
        self._samples.append((calls, text))
        return _slotted(text)

    def _begins_another_turn(self, text: str) -> bool:
        header = self._frame.header.strip().removesuffix(self._think[0] if self._think else "").strip()
        follows_reasoning = self._think is not None and header in self._think[1]
        return bool(header) and header in text and self._frame.ending.strip() in text and not follows_reasoning

    # --- candidate formats --------------------------------------------------------------------------------------------

    def _with_limits(self, form: ToolFormat) -> ToolFormat:
        """Return ``form`` updated with how the template renders tools and results, and which call ids it accepts."""
        if DESCRIPTION not in self._whole or RESULT not in self._whole:
            return replace(form, shows="nothing")
        takes_any_id = self._trials.whole({KEYS[0]: FIRST}, ids=[_LONG_ID])
        gap = between(self._whole, FIRST, RESULT)[:_MAX_CALL_CHARS]
        tags = TAG.findall(gap) + _LABEL.findall(gap)
        elsewhere = self._samples[0][1] + self._trials.answer + self._trials.between_turns + self._call_end
        result = next((tag for tag in tags if tag not in elsewhere), form.result)
        return replace(form, ids="any" if takes_any_id else "short", result=result)

    def _with_ignored_markup(self, form: ToolFormat, inner: str, separator: str) -> ToolFormat:
        """Return ``form`` updated with the markup around the assistant's text, which the parser must strip."""
        is_addressed = form.leading is not None
        starts = [start for start in self._text_starts if start and (is_addressed or TAG.search(start))]
        ends = [tag for tag in self._frame.end_tags if starts or tag in inner]
        marks = [mark.strip() for mark in (*starts, separator, *ends, self._call_end) if TAG.search(mark)]
        if ends and not starts:
            marks.append(self._frame.ending)
        if is_addressed and form.opener:
            marks += [form.opener + start for start in starts]
        noise = [mark for mark in (*form.noise, *marks) if mark != form.opener]
        return replace(form, text_starts=_bounded(starts), noise=_bounded(noise))

    def _best(self, candidates: Iterator[ToolFormat]) -> ToolFormat | None:
        """Return the tool-call format in ``candidates`` that parses the most sample calls, preferring earlier ones.

        Returns None if no format parses even the simplest sample.
        """
        best = None
        most = 0
        for form in candidates:
            marks = (form.opener, form.closer, form.bare, form.end, form.parameter_end, form.result, *form.quotes)
            if max(map(len, marks)) > _MAX_DELIMITER_CHARS or not _reads(form, *self._samples[0]):
                continue
            count = sum(_reads(form, *sample) for sample in self._samples)
            if count == len(self._samples):
                return form
            if count > most:
                best = form
                most = count
        return best


def _reads(form: ToolFormat, calls: Sequence[Values], text: str) -> bool:
    """Whether the parser finds exactly these calls in ``text``."""
    try:
        parser = MessageParser(form, dict.fromkeys(NAMES, schema_of(calls[0])))
        said = parser.push(text, last=True)
    except re.error:
        # The inferred regex is invalid, which happens if the tool name was mistaken for part of the arguments.
        return False
    found = [(call.name, loads(call.arguments, None)) for call in said.calls]
    return found == list(zip(NAMES, calls, strict=False)) and not said.content.strip() and not parser.over


def _slotted(text: str) -> str:
    return re.sub("|".join(IDS), ID_SLOT, re.sub("|".join(NAMES), NAME_SLOT, text))


def _bounded(marks: Sequence[str]) -> tuple[str, ...]:
    return tuple(mark for mark in dict.fromkeys(marks) if len(mark) <= _MAX_DELIMITER_CHARS)[:_MAX_IGNORED_TAGS]
