"""The daemon's side of the text worker: `Text` for a model's folder.

Owns one child at a time and its restarts. Calls are sequential; each takes well under a millisecond, except for long prompts.
Pending decodes are batched into one call. Calls are shielded, so cancellation never leaves half a message. On a timeout the child
is killed, and the next call starts a new one. A template that runs for ever therefore costs one request.

Errors: CallerError from the template or for a call that took too long in it, EngineFailed when the worker dies, Busy when too
many wait, ModelRefused from `start`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

import trio

from meshd.errors import BadFrame, Busy, CallerError, EngineFailed, GrammarFailed, MeshdError, ModelRefused
from meshd.inference.process import Child
from meshd.inference.text import messages as wire
from meshd.inference.text.grammar import AnswerGrammar
from meshd.inference.text.text import TemplateFacts
from meshd.links.codec import unpack_untrusted

TEMPLATE_S: Final = 2.0
_START_S: Final = 60.0
_CALL_S: Final = 5.0
_BYTES_PER_S: Final = 200_000  # a slow device's pace: longer texts get more time
_MAX_WAITING: Final = 256
_MODULE: Final = "meshd.inference.text.worker"


_T = TypeVar("_T")


class _Slow(Exception):
    """A call timed out."""


@dataclass(slots=True, eq=False)
class _Decode:
    """A pending decode and its text or error."""

    ids: list[int]
    markup: bool
    text: str | MeshdError | None = None


class TextEngine:
    """`Text` backed by a child process. Make it with `TextEngine.start`."""

    def __init__(
        self, nursery: trio.Nursery, folder: Path, log: Callable[[str], None], *, generation_config: bool
    ) -> None:
        self._generation_config = generation_config
        self._sampling: Mapping[str, int | float] = {}
        self._nursery = nursery
        self._folder = folder
        self._log = log
        self._lock = trio.Lock()
        self._child: Child | None = None
        self._buffer = bytearray()
        self._eos_ids: frozenset[int] = frozenset()
        self._template = TemplateFacts()
        self._template_hangs = False
        self._closed = False
        self._decodes: list[_Decode] = []  # pending; the next lock holder decodes them all

    @classmethod
    async def start(
        cls, nursery: trio.Nursery, folder: Path, *, log: Callable[[str], None], generation_config: bool = True
    ) -> TextEngine:
        """Start the worker and wait until it has read the tokenizer. Raises ModelRefused, EngineFailed."""
        engine = cls(nursery, folder, log, generation_config=generation_config)
        async with engine._lock:
            await engine._spawn()
        return engine

    @property
    def eos_ids(self) -> frozenset[int]:
        return self._eos_ids

    @property
    def template(self) -> TemplateFacts:
        return self._template

    @property
    def sampling(self) -> Mapping[str, int | float]:
        return self._sampling if self._generation_config else {}

    @property
    def pid(self) -> int | None:
        """The worker's process, while there is one."""
        return self._child.pid if self._child is not None else None

    async def encode(self, text: str, *, special: bool = False) -> list[int]:
        return _expect(await self._call(wire.Encode(text, special), _CALL_S), wire.Encoded).ids

    async def chat(
        self, messages: Sequence[Mapping[str, Any]], variables: Mapping[str, Any] | None = None
    ) -> list[int]:
        request = wire.Chat([dict(message) for message in messages], dict(variables or {}))
        return _expect(await self._call(request, TEMPLATE_S), wire.Encoded).ids

    async def piece(self, token: int) -> bytes:
        return _expect(await self._call(wire.ReadPiece(token), _CALL_S), wire.RawBytes).data

    async def grammar(self, grammar: AnswerGrammar) -> bytes:
        return _expect(await self._call(wire.CompileGrammar(grammar), _CALL_S), wire.RawBytes).data

    async def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        wanted = _Decode(list(ids), markup)
        if len(self._decodes) >= _MAX_WAITING:
            raise Busy("too many texts wait for the tokenizer")
        self._decodes.append(wanted)
        try:
            async with self._lock:
                if wanted in self._decodes:
                    await self._decode_all()
        finally:
            if wanted in self._decodes:
                self._decodes.remove(wanted)
        if isinstance(wanted.text, MeshdError):
            raise wanted.text
        if wanted.text is None:  # the task that took this batch failed
            raise EngineFailed("the text worker gave no text")
        return wanted.text

    async def aclose(self) -> None:
        """Stop the worker; idempotent."""
        self._closed = True
        child, self._child = self._child, None
        if child is not None:
            await child.aclose()

    async def _decode_all(self) -> None:
        """Decode all pending ids in one call. Tokens from one engine step arrive together."""
        wanted, self._decodes = self._decodes, []
        request = wire.Decode([(each.ids, each.markup) for each in wanted])
        texts: Sequence[str | wire.TextError | MeshdError]
        try:
            texts = _expect(await self._locked_call(request, wire.pack(request), _CALL_S), wire.Decoded).texts
            if len(texts) != len(wanted):
                raise EngineFailed("the text worker gave an answer of another length")
        except MeshdError as error:
            texts = [error] * len(wanted)
        for each, text in zip(wanted, texts, strict=True):
            each.text = text if isinstance(text, str | MeshdError) else EngineFailed(text.message)

    async def _call(self, request: wire.TextRequest, limit_s: float) -> wire.TextAnswer:
        try:
            data = wire.pack(request)
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            raise CallerError(f"text that cannot be handed to the tokenizer: {error}") from error
        if self._lock.statistics().tasks_waiting >= _MAX_WAITING:
            raise Busy("too many texts wait for the tokenizer")
        async with self._lock:
            return await self._locked_call(request, data, limit_s)

    async def _locked_call(self, request: wire.TextRequest, data: bytes, limit_s: float) -> wire.TextAnswer:
        limit_s += len(data) / _BYTES_PER_S
        with trio.CancelScope(shield=True):
            try:
                answer = await self._answered(data, limit_s)
            except _Slow:
                raise _too_slow(request, limit_s) from None
        return answer

    async def _answered(self, data: bytes, limit_s: float) -> wire.TextAnswer:
        """Return the answer, retrying once with a new child if the old one died. Calls are idempotent."""
        for last in (False, True):
            if self._closed:
                raise EngineFailed("the text worker has been stopped")
            if self._child is None or self._child.gone.is_set():
                await self._spawn()
            try:
                return await self._exchange(data, limit_s)
            except EOFError as end:
                if last:
                    raise EngineFailed(f"the text worker died: {end}") from None
        raise AssertionError("unreachable")

    async def _spawn(self) -> None:
        await self._spawn_one()
        if not self._template_hangs:
            try:
                found = await self._exchange(wire.pack(wire.Inspect()), TEMPLATE_S)
            except _Slow:
                # The template hangs even on two messages, but the tokenizer still works for raw text.
                self._template_hangs = True
                await self._spawn_one()
            except EOFError as end:
                raise EngineFailed(f"the text worker did not start: {end}") from None
            else:
                if isinstance(found, wire.TokenizerFacts):
                    self._eos_ids, self._template = found.eos_ids, found.template

    async def _spawn_one(self) -> None:
        try:
            self._child = await Child.start(self._nursery, _MODULE, [str(self._folder)], log=self._log)
        except OSError as error:  # out of descriptors or memory; the next call retries
            raise EngineFailed(f"the text worker did not start: {error}") from error
        self._buffer.clear()
        try:
            hello = await self._exchange(b"", _START_S)
        except _Slow:
            raise EngineFailed(f"the text worker did not start in {_START_S:.0f} s") from None
        except EOFError as end:
            raise EngineFailed(f"the text worker did not start: {end}") from None
        if isinstance(hello, wire.TextError):
            raise ModelRefused(hello.message)
        facts = _expect(hello, wire.TokenizerFacts)
        self._eos_ids |= facts.eos_ids
        self._template, self._sampling = facts.template, facts.sampling

    async def _exchange(self, data: bytes, limit_s: float) -> wire.TextAnswer:
        """Make one call. Raises _Slow (and kills the child) or EOFError with its exit reason."""
        child = self._child
        assert child is not None  # noqa: S101  # the callers start one
        try:
            with trio.fail_after(limit_s):
                if data:
                    await child.stream.send_all(data)
                size = wire.length(await self._receive(child, wire.LENGTH.size))
                return unpack_untrusted(await self._receive(child, size), wire.TextAnswer)
        except trio.TooSlowError:
            child.kill()
            await child.gone.wait()
            raise _Slow from None
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError, EOFError, ValueError, BadFrame) as error:
            child.kill()
            await child.gone.wait()
            raise EOFError(child.reason or str(error)) from None

    async def _receive(self, child: Child, size: int) -> bytes:
        while len(self._buffer) < size:
            data = await child.stream.receive_some(256 << 10)
            if not data:
                raise EOFError
            self._buffer += data
        taken = bytes(self._buffer[:size])
        del self._buffer[:size]
        return taken


def _too_slow(request: wire.TextRequest, limit_s: float) -> MeshdError:
    """Return the timeout error: a caller error for the caller's messages or grammar, else an engine error."""
    if isinstance(request, wire.CompileGrammar):
        param = request.grammar.parts[-1].param
        return GrammarFailed(f"{param} was not compiled in {limit_s:.1f} s", param=param)
    if isinstance(request, wire.Chat):
        return CallerError(
            f"the model's chat template did not finish these messages in {limit_s:.1f} s", param="messages"
        )
    return EngineFailed(f"the text worker did not {type(request).__name__.lower()} in {limit_s:.1f} s")


def _expect(answer: wire.TextAnswer, shape: type[_T]) -> _T:
    """Return ``answer`` if it has that shape; otherwise raise the worker's error."""
    if isinstance(answer, shape):
        return answer
    if not isinstance(answer, wire.TextError):
        raise EngineFailed(f"the text worker answered with {type(answer).__name__}")
    for error in (CallerError, GrammarFailed):
        if answer.code == error.code:
            raise error(answer.message, param=answer.param)
    raise EngineFailed(answer.message)
