"""Drafts from a small model with the same vocabulary, which runs as an `Engine` of its own at the entry.

It draws with the request's own sampling. The noise of a draw depends only on seed, position and id, so the small model mostly
draws what the large one will, at any temperature. It guesses only what `pipeline.py` asks for, and whatever goes wrong with it
costs nothing but guesses.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

import trio
from msgspec import structs

from meshd.chain.drafts import Drafts, Wake
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import pack_ids, tenant_key
from meshd.errors import MeshdError, NeedRows
from meshd.inference.engine import Choice, Engine, Opening, Run
from meshd.inference.supervisor import compute
from meshd.vocabulary import SessionId

OVERDUE_S: Final = 1.0  # while a run takes longer, because it reads a prompt or is stuck, other sources guess
_FEW_TOKENS: Final = 4  # such an answer is over before guesses could help
_CALL_S: Final = 0.0003  # a round trip to the worker
_USUAL: Final = 0.7  # the share of right guesses that is assumed
_USUAL_WEIGHT: Final = 2.0  # and how many guesses that assumption is worth
_FADE: Final = 0.99  # with every token, so that a model that was found useless is tried again now and then
_HOPE: Final = 0.998  # the same for one that was found slow
_SLOWER: Final = 1.1  # a guess that had to wait for a core says little about the next


class DraftModel:
    """A loaded small model and what is known of its guesses: a `DraftSource` whose tasks run in ``nursery``.

    ``vocab_size`` is the large model's. ``token_of`` reads the guess from a draw.
    """

    def __init__(
        self,
        engine: Engine,
        nursery: trio.Nursery,
        vocab_size: int,
        token_of: Callable[[Choice], int] = attrgetter("token"),
    ) -> None:
        self.engine, self.nursery, self.vocab_size, self.token_of = engine, nursery, vocab_size, token_of
        self.closed = False
        self.in_demand = False  # the last answer asked for its guesses
        self.guess_s = _CALL_S + engine.info.layer_ms_1 * len(engine.info.layers) / 1000.0
        self.tried = self.right = 0  # since it was loaded
        self._lately_tried = self._lately_right = 0.0

    def __call__(self, request: GenerationRequest, wake: Wake) -> Drafts | None:
        if request.max_tokens - len(request.forced) <= _FEW_TOKENS:
            return None
        drafts = ModelDrafts(self, request, wake)
        if self.in_demand:  # it reads the prompt while the stages do
            drafts.want(len(request.prompt) + len(request.forced) + 1)
        return drafts

    @property
    def chance(self) -> float:
        """How often its recent guesses were right."""
        return (self._lately_right + _USUAL * _USUAL_WEIGHT) / (self._lately_tried + _USUAL_WEIGHT)

    def judge(self, guess: int | None, token: int) -> None:
        """Count a final token, and the guess for it if there was one."""
        tried, right = guess is not None, guess == token
        self.tried, self.right = self.tried + tried, self.right + right
        self._lately_tried = _FADE * self._lately_tried + tried
        self._lately_right = _FADE * self._lately_right + right
        self.guess_s = max(_CALL_S, _HOPE * self.guess_s)

    def took(self, seconds: float) -> None:
        """Record the time of one guess."""
        self.guess_s = min(_CALL_S + seconds, _SLOWER * self.guess_s)


class ModelDrafts:
    """One answer's guesses. The model follows a *line*: the final ids, the guesses under way, and then its own next ones."""

    source = "model"

    def __init__(self, model: DraftModel, request: GenerationRequest, wake: Wake) -> None:
        self._model, self._request, self._wake = model, request, wake
        self._sampling = structs.replace(request.sampling, logprobs=None)
        self._session = SessionId(secrets.token_hex(16))
        self._ids = [*request.prompt, *request.forced]
        self._tail: list[int] = []  # the line behind the final ids
        self._guessed: dict[int, int] = {}  # by position; each continues the line before it
        self._have = 0  # positions of the line that the engine has computed
        self._wanted = 0  # the length that the line is to reach
        self._more = trio.Event()
        self._task: trio.CancelScope | None = None
        self._run, self._run_end, self._overdue_at = trio.CancelScope(), 0, math.inf
        self._asked = self._failed = False

    @property
    def guess_s(self) -> float:
        return self._model.guess_s

    def chance(self, ids: Sequence[int], ahead: Sequence[int]) -> float:
        self._follow(ids, ahead)
        idle = self._failed or self._model.closed or trio.current_time() > self._overdue_at
        return 0.0 if idle else self._model.chance

    def propose(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, ...]:
        self._follow(ids, ahead)
        self._asked = True
        if len(self._tail) >= len(ahead) + most:
            return tuple(self._tail[len(ahead) : len(ahead) + most])
        self.want(len(ids) + len(ahead) + most)
        return ()

    def want(self, length: int) -> None:
        """Have the line continued to that length."""
        self._wanted = length
        self._more.set()
        if self._task is None:
            self._task = trio.CancelScope()
            self._model.nursery.start_soon(self._work, self._task)

    def close(self) -> None:
        self._model.in_demand = self._asked
        if self._task is not None:
            self._task.cancel()

    def _follow(self, ids: Sequence[int], ahead: Sequence[int]) -> None:
        """Make the line begin with ``ids`` and ``ahead``."""
        first, new = len(self._ids), ids[len(self._ids) :]
        given = [*new, *ahead]
        same = next((i for i, (a, b) in enumerate(zip(given, self._tail, strict=False)) if a != b), len(self._tail))
        if same < len(given):
            self._tail, self._wanted = given, 0
            self._have = min(self._have, first + same)
            self._guessed = {at: guess for at, guess in self._guessed.items() if at <= first + same}
            if first + same < self._run_end:
                self._run.cancel()
        for at, token in enumerate(new, first):
            self._model.judge(self._guessed.pop(at, None), token)
        self._ids += new
        del self._tail[: len(new)]

    async def _work(self, scope: trio.CancelScope) -> None:
        engine, request = self._model.engine, self._request
        try:
            with scope, suppress(MeshdError):  # no memory, a text beyond its context, or its death
                self._overdue_at = trio.current_time() + OVERDUE_S
                prompt, tenant = pack_ids(list(request.prompt)), tenant_key(request.tenant)
                self._have = await engine.open(Opening(self._session, engine.info.layers, tenant, prompt, 0))
                while True:
                    await self._extend()
        finally:
            self._failed = True
            engine.drop(self._session)

    async def _extend(self) -> None:
        """Guess one more token as soon as one is wanted."""
        self._overdue_at = math.inf
        while (end := len(self._ids) + len(self._tail)) >= self._wanted:
            self._more = trio.Event()
            await self._more.wait()
        run, self._run_end, self._overdue_at = self._next_run(end), end, trio.current_time() + OVERDUE_S
        self._have = run.start
        with trio.CancelScope() as self._run:
            try:
                ran = await compute(self._model.engine, run)
            except NeedRows as error:
                self._have = min(self._have, error.have)
                return
        if self._run.cancel_called:  # the line has changed under it
            return
        self._have, token = end, self._model.token_of(ran.choices[-1])
        if run.n == 1:
            self._model.took(ran.compute_ms / 1000.0)
        if end >= len(self._ids):
            self._guessed[end] = token
        if end == len(self._ids) + len(self._tail):
            self._tail.append(min(token, self._model.vocab_size - 1))  # vocabularies are padded differently
        if len(self._ids) + len(self._tail) >= self._wanted:
            self._overdue_at = math.inf
            self._wake()

    def _next_run(self, end: int) -> Run:
        start, prompt_len = min(self._have, end - 1), len(self._request.prompt)
        rows = [*self._ids[start:], *self._tail[max(0, start - len(self._ids)) :]]
        return Run(
            session=self._session,
            layers=self._model.engine.info.layers,
            start=start,
            n=len(rows),
            emit=1,
            prompt_len=prompt_len,
            rows=pack_ids(rows),
            sampling=self._sampling,
            history=(*self._ids[prompt_len:], *self._tail) if self._sampling.needs_history else (),
        )
