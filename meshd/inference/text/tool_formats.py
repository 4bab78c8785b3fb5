"""Tool-call formats, and adapters that give a conversation the shape that each template expects. This module does no I/O.

Formats are normally inferred from the template (`notation/`). The built-in formats here cover only the model families
whose template renders no calls, or whose models generate variants that the template does not show.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final, Literal

from meshd.inference.text.reasoning import THINK, THINK_END

ChatMessage = Mapping[str, Any]

TOOL_NAME: Final = re.compile(r"[\w.:/-]{1,128}")
NAME_SLOT: Final = "\x00"
KEY_SLOT: Final = "\x01"
ID_SLOT: Final = "\x02"
"""These placeholders represent a tool's name, an argument's key and a call's id in markup."""


@dataclass(frozen=True, slots=True)
class ToolFormat:
    """The tool-call format of one model family. Every format also accepts JSON objects with a name and arguments."""

    sign: str
    """A regex that detects this format in a rendered call to a tool named NAME.

    It is empty for formats that were inferred from a template.
    """
    opener: str
    closer: str
    """``opener`` and ``closer`` enclose one or more calls."""
    head: str
    tail: str = ""
    """When a grammar forces a tool call, the model generates ``head``, the arguments as JSON, and then ``tail``."""
    joint: str | None = ""
    """The separator between tool calls that a grammar forces. None allows only one call per turn."""
    around: tuple[str, str] = ("", "")
    """The markup before and after the whole list of tool calls that a grammar forces."""
    header: str = ""
    """A regex that matches a tool call up to its arguments.

    The group ``name`` captures the tool name, and the group ``empty`` matches if the call has no arguments. If the
    regex captures no name, the name is in a JSON object that follows the header.
    """
    notation: Literal["json", "tags", "pairs", "elements", "literal"] = "json"
    end: str = ""
    """The markup that follows a call's arguments."""
    bare: str = ""
    """A prefix of the call's header that identifies a tool call even if the model omits ``opener``, if there is one."""
    parameter: str = ""
    """A pattern for a parameter's opening tag. It captures ``key``, and ``string`` or ``json`` if the tag gives the type."""
    parameter_end: str = ""
    padded: bool = False
    """Whether parameter tags are on their own lines."""
    quotes: tuple[str, str] = ("", "")
    escapes: Literal["none", "backslash", "xml"] = "none"
    """``quotes`` and ``escapes`` describe how strings are written outside JSON."""
    name_key: str = "name"
    arguments_key: str = "arguments"
    wrapper_key: str = ""
    """The keys of a JSON call. If ``wrapper_key`` is set, the name and the arguments are nested under it."""
    leading: str | None = None
    """The markup before the tool name at the start of a response, if the prompt already contains the opener."""
    result: str = "<tool_response>"
    """The markup that opens a tool result. A model that generates it after a call is hallucinating the result."""
    text_starts: tuple[str, ...] = ()
    """The markup that the parser strips from the start of a response's content."""
    noise: tuple[str, ...] = ()
    """The markup that the parser strips wherever it appears around a response's content."""
    shows: Literal["all", "tools", "nothing"] = "all"
    """Whether the chat template renders tool definitions and calls, only the definitions, or nothing usable."""
    ids: Literal["any", "short", "numbered"] = "any"
    """The style of call id that the template or the model expects."""

    @property
    def name_keys(self) -> tuple[str, ...]:
        """The keys under which a JSON call may have the tool's name."""
        return self.name_key, "name", "tool_name"

    @property
    def arguments_keys(self) -> tuple[str, ...]:
        """The keys under which a JSON call may have its arguments."""
        return self.arguments_key, "arguments", "parameters"


