"""Tool call formats: how each family of models writes a call, and the conversation that its template expects. Pure."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final, Literal

from meshd.inference.text.thoughts import THINK, THINK_END

ChatMessage = Mapping[str, Any]

TOOL_NAME: Final = re.compile(r"[\w.:/-]{1,128}")
GEMMA_QUOTE: Final = '<|"|>'
MINIMAX_TAG: Final = "]<]minimax[>["


@dataclass(frozen=True, slots=True)
class ToolFormat:
    """One family's calls. In every format, calls may also be JSON objects with a name and arguments."""

    sign: str
    """A pattern that finds this format in a template's rendering of a call to the tool NAME."""
    opener: str
    closer: str
    """These two enclose one call or several."""
    head: str
    tail: str = ""
    """A forced call is ``head``, the arguments as JSON, and ``tail``."""
    joint: str | None = ""
    """What joins forced calls. None: one call a turn."""
    around: tuple[str, str] = ("", "")
    """What encloses all forced calls."""
    header: str = ""
    """A pattern for a call up to its arguments, with the group ``name``."""
    notation: Literal["json", "tags", "elements", "literal"] = "json"
    end: str = ""
    """What follows a call's arguments."""
    bare: str = ""
    """How the header begins, if that is a sure sign of a call whose opener is missing."""
    parameter: str = ""
    """For tags: a pattern for a value's opening tag, with the group ``key``, and ``string`` or ``json`` if it tells the type."""
    parameter_end: str = ""
    padded: bool = False
    """For tags: they stand on lines of their own."""
    noise: tuple[str, ...] = ()
    """Markup around content, which is dropped."""
    shows: Literal["all", "tools", "nothing"] = "all"
    """What the template renders: tools and calls, only the tools, or too little to be of use."""
    ids: Literal["any", "short", "numbered"] = "any"
    """The ids of calls that the template or the model expects."""


_NAME: Final = rf"(?P<name>{TOOL_NAME.pattern}?)"
_KEY: Final = r'(?P<key>[^<>"\n]{1,128})'
_NAMED: Final = '{"name": "NAME", "arguments": '
_MISTRAL: Final = "[TOOL_CALLS]"
_COMMENTARY: Final = "<|channel|>commentary to=functions.NAME <|constrain|>json<|message|>"
_DSML: Final = "\uff5cDSML\uff5c"  # DeepSeek spells its tokens with wide bars
_CALLS, _CALLS_END, _CALL, _CALL_END, _SEPARATOR, _OUTPUT = (
    "<\uff5ctool\u2581" + name.replace(" ", "\u2581") + "\uff5c>"
    for name in ("calls begin", "calls end", "call begin", "call end", "sep", "output begin")
)


def _section(sign: str, opener: str, closer: str, **more: Any) -> ToolFormat:
    """A format whose forced calls are JSON objects, one a line, between a single opener and closer."""
    return ToolFormat(sign, opener, closer, _NAMED, "}", "\n", (f"{opener}\n", f"\n{closer}"), **more)


def _dsml(calls: str, space: str = "") -> ToolFormat:
    tag = _DSML + space
    return _section(
        f'<{tag}{calls}>\n<{tag}invoke name="NAME"',
        f"<{tag}{calls}>",
        f"</{tag}{calls}>",
        header=f'<{tag}invoke name="{_NAME}">',
        notation="tags",
        end=f"</{tag}invoke>",
        bare=f"<{tag}invoke name=",
        parameter=f'<{tag}parameter name="{_KEY}"(?: string="(?:(?P<string>true)|(?P<json>false))")?>',
        parameter_end=f"</{tag}parameter>",
    )


