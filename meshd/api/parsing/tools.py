"""Parses a chat request's ``tools``, ``tool_choice``, ``parallel_tool_calls`` and earlier tool calls."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from meshd.api.fields import Fields, read_json, shown
from meshd.errors import CallerError, UnsupportedParameter
from meshd.inference.text.grammar import Subgrammar
from meshd.inference.text.tool_formats import TOOL_NAME
from meshd.links.codec import pack

MAX_TOOLS: Final = 512
# A conversation may contain at most this many tool calls. More tool results would exceed the message limit anyway.
MAX_CALLS: Final = 4096
# If a tool's schema uses only these keywords, it is safe to forbid additional properties in it.
_PLAIN_OBJECT: Final = {"type", "properties", "required", "title", "description", "$defs", "$schema"}


@dataclass(frozen=True, slots=True)
class ToolUse:
    """A request's tool settings, with ``tools`` in the format that chat templates expect.

    If ``forced`` is not empty, the model must call one of those tools. ``strict`` lists the tools whose schemas must be
    fully enforced.
    """

    tools: tuple[Mapping[str, Any], ...] = ()
    forced: tuple[str, ...] = ()
    parallel: bool = True
    strict: frozenset[str] = frozenset()

    @property
    def schemas(self) -> dict[str, Mapping[str, Any]]:
        """The schema of each tool's arguments."""
        return {tool["function"]["name"]: tool["function"]["parameters"] for tool in self.tools}

    def grammars(self) -> dict[str, Subgrammar]:
        """Return the JSON grammar for the arguments of each tool that may be called."""
        return {
            name: Subgrammar(
                "json", json.dumps(_closed(schema)), f"tools[{at}].function.parameters", name in self.strict
            )
            for at, (name, schema) in enumerate(self.schemas.items())
            if not self.forced or name in self.forced
        }


def _closed(schema: Mapping[str, Any]) -> Mapping[str, Any]:
    """Forbid undeclared arguments, which JSON Schema allows by default but functions do not accept."""
    plain = schema.keys() <= _PLAIN_OBJECT and all(name in schema["properties"] for name in schema.get("required", ()))
    return {**schema, "additionalProperties": False} if plain else schema


def read_tools(fields: Fields) -> ToolUse:
    """Validate a request's tools. Raises CallerError."""
    given = fields.objects("tools", MAX_TOOLS) if fields.get("tools") else []
    tools = tuple(map(_tool, given))
    names = tuple(tool["function"]["name"] for tool in tools)
    strict = frozenset(name for name, tool in zip(names, given, strict=True) if _function(tool).get("strict") is True)
    if len(set(names)) < len(names):
        raise CallerError("tools: two of them have the same name", param="tools")
    match fields.get("tool_choice"):
        case {"type": "allowed_tools"}:
            allowed = fields.object("tool_choice").object("allowed_tools")
            choice = allowed.choice("mode", ("auto", "required"))
            names = tuple(_chosen(tool, names) for tool in allowed.objects("tools", MAX_TOOLS))
            tools = tuple(tool for tool in tools if tool["function"]["name"] in names)
        case dict():
            return ToolUse(tools, (_chosen(fields.object("tool_choice"), names),), parallel=False, strict=strict)
        case _:
            choice = fields.choice("tool_choice", ("none", "auto", "required"))
    if choice == "required" and not tools:
        raise CallerError("tool_choice is required, but there are no tools", param="tool_choice")
    if choice == "none" or not tools:
        return ToolUse()
    return ToolUse(tools, names if choice == "required" else (), fields.flag("parallel_tool_calls", True), strict)


def _chosen(tool: Fields, names: tuple[str, ...]) -> str:
    if (name := _name(_function(tool))) not in names:
        raise CallerError(f"tool_choice names {shown(name)}, which is not in tools", param="tool_choice")
    return name


def _tool(tool: Fields) -> Mapping[str, Any]:
    function = _function(tool)
    name, parameters = _name(function), function.object("parameters")
    parameters.choice("type", ("object",))
    parameters.object("properties")
    given = {key: value for key, value in (function.get("parameters") or {}).items() if value is not None}
    schema = {"type": "object", "properties": {}, **given}
    # A bare object schema accepts any arguments. A function without arguments has no schema or empty properties.
    if given == {"type": "object"}:
        schema["additionalProperties"] = True
    if "required" in given:
        schema["required"] = list(parameters.strings("required", 1 << 16))
    _check_packs(schema, function.param("parameters"))
    described = {"name": name, "description": function.text("description"), "parameters": schema}
    return {"type": "function", "function": described}


def check_call_count(messages: object) -> None:
    """Raise CallerError for more than `MAX_CALLS` tool calls. This runs first, because parsing each call is slow."""
    turns = (turn for turn in messages if isinstance(turn, dict)) if isinstance(messages, list) else ()
    if sum(len(calls) for turn in turns if isinstance(calls := turn.get("tool_calls"), list)) > MAX_CALLS:
        raise CallerError(f"messages may hold at most {MAX_CALLS} tool calls", param="messages")


def read_calls(message: Fields) -> list[Mapping[str, Any]]:
    """Return an assistant message's tool calls, with their arguments parsed. Raises CallerError."""
    return [
        {"id": call.text("id"), "type": "function", "function": _call(_function(call))}
        for call in message.objects("tool_calls", MAX_TOOLS)
    ]


def _call(function: Fields) -> Mapping[str, Any]:
    """Return the name and arguments of a tool call in an earlier turn.

    Malformed calls are accepted, because agents send them back with an error so that the model can retry.
    """
    given = function.get("arguments") or {}
    text = given if isinstance(given, str) else json.dumps(given, ensure_ascii=False)
    try:
        arguments = read_json(text.encode()).document
        _check_packs(arguments, function.param("arguments"))
    except CallerError:
        arguments = {"invalid_json": text}
    name = "_".join(TOOL_NAME.findall(function.text("name")[:128]))
    return {"name": name or "unnamed", "arguments": arguments}


def _function(holder: Fields) -> Fields:
    if (kind := holder.text("type", "function")) != "function":
        param = holder.param("type")
        raise UnsupportedParameter(f"{param}: only functions are supported, not {shown(kind)}", param=param)
    return holder.object("function")


def _name(function: Fields) -> str:
    name, param = function.text("name"), function.param("name")
    if not TOOL_NAME.fullmatch(name):
        raise CallerError(f"{param} must be 1 to 128 letters, digits or _.:/-, not {shown(name)}", param=param)
    return name


def _check_packs(value: object, param: str) -> None:
    try:
        pack(value)
    except (ValueError, OverflowError):
        raise CallerError(f"{param} holds an integer beyond 64 bits", param=param) from None
