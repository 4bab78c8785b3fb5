"""Fits a conversation to what a chat template can show, without losing any text. Pure.

Every change is local: a message stays where it is, and at most joins its neighbour. So the conversation's beginning is fitted the
same way in every turn, and the prefix cache holds. `template.py` finds out what a template can show.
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
REASONING: Final = "reasoning_content"
_INSTRUCTIONS: Final = ("system", "developer")
_JOINT: Final = "\n\n"
_SILENCE: Final = {"role": "user", "content": ""}  # stands where a template needs a user's turn and there is none

Message = Mapping[str, Any]
Messages = Sequence[Message]


@dataclass(frozen=True, slots=True)
class Abilities:
    """The kinds and orders of messages that a chat template can render.

    The defaults are those of the strictest one: a user and an assistant who take turns.
    """

    system: bool = False  # a system message at the beginning
    developer: bool = False  # that role, where it is a system message to others
    several_systems: bool = False  # more than one at the beginning
    late_system: bool = False  # one after the first turn, in its place
    system_after_result: bool = False  # the same after a tool's result, at no cost to the reasoning before it
    empty: bool = False  # messages without text
    repeated_user: bool = False
    repeated_assistant: bool = False
    assistant_first: bool = False
    tools: bool = False  # a call and its result
    lone_call: bool = False  # a call that got no result
    lone_result: bool = False  # a result that follows no call
    user_after_result: bool = False
    text_with_call: bool = False  # the assistant's text in the turn of a call
    text_before_call: bool = False  # the same in a turn of its own
    call_reasoning: bool = False  # the reasoning before a call, until the assistant has answered
    past_call_reasoning: bool = False  # and after that


def fit(messages: Messages, can: Abilities, system_joint: str = _JOINT) -> list[Message]:
    """Rewrite a conversation so that a template with the abilities ``can`` renders all of it.

    ``system_joint`` joins instructions to the first question.
    """
    if not can.empty:
        messages = [each for each in messages if each["content"] or _calls(each) or each["role"] == "tool"]
    instructed = _with_instructions(_instructions_in_results(messages, can), can, system_joint)
    turns = list(_paired(instructed, can))
    return list(_text_beside_calls(_alternating(turns, can), can)) or [_SILENCE]


def transcript(messages: Messages) -> list[Message]:
    """The conversation as one message of the user, for a template that shows nothing else."""
    lines = (f"{each['role']}: {each['content']}" for each in described_turns(messages, ()))
    return [{"role": "user", "content": _JOINT.join(lines)}]


def _instructions_in_results(messages: Messages, can: Abilities) -> list[Message]:
    """Join instructions to the tool's result beside them, where a turn of their own would do harm.

    At a user's turn many templates drop all earlier thoughts, and any turn would part a call from its results.
    """
    turns: list[Message] = []
    held: list[Message] = []
    for message in messages:
        after_result = bool(turns) and turns[-1]["role"] == "tool"
        if message["role"] in _INSTRUCTIONS and after_result and not can.system_after_result:
            turns[-1] = _joined(turns[-1], message)
        elif message["role"] in _INSTRUCTIONS:
            held.append(message)
        else:
            awaited = message["role"] == "tool" and bool(turns) and (after_result or _calls(turns[-1]))
            turns += [functools.reduce(_joined, held, message)] if awaited else [*held, message]
            held = []
    return [*turns, *held]


def _with_instructions(messages: Messages, can: Abilities, system_joint: str) -> list[Message]:
    """Fold the instructions whose role the template lacks into the user's turn beside them."""
    leading = list(itertools.takewhile(lambda each: each["role"] in _INSTRUCTIONS, messages))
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
        late = message["role"] in _INSTRUCTIONS
        if late and can.late_system:
            turns.append(message if can.developer else {**message, "role": "system"})
        elif (late or (open_turn and message["role"] == "user")) and turns and turns[-1]["role"] == "user":
            turns[-1] = _joined(turns[-1], message)
        else:
            turns.append({**message, "role": "user"} if late else message)
        open_turn = late and not can.late_system
    return turns


def _paired(messages: Messages, can: Abilities) -> Iterator[Message]:
    """Yield the messages, with the calls and results that the template would not show turned into text."""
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
    first = next((at for at, turn in enumerate(turns) if turn["role"] not in _INSTRUCTIONS), None)
    if first is not None and turns[first]["role"] == "assistant" and not can.assistant_first:
        turns.insert(first, _SILENCE)
    return turns


def _text_beside_calls(messages: Messages, can: Abilities) -> Iterator[Message]:
    """Move the text in a call's turn into its reasoning where that is shown, or else into a turn of its own."""
    answered = max(
        (at for at, each in enumerate(messages) if each["role"] == "assistant" and not _calls(each)), default=0
    )
    for at, message in enumerate(messages):
        if can.text_with_call or not _calls(message) or not message["content"]:
            yield message
        elif can.past_call_reasoning or (can.call_reasoning and at > answered):
            thought = _JOINT.join(filter(None, (message.get(REASONING), message["content"])))
            yield {**message, "content": "", REASONING: thought}
        else:
            yield {"role": "assistant", "content": message["content"]}
            yield from [] if can.text_before_call else [_SILENCE]
            yield {**message, "content": ""}


def _calls(message: Message) -> bool:
    return bool(message.get("tool_calls"))


def _text(messages: Messages, joint: str = _JOINT, key: str = "content") -> str:
    return joint.join(filter(None, (message.get(key) for message in messages)))


def _joined(first: Message, second: Message) -> Message:
    """Two messages as one, with the role of the first."""
    joined = {**second, **first, "content": _text([first, second])}
    return {**joined, REASONING: _text([first, second], key=REASONING)} if REASONING in joined else joined


def plain_tool(tool: Mapping[str, Any]) -> dict[str, Any]:
    """A tool whose parameters have only a type and a description, for templates that fail on other parts of JSON Schema. The
    descriptions hold those parts."""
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
    """Return the messages with a known role and one string each. Raises CallerError naming what is wrong."""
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
