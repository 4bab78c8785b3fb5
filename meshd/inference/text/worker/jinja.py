"""Runs a chat template in jinja2's sandbox, following Hugging Face's conventions.

Templates can use ``raise_exception``, ``strftime_now``, ``tojson`` and loop controls. Some templates, such as Kimi's,
modify the lists that they receive, so each run gets a copy of the variables. The daemon enforces the time limit,
because this process cannot interrupt an untrusted template. A failure raises CallerError with the template's message.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final, NoReturn

import jinja2
from jinja2 import meta, nodes
from jinja2.ext import Extension, LoopControlExtension
from jinja2.parser import Parser
from jinja2.sandbox import SandboxedEnvironment

from meshd.errors import CallerError

# Rendering fails if the template's output is longer than this.
MAX_CHARS: Final = 16 << 20


class _Generation(Extension):
    """Supports Hugging Face's ``{% generation %}`` tag, which matters only for training, by rendering its body unchanged."""

    tags = {"generation"}  # noqa: RUF012  # jinja2 declares this as a mutable set.

    def parse(self, parser: Parser) -> list[nodes.Node]:
        next(parser.stream)
        return parser.parse_statements(("name:endgeneration",), drop_needle=True)


class _Sandbox(SandboxedEnvironment):
    # Unless they are intercepted, jinja2 evaluates expressions such as ``'a' * 10**10`` at compile time, even in dead
    # branches.
    intercepted_binops = frozenset({"*", "**"})


class Jinja:
    """A compiled template. ``variables`` are the names that it reads."""

    def __init__(self, source: str) -> None:
        environment = _Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[LoopControlExtension, _Generation])
        environment.filters["tojson"] = _to_json
        environment.globals["raise_exception"] = _raise
        environment.globals["strftime_now"] = strftime_now
        try:
            self._template = environment.from_string(source)
            self.variables = frozenset(meta.find_undeclared_variables(environment.parse(source)))
        except (jinja2.TemplateError, SyntaxError, RecursionError) as error:
            raise CallerError(f"the model's chat template is damaged: {error}", param="messages") from error

    def render(self, variables: Mapping[str, Any]) -> str:
        parts: list[str] = []
        size = 0
        try:
            for part in self._template.generate(_copy(dict(variables))):
                parts.append(part)
                size += len(part)
                if size > MAX_CHARS:
                    raise CallerError(f"the chat template makes more than {MAX_CHARS} characters", param="messages")
        except CallerError:
            raise
        except Exception as error:  # An untrusted template can raise anything.
            reason = str(error) or type(error).__name__
            raise CallerError(f"the chat template refuses these messages: {reason}", param="messages") from error
        return "".join(parts)


def _copy(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _copy(item) for key, item in value.items()}
    return [_copy(item) for item in value] if isinstance(value, list) else value


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """Implement ``tojson`` with Hugging Face's argument order. jinja2's built-in filter would escape HTML."""
    value = list(value) if isinstance(value, Iterator) else value  # jinja2's ``map`` filter returns an iterator.
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _raise(message: object) -> NoReturn:
    raise jinja2.TemplateError(str(message))


def strftime_now(layout: str) -> str:
    """Return the local time in the strftime format ``layout``."""
    return datetime.now().astimezone().strftime(layout)
