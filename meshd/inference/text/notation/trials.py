"""Renders synthetic assistant turns, and extracts the part that a model would generate. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

from meshd.inference.text.notation.markup import TAG, between, split_end, split_start
from meshd.inference.text.tool_formats import CALL_ENDS, ChatMessage

# Sample conversations use these made-up words as markers. No template contains them, so they are easy to find in the
# rendered text.
QUESTION: Final = "heronasks"
TEXT: Final = "heronsays"
THOUGHT: Final = "heronmuses"
NAMES: Final = ("heronwades", "heronflies")
DESCRIPTION: Final = f"{NAMES[0]}1"
RESULT: Final = f"{NAMES[0]}2"
IDS: Final = ("heronidaa", "heronidbb")
_NEXT_QUESTION: Final = "heronagain"
_MAX_CHARS: Final = 4096  # Only this many characters of a turn are examined.
# This maps the Python types of sample arguments to JSON Schema types.
_TYPES: Final = {str: "string", int: "integer", dict: "object"}

Values = Mapping[str, Any]
"""The arguments of one tool call, by name."""


class Renderer(Protocol):
    """Renders a conversation, or returns an empty string if the template rejects it. ``closed`` adds the generation prompt."""

    def __call__(self, messages: Sequence[ChatMessage], variables: Values, *, closed: bool) -> str: ...


def schema_of(values: Values) -> dict[str, Any]:
    """Return the schema of a tool that takes these arguments."""
    properties = {key: {"type": _TYPES[type(value)], "description": "a"} for key, value in values.items()}
    return {"type": "object", "properties": properties, "required": list(values)}


class Trials:
    """Renders synthetic assistant turns with one chat template.

    ``prompt`` and ``answer`` both hold the text that the template renders after a user message. ``prompt`` ends with
    the generation prompt, and ``answer`` contains a complete assistant response.
    """

    def __init__(self, render: Renderer) -> None:
        self._render = render
        self.prompt = _after_user_message(self._chat([], {}, closed=True))
        self.answer = self.turn(text=TEXT)
        later = [{"role": "assistant", "content": TEXT}, {"role": "user", "content": _NEXT_QUESTION}]
        self.between_turns = between(_after_user_message(self._chat(later, {})), TEXT, _NEXT_QUESTION)

    def turn(self, *calls: Values, text: str = "", thought: str = "") -> str:
        """Render a sample assistant turn, and return the text that follows the user message.

        If the template omits tool calls that have no results, the turn is rendered again with results.
        """
        last = _after_user_message(self.whole(*calls, text=text, thought=thought, results=False))
        if not calls or NAMES[0] in last:
            return last
        return _after_user_message(self.whole(*calls, text=text, thought=thought)).partition(RESULT)[0]

    def whole(
        self, *calls: Values, text: str = "", thought: str = "", results: bool = True, ids: Sequence[str] = IDS
    ) -> str:
        """Render a whole conversation: the tools, a user message, the assistant's turn and optionally the tool ``results``."""
        message: dict[str, Any] = {"role": "assistant", "content": text}
        if thought:
            message["reasoning_content"] = thought
        tools = []
        answers = []
        for name, call_id, values in zip(NAMES, ids, calls, strict=False):
            call = {"id": call_id, "type": "function", "function": {"name": name, "arguments": values}}
            message.setdefault("tool_calls", []).append(call)
            function = {"name": name, "description": DESCRIPTION, "parameters": schema_of(values)}
            tools.append({"type": "function", "function": function})
            answers.append({"role": "tool", "content": RESULT, "tool_call_id": call_id, "name": name})
        return self._chat([message, *(answers if results else ())], {"tools": tools})

    def _chat(self, messages: Sequence[ChatMessage], variables: Values, *, closed: bool = False) -> str:
        question = {"role": "user", "content": QUESTION}
        return self._render([question, *messages], {"enable_thinking": True, **variables}, closed=closed)


def _after_user_message(text: str) -> str:
    _, found, rest = text.rpartition(QUESTION)
    return rest[:_MAX_CHARS] if found else ""


class TurnFrame:
    """The markup that a template puts around the assistant's text. ``think`` holds the reasoning tags, which may be empty."""

    def __init__(self, trials: Trials, think: tuple[str, str]) -> None:
        self._think = think
        before, _, self.ending = trials.answer.partition(TEXT)
        self.header, rest = split_start(before, trials.prompt)
        # If the remaining markup is a suffix of the generation prompt, it also belongs to the turn's header.
        if not split_end(rest, trials.prompt)[0].strip():
            self.header = before
        self.text_start = self.after_header(before).lstrip() if TEXT in trials.answer else ""
        self.end_tags: list[str] = TAG.findall(self.ending)
        ends = (*self.end_tags, *TAG.findall(trials.between_turns)[:1], *CALL_ENDS)
        self._end = re.compile("|".join(map(re.escape, ends)))

    def after_header(self, turn: str) -> str:
        """Return a turn without its generation prompt, and without any reasoning block that the template added."""
        rest = split_start(turn, self.header)[1].removeprefix(self.header[len(self.header.rstrip()) :])
        if all(self._think) and rest.lstrip().startswith(self._think):
            return rest.split(self._think[1], 1)[-1].lstrip().removeprefix(self._think[0])
        return rest

    def calls_in(self, turn: str, last_word: str) -> tuple[str, bool]:
        """Return the tool calls of a turn that has no text, and whether a known end tag follows them.

        The search for the end tag starts at ``last_word``.
        """
        calls = self.after_header(turn)
        if self.text_start and calls.lstrip().startswith(self.text_start):
            calls = calls.lstrip().removeprefix(self.text_start).lstrip()
            text_ends = (end for end in (self._think[1], *self.end_tags) if end and calls.startswith(end))
            calls = calls.removeprefix(next(text_ends, ""))
        if end := self._end.search(calls, max(0, calls.find(last_word))):
            return calls[: end.start()].rstrip(), True
        return calls.rstrip().removesuffix(self.ending.strip()).rstrip(), not self.end_tags
