"""Derives a response's grammar, EOS tokens and output parser from the request's tools and schema.

All generation routes use this module. Its only I/O is tokenizer calls.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from meshd.api.attachments.notes import Notes
from meshd.api.fields import Fields
from meshd.api.generation.thinking_budget import ThinkingBudget
from meshd.api.parsing.body import EntryModel, chat_prompt, is_continued, read_stops
from meshd.api.parsing.parameters import THINKING_BUDGET, is_switched_off, refuse
from meshd.api.parsing.structured import read_structure
from meshd.api.parsing.tools import ToolUse, read_tools
from meshd.errors import BadFrame, CallerError, EngineFailed, GrammarFailed
from meshd.inference.engine import Constraint
from meshd.inference.text.grammar import CallGrammar, dropped_rules, response_grammar
from meshd.inference.text.lazy_grammar.compiled import lazy_grammar_untrusted
from meshd.inference.text.reasoning import CHANNEL_TAGS, THINK, ReasoningMarkers
from meshd.inference.text.text import Text, encode_piece
from meshd.inference.text.tool_formats import DESCRIBED, HARMONY, HERMES
from meshd.inference.text.tool_parser import MessageParser

# This many tokens at the end of a prompt are checked for a reasoning tag. That covers a tag and line breaks, even at
# one byte per token.
_TAIL_TOKENS: Final = 64
# This token ends constrained output for a model without EOS tokens, such as the synthetic test model.
_FALLBACK_EOS_IDS: Final = frozenset({0})


@dataclass(frozen=True, slots=True)
class AnswerForm:
    """The grammar, stop conditions and output parser for a response."""

    eos_ids: frozenset[int]
    stops: tuple[str, ...]
    grammar: bytes = b""
    markup: bool = False  # If true, detokenization keeps the control tokens of tool calls and reasoning.
    parser: Callable[[], MessageParser] = lambda: MessageParser(HERMES, {})
    thoughts: ReasoningMarkers | None = None  # None means that no reasoning is expected in the text.
    budget: ThinkingBudget | None = None
    # If true, the model is free to write text and tool calls, so the parser must detect the end of the turn.
    may_call: bool = False
    lazy_grammar: bytes = b""
    unchecked: tuple[str, ...] = ()  # These parts of the request's tools are not enforced by ``lazy_grammar``.

    @property
    def ignored(self) -> tuple[str, ...]:
        """The rules of the request that are not enforced, for the ``X-Mesh-Ignored`` header."""
        return (*dropped_rules(self.grammar), *self.unchecked)

    def constraint(self, bias: tuple[tuple[int, float], ...] = (), min_tokens: int = 0) -> Constraint | None:
        """Return the grammar, logit bias and minimum length that sampling must enforce; None if there are none."""
        if not (self.grammar or self.lazy_grammar or bias or min_tokens):
            return None
        return Constraint(self.grammar, bias, min_tokens, tuple(sorted(self.eos_ids)), self.lazy_grammar)


async def read_conversation(fields: Fields, owner: EntryModel, notes: Notes | None) -> tuple[Sequence[int], AnswerForm]:
    """Return the prompt tokens for ``messages`` (see `chat_prompt`) and their `AnswerForm`. Raises CallerError."""
    use, structure, template = read_tools(fields), read_structure(fields), owner.text.template
    # A grammar must match from the start of the response, so it cannot continue a prefilled message.
    if (use.forced or structure) and is_continued(fields):
        if notes is None:
            raise CallerError(
                "prefill_assistant cannot be combined with a schema or a forced tool call", param="prefill_assistant"
            )
        fields = fields.replaced({"prefill_assistant": None})
        notes.name("prefill_assistant")
    prompt = await chat_prompt(fields, owner, notes)
    form, think, grammar = template.tools or DESCRIBED, await _think_tags(owner.text, prompt), b""
    skips_reasoning = bool(use.forced or structure) and not _can_mask(think or (), owner)
    # The model must respond without reasoning, because the output grammar would not let it emit the tag that ends the
    # reasoning.
    if skips_reasoning:
        think = None
    if use.forced or structure:
        content = None if use.forced else structure
        # Parallel calls are disabled for a model that was not trained on tools, which would repeat a forced call until
        # its context is full.
        parallel = use.parallel and form.shows != "nothing"
        grammar = await owner.text.grammar(
            response_grammar(form, use.grammars(), content, parallel=parallel, think=think, markup=_markup(owner))
        )

    tags = await _tags_after(owner.text, prompt) if template.thinks else None

    def parser() -> MessageParser:
        opened = think is not None and not think[0]
        made = MessageParser(form, use.schemas, tags, opened=opened, parallel=use.parallel, structured=bool(grammar))
        if form == HARMONY and is_continued(fields):
            made.push("<|message|>")  # The message header is already in the prompt.
        return made

    ends = _ends(fields, owner.text.eos_ids | (template.call_end_ids if use.tools else frozenset()), grammar)
    markup = bool(grammar or use.tools or form.noise) or form == HARMONY or template.think_tags[0] != THINK
    stops = read_stops(fields)
    answer_form = AnswerForm(
        ends, () if use.forced else stops, grammar, markup, parser, may_call=bool(use.tools) and not grammar
    )
    if answer_form.may_call:
        answer_form = await _with_lazy_grammar(answer_form, use, owner, prompt)
    return prompt, answer_form if skips_reasoning else await with_reasoning_tags(
        answer_form, fields, owner.text, prompt
    )


async def _with_lazy_grammar(form: AnswerForm, use: ToolUse, owner: EntryModel, prompt: Sequence[int]) -> AnswerForm:
    """Return ``form`` with the grammar for the calls that the model chooses to make.

    The client asked for no grammar, so a request that cannot have one still runs.
    """
    strict = ("tools.function.strict",) if use.strict else ()
    # On the oldest releases, any constraint would limit the routes or change the sampling penalties.
    if not owner.reads_markup:
        return replace(form, unchecked=strict)
    template = owner.text.template
    tools = tuple((name, json.dumps(schema)) for name, schema in use.schemas.items())
    reasoning = None if template.tools == HARMONY else await _reasoning_markers(owner.text, prompt)
    try:
        grammar = await owner.text.grammar(CallGrammar(template.tools or DESCRIBED, tools, reasoning, template.markup))
        dropped = tuple(f"schema.{keyword}" for keyword in lazy_grammar_untrusted(grammar).dropped)
    except (GrammarFailed, EngineFailed, BadFrame):
        grammar, dropped = b"", ("tools.function.parameters",)
    is_exact = owner.checks_calls and not dropped
    return replace(form, lazy_grammar=grammar, unchecked=() if is_exact else (*dropped, *strict))


def _markup(owner: EntryModel) -> tuple[tuple[int, str], ...]:
    """Return the special tokens that a grammar may use. If there are none, tags are generated as ordinary tokens."""
    return owner.text.template.markup if owner.reads_markup else ()


def _can_mask(tags: Sequence[str], owner: EntryModel) -> bool:
    """Whether grammar-constrained sampling can emit every control token that occurs in ``tags``."""
    return owner.reads_markup or not any(text in tag for _, text in owner.text.template.markup for tag in tags)


async def with_reasoning_tags(form: AnswerForm, fields: Fields, text: Text, prompt: Sequence[int]) -> AnswerForm:
    """Return ``form`` with the reasoning tags and the thinking budget that apply after ``prompt``."""
    marks = await _reasoning_markers(text, prompt)
    if marks is None:
        return form
    budget = None
    ignores_switch = marks.opened and is_switched_off(fields)
    tokens = 0 if ignores_switch else fields.get(THINKING_BUDGET)
    if tokens is not None:
        closing = await encode_piece(text, marks.closing, special=True)
        budget = ThinkingBudget(tokens, marks, tuple(closing))
    shows_tags = form.markup or marks.tags[0] == THINK
    return replace(form, thoughts=marks if shows_tags else None, budget=budget)


async def _reasoning_markers(text: Text, prompt: Sequence[int]) -> ReasoningMarkers | None:
    template = text.template
    if template.tools == HARMONY:
        return ReasoningMarkers(CHANNEL_TAGS)
    if not template.thinks:
        return None
    may_write = await _think_tags(text, prompt)
    opened = may_write is not None and not may_write[0]
    return ReasoningMarkers(await _tags_after(text, prompt), (template.tools or HERMES).noise, opened)


async def read_text_form(fields: Fields, owner: EntryModel) -> AnswerForm:
    """Return the grammar, end tokens and stop strings for the completion of a raw prompt. Raises CallerError."""
    refuse(fields, "tools", "tool_choice")
    structure = read_structure(fields)
    grammar = (
        await owner.text.grammar(response_grammar(HERMES, {}, structure, markup=_markup(owner))) if structure else b""
    )
    return AnswerForm(_ends(fields, owner.text.eos_ids, grammar), read_stops(fields), grammar, markup=bool(grammar))


def _ends(fields: Fields, eos_ids: frozenset[int], grammar: bytes) -> frozenset[int]:
    ignored = fields.flag("ignore_eos")
    if grammar:
        return eos_ids or _FALLBACK_EOS_IDS
    return frozenset() if ignored else eos_ids


async def _think_tags(text: Text, prompt: Sequence[int]) -> tuple[str, str] | None:
    """Return the reasoning tags that the model may still generate, in the form that `response_grammar` expects."""
    if not text.template.thinks:
        return None
    begin, end = await _tags_after(text, prompt)
    tail = await _tail(text, prompt)
    return None if tail.endswith(end) else ("" if tail.endswith(begin) else begin, end)


async def _tags_after(text: Text, prompt: Sequence[int]) -> tuple[str, str]:
    """Return the opening and closing reasoning tags that apply after this prompt."""
    tail = await _tail(text, prompt)
    return next((tags for tags in text.template.effort_tags if tail.endswith(tags[0])), text.template.think_tags)


async def _tail(text: Text, prompt: Sequence[int]) -> str:
    return (await text.decode(prompt[-_TAIL_TOKENS:], markup=True)).rstrip()
