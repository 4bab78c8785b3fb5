"""Adapts a conversation to what a chat template can render, without losing any text. This module does no I/O.

Every change is local: a message keeps its place, and is at most merged with an adjacent one. The start of a
conversation is therefore adapted in the same way in every turn, and the prefix cache stays valid. `template.py` detects
what a template can render.
"""

from __future__ import annotations

import functools
import itertools
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from meshd.errors import CallerError
from meshd.inference.text.tool_formats import described_turns

ROLES: Final = ("system", "developer", "user", "assistant", "tool")
# This message key holds the assistant's reasoning.
REASONING: Final = "reasoning_content"
_SYSTEM_ROLES: Final = ("system", "developer")
# This separates the texts of messages that are merged into one.
_SEPARATOR: Final = "\n\n"
# This is inserted where a template requires a user turn and the conversation has none.
_EMPTY_USER_TURN: Final = {"role": "user", "content": ""}

Message = Mapping[str, Any]
Messages = Sequence[Message]


@dataclass(frozen=True, slots=True)
class Abilities:
    """The kinds and orders of messages that a chat template can render.

    The defaults describe the strictest template, which allows only alternating user and assistant messages.
    """

    system: bool = False  # The template renders a leading system message.
    developer: bool = False  # The template renders the developer role, which otherwise becomes a system message.
    several_systems: bool = False  # The template renders several leading system messages.
    late_system: bool = False  # The template renders a system message in place after the first turn.
    # The template renders a system message after a tool result without dropping earlier reasoning.
    system_after_result: bool = False
    empty: bool = False  # The template accepts messages without text.
    repeated_user: bool = False
    repeated_assistant: bool = False
    assistant_first: bool = False
    tools: bool = False  # The template renders a tool call and its result.
    lone_call: bool = False  # The template renders a tool call that has no result.
    lone_result: bool = False  # The template renders a tool result that has no preceding call.
    user_after_result: bool = False
    text_with_call: bool = False  # The template renders assistant text in the same turn as a tool call.
    text_before_call: bool = False  # The template renders assistant text in a separate turn before a tool call.
    call_reasoning: bool = False  # The template renders a tool call's reasoning until the assistant's final response.
    past_call_reasoning: bool = False  # The template also renders a tool call's reasoning after the final response.


def fit(messages: Messages, can: Abilities, system_joint: str = _SEPARATOR) -> list[Message]:
    """Rewrite a conversation so that a template with the capabilities ``can`` renders all of it.

    ``system_joint`` is the separator that is used if the system prompt is merged into the first user message.
    """
    if not can.empty:
        messages = [each for each in messages if each["content"] or _calls(each) or each["role"] == "tool"]
    instructed = _merge_system_messages(_merge_system_into_results(messages, can), can, system_joint)
    turns = list(_paired(instructed, can))
    return list(_text_beside_calls(_alternating(turns, can), can)) or [_EMPTY_USER_TURN]


def transcript(messages: Messages) -> list[Message]:
    """Flatten the conversation into one user message, for a template that can render nothing else."""
    lines = (f"{each['role']}: {each['content']}" for each in described_turns(messages, ()))
    return [{"role": "user", "content": _SEPARATOR.join(lines)}]


def _merge_system_into_results(messages: Messages, can: Abilities) -> list[Message]:
    """Merge system messages into the adjacent tool result where a separate turn would cause problems.

    Many templates drop all earlier reasoning at a user turn, and any extra turn would separate a call from its results.
    """
    turns: list[Message] = []
    held: list[Message] = []
    for message in messages:
        after_result = bool(turns) and turns[-1]["role"] == "tool"
        if message["role"] in _SYSTEM_ROLES and after_result and not can.system_after_result:
            turns[-1] = _joined(turns[-1], message)
        elif message["role"] in _SYSTEM_ROLES:
            held.append(message)
        else:
            awaited = message["role"] == "tool" and bool(turns) and (after_result or _calls(turns[-1]))
            turns += [functools.reduce(_joined, held, message)] if awaited else [*held, message]
            held = []
    return [*turns, *held]


def _merge_system_messages(messages: Messages, can: Abilities, system_joint: str) -> list[Message]:
    """Merge system and developer messages into the adjacent user turn if the template lacks their role."""
    leading = list(itertools.takewhile(lambda each: each["role"] in _SYSTEM_ROLES, messages))
    rest = list(messages[len(leading) :])
    roles = {each["role"] for each in leading}
    folded = not can.system and bool(leading) and (roles != {"developer"} or not can.developer or len(leading) > 1)
    if ("developer" in roles and not can.developer) or (len(leading) > 1 and not can.several_systems) or folded:
        leading = [{"role": "system", "content": _text(leading)}]
    if folded:
        question = [rest.pop(0)] if rest and rest[0]["role"] == "user" else []
        leading = [{"role": "user", "content": _text([*leading, *question], system_joint)}]
    turns, open_turn = leading, False
    for message in rest:
        late = message["role"] in _SYSTEM_ROLES
        if late and can.late_system:
            turns.append(message if can.developer else {**message, "role": "system"})
        elif (late or (open_turn and message["role"] == "user")) and turns and turns[-1]["role"] == "user":
            turns[-1] = _joined(turns[-1], message)
        else:
            turns.append({**message, "role": "user"} if late else message)
        open_turn = late and not can.late_system
    return turns


