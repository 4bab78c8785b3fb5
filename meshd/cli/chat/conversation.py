"""The state of a terminal chat, and its Ollama-compatible `/set` and `/show` commands."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshd.client.answer import Message
from meshd.errors import UsageError

# Every node enforces these limits, so exceeding one is a usage error. tests/cli/test_usage.py checks that they match.
MAX_TOKENS: Final = 1_000_000
MAX_TEMPERATURE: Final = 10.0
MAX_SEED: Final = 2**63 - 1

_PARAMETERS: Final[dict[str, tuple[type[float], float, float]]] = {  # Each entry is (type, minimum, maximum).
    "temperature": (float, 0, MAX_TEMPERATURE),
    "max_tokens": (int, 1, MAX_TOKENS),
    "seed": (int, -MAX_SEED - 1, MAX_SEED),
}
COMMANDS: Final = (
    "/set system TEXT            set the system message; without TEXT, remove it\n"
    f"/set parameter NAME VALUE   set one of: {', '.join(_PARAMETERS)}\n"
    "/set format json            respond in JSON, or by a JSON schema; /set noformat ends that\n"
    "/set verbose, /set quiet    show or hide each response's nodes and speed\n"
    "/show system, /show parameters"
)


def response_format(given: str) -> dict[str, Any]:
    """Convert Ollama's `format` value ("json" or a JSON schema) to a `response_format` field. Raises UsageError."""
    if given.strip().lower() == "json":
        return {"type": "json_object"}
    try:
        schema = json.loads(given)
    except (ValueError, RecursionError):
        schema = None
    if not isinstance(schema, dict):
        raise UsageError(f"the format is json, or a JSON schema in quotes, not {given[:80]!r}")
    return {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}


class Conversation:
    """The state of a terminal chat: the messages and settings that are sent with the next request."""

    def __init__(self, start: Sequence[Message], body: Mapping[str, Any], *, show_route: bool) -> None:
        self.messages, self.body, self.show_route = list(start), dict(body), show_route

    def clear(self) -> None:
        """Remove all messages except the system message."""
        self.messages = self._system()

    def run_slash_command(self, command: str) -> str | None:
        """Run a slash command and return its output, or None if the command is unknown. Raises UsageError."""
        match command.split(maxsplit=2):
            case ["/set", "system", *text]:
                turns = self.messages[len(self._system()) :]
                self.messages = [{"role": "system", "content": text[0]}, *turns] if text else turns
                return f"the system message is {'set' if text else 'removed'}"
            case ["/set", "parameter", *setting]:
                return self._set_parameter("".join(setting).split())
            case ["/set", "format", _] | ["/set", "noformat"] as words:
                return self._set_format("".join(words[2:]))
            case ["/set", "verbose" | "quiet" as word]:
                self.show_route = word == "verbose"
                return f"each response's nodes and speed are {'shown' if self.show_route else 'hidden'}"
            case ["/show", "system" | "parameters" as what]:
                return self._show(what)
            case _:
                return None

    def _show(self, what: str) -> str:
        if what == "system":
            return next((str(message["content"]) for message in self._system()), "there is no system message")
        return "\n".join(f"{name} {self.body[name]}" for name in _PARAMETERS if self.body.get(name) is not None)

    def _system(self) -> list[Message]:
        return [message for message in self.messages[:1] if message["role"] == "system"]

    def _set_format(self, given: str) -> str:
        self.body["response_format"] = response_format(given) if given else None
        return f"responses are {'JSON' if given else 'free text'}"

    def _set_parameter(self, words: Sequence[str]) -> str:
        if len(words) != 2 or (name := words[0].replace("num_predict", "max_tokens")) not in _PARAMETERS:
            raise UsageError(f"/set parameter takes one of {', '.join(_PARAMETERS)}, and then its value")
        kind, low, high = _PARAMETERS[name]
        try:
            value = kind(words[1])
        except ValueError:
            value = None
        if value is None or not low <= value <= high:
            raise UsageError(f"{words[0]} takes a {'whole ' if kind is int else ''}number from {low} to {high}")
        self.body[name] = value
        return f"{words[0]} is now {value}"
