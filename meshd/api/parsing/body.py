"""Request body parsing shared by `/chain` and `/v1/*`, for building a `GenerationRequest`.

All validation happens here, before any stage is contacted. The only I/O is tokenizer calls.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from msgspec import structs

from meshd.api.attachments.images import RequestImages
from meshd.api.attachments.notes import Notes
from meshd.api.attachments.pdf_service import PdfService
from meshd.api.fields import Fields
from meshd.api.parsing.conversation import read_messages
from meshd.api.parsing.parameters import PLAIN_IF_BASE, supported
from meshd.api.parsing.presets import is_instruction, with_opening
from meshd.api.parsing.tools import read_tools
from meshd.api.parsing.truncation import (
    OLDEST_TURNS,
    first_kept_turn,
    from_cut,
    reserved_response_tokens,
    turn_group,
    turn_starts,
    turn_text,
)
from meshd.chain.steps import tenant_key
from meshd.errors import CallerError, ContextLengthExceeded, NoOtherEntry
from meshd.hosting.hosted_model import HostedModel
from meshd.inference.engine import Sampling
from meshd.inference.text.text import Text
from meshd.inference.text.tool_formats import HERMES, SMOLLM3, ChatMessage, described_turns, native_turns
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.models.presets import NO_PRESET, Preset
from meshd.user_text import parse_keep_alive
from meshd.vocabulary import ModelSpec

# Text is assumed not to fit the context if it has more than this many characters per token of context length. Typical
# text has half as many characters per token.
_CHARS_PER_TOKEN = 8
# Text extraction from a PDF stops after this many characters per token of context length. More text could not fit the
# context, even if it consisted of tables padded with spaces.
_PDF_CHARS_PER_TOKEN = 16


@dataclass(frozen=True, slots=True)
class EntryModel:
    """The tokenizer, model spec and attachment readers that a node needs to coordinate a request (as its entry node)."""

    text: Text
    spec: ModelSpec
    pictures: RequestImages = field(default_factory=RequestImages)
    embedder: EmbedderSpec | None = None
    tenant: str = ""
    pdfs: PdfService = field(default_factory=PdfService)
    preset: Preset = NO_PRESET
    # This is true if every node that the request could fail over to supports the chat template's own control tokens in
    # grammars (`Offer.reads_markup`).
    reads_markup: bool = True
    checks_calls: bool = True  # If true, all of those nodes apply lazy grammars (`Offer.checks_calls`).


def owner(node: HostedModel, tenant: str = "") -> EntryModel | None:
    """Return the tokenizer and model details needed to run a request, or None if this node cannot accept requests now."""
    text, spec = node.text(), announced(node)
    if text is None or spec is None:
        return None
    images = RequestImages(node.vision if sees(node) else None, tenant_key(tenant))
    offers = list(node.directory().offers_of(spec.digest))
    reads_markup, checks_calls = all(each.reads_markup for each in offers), all(each.checks_calls for each in offers)
    return EntryModel(text, spec, images, node.embedder(), tenant, reads_markup=reads_markup, checks_calls=checks_calls)


def sees(node: HostedModel) -> bool:
    """Return whether the model accepts images."""
    return node.vision is not None and node.vision.sees


def announced(node: HostedModel) -> ModelSpec | None:
    """Return the model's spec with the context length that fits the room's memory."""
    spec = node.spec()
    return spec and replace(spec, context=node.chain.context_length(spec))


def not_ready(node: HostedModel) -> NoOtherEntry:
    """Return the error that says why this node cannot take requests now."""
    facts = node.facts()
    why = f"{facts.state}: {facts.status.reason.text}" if facts.status.reason else facts.state
    return NoOtherEntry(f"this node cannot take requests now ({why}) and knows no other that can")


def read_sampling(fields: Fields, node: HostedModel, *, temperature: float, logprobs: int | None = None) -> Sampling:
    """Return the sampling parameters. A missing seed is generated here, so that it can be reported and reused."""
    seed = supported(fields, "seed", None)
    plain = Sampling(
        temperature=supported(fields, "temperature", temperature),
        top_p=supported(fields, "top_p", 1.0),
        top_k=supported(fields, "top_k", 0),
        min_p=supported(fields, "min_p", 0.0),
        seed=(node.rng.getrandbits(32) if seed is None else seed) % 2**63,
        logprobs=logprobs,
    )
    last_n = supported(fields, "repeat_last_n", -1)
    penalised = structs.replace(
        plain,
        presence_penalty=supported(fields, "presence_penalty", 0.0),
        frequency_penalty=supported(fields, "frequency_penalty", 0.0),
        repetition_penalty=supported(fields, "repetition_penalty", 1.0),
        penalty_window=max(last_n, 0),
    )
    return penalised if last_n and penalised.needs_history else plain


def read_keep_alive(fields: Fields, *, strict: bool) -> float | None:
    """Return the seconds to keep the model loaded after this request, or None to use the nodes' settings.

    ``keep_alive`` is an Ollama field, so only Ollama's routes are ``strict``. Other routes ignore an invalid value.
    """
    given = fields.get("keep_alive")
    try:
        return None if given in (None, "") else parse_keep_alive(str(given))
    except ValueError as error:
        if strict:
            raise CallerError(f"keep_alive: {error}", param="keep_alive") from None
        return None


def read_stops(fields: Fields) -> tuple[str, ...]:
    """Return the request's stop strings."""
    stops: tuple[str, ...] = supported(fields, "stop", ())
    return stops


