"""A model's chat template, run in jinja2's immutable sandbox with the conventions of the Hub.

Owns rendering only; `tokenizer.py` makes the tokens. The daemon enforces the time limit, because an untrusted template cannot be
stopped from inside. Templates see ``messages``, ``add_generation_prompt``, the special tokens by name, the request's own
variables, ``raise_exception``, ``strftime_now``, ``tojson`` and loop controls; ``tools`` is none unless given.

A template may not know the role ``developer``, want one system message at most, or none at all. `_forms` lists the same
conversation in these forms, and the first one that the template accepts is taken. Some templates, mostly of vision models, read a
message's content as a list of parts and silently drop a string: `ChatTemplate._in_parts`.

Errors: CallerError with the template's message.
"""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NoReturn

import jinja2
from jinja2 import meta, nodes
from jinja2.ext import Extension, LoopControlExtension
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

from meshd.errors import CallerError
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import THINK_TAGS, ToolFormat, format_of

MAX_CHARS = 16 << 20
ROLES = ("system", "developer", "user", "assistant", "tool")
_INSTRUCTIONS = ("system", "developer")
_EFFORTS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_WORD = "lighthouse"  # a marker that occurs in no template

Messages = Sequence[Mapping[str, Any]]


class _Generation(Extension):
    """``{% generation %}`` marks the assistant's text for training; here its body is just rendered."""

    tags = {"generation"}  # noqa: RUF012  # jinja2 declares it so

    def parse(self, parser: Parser) -> list[nodes.Node]:
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


class ChatTemplate:
    """One template; ``special`` are the special tokens by name (``bos_token`` ...)."""

    def __init__(self, source: str, special: Mapping[str, str]) -> None:
        environment = ImmutableSandboxedEnvironment(
            trim_blocks=True, lstrip_blocks=True, extensions=[LoopControlExtension, _Generation]
        )
        environment.filters["tojson"] = _to_json
        environment.globals["raise_exception"] = _raise
        environment.globals["strftime_now"] = _now
        self._fixed = {**special, "tools": None, "documents": None}
        self._knows_developer = "developer" in source
        try:
            self._template = environment.from_string(source)
            variables = meta.find_undeclared_variables(environment.parse(source))
        except jinja2.TemplateError as error:
            raise CallerError(f"the model's chat template is damaged: {error}", param="messages") from error
        own = {"messages", "add_generation_prompt", *self._fixed}
        tags = next((pair for pair in THINK_TAGS if any(tag in source for tag in pair)), None)
        self.facts = TemplateFacts(
            frozenset(variables - own), thinks=tags is not None, think_tags=tags or THINK_TAGS[0]
        )

    def render(
        self, messages: Messages, variables: Mapping[str, Any] | None = None, *, add_generation_prompt: bool = True
    ) -> str:
        """The text of the conversation. Raises CallerError."""
        seen = {**(variables or {}), **self._fixed, "add_generation_prompt": add_generation_prompt}
        seen["tools"] = (variables or {}).get("tools")
        refusal: CallerError | None = None
        for form in _forms(messages, knows_developer=self._knows_developer):
            try:
                return self._render(seen, form, self._in_parts)
            except CallerError as error:
                refusal = refusal or error  # of the form that is closest to what was sent
        assert refusal is not None  # noqa: S101  # there is one form at least
        raise refusal

    @functools.cached_property
    def _in_parts(self) -> frozenset[str]:
        """The roles whose content the template reads as parts. A word is rendered as a string first, then as a part."""
        user, assistant = {"role": "user", "content": "question"}, {"role": "assistant", "content": _WORD}
        talks = {
            "user": [{**user, "content": _WORD}],
            "assistant": [user, assistant],
            "system": [{"role": "system", "content": _WORD}, user],
        }
        found: frozenset[str] = frozenset()
        for role, talk in talks.items():
            if not self._shows_word(talk, found) and self._shows_word(talk, found | {role}):
                found |= {role}
        return found

    def _shows_word(self, talk: Messages, in_parts: frozenset[str]) -> bool:
        try:
            return _WORD in self._render({**self._fixed, "add_generation_prompt": False}, talk, in_parts)
        except CallerError:
            return False

    def efforts(self) -> list[str]:
        """The known values of ``reasoning_effort`` that are not refused; none where it is not read."""
        found = []
        for effort in _EFFORTS if "reasoning_effort" in self.facts.variables else ():
            with contextlib.suppress(CallerError):
                self.render([{"role": "user", "content": "question"}], {"reasoning_effort": effort})
                found.append(effort)
        return found

    def tool_format(self) -> ToolFormat | None:
        """The format of its calls; None if that is unknown, or if the template drops tools or their results."""
        schema = {"type": "object", "properties": {"a": {"type": "string", "description": "a"}}, "required": ["a"]}
        tool = {"type": "function", "function": {"name": _WORD, "description": f"{_WORD}1", "parameters": schema}}
        call = {"id": "123456789", "type": "function", "function": {"name": _WORD, "arguments": {"a": "b"}}}
        talk: Messages = [
            {"role": "user", "content": "question"},
            {"role": "assistant", "content": "", "tool_calls": [call]},
            {"role": "tool", "content": f"{_WORD}2", "tool_call_id": call["id"], "name": _WORD},
        ]
        try:
            text = self.render(talk, {"tools": [tool]})
        except CallerError:
            return None
        return format_of(text, _WORD) if f"{_WORD}1" in text and f"{_WORD}2" in text else None

    def _render(self, variables: Mapping[str, Any], messages: Messages, in_parts: frozenset[str]) -> str:
        given = [_as_parts(message) if message["role"] in in_parts else message for message in messages]
        parts: list[str] = []
        size = 0
        try:
            for part in self._template.generate({**variables, "messages": given}):
                parts.append(part)
                size += len(part)
                if size > MAX_CHARS:
                    raise CallerError(f"the chat template makes more than {MAX_CHARS} characters", param="messages")
        except CallerError:
            raise
        except Exception as error:  # an untrusted template can raise anything
            raise CallerError(f"the chat template refuses these messages: {error}", param="messages") from error
        return "".join(parts)


