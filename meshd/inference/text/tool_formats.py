"""Tool call formats: how each family of models writes a call, and the conversation that its template expects. Pure."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from meshd.inference.text.detokenize import THINK, THINK_END

ChatMessage = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ToolFormat:
    """One family's calls. ``opener`` and ``closer`` enclose a call in an answer.

    A template has this format if its rendering of a call to the tool NAME contains ``sign``. A forced call is ``head``, the
    arguments as JSON, and ``tail``. Several are joined by ``joint`` (None: one call a turn), and ``around`` encloses them all.
    """

    sign: str
    opener: str
    closer: str
    head: str
    tail: str = ""
    joint: str | None = ""
    around: tuple[str, str] = ("", "")


_NAMED: Final = '{"name": "NAME", "arguments": '
_TAGGED: Final = ("<tool_call>", "</tool_call>", f"<tool_call>\n{_NAMED}", "}\n</tool_call>", "\n")
_MISTRAL: Final = "[TOOL_CALLS]"
_COMMENTARY: Final = "<|channel|>commentary to=functions.NAME <|constrain|>json<|message|>"

HERMES: Final = ToolFormat('<tool_call>\n{"name": "NAME"', *_TAGGED)
LLAMA: Final = ToolFormat(
    '{"name": "NAME", "parameters"', "<|python_tag|>", "", '{"name": "NAME", "parameters": ', "}", None
)
HARMONY: Final = ToolFormat("to=functions.NAME<|channel|>", "", "", _COMMENTARY, joint=None)
FORMATS: Final = (
    HERMES,  # Qwen 2.5 and 3 too
    ToolFormat("<tool_call>\n<function=NAME>", *_TAGGED),  # Qwen3-Coder, Qwen 3.5
    ToolFormat('[{"name": "NAME", "arguments"', _MISTRAL, "", _NAMED, "}", ", ", (f"{_MISTRAL}[", "]")),
    ToolFormat(f"{_MISTRAL}NAME[", _MISTRAL, "", f"{_MISTRAL}NAME[ARGS]"),
    ToolFormat(
        "<|tool_call>call:NAME", "<|tool_call>", "<tool_call|>", "<|tool_call>call:NAME", "<tool_call|>"
    ),  # Gemma 4
    HARMONY,  # GPT-OSS
    LLAMA,
)

THINK_TAGS: Final = ((THINK, THINK_END), ("[THINK]", "[/THINK]"), ("<|channel>thought", "<channel|>"))
GEMMA_QUOTE: Final = '<|"|>'
CALL_ENDS: Final = ("<|call|>", "<|eom_id|>", "<|tool_response>")
"""Tokens after which a model waits for a tool's result. Not every config lists them as end tokens."""

MARKUP: Final = frozenset(
    {tag for each in FORMATS for tag in (each.opener, each.closer)}
    | {"[ARGS]", "[CALL_ID]", "[THINK]", "[/THINK]", "<|channel>", "<channel|>", GEMMA_QUOTE}
    | {"<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"}
)
"""Control tokens that parsers and grammars read as text."""


def format_of(rendered: str, name: str) -> ToolFormat | None:
    """Return the format of a conversation with a call to ``name``; None for an unknown one."""
    signed = (each for each in FORMATS if each.sign.replace("NAME", name) in rendered)
    return next((each for each in signed if each is LLAMA or each.opener in rendered), None)


def native_turns(messages: Sequence[ChatMessage], form: ToolFormat) -> list[ChatMessage]:
    """Adapt calls and results to the limits of a template that knows tools."""
    if form.opener == _MISTRAL:
        return [_with_short_ids(message) for message in messages]
    return list(_single_calls(messages) if form.joint is None else messages)


def _with_short_ids(message: ChatMessage) -> ChatMessage:
    """Mistral's templates accept only ids of nine letters or digits."""

    def short(call_id: str) -> str:
        return hashlib.sha256(call_id.encode()).hexdigest()[:9]

    if "tool_calls" in message:
        return {**message, "tool_calls": [{**call, "id": short(call["id"])} for call in message["tool_calls"]]}
    return {**message, "tool_call_id": short(message["tool_call_id"])} if message["role"] == "tool" else message


def _single_calls(messages: Sequence[ChatMessage]) -> Iterator[ChatMessage]:
    """Give each parallel call a turn of its own, just before its result."""
    waiting: list[ChatMessage] = []
    for message in messages:
        if message["role"] != "tool":
            yield from waiting
            waiting = [
                {**(message if at == 0 else {"role": "assistant", "content": ""}), "tool_calls": [call]}
                for at, call in enumerate(message.get("tool_calls", ()))
            ]
        elif waiting:
            ids = [turn["tool_calls"][0]["id"] for turn in waiting]
            yield waiting.pop(ids.index(message["tool_call_id"]) if message["tool_call_id"] in ids else 0)
        if "tool_calls" not in message:
            yield message
    yield from waiting


def described_turns(messages: Sequence[ChatMessage], tools: Sequence[Mapping[str, Any]]) -> list[ChatMessage]:
    """Write tools, calls and results into plain messages in Hermes' format, for a template that knows no tools."""
    turns: list[dict[str, Any]] = []
    after_result = False
    for message in messages:
        turn = dict(message)
        if message["role"] == "tool":
            turn = {"role": "user", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}
        elif calls := turn.pop("tool_calls", None):
            written = [f"<tool_call>\n{_json(call['function'])}\n</tool_call>" for call in calls]
            turn["content"] = "\n".join(filter(None, [turn["content"], *written]))
        if after_result and turn["role"] == "user":  # some templates want the roles to alternate
            turns[-1]["content"] += "\n" + turn["content"]
        else:
            turns.append(turn)
        after_result = message["role"] == "tool"
    if tools and turns[0]["role"] in ("system", "developer"):
        turns[0]["content"] += "\n\n" + _instructions(tools)
    elif tools:
        turns.insert(0, {"role": "system", "content": _instructions(tools)})
    return list(turns)


def _instructions(tools: Sequence[Mapping[str, Any]]) -> str:
    listed = "\n".join(map(_json, tools))
    first = tools[0]["function"]  # small models copy a placeholder, or invent names like it
    example = {"name": first["name"], "arguments": dict.fromkeys(first["parameters"].get("required", ()), "...")}
    return (
        f"You have access to the following tools:\n<tools>\n{listed}\n</tools>\n\n"
        "If a tool helps with the request, call it by answering in the format of this example:\n"
        f"<tool_call>\n{_json(example)}\n</tool_call>\n"
        "You then get its result, and answer the user with it."
    )


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