NAME_PATTERN: Final = rf"(?P<name>{TOOL_NAME.pattern}?)"
KEY_PATTERN: Final = r'(?P<key>[^<>"\n]{1,128})'
# A JSON tool call starts with this text, which is followed by its arguments.
JSON_CALL_HEAD: Final = f'{{"name": "{NAME_SLOT}", "arguments": '
# Mistral models start their tool calls with this token.
_MISTRAL: Final = "[TOOL_CALLS]"
# A tool call starts with this header in the Harmony format of GPT-OSS.
_COMMENTARY: Final = f"<|channel|>commentary to=functions.{NAME_SLOT} <|constrain|>json<|message|>"
# DeepSeek uses this token in its tool-call tags. The escapes are full-width vertical bars.
_DSML: Final = "\uff5cDSML\uff5c"
_CALLS, _CALLS_END, _CALL, _CALL_END, _SEPARATOR, _OUTPUT = (
    "<\uff5ctool\u2581" + name.replace(" ", "\u2581") + "\uff5c>"
    for name in ("calls begin", "calls end", "call begin", "call end", "sep", "output begin")
)


# This is the Hermes tool-call format, which Qwen 2.5 and 3 also use. Fine-tunes mix it with Qwen's XML format, so both
# are accepted.
HERMES: Final = ToolFormat(
    r'<tool_call>\n(?:\{"name": "NAME"|<function=NAME>)',
    "<tool_call>",
    "</tool_call>",
    f"<tool_call>\n{JSON_CALL_HEAD}",
    "}\n</tool_call>",
    "\n",
    header=f"<function={NAME_PATTERN}>",
    notation="tags",
    end="</function>",
    bare="<function=",
    parameter=f"<parameter={KEY_PATTERN}>",
    parameter_end="</parameter>",
    padded=True,
)
DESCRIBED: Final = replace(HERMES, shows="nothing")
"""The format for templates without tool support, for which meshd describes the tools in the prompt."""
SMOLLM3: Final = replace(HERMES, sign=r'<tool_call>\n\{"name": <function-name>', shows="tools")
GRANITE: Final = ToolFormat(  # Granite 3.1 to 3.3 use this format.
    r"<\|tool_call\|> followed by a JSON list",
    "<|tool_call|>",
    "",
    JSON_CALL_HEAD,
    "}",
    ", ",
    ("<|tool_call|>[", "]"),
    shows="tools",
)
MISTRAL: Final = ToolFormat(  # Mistral models may omit the call id, or all markup between the name and the arguments.
    r"\[TOOL_CALLS\]NAME\[",
    _MISTRAL,
    "",
    f"{_MISTRAL}{NAME_SLOT}[ARGS]",
    header=rf"{NAME_PATTERN}\s*(?:(?:\[CALL_ID\][^\[]*)?\[ARGS\]|(?=\{{))",
    ids="short",
)
GEMMA: Final = ToolFormat(  # Gemma models may omit "call", and may open a channel without a name.
    r"<\|tool_call>call:NAME",
    "<|tool_call>",
    "<tool_call|>",
    f"<|tool_call>call:{NAME_SLOT}",
    "<tool_call|>",
    header=rf"(?:call:|:)?{NAME_PATTERN}\s*(?=\{{)",
    notation="literal",
    quotes=('<|"|>', '<|"|>'),
    noise=("<|channel>",),
)
# GPT-OSS uses this format.
HARMONY: Final = ToolFormat(r"to=functions\.NAME<\|channel\|>", "", "", _COMMENTARY, joint=None)
# Llama models may start a tool call with <|python_tag|>, although their template does not render that token.
LLAMA: Final = ToolFormat(
    r'\{"name": "NAME", "parameters"', "<|python_tag|>", "", f'{{"name": "{NAME_SLOT}", "parameters": ', "}", None
)
DEEPSEEK: Final = ToolFormat(  # DeepSeek V3, V3.1 and R1 use this format.
    _OUTPUT,
    _CALLS,
    _CALLS_END,
    f"{_CALL}{NAME_SLOT}{_SEPARATOR}",
    _CALL_END,
    around=(_CALLS, _CALLS_END),
    header=rf"{_CALL}\s*(?:function{_SEPARATOR})?{NAME_PATTERN}\s*(?:{_SEPARATOR}|```json)\s*(?=\{{)",
    end=_CALL_END,
    bare=_CALL,
    shows="nothing",
)
LFM: Final = ToolFormat(  # The early LFM2 templates use this format.
    r"List of tools: (?:<\|tool_list_start\|>)?\[",
    "<|tool_call_start|>",
    "<|tool_call_end|>",
    JSON_CALL_HEAD,
    "}",
    ", ",
    ("<|tool_call_start|>[", "]<|tool_call_end|>"),
    header=rf"{NAME_PATTERN}(?=\()",
    notation="literal",
    escapes="backslash",
    shows="tools",
)
KIMI_K2: Final = ToolFormat(  # In Kimi K2's format, the tool name is part of the call id.
    r"<\|tool_call_argument_begin\|>",
    "<|tool_calls_section_begin|>",
    "<|tool_calls_section_end|>",
    f"<|tool_call_begin|>functions.{NAME_SLOT}:0<|tool_call_argument_begin|>",
    "<|tool_call_end|>",
    around=("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>"),
    header=rf"<\|tool_call_begin\|>\s*(?:functions\.)?{NAME_PATTERN}(?::\d+)?\s*<\|tool_call_argument_begin\|>",
    end="<|tool_call_end|>",
    bare="<|tool_call_begin|>",
    ids="numbered",
)
FORMATS: Final = (HERMES, MISTRAL, GEMMA, HARMONY, LLAMA, DEEPSEEK, LFM, KIMI_K2, SMOLLM3, GRANITE)
"""The built-in formats. The first one whose ``sign`` matches a template is tried before any inferred format."""

