"""Builds the grammar of a constrained response: free reasoning, then forced tool calls or structured content.

Grammars describe text rather than tokens, so they are the same for every tokenizer. `worker/decoding/masks.py` compiles
them. This module does no I/O.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import ClassVar, Literal

import msgspec
from msgspec import Struct

from meshd.inference.text.reasoning import ReasoningMarkers
from meshd.inference.text.tool_formats import HARMONY, NAME_SLOT, ToolFormat


class Subgrammar(Struct, frozen=True):
    """An output constraint from the request's field ``param``: a JSON schema, a regex, or a Lark or GBNF grammar.

    Schema rules that cannot be enforced are dropped, unless ``strict`` is set.
    """

    kind: Literal["json", "regex", "grammar"]
    source: str
    param: str
    strict: bool = False


class AnswerGrammar(Struct, frozen=True, tag=True):
    """A Lark grammar that refers to its ``parts`` as ``@part0``, ``@part1`` and so on.

    ``markup`` holds the ids and texts of the control tokens that may match grammar text, in addition to those in
    `MARKUP`.
    """

    lark: str
    parts: tuple[Subgrammar, ...]
    markup: tuple[tuple[int, str], ...] = ()

    @property
    def param(self) -> str:
        """The request field that an error names if no single part is at fault."""
        return self.parts[-1].param


class CallGrammar(Struct, frozen=True, tag=True):
    """The inputs of a lazy grammar (`lazy_grammar/`). ``tools`` holds each tool's name and its schema as JSON."""

    param: ClassVar[str] = "tools"

    form: ToolFormat
    tools: tuple[tuple[str, str], ...]
    reasoning: ReasoningMarkers | None = None
    markup: tuple[tuple[int, str], ...] = ()


Grammar = AnswerGrammar | CallGrammar


class _Compiled(Struct):
    dropped: tuple[str, ...] = ()


def dropped_rules(compiled: bytes) -> tuple[str, ...]:
    """Return the JSON schema keywords that a compiled grammar does not enforce, for the ``X-Mesh-Ignored`` header."""
    keywords = msgspec.json.decode(compiled, type=_Compiled).dropped if compiled else ()
    return tuple(f"schema.{keyword}" for keyword in keywords)


def response_grammar(
    form: ToolFormat,
    calls: Mapping[str, Subgrammar],
    content: Subgrammar | None,
    *,
    parallel: bool = False,
    think: tuple[str, str] | None = None,
    markup: tuple[tuple[int, str], ...] = (),
) -> AnswerGrammar:
    """Return the grammar for a response that either matches ``content`` or calls the tools in ``calls``.

    ``think`` holds the tags of an optional leading reasoning block. The opening tag is empty if the prompt has already
    opened the block.
    """
    rules, bodies, lead = [], [], ""
    final = f'(" "? {literal(form.text_starts[0])})?' if form.text_starts else ""
    if form == HARMONY:
        lead = '("<|channel|>analysis<|message|>" thought "<|start|>assistant")?'
        think, final = ("", "<|end|>"), literal("<|channel|>final<|message|>")
    elif think:
        lead = f"({literal(think[0])} thought /\\n\\n?/?)" + ("?" if think[0] else "")
    if think:
        rules.append(f"thought[lazy]: /(?s:.*)/ {literal(think[1])}")
    if calls:
        each = (
            f"{literal(form.head.replace(NAME_SLOT, name))} @part{at} {literal(form.tail.replace(NAME_SLOT, name))}"
            for at, name in enumerate(calls)
        )
        rules.append(f"call: {' | '.join(each)}")
        more = f"({literal(form.joint)} call)*" if parallel and form.joint is not None else ""
        bodies.append(f"{literal(form.around[0])} call {more} {literal(form.around[1])}")
    if content:
        bodies.append(f"{final} @part{len(calls)}")
    lark = "\n".join([f"start: {lead} ({' | '.join(bodies)})", *rules])
    return AnswerGrammar(lark, (*calls.values(), *([content] if content else [])), markup)


def literal(text: str) -> str:
    """Quote ``text`` as a string literal for a Lark grammar."""
    return json.dumps(text, ensure_ascii=False) if text else ""
