"""Validates and tokenizes chat and text completion requests before any stage is contacted.

`parameters` has already normalised the parameter names. The only I/O is tokenizer calls.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from meshd.api.attachments.notes import Notes
from meshd.api.fields import Fields, checked_text, shown, token_ids
from meshd.api.generation.answer_form import AnswerForm, read_conversation, read_text_form
from meshd.api.generation.response_size import max_tokens_per_choice
from meshd.api.generation.system_prefix import find_instructions
from meshd.api.parsing.body import EntryModel, capped, free_tokens_after, read_sampling
from meshd.api.parsing.parameters import (
    MAX_TOKENS,
    has_unlimited_num_predict,
    read_max_tokens,
    refuse,
    with_model_defaults,
)
from meshd.api.parsing.structured import read_bias
from meshd.api.response_headers import TIMING_OPTION
from meshd.chain.request import GenerationRequest
from meshd.errors import CallerError
from meshd.hosting.hosted_model import HostedModel
from meshd.inference.engine import MAX_TOP_LOGPROBS

DEFAULT_COMPLETION_TOKENS: Final = 16
# This is the maximum of the parameter ``n``, the number of completions per prompt.
MAX_N: Final = 128
MAX_CHOICES: Final = 1024  # This limits the number of prompts multiplied by ``n``.


@dataclass(frozen=True, slots=True)
class CompletionRequest:
    """A validated completion request: ``n`` generations for each prompt, and the options of the response."""

    generations: tuple[GenerationRequest, ...]
    n: int
    form: AnswerForm
    stream: bool
    include_usage: bool
    include_route: bool
    include_timing: bool
    # This is the effective ``max_tokens`` if the context length or the response size limit reduced it.
    cut_to: int | None
    echo: bool = False
    prompt_only: bool = False  # This is true if ``max_tokens`` is 0.
    # This lists the schema rules that are not enforced and the content that was omitted from the prompt.
    ignored: tuple[str, ...] = ()
    # The body of a single-choice chat request is kept to prewarm the cache for the next turn.
    chat: Fields | None = None


async def read_chat(
    fields: Fields, owner: EntryModel, node: HostedModel, tenant: str, agent: str = ""
) -> CompletionRequest:
    """Validate and tokenize a chat completion request. ``agent`` names the client if `meshd launch` started it."""
    refuse(fields, "echo", "suffix")
    logprobs = fields.flag("logprobs")
    alternatives = fields.integer("top_logprobs", 0, 0, MAX_TOP_LOGPROBS)
    if alternatives and not logprobs:
        raise CallerError("top_logprobs needs logprobs: true", param="top_logprobs")
    max_tokens = read_max_tokens(fields, "max_completion_tokens", "max_tokens")
    if max_tokens == MAX_TOKENS and has_unlimited_num_predict(fields):
        max_tokens = None
    notes = Notes()
    prompt, form = await read_conversation(fields, owner, notes)
    specific = _EndpointFields("messages", [prompt], max_tokens, alternatives if logprobs else None, form)
    wanted = _read_common(fields, owner, node, tenant, specific)
    if images := await owner.pictures.of(prompt):
        wanted = replace(wanted, generations=tuple(replace(each, pictures=images) for each in wanted.generations))
    instructions = await find_instructions(fields, owner, prompt, agent)
    marked = tuple(instructions.applied_to(each, agent) for each in wanted.generations)
    ignored = (*wanted.ignored, *notes.names)
    return replace(wanted, generations=marked, ignored=ignored, chat=fields if wanted.n == 1 else None)


async def read_completion(fields: Fields, owner: EntryModel, node: HostedModel, tenant: str) -> CompletionRequest:
    """Validate and tokenize the body of ``POST /v1/completions``."""
    echo, form = fields.flag("echo"), await read_text_form(fields, owner)
    alternatives = fields.integer("logprobs", 0, 0, MAX_TOP_LOGPROBS) if fields.given("logprobs") else None
    max_tokens = read_max_tokens(fields, "max_tokens", "max_completion_tokens", least=0 if echo else 1)
    prompts = [await _encoded(prompt, fields.text("suffix"), owner) for prompt in _prompts(fields.get("prompt"))]
    most = DEFAULT_COMPLETION_TOKENS if max_tokens is None else max(1, max_tokens)
    specific = _EndpointFields("prompt", prompts, most, alternatives, form)
    return replace(_read_common(fields, owner, node, tenant, specific), echo=echo, prompt_only=max_tokens == 0)


def _prompts(value: object) -> list[object]:
    """Normalise the ``prompt`` field to a list of prompts, each of which is a string or a list of token ids."""
    several = value if isinstance(value, list) and not {str, list}.isdisjoint(map(type, value)) else [value]
    if len(several) > MAX_CHOICES:
        raise CallerError(f"prompt may list at most {MAX_CHOICES} prompts", param="prompt")
    return several


async def _encoded(prompt: object, suffix: str, owner: EntryModel) -> Sequence[int]:
    """Return the token ids of a text completion's prompt.

    The client has formatted the prompt, so special tokens in it are parsed. In a fill-in-the-middle request, they are
    treated as plain text.
    """
    if isinstance(prompt, list):
        if suffix:
            raise CallerError("suffix needs a prompt that is text", param="suffix")
        return token_ids(prompt, "prompt", owner.spec.vocab_size)
    if not isinstance(prompt, str):
        raise CallerError(f"prompt must be a string or a list of token ids, not {shown(prompt)}", param="prompt")
    if suffix:
        return await owner.text.infill(checked_text(prompt, "prompt"), suffix, limit=owner.spec.context)
    return await owner.text.encode(checked_text(prompt, "prompt"), special=True, limit=owner.spec.context)


@dataclass(frozen=True, slots=True)
class _EndpointFields:
    """The request values that chat and text completions take from different fields.

    ``param`` is the name of the field that held the prompts.
    """

    param: str
    prompts: Sequence[Sequence[int]]
    max_tokens: int | None
    logprobs: int | None
    form: AnswerForm


def _read_common(
    fields: Fields, owner: EntryModel, node: HostedModel, tenant: str, specific: _EndpointFields
) -> CompletionRequest:
    fields = with_model_defaults(fields, owner.text.sampling)
    sampling = read_sampling(fields, node, temperature=1.0, logprobs=specific.logprobs)
    n = fields.integer("n", 1, 1, min(MAX_N, MAX_CHOICES // len(specific.prompts)))
    bias = read_bias(fields, owner.spec.vocab_size)
    min_tokens = fields.integer("min_tokens", 0, 0, specific.max_tokens or MAX_TOKENS)
    echoed = [len(prompt) if fields.flag("echo") else 0 for prompt in specific.prompts]
    held = max_tokens_per_choice(echoed, n, specific.logprobs, stream=fields.flag("stream"))
    scored = fields.flag("echo") and specific.logprobs is not None
    generations = tuple(
        GenerationRequest(
            prompt=prompt,
            max_tokens=capped(specific.max_tokens, capped(held, free_tokens_after(prompt, owner.spec, specific.param))),
            sampling=structs.replace(sampling, seed=(sampling.seed + choice) % 2**63),
            eos_ids=specific.form.eos_ids,
            sticky=node.sticky,
            tenant=tenant,
            constraint=specific.form.constraint(bias, min_tokens),
            score_prompt=scored,
            answers=answers,
            context=owner.spec.context,
        )
        for prompt in map(tuple, specific.prompts)
        for answers in [None if scored else owner.text.template.turns.answers(prompt)]
        for choice in range(n)
    )
    least = min(generation.max_tokens for generation in generations)
    return CompletionRequest(
        generations,
        n,
        specific.form,
        stream=fields.flag("stream"),
        include_usage=fields.object("stream_options").flag("include_usage"),
        include_route=fields.object("stream_options").flag("include_route"),
        include_timing=fields.object("stream_options").flag(TIMING_OPTION),
        cut_to=least if least < (specific.max_tokens or 0) or least == held != specific.max_tokens else None,
        ignored=specific.form.ignored,
    )
