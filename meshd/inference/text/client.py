"""The daemon's client for the text worker, which implements `Text` for a model's folder.

Generated ids are decoded in the daemon with a `PieceTable`, so a running response needs no other process. Prompts go to
the text worker. Grammars and multi-megabyte texts could delay prompts, so each kind has its own process, which exits
when idle.

Calls raise CallerError for template errors and for input that exceeds a process's limits, EngineFailed if no process
starts, and Busy if too many calls are queued. `start` raises ModelRefused.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import trio

from meshd.errors import CallerError, EngineFailed, GrammarFailed, ModelRefused
from meshd.inference.pooling import TokenInput
from meshd.inference.text import messages as wire
from meshd.inference.text.child import ResourceLimitExceeded, TextChild
from meshd.inference.text.grammar import CallGrammar, Grammar
from meshd.inference.text.piece_table import PackedTokens, PieceTable
from meshd.inference.text.text import TemplateFacts
from meshd.memory_ledger import MemoryNeed
from meshd.vocabulary import MB

# Rendering and tokenizing a prompt may take this long, plus an allowance for the prompt's size.
TEMPLATE_TIMEOUT_S: Final = 5.0
# Compiling a grammar may take this long.
GRAMMAR_TIMEOUT_S: Final = 5.0
_LAZY_GRAMMAR_CACHE_SIZE: Final = 16
_VOCABULARY_TIMEOUT_S: Final = 60.0
# Timeouts grow with the text's length, assuming a slow device that tokenizes at this rate.
_BYTES_PER_S: Final = 200_000
# A request above this size, which takes about a second to tokenize, goes to a separate worker for long texts.
_LONG_BYTES: Final = 1 << 20
# A large request stays on the main worker if its token limit is at most this, because tokenization then stops early.
_LONG_TOKENS: Final = _LONG_BYTES // 8
# Up to this many token ids are detokenized on the event loop, in a few milliseconds. Longer lists use a thread.
_INLINE_IDS: Final = 8192
# The grammar compiler takes about this much memory.
_COMPILER_BYTES: Final = 32 * MB
# The worker for long texts takes about this much memory, and this many times the size of its text.
_LONG_TEXT_BYTES: Final = 64 * MB
_TEXT_COPIES: Final = 16
# These are the modules that the tokenizer process and the grammar compiler process run.
_WORKER: Final = "meshd.inference.text.worker"
_COMPILER: Final = "meshd.inference.text.worker.compiler"


class GrammarCompiler:
    """Compiles grammars in a child process, which starts on demand and exits when idle."""

    def __init__(self, nursery: trio.Nursery, log: Callable[[str], None]) -> None:
        self._child = TextChild(nursery, _COMPILER, [], log)
        self._recent: dict[bytes, bytes | str] = {}  # A string is the reason why a lazy grammar failed.

    async def grammar(self, grammar: Grammar) -> bytes:
        """Check and compile a grammar in the child process. Raises GrammarFailed.

        Lazy grammars are cached, even if they fail, because an agent sends the same tools with every request.
        """
        request = _packed(wire.CompileGrammar(grammar))
        if not isinstance(grammar, CallGrammar):
            return await self._compile(request, grammar.param)
        key = hashlib.sha256(request).digest()
        try:
            result = self._recent.pop(key, None) or await self._compile(request, grammar.param)
        except GrammarFailed as error:
            result = str(error)
        self._recent[key] = result
        if len(self._recent) > _LAZY_GRAMMAR_CACHE_SIZE:
            del self._recent[next(iter(self._recent))]
        if isinstance(result, str):
            raise GrammarFailed(result, param=grammar.param)
        return result

    async def _compile(self, request: bytes, param: str) -> bytes:
        try:
            need = MemoryNeed(f"compiling {param}", _COMPILER_BYTES * (self._child.pid is None))
            return (await self._child.call(request, wire.RawBytes, GRAMMAR_TIMEOUT_S, need)).data
        except ResourceLimitExceeded as cost:
            raise GrammarFailed(f"{param} is too complex: compiling it takes {cost}", param=param) from None

    async def aclose(self) -> None:
        await self._child.aclose()


class TextEngine:
    """A tokenizer and chat template (`Text`) that run in child processes. Create one with `TextEngine.start`."""

    def __init__(
        self, nursery: trio.Nursery, folder: Path, log: Callable[[str], None], *, generation_config: bool
    ) -> None:
        self._generation_config = generation_config
        self._prompts = TextChild(nursery, _WORKER, [str(folder)], log)
        self._long_texts = TextChild(nursery, _WORKER, [str(folder), wire.TEMPORARY], log)
        self._compiler = GrammarCompiler(nursery, log)
        self._table = PieceTable(PackedTokens())
        self._facts = wire.TokenizerFacts(frozenset(), TemplateFacts(), {})
        self._no_text = ""  # If the model has no tokenizer, this holds the reason.

    @classmethod
    async def start(
        cls, nursery: trio.Nursery, folder: Path, *, log: Callable[[str], None], generation_config: bool = True
    ) -> TextEngine:
        """Start the worker and wait until it has read the tokenizer. Raises ModelRefused, EngineFailed."""
        engine = cls(nursery, folder, log, generation_config=generation_config)
        try:
            await engine._inspect()
        except BaseException:
            await engine._prompts.aclose()
            raise
        return engine

    @property
    def eos_ids(self) -> frozenset[int]:
        return self._facts.eos_ids

    @property
    def template(self) -> TemplateFacts:
        return self._facts.template

    @property
    def sampling(self) -> Mapping[str, int | float]:
        return self._facts.sampling if self._generation_config else {}

    @property
    def pid(self) -> int | None:
        """The worker's process id, or None if it is not running."""
        return self._prompts.pid

    async def encode(self, text: str, *, special: bool = False, limit: int | None = None) -> list[int]:
        return await self._ids(wire.Encode(text, special, limit), "prompt")

    async def infill(self, prefix: str, suffix: str, *, limit: int | None = None) -> list[int]:
        return await self._ids(wire.Infill(prefix, suffix, limit), "prompt")

    async def chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        variables: Mapping[str, Any] | None = None,
        *,
        continue_final: bool = False,
        limit: int | None = None,
        verbatim: Mapping[str, Sequence[int]] | None = None,
    ) -> list[int]:
        if self.template.fault:
            raise CallerError(self.template.fault, param="messages")
        turns = [dict(message) for message in messages]
        request = wire.Chat(turns, dict(variables or {}), continue_final, limit, dict(verbatim or {}))
        return await self._ids(request, "messages")

    async def inputs(
        self, texts: Sequence[str], *, query: str | None, limit: int, truncate: bool, param: str, first: int
    ) -> Sequence[TokenInput]:
        """Tokenize the inputs of an embedding or reranking model in the worker. See `InputText.inputs`."""
        data = _packed(wire.EncodeInputs(list(texts), query, limit, truncate, param, first))
        try:
            return (
                await self._prompts.call(data, wire.EncodedInputs, TEMPLATE_TIMEOUT_S + len(data) / _BYTES_PER_S)
            ).inputs
        except ResourceLimitExceeded as cost:
            raise CallerError(f"the model's tokenizer did not finish: {param} took {cost}", param=param) from None

    def hidden_text(self, token: int, *, markup: bool = False) -> str:
        return self._table.hidden_text(token, markup=markup)

    async def piece(self, token: int) -> bytes:
        return self._table.piece(token)

    async def grammar(self, grammar: Grammar) -> bytes:
        if self._no_text:
            raise CallerError(self._no_text, param=grammar.param)
        return await self._compiler.grammar(grammar)

    async def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        if len(ids) <= _INLINE_IDS:
            return self._table.decode(ids, markup=markup)
        return await trio.to_thread.run_sync(lambda: self._table.decode(ids, markup=markup))

    async def wake(self) -> None:
        """Start the text worker before a prompt arrives.

        A failure is ignored here, because the next request retries the start and reports the error.
        """
        with suppress(EngineFailed, ModelRefused):
            await self._prompts.start()

    async def rest(self) -> None:
        """Stop the tokenizer process to free its memory. The next prompt restarts it, and running responses do not need it."""
        await self._prompts.stop()

    async def aclose(self) -> None:
        """Stop all child processes. Calling this again is harmless."""
        async with trio.open_nursery() as nursery:
            for child in (self._prompts, self._long_texts, self._compiler):
                nursery.start_soon(child.aclose)

    async def _inspect(self) -> None:
        try:
            read = await self._prompts.call(
                wire.pack(wire.ReadVocabulary()), wire.VocabularyFacts, _VOCABULARY_TIMEOUT_S
            )
        except ResourceLimitExceeded as cost:
            raise EngineFailed(f"the text worker did not start: its vocabulary takes {cost}") from None
        self._table, self._facts, self._no_text = PieceTable(read.tokens), read.facts, read.fault
        try:
            self._facts = await self._prompts.call(
                wire.pack(wire.Inspect()), wire.TokenizerFacts, 4 * TEMPLATE_TIMEOUT_S
            )
        except ResourceLimitExceeded as cost:
            # Only the chat template is unusable. The tokenizer still works for raw text.
            fault = f"the model's chat template takes {cost} for one message"
            self._facts.template = replace(self.template, fault=fault)
        self._table.add_markup(token for token, _ in self.template.markup)

    async def _ids(self, request: wire.Encode | wire.Infill | wire.Chat, param: str) -> list[int]:
        data = _packed(request)
        long = len(data) > _LONG_BYTES and (request.limit is None or request.limit > _LONG_TOKENS)
        child = self._long_texts if long else self._prompts
        need = MemoryNeed(f"tokenizing {param}", _LONG_TEXT_BYTES + _TEXT_COPIES * len(data)) if long else None
        try:
            return (await child.call(data, wire.Encoded, TEMPLATE_TIMEOUT_S + len(data) / _BYTES_PER_S, need)).ids
        except ResourceLimitExceeded as cost:
            part = "chat template" if isinstance(request, wire.Chat) else "tokenizer"
            raise CallerError(f"the model's {part} did not finish: {param} took {cost}", param=param) from None


def _packed(request: wire.TextRequest) -> bytes:
    try:
        return wire.pack(request)
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        raise CallerError(f"text that cannot be handed to the tokenizer: {error}") from error
