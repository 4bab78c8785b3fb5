"""Builds an OpenAI assistant message (content, reasoning and tool calls) incrementally. This module does no I/O."""

from __future__ import annotations

from typing import Any

from meshd.inference.text.tool_parser import CallDelta, MessageDelta, MessageParser, joined


class AssistantMessage:
    """Parses generated text incrementally into content, reasoning and tool calls.

    ``answer_id`` makes the tool call ids unique.
    """

    def __init__(self, parser: MessageParser, answer_id: str) -> None:
        self._parser = parser
        self._answer_id = answer_id
        self._deltas: list[MessageDelta] = []

    def push(self, text: str, *, last: bool = False) -> MessageDelta:
        """Parse more generated text, and store and return the new content, reasoning and tool calls."""
        self._deltas.append(self._parser.push(text, last=last))
        return self._deltas[-1]

    def finish_reason(self, reason: str) -> str:
        """Return ``tool_calls`` if the model stopped after calling tools, and ``reason`` otherwise."""
        return "tool_calls" if self._parser.calls and reason == "stop" else reason

    def delta_json(self, said: MessageDelta) -> dict[str, Any]:
        """Return newly parsed output as the ``delta`` of a stream's chunk. Empty parts are left out."""
        return _parts(said, [{"index": call.index, **self._call(call)} for call in said.calls])

    def json(self) -> dict[str, Any]:
        """Return the complete output as a chat completion's ``message``."""
        delta = joined(self._deltas)
        empty = {"role": "assistant", "content": None if delta.calls else "", "refusal": None}
        return empty | _parts(delta, [self._call(call) for call in delta.calls])

    def _call(self, call: CallDelta) -> dict[str, Any]:
        if not call.name:
            return {"function": {"arguments": call.arguments}}
        function = {"name": call.name, "arguments": call.arguments}
        return {"id": f"call_{self._answer_id[:22]}{call.index:02}", "type": "function", "function": function}


def _parts(delta: MessageDelta, calls: list[dict[str, Any]]) -> dict[str, Any]:
    parts = {"content": delta.content, "reasoning_content": delta.reasoning, "tool_calls": calls}
    return {name: part for name, part in parts.items() if part}