THINK_TAGS: Final = (
    (THINK, THINK_END),
    ("[THINK]", "[/THINK]"),
    ("<|channel>thought", "<channel|>"),
    ("<|START_THINKING|>", "<|END_THINKING|>"),
    ("<|inner_prefix|>", "<|inner_suffix|>"),
)
"""The known reasoning tags, which are searched for in a template that does not render reasoning."""
CALL_ENDS: Final = ("<|call|>", "<|eom_id|>", "<|tool_response>", "<|observation|>")
"""Tokens after which a model waits for a tool's result. Not every config lists them as end tokens."""

MARKUP: Final = frozenset(
    {
        tag
        for each in (HERMES, MISTRAL, GEMMA, LLAMA, DEEPSEEK, LFM, KIMI_K2)
        for tag in (each.opener, each.closer, each.end, each.bare, each.parameter_end, *each.quotes, *each.noise)
    }
    | {THINK, THINK_END, "[THINK]", "[/THINK]", "<|channel>thought", "<channel|>"}
    | {f"<|{edge}_{part}|>" for edge in ("START", "END") for part in ("ACTION", "RESPONSE", "TEXT", "THINKING")}
    | {
        f"<{edge}{part}>"
        for edge in ("", "/")
        for part in ("arg_key", "arg_value", "tool_calls", "minimax:tool_call", "mm:think")
    }
    | {"[ARGS]", "[CALL_ID]", _SEPARATOR, _DSML, "]<]minimax[>["}
    | {"<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"}
    | {"<|tool_call_argument_begin|>", "<|open|>", "<|close|>", "<|sep|>"}
)
"""The control tokens that parsers and grammars treat as text for every model.

Do not add any, because released nodes know only these. An inferred tool-call format supplies its own additional tokens.
"""


def format_of(rendered: str, name: str) -> ToolFormat | None:
    """Return the built-in format that matches a rendered test conversation, which calls the tool ``name``.

    In that conversation, the tool's description is ``name + "1"`` and its result is ``name + "2"``. Returns None if the
    format is unknown, or if the template omits a required part.
    """
    for form in FORMATS:
        if re.search(form.sign.replace("NAME", name), rendered):
            opens = form is LLAMA or form.shows != "all" or form.opener in rendered
            if form.shows == "nothing" or (opens and f"{name}1" in rendered and f"{name}2" in rendered):
                return form
    return None


