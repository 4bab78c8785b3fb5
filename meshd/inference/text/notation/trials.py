"""Renders made-up turns of the assistant, and cuts out the part that a model would write. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

from meshd.inference.text.notation.markup import TAG, between, split_end, split_start
from meshd.inference.text.tool_formats import CALL_ENDS, ChatMessage

# These words occur in no template.
QUESTION: Final = "heronasks"
TEXT: Final = "heronsays"
THOUGHT: Final = "heronmuses"
NAMES: Final = ("heronwades", "heronflies")
DESCRIPTION: Final = f"{NAMES[0]}1"
RESULT: Final = f"{NAMES[0]}2"
IDS: Final = ("heronidaa", "heronidbb")
_NEXT_QUESTION: Final = "heronagain"
_MAX_CHARS: Final = 4096  # of a turn that is looked at
_TYPES: Final = {str: "string", int: "integer", dict: "object"}

Values = Mapping[str, Any]
"""The arguments of one call."""


class Renderer(Protocol):
    """Renders a conversation, ``closed`` with the opening of an answer. Returns "" if the template refuses."""

    def __call__(self, messages: Sequence[ChatMessage], variables: Values, *, closed: bool) -> str: ...


def schema_of(values: Values) -> dict[str, Any]:
    """Return the schema of a tool that takes these arguments."""
    properties = {key: {"type": _TYPES[type(value)], "description": "a"} for key, value in values.items()}
    return {"type": "object", "properties": properties, "required": list(values)}


class Trials:
    """Made-up turns in one template. ``prompt`` and ``answer`` are what follows a question, without and with its answer."""

    def __init__(self, render: Renderer) -> None:
        self._render = render
        self.prompt = _after_question(self._chat([], {}, closed=True))
        self.answer = self.turn(text=TEXT)
        later = [{"role": "assistant", "content": TEXT}, {"role": "user", "content": _NEXT_QUESTION}]
        self.between_turns = between(_after_question(self._chat(later, {})), TEXT, _NEXT_QUESTION)

    def turn(self, *calls: Values, text: str = "", thought: str = "") -> str:
        """Return what follows the question if the assistant says this. Some templates show calls only before their results."""
        last = _after_question(self.whole(*calls, text=text, thought=thought, results=False))
        if not calls or NAMES[0] in last:
            return last
        return _after_question(self.whole(*calls, text=text, thought=thought)).partition(RESULT)[0]

    def whole(
        self, *calls: Values, text: str = "", thought: str = "", results: bool = True, ids: Sequence[str] = IDS
    ) -> str:
        """Return the whole conversation: the tools, a question, the assistant's turn, and the ``results`` of its calls."""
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


def _after_question(text: str) -> str:
    _, found, rest = text.rpartition(QUESTION)
    return rest[:_MAX_CHARS] if found else ""


class TurnFrame:
    """What a template writes around the assistant's text. ``think`` are the tags of a thought, or empty."""

    def __init__(self, trials: Trials, think: tuple[str, str]) -> None:
        self._think = think
        before, _, self.ending = trials.answer.partition(TEXT)
        self.header, rest = split_start(before, trials.prompt)
        if not split_end(rest, trials.prompt)[0].strip():  # the prompt ends alike, after some words of its own
            self.header = before
        self.text_start = self.after_header(before).lstrip() if TEXT in trials.answer else ""
        self.end_tags: list[str] = TAG.findall(self.ending)
        ends = (*self.end_tags, *TAG.findall(trials.between_turns)[:1], *CALL_ENDS)
        self._end = re.compile("|".join(map(re.escape, ends)))

    def after_header(self, turn: str) -> str:
        """Return a turn without what the prompt has written, and without a thought that the template has added."""
        rest = split_start(turn, self.header)[1].removeprefix(self.header[len(self.header.rstrip()) :])
        if all(self._think) and rest.lstrip().startswith(self._think):
            return rest.split(self._think[1], 1)[-1].lstrip().removeprefix(self._think[0])
        return rest

    def calls_in(self, turn: str, last_word: str) -> tuple[str, bool]:
        """Return the calls of a turn without text, and whether a known end followed them. They go on beyond ``last_word``."""
        calls = self.after_header(turn)
        if self.text_start and calls.lstrip().startswith(self.text_start):
            calls = calls.lstrip().removeprefix(self.text_start).lstrip()
            text_ends = (end for end in (self._think[1], *self.end_tags) if end and calls.startswith(end))
            calls = calls.removeprefix(next(text_ends, ""))
        if end := self._end.search(calls, max(0, calls.find(last_word))):
            return calls[: end.start()].rstrip(), True
        return calls.rstrip().removesuffix(self.ending.strip()).rstrip(), not self.end_tags