HERMES: Final = ToolFormat(  # Qwen 2.5 and 3 too. Fine-tunes mix it with Qwen's XML, so both rows read both.
    r'<tool_call>\n\{"name": "NAME"',
    "<tool_call>",
    "</tool_call>",
    f"<tool_call>\n{_NAMED}",
    "}\n</tool_call>",
    "\n",
    header=f"<function={_NAME}>",
    notation="tags",
    end="</function>",
    bare="<function=",
    parameter=f"<parameter={_KEY}>",
    parameter_end="</parameter>",
    padded=True,
)
QWEN_XML: Final = replace(HERMES, sign="<tool_call>\n<function=NAME>")  # Qwen3-Coder, Qwen 3.5, Nemotron 3
MIMO: Final = replace(  # the same tags, but a line break at either end of a value belongs to it
    HERMES, sign=r"<tool_call>\s*<function=NAME>\s*<parameter=\w+>(?!\n)", padded=False
)
SMOLLM3: Final = replace(HERMES, sign=r'<tool_call>\n\{"name": <function-name>', shows="tools")
MISTRAL_NEMO: Final = ToolFormat(
    r'\[\{"name": "NAME", "arguments"', _MISTRAL, "", _NAMED, "}", ", ", (f"{_MISTRAL}[", "]"), ids="short"
)
MISTRAL: Final = ToolFormat(
    r"\[TOOL_CALLS\]NAME\[",
    _MISTRAL,
    "",
    f"{_MISTRAL}NAME[ARGS]",
    header=rf"{_NAME}\s*(?:(?:\[CALL_ID\][^\[]*)?\[ARGS\]|(?=\{{))",
    ids="short",
)
GEMMA: Final = ToolFormat(
    r"<\|tool_call>call:NAME",
    "<|tool_call>",
    "<tool_call|>",
    "<|tool_call>call:NAME",
    "<tool_call|>",
    header=rf"(?:call:|:)?{_NAME}\s*(?=\{{)",
    notation="literal",
    noise=("<|channel>",),
)
HARMONY: Final = ToolFormat(r"to=functions\.NAME<\|channel\|>", "", "", _COMMENTARY, joint=None)  # GPT-OSS
LLAMA: Final = ToolFormat(
    r'\{"name": "NAME", "parameters"', "<|python_tag|>", "", '{"name": "NAME", "parameters": ', "}", None
)
GLM: Final = ToolFormat(
    r"<tool_call>NAME\s*<arg_key>",
    "<tool_call>",
    "",
    "<tool_call>NAME\n",
    "</tool_call>",
    header=rf"{_NAME}(?=\s*(?:<arg_key>|</tool_call>|\{{))",
    notation="tags",
    end="</tool_call>",
    parameter=rf"<arg_key>{_KEY}</arg_key>\s*<arg_value>",
    parameter_end="</arg_value>",
)
DEEPSEEK: Final = ToolFormat(  # V3, V3.1 and R1
    _OUTPUT,
    _CALLS,
    _CALLS_END,
    f"{_CALL}NAME{_SEPARATOR}",
    _CALL_END,
    around=(_CALLS, _CALLS_END),
    header=rf"{_CALL}\s*(?:function{_SEPARATOR})?{_NAME}\s*(?:{_SEPARATOR}|```json)\s*(?=\{{)",
    end=_CALL_END,
    bare=_CALL,
    shows="nothing",
)
LFM: Final = ToolFormat(
    r"<\|tool_call_start\|>\[NAME\(",
    "<|tool_call_start|>",
    "<|tool_call_end|>",
    _NAMED,
    "}",
    ", ",
    ("<|tool_call_start|>[", "]<|tool_call_end|>"),
    header=rf"{_NAME}(?=\()",
    notation="literal",
)
COMMAND_R7B: Final = ToolFormat(  # Command A too
    r'<\|START_ACTION\|>\[\s*\{"tool_call_id": "0", "tool_name": "NAME"',
    "<|START_ACTION|>",
    "<|END_ACTION|>",
    '{"tool_call_id": "0", "tool_name": "NAME", "parameters": ',
    "}",
    ",\n    ",
    ("<|START_ACTION|>[\n    ", "\n]<|END_ACTION|>"),
    noise=("<|START_RESPONSE|>", "<|END_RESPONSE|>", "<|START_TEXT|>", "<|END_TEXT|>"),
)
COMMAND_R: Final = ToolFormat(
    r'Action:\s*```json\s*\[\s*\{\s*"tool_name": "NAME"',
    "Action:",
    "",
    '{"tool_name": "NAME", "parameters": ',
    "}",
    ",\n",
    ("Action:\n```json\n[\n", "\n]\n```"),
)
KIMI_K2: Final = ToolFormat(
    r"<\|tool_call_argument_begin\|>",
    "<|tool_calls_section_begin|>",
    "<|tool_calls_section_end|>",
    "<|tool_call_begin|>functions.NAME:0<|tool_call_argument_begin|>",
    "<|tool_call_end|>",
    around=("<|tool_calls_section_begin|>", "<|tool_calls_section_end|>"),
    header=rf"<\|tool_call_begin\|>\s*(?:functions\.)?{_NAME}(?::\d+)?\s*<\|tool_call_argument_begin\|>",
    end="<|tool_call_end|>",
    bare="<|tool_call_begin|>",
    ids="numbered",
)
KIMI_K3: Final = _section(
    r'<\|open\|>call tool="NAME"',
    "<|open|>tools<|sep|>",
    "<|close|>tools<|sep|>",
    header=rf'<\|open\|>call tool="{_NAME}"[^<]*<\|sep\|>',
    notation="tags",
    end="<|close|>call<|sep|>",
    bare="<|open|>call tool=",
    parameter=rf'<\|open\|>argument key="{_KEY}"(?: type="(?:(?P<string>string)|(?P<json>\w+))")?<\|sep\|>',
    parameter_end="<|close|>argument<|sep|>",
    noise=("<|open|>response<|sep|>", "<|close|>response<|sep|>", "<|close|>message<|sep|>"),
)
MINIMAX_M1: Final = _section(r'<tool_calls>\n\{"name": "NAME"', "<tool_calls>", "</tool_calls>")
MINIMAX_M2: Final = _section(
    '<minimax:tool_call>\n<invoke name="NAME"',
    "<minimax:tool_call>",
    "</minimax:tool_call>",
    header=f'<invoke name="?{_NAME}"?>',
    notation="tags",
    end="</invoke>",
    bare="<invoke name=",
    parameter=f'<parameter name="?{_KEY}"?>',
    parameter_end="</parameter>",
)
MINIMAX_M3: Final = _section(
    f'{re.escape(MINIMAX_TAG)}<invoke name="NAME"',
    f"{MINIMAX_TAG}<tool_call>",
    f"{MINIMAX_TAG}</tool_call>",
    header=f'{re.escape(MINIMAX_TAG)}<invoke name="{_NAME}">',
    notation="elements",
    end=f"{MINIMAX_TAG}</invoke>",
    bare=f"{MINIMAX_TAG}<invoke name=",
)
FORMATS: Final = (
    *(HERMES, MIMO, QWEN_XML, MISTRAL_NEMO, MISTRAL, GEMMA, HARMONY, LLAMA, GLM),
    *(
        _dsml("function_calls"),
        _dsml("tool_calls"),
        _dsml("calls", " "),
        DEEPSEEK,
    ),  # V3.2, V4, V4.1, and the older ones
    *(LFM, replace(LFM, sign=r"List of tools: (?:<\|tool_list_start\|>)?\[", shows="tools")),
    *(COMMAND_R7B, COMMAND_R, KIMI_K2, KIMI_K3, MINIMAX_M1, MINIMAX_M2, MINIMAX_M3, SMOLLM3),
)
"""A template has the first format whose sign it shows."""