def free_tokens_after(prompt: Sequence[int], spec: ModelSpec, param: str) -> int:
    """Return the context space left after ``prompt``. Raises ContextLengthExceeded, or CallerError if it is empty."""
    if not prompt:
        raise CallerError(f"{param} is empty: there is nothing to continue", param=param)
    if len(prompt) >= spec.context:
        raise ContextLengthExceeded(
            f"the prompt has {len(prompt)} tokens and {spec.name} a context of {spec.context}: nothing can follow it."
            f" {ContextLengthExceeded.cure}",
            param=param,
        )
    return spec.context - len(prompt)


async def chat_prompt(fields: Fields, owner: EntryModel, notes: Notes | None = None) -> Sequence[int]:
    """Apply the chat template to ``messages`` and ``tools``, and return the token ids.

    ``notes`` records omitted content. With ``truncate``, the oldest turns are dropped until the response fits. Raises
    CallerError, ContextLengthExceeded.
    """
    context = owner.spec.context
    read_pdf = partial(owner.pdfs.text, owner.tenant, _PDF_CHARS_PER_TOKEN * context)
    messages = await read_messages(fields.get("messages"), notes or Notes(strict=True), owner.pictures, read_pdf)
    messages = with_opening(messages, owner.preset)
    tools = read_tools(fields).tools
    if notes is not None and _is_plain(fields, owner) and any(map(is_instruction, messages)):
        notes.name("system")
    if notes is None or not fields.flag("truncate"):
        return await _prompt(messages, tools, fields, owner)
    most = context - reserved_response_tokens(fields, owner.text.template, context)

    async def fitting(cut: int) -> Sequence[int] | None:
        with suppress(ContextLengthExceeded):
            if len(prompt := await _prompt(from_cut(messages, cut), tools, fields, owner)) <= most:
                return prompt
        return None

    if whole := await fitting(0):
        return whole
    starts = turn_starts(messages)
    last = len(starts) - 1
    low = 0
    high = last
    while low < high:
        middle = (low + high) // 2
        if await fitting(starts[middle]):
            high = middle
        else:
            low = middle + 1
    sizes = [await _turn_tokens(messages[starts[turn] : starts[turn + 1]], owner) for turn in turn_group(low, last)]
    kept = from_cut(messages, starts[first_kept_turn(low, last, sizes, most)])
    if len(kept) < len(messages):
        notes.name(OLDEST_TURNS)
    return await _prompt(kept, tools, fields, owner)


async def _turn_tokens(turn: Sequence[ChatMessage], owner: EntryModel) -> int:
    """Return the number of tokens in a turn's text, at most the context length."""
    try:
        return len(await owner.text.encode(turn_text(turn), limit=owner.spec.context))
    except ContextLengthExceeded:
        return owner.spec.context


async def _prompt(
    messages: Sequence[ChatMessage], tools: Sequence[Mapping[str, Any]], fields: Fields, owner: EntryModel
) -> Sequence[int]:
    if _is_plain(fields, owner):
        text = "".join(message["content"] for message in messages if not is_instruction(message))
        return await owner.text.encode(text, special=True, limit=owner.spec.context)
    variables, form = fields.get("chat_template_kwargs") or {}, owner.text.template.tools
    render = partial(owner.text.chat, continue_final=is_continued(fields), limit=owner.spec.context)
    if images := await owner.pictures.ids(owner.text):
        render = partial(render, verbatim=images)
    # Strip the reasoning of earlier turns if it cannot fit in the context. Most templates drop it anyway, so its length
    # must not cause the request to be rejected.
    if sum(len(message.get("reasoning_content", "")) for message in messages) > _CHARS_PER_TOKEN * owner.spec.context:
        messages = [{key: message[key] for key in message if key != "reasoning_content"} for message in messages]
    uses_tools = tools or any(message["role"] == "tool" or "tool_calls" in message for message in messages)
    if uses_tools and form and form.shows != "nothing":
        try:
            return await render(native_turns(messages, form), {**variables, "tools": tools or None})
        except CallerError as error:
            # The Hermes template fails on nested schemas, and SmolLM3's may drop tools. meshd's generic tool prompt is
            # a safe fallback for both, because it produces the same tool-call format.
            if form.sign not in (HERMES.sign, SMOLLM3.sign) or isinstance(error, ContextLengthExceeded):
                raise
    return await render(described_turns(messages, tools), variables)


def _is_plain(fields: Fields, owner: EntryModel) -> bool:
    """Return whether to use the raw message text, with special tokens parsed, as Ollama does for a base model."""
    return owner.text.template.is_missing and fields.get("metadata") == PLAIN_IF_BASE


def is_continued(fields: Fields) -> bool:
    """Return whether the response should continue the final assistant message."""
    match fields.get("messages"):
        case [*_, {"role": "assistant"} as last]:
            return fields.flag("prefill_assistant") and not last.get("tool_calls")
    return False


def capped(max_tokens: int | None, free_tokens: int) -> int:
    """Return ``max_tokens`` capped at the space left in the context."""
    return free_tokens if max_tokens is None else min(max_tokens, free_tokens)