def _as_parts(message: Mapping[str, Any]) -> Mapping[str, Any]:
    return {**message, "content": [{"type": "text", "text": message["content"]}]}


def _forms(messages: Messages, *, knows_developer: bool) -> Iterator[Messages]:
    """The conversation in the forms that templates accept, the closest to what was sent first."""
    yield messages if knows_developer else _without_developer(messages)
    instructions = [message for message in messages if message["role"] in _INSTRUCTIONS]
    if instructions:
        rest = [message for message in messages if message["role"] not in _INSTRUCTIONS]
        system = _joined(*instructions)
        yield [system, *rest]
        if rest and rest[0]["role"] == "user":
            yield [{**_joined(system, rest[0]), "role": "user"}, *rest[1:]]


def _without_developer(messages: Messages) -> Messages:
    """``developer`` as ``system``, joined with a system message beside it: templates that expect one may drop a second."""
    found: list[Mapping[str, Any]] = []
    for message in messages:
        roles = {found[-1]["role"] if found else None, message["role"]}
        if "developer" in roles and roles <= set(_INSTRUCTIONS):
            found[-1] = _joined(found[-1], message)
        else:
            found.append(message)
    return [{**message, "role": "system"} if message["role"] == "developer" else message for message in found]


def _joined(*messages: Mapping[str, Any]) -> Mapping[str, Any]:
    return {"role": "system", "content": "\n\n".join(filter(None, (message["content"] for message in messages)))}


def plain_messages(messages: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Messages with a known role and one string each. Raises CallerError naming what is wrong."""
    if not messages:
        raise CallerError("messages is empty", param="messages")
    return [
        {**message, "role": _role(message, at), "content": _content(message, at)} for at, message in enumerate(messages)
    ]


def _role(message: Mapping[str, Any], at: int) -> str:
    role = message.get("role")
    if role not in ROLES:
        raise CallerError(f"messages[{at}].role is not one of {', '.join(ROLES)}", param="messages")
    return str(role)


def _content(message: Mapping[str, Any], at: int) -> str:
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
    return "".join(texts)


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """The Hub's ``tojson`` filter, with its argument order. jinja2's would escape HTML."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _raise(message: object) -> NoReturn:
    raise jinja2.TemplateError(str(message))


def _now(layout: str) -> str:
    return datetime.now().astimezone().strftime(layout)