THINK_TAGS: Final = (
    (THINK, THINK_END),
    ("[THINK]", "[/THINK]"),
    ("<|channel>thought", "<channel|>"),
    ("<|START_THINKING|>", "<|END_THINKING|>"),
    ("<mm:think>", "</mm:think>"),
    ("<|open|>think<|sep|>", "<|close|>think<|sep|>"),
)
CALL_ENDS: Final = ("<|call|>", "<|eom_id|>", "<|tool_response>", "<|observation|>")
"""Tokens after which a model waits for a tool's result. Not every config lists them as end tokens."""

MARKUP: Final = frozenset(
    {tag for each in FORMATS for tag in (each.opener, each.closer, each.end, each.bare, each.parameter_end)}
    | {tag for tags in (*THINK_TAGS, *(each.noise for each in FORMATS)) for tag in tags}
    | {"[ARGS]", "[CALL_ID]", GEMMA_QUOTE, "<arg_key>", "</arg_key>", "<arg_value>", _SEPARATOR, _DSML, MINIMAX_TAG}
    | {"<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"}
    | {"<|tool_call_argument_begin|>", "<|open|>", "<|close|>", "<|sep|>"}
)
"""Control tokens that parsers and grammars read as text."""


def format_of(rendered: str, name: str) -> ToolFormat | None:
    """Detect the tool call format in a rendered test conversation that calls the tool ``name``.

    The tool's description there is ``name`` + 1, and its result ``name`` + 2.

    None for an unknown format, or if the template drops what it has to show.
    """
    for form in FORMATS:
        if re.search(form.sign.replace("NAME", name), rendered):
            opens = form is LLAMA or form.shows != "all" or form.opener in rendered
            if form.shows == "nothing" or (opens and f"{name}1" in rendered and f"{name}2" in rendered):
                return form
    return None


def native_turns(messages: Sequence[ChatMessage], form: ToolFormat) -> list[ChatMessage]:
    """Adapt calls and results to the limits of a template that knows tools."""
    if form.ids == "short":
        return [_with_short_ids(message) for message in messages]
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
    """Return a message with its tool calls written into its content.

    Some templates drop calls, and expect them in the content: SmolLM3's in Hermes' format, and the first of LFM2 as Python.
    """
    if form == SMOLLM3 and "tool_calls" in message:
        return described_turns([message], ())[0]
    turn = dict(message)
    if functions := [call["function"] for call in turn.pop("tool_calls", ())]:
        written = (
            f"{each['name']}({', '.join(f'{key}={_json(value)}' for key, value in each['arguments'].items())})"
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