def native_turns(messages: Sequence[ChatMessage], form: ToolFormat) -> list[ChatMessage]:
    """Adapt tool calls and results to the restrictions of a template with native tool support."""
    if form.ids == "short":
        messages = [_with_short_ids(message) for message in messages]
    if form.ids == "numbered":
        return list(_with_numbered_ids(messages))
    if form.shows == "tools":
        return [_with_written_calls(message, form) for message in messages]
    return list(_single_calls(messages) if form.joint is None else messages)


def _with_numbered_ids(messages: Sequence[ChatMessage]) -> Iterator[ChatMessage]:
    """Yield the messages with call ids in Kimi's form.

    Kimi names the tool only in a call's id, ``functions.NAME:NUMBER``, and imitates the ids of earlier turns.
    """
    ids: dict[str, str] = {}
    numbers = count()
    for message in messages:
        if calls := message.get("tool_calls"):
            renamed = [{**call, "id": f"functions.{call['function']['name']}:{next(numbers)}"} for call in calls]
            ids |= {call["id"]: new["id"] for call, new in zip(calls, renamed, strict=True)}
            yield {**message, "tool_calls": renamed}
        elif message.get("tool_call_id") in ids:
            yield {**message, "tool_call_id": ids[message["tool_call_id"]]}
        else:
            yield message


def _with_written_calls(message: ChatMessage, form: ToolFormat) -> ChatMessage:
    """Return a message with its tool calls serialised into its content.

    Some templates ignore ``tool_calls`` and expect the calls in the content. Early LFM2 templates expect Python syntax,
    and the others expect JSON.
    """
    if form.sign == SMOLLM3.sign and "tool_calls" in message:
        return described_turns([message], ())[0]
    turn = dict(message)
    if functions := [call["function"] for call in turn.pop("tool_calls", ())]:
        written = (
            f"{each['name']}({', '.join(f'{key}={_json(value)}' for key, value in each['arguments'].items())})"
            if form.notation == "literal"
            else _json(each)
            for each in functions
        )
        turn["content"] += f"{form.opener}[{', '.join(written)}]{form.closer}"
    return turn


def _with_short_ids(message: ChatMessage) -> ChatMessage:
    """Return a message with its call ids hashed to nine characters.

    Mistral's templates accept only ids of nine letters or digits.
    """

    def short(call_id: str) -> str:
        return hashlib.sha256(call_id.encode()).hexdigest()[:9]

    if "tool_calls" in message:
        return {**message, "tool_calls": [{**call, "id": short(call["id"])} for call in message["tool_calls"]]}
    return {**message, "tool_call_id": short(message["tool_call_id"])} if message["role"] == "tool" else message


def _single_calls(messages: Sequence[ChatMessage]) -> Iterator[ChatMessage]:
    """Yield the messages with parallel tool calls split into one assistant turn each, placed just before its result."""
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
    """Convert tools, calls and results to plain messages in the Hermes format, for a template without tool support."""
    turns: list[dict[str, Any]] = []
    after_result = False
    for message in messages:
        turn = dict(message)
        if message["role"] == "tool":
            turn = {"role": "user", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}
        elif calls := turn.pop("tool_calls", None):
            written = [f"<tool_call>\n{_json(call['function'])}\n</tool_call>" for call in calls]
            turn["content"] = "\n".join(filter(None, [turn["content"], *written]))
        if after_result and turn["role"] == "user":  # Some templates require alternating roles.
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
    # The example uses a real tool, because small models copy a placeholder name or invent similar ones.
    first = tools[0]["function"]
    example = {"name": first["name"], "arguments": dict.fromkeys(first["parameters"].get("required", ()), "...")}
    return (
        f"You have access to the following tools:\n<tools>\n{listed}\n</tools>\n\n"
        "If a tool helps with the request, call it by answering in the format of this example:\n"
        f"<tool_call>\n{_json(example)}\n</tool_call>\n"
        "You then get its result, and answer the user with it."
    )


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