def _paired(messages: Messages, can: Abilities) -> Iterator[Message]:
    """Yield the messages, converting unpaired tool calls and results to plain text if the template cannot render them."""
    called = False
    for message, following in itertools.zip_longest(messages, messages[1:]):
        if message["role"] == "tool":
            lone = not called and not can.lone_result
        else:
            called = can.tools and _calls(message) and following is not None and following["role"] == "tool"
            lone = _calls(message) and not called and not can.lone_call
        yield from described_turns([message], ()) if lone else [message]


def _alternating(messages: Messages, can: Abilities) -> list[Message]:
    allowed = {
        ("user", "user"): can.repeated_user,
        ("tool", "user"): can.user_after_result,
        ("assistant", "assistant"): can.repeated_assistant,
    }
    turns: list[Message] = []
    for message in messages:
        if turns and not allowed.get((turns[-1]["role"], message["role"]), True) and not _calls(turns[-1]):
            turns[-1] = _joined(turns[-1], message)
        else:
            turns.append(message)
    first = next((at for at, turn in enumerate(turns) if turn["role"] not in _SYSTEM_ROLES), None)
    if first is not None and turns[first]["role"] == "assistant" and not can.assistant_first:
        turns.insert(first, _EMPTY_USER_TURN)
    return turns


def _text_beside_calls(messages: Messages, can: Abilities) -> Iterator[Message]:
    """Move the text that accompanies a tool call, if the template cannot render both in one turn.

    The text is appended to the call's reasoning if the template renders that, and otherwise becomes a separate turn.
    """
    answered = max(
        (at for at, each in enumerate(messages) if each["role"] == "assistant" and not _calls(each)), default=0
    )
    for at, message in enumerate(messages):
        if can.text_with_call or not _calls(message) or not message["content"]:
            yield message
        elif can.past_call_reasoning or (can.call_reasoning and at > answered):
            reasoning = _SEPARATOR.join(filter(None, (message.get(REASONING), message["content"])))
            yield {**message, "content": "", REASONING: reasoning}
        else:
            yield {"role": "assistant", "content": message["content"]}
            yield from [] if can.text_before_call else [_EMPTY_USER_TURN]
            yield {**message, "content": ""}


def _calls(message: Message) -> bool:
    return bool(message.get("tool_calls"))


def _text(messages: Messages, joint: str = _SEPARATOR, key: str = "content") -> str:
    return joint.join(filter(None, (message.get(key) for message in messages)))


def _joined(first: Message, second: Message) -> Message:
    """Merge two messages into one with the role of the first."""
    joined = {**second, **first, "content": _text([first, second])}
    return {**joined, REASONING: _text([first, second], key=REASONING)} if REASONING in joined else joined


def plain_tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    """Return a tool whose parameters have only a type and a description.

    Some templates fail on other parts of JSON Schema, so those parts are moved into the descriptions.
    """
    function = tool["function"]
    schema = function.get("parameters") or {}
    properties = {name: _plain_schema(value) for name, value in (schema.get("properties") or {}).items()}
    rest = {key: value for key, value in schema.items() if key not in ("type", "properties", "required")}
    parameters = {"type": "object", "properties": properties, "required": schema.get("required") or []}
    description = _described(function.get("description"), rest)
    return {**tool, "function": {**function, "description": description, "parameters": parameters}}


def _plain_schema(schema: object) -> dict[str, Any]:
    rest = dict(schema) if isinstance(schema, Mapping) else {}
    description, kind = rest.pop("description", None), rest.get("type")
    simple = kind in ("string", "integer", "number", "boolean")
    if simple:
        del rest["type"]
    return {"type": kind if simple else "string", "description": _described(description, rest)}


def _described(description: object, schema: Mapping[str, Any]) -> str:
    schema_text = f"JSON Schema: {json.dumps(schema, ensure_ascii=False)}" if schema else ""
    return " ".join(filter(None, (str(description or ""), schema_text)))


def plain_messages(messages: Messages) -> list[dict[str, Any]]:
    """Validate each message's role, and flatten its content to one string. Raises CallerError for an invalid message."""
    if not messages:
        raise CallerError("messages is empty", param="messages")
    return [
        {**message, "role": _role(message, at), "content": _content(message, at)} for at, message in enumerate(messages)
    ]


def _role(message: Message, at: int) -> str:
    role = message.get("role")
    if role not in ROLES:
        raise CallerError(f"messages[{at}].role is not one of {', '.join(ROLES)}", param="messages")
    return str(role)


def _content(message: Message, at: int) -> str:
    content = message.get("content")
    if content is None:
        return ""
    if isinstance(content, str):
        return content
    if not isinstance(content, Sequence):
        raise CallerError(f"messages[{at}].content is neither a string nor a list of parts", param="messages")
    texts = []
    for part in content:
        if not isinstance(part, Mapping) or part.get("type") != "text" or not isinstance(part.get("text"), str):
            raise CallerError(f"messages[{at}].content has a part that is not text", param="messages")
        texts.append(part["text"])
    return "\n".join(texts)
