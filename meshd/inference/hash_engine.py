"""The rehearsal model as an `Engine`: runs in the daemon's own process, needs no weights and no worker.

It runs one forward at a time, and everything that waits when a forward starts shares it, so concurrent sessions overlap as they
do on a real stage. A forward sleeps ``step_ms`` times its share of the model's layers, whatever its rows. `drawn_rank` does the
sampling, `HashStage` has the arithmetic, `HashSessions` the state.

A task exists only while runs wait. Short runs of a model that takes no time are computed at once.
"""

from __future__ import annotations

import contextvars
import math
import struct
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import blake2b
from itertools import accumulate, compress
from typing import Final

import trio
from msgspec import structs

from meshd.errors import BadTensor, Busy, EngineFailed, MeshdError, NeedRows, RangeNotHeld
from meshd.inference.engine import (
    BeginCopy,
    Choice,
    Computed,
    Constraint,
    EngineHealth,
    EngineInfo,
    Export,
    Exported,
    ExportSnapshot,
    Opening,
    Ran,
    Restore,
    Run,
    Sampling,
    Settle,
    StorePiece,
    Withdraw,
)
from meshd.inference.worker.copy_store import CopyStore, StateRows
from meshd.inference.worker.masks import Masks, byte_table
from meshd.inference.worker.prefix_cache import BLOCK_TOKENS, Prefix, PrefixCache, cache_budget, usable_tokens
from meshd.inference.worker.scheduler import Rate
from meshd.kv_budget import tokens_held
from meshd.vocabulary import LayerRange, ModelSpec, SessionId

# --- sampling ---------------------------------------------------------------------------------------------------------
# Like `worker.sampling`, but on ranks instead of logits. The greedy id has rank 0, and each further rank is less likely by a
# constant factor. The decay is slow, so a wrong seed or position rarely gives the right token by chance. Order: temperature,
# top_k, top_p, min_p. Reported log-probabilities precede all of these. Penalties go into the digest (`HashStage`).

RANKS: Final = 95  # printable ASCII
_STEP: Final = 0.125  # logit difference between adjacent ranks
_TOTAL: Final = math.log(math.fsum(math.exp(-_STEP * rank) for rank in range(RANKS)))


def logprob(rank: int) -> float:
    """The model's own log-probability of a rank."""
    return -_STEP * rank - _TOTAL


def drawn_rank(sampling: Sampling, noise: bytes) -> int:
    """The rank that ``noise`` (8 bytes, uniform) draws; ``temperature`` must not be 0."""
    sums = _cumulated(sampling.temperature, sampling.top_k, sampling.top_p, sampling.min_p)
    uniform = (int.from_bytes(noise) >> 11) * 2.0**-53
    return min(bisect_right(sums, uniform * sums[-1]), len(sums) - 1)


@lru_cache(maxsize=64)
def _cumulated(temperature: float, top_k: int, top_p: float, min_p: float) -> tuple[float, ...]:
    """Return the cumulative weights of the leading ranks that can be sampled; at least one."""
    weights = [math.exp(-_STEP * rank / temperature) for rank in range(min(top_k or RANKS, RANKS))]
    reached = [0.0, *accumulate(weights)]
    # Keep a rank if the mass before it is below top_p.
    kept = sum(before < top_p * reached[-1] for before in reached[:-1]) if top_p < 1.0 else len(weights)
    sums = [total for total, weight in zip(reached[1:], weights[: max(1, kept)], strict=False) if weight >= min_p]
    return tuple(sums)


# --- arithmetic and sessions ------------------------------------------------------------------------------------------
# Layers have no weights, and the residual is a digest. Layer i at position p computes
#
#     kv[p], r' = split(H(seed, i, p, kv[p-1], r))
#
# so ``kv[p]`` digests all of the layer's input up to p. The head maps the last residual to an id in 32..126. A skipped, repeated
# or stale layer, a wrong position or another session's kv changes every later token. So an answer that equals the reference
# passed through the right layers in the right order.
#
# A session's kv and boundary log have equal length and are truncated and evicted together. A run first truncates at its start.
# Pure and synchronous. Sizes are bytes; errors are those of `Engine`.

ROW_BYTES: Final = 16
ID_BYTES: Final = 4
VOCABULARY: Final = 256
FIRST_ID: Final = 32  # the head emits printable ASCII only
IDLE_S: Final = 10.0  # only sessions idle this long are evicted for others
MAX_ALTERNATIVES: Final = 20


@dataclass(slots=True)
class HashState:
    """One session's state in one range: for each layer the digests of all positions, and the rows sent downstream."""

    kv: list[bytearray]  # an object for each digest would take five times the memory
    log: list[bytes] = field(default_factory=list)
    reserved_tokens: int = 0
    used_at: float = 0.0

    def __len__(self) -> int:
        return len(self.log)

    def truncate(self, length: int) -> None:
        """Forget every position from ``length`` on."""
        if length < len(self.log):
            del self.log[length:]
            for digests in self.kv:
                del digests[length * ROW_BYTES :]

    def copy(self, length: int) -> HashState:
        """The first ``length`` positions."""
        return HashState([digests[: length * ROW_BYTES] for digests in self.kv], self.log[:length])


class HashStage:
    """The arithmetic of one model. Holds constants only."""

    def __init__(self, num_layers: int, seed: int = 0) -> None:
        self.num_layers = num_layers
        self.name = f"hash:{num_layers}:{seed}:"
        base = self.name.encode()
        self._layer = [base + f"layer:{i}:".encode() for i in range(num_layers)]
        self._embed = [blake2b(base + b"embed:%d" % i, digest_size=ROW_BYTES).digest() for i in range(VOCABULARY)]
        self._head = base + b"head:"
        self._draw = base + b"draw:"

    def fresh(self, layers: LayerRange) -> HashState:
        """An empty state for a session that will run ``layers``."""
        return HashState([bytearray() for _ in range(len(layers))])

    def rows_in(self, layers: LayerRange, rows: bytes, n: int) -> list[bytes]:
        """The residuals of ``n`` rows: embedded ids at the model's start. Raises BadTensor."""
        size = ID_BYTES if layers.start == 0 else ROW_BYTES
        if len(rows) != n * size:
            raise BadTensor(f"{len(rows)} bytes are not {n} rows of {size} bytes for layers {layers}")
        if layers.start:
            return [rows[i : i + ROW_BYTES] for i in range(0, len(rows), ROW_BYTES)]
        ids = struct.unpack(f"<{n}i", rows)
        if ids and not 0 <= min(ids) <= max(ids) < VOCABULARY:
            raise BadTensor(f"a token id outside 0..{VOCABULARY - 1}")
        return [self._embed[i] for i in ids]

    def extend(self, state: HashState, layers: LayerRange, rows: list[bytes]) -> None:
        """Run ``rows`` as the positions after the state's end; the outputs are appended to its log."""
        for row in rows:
            position = struct.pack("<i", len(state.log))
            residual = row
            for layer, digests in zip(self._layer[layers.start : layers.end], state.kv, strict=True):
                before = digests[-ROW_BYTES:]
                both = blake2b(layer + position + before + residual, digest_size=2 * ROW_BYTES).digest()
                digests.extend(both[:ROW_BYTES])
                residual = both[ROW_BYTES:]
            state.log.append(residual)

    def choice(self, row: bytes, position: int, sampling: Sampling, history: tuple[int, ...] = ()) -> Choice:
        """The token for ``position`` after ``row``. Penalties make the ids so far part of the draw, as in a real model."""
        seen = struct.pack(f"<{len(history)}i", *history) if sampling.needs_history else b""
        digest = blake2b(self._head + row + seen, digest_size=16).digest()
        greedy = FIRST_ID + int.from_bytes(digest[:4]) % RANKS
        token = greedy
        if sampling.temperature > 0.0:
            key = struct.pack("<qq", sampling.seed & 0x7FFF_FFFF_FFFF_FFFF, position)
            noise = blake2b(self._draw + digest + key, digest_size=8).digest()
            token = _ranked(greedy, drawn_rank(sampling, noise))
        logit = 8.0 + digest[4] / 16.0
        if sampling.logprobs is None:
            return Choice(position, token, greedy, logit)
        wanted = min(sampling.logprobs, MAX_ALTERNATIVES)
        top = tuple((_ranked(greedy, rank), logprob(rank)) for rank in range(wanted))
        return Choice(position, token, greedy, logit, logprob((token - greedy) % RANKS), top)


def _ranked(greedy: int, rank: int) -> int:
    """The id that many ranks behind the greedy one."""
    return FIRST_ID + (greedy - FIRST_ID + rank) % RANKS


def _nearest_allowed(drawn: int, allowed: bytearray, constraint: Constraint) -> int:
    """The best allowed id, ranked from the freely drawn one. Under a grammar, ids that close something rank higher, so that
    answers end."""
    bias, closers = dict(constraint.bias), (*b'"]}', *constraint.eos_ids) if constraint.grammar else ()

    def score(token: int) -> float:
        printable = FIRST_ID <= token < FIRST_ID + RANKS
        rank = (token - drawn) % RANKS + (0 if printable or token in closers else RANKS)
        return logprob(rank) / (1.5 if token in closers else 1.0) + bias.get(token, 0.0)

    return max(compress(range(VOCABULARY), allowed), key=score)


def _with_token(choice: Choice, token: int) -> Choice:
    scored = None if choice.logprob is None else logprob((token - choice.argmax) % RANKS)
    return structs.replace(choice, token=token, logprob=scored)


class HashFormat:
    """The `StateFormat` of the rehearsal model: one digest for each layer and position."""

    log_bytes = ROW_BYTES

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        return [(ROW_BYTES, 0)] * len(layers)

    def is_finite(self, _rows: StateRows, /) -> bool:
        return True


class HashSessions:
    """The sessions of one stage under one budget. ``now`` is monotonic seconds, used for eviction order only."""

    def __init__(
        self,
        stage: HashStage,
        held: LayerRange,
        *,
        kv_bytes: int,
        bytes_per_token_layer: int,
        prefixes: PrefixCache[HashState] | None = None,
    ) -> None:
        self.prefixes: PrefixCache[HashState] = PrefixCache(kv_bytes, 3600.0) if prefixes is None else prefixes
        self._prompts: dict[tuple[SessionId, LayerRange], Prefix] = {}
        self.stage = stage
        self.held = held
        self.kv_total_bytes = kv_bytes
        self._per_token_layer = bytes_per_token_layer
        self._states: dict[tuple[SessionId, LayerRange], HashState] = {}
        self._used_bytes = 0
        self._masks = Masks(VOCABULARY, byte_table)
        self.copies = CopyStore(
            stage.name,
            HashFormat(),
            lambda: self.kv_total_bytes - self._used_bytes - self.prefixes.used_bytes,
            lambda *_: self.prefixes.release(1) > 0,
        )

    def __len__(self) -> int:
        return len({session for session, _ in self._states})

    @property
    def kv_used_bytes(self) -> int:
        return self._used_bytes

    def length(self, session: SessionId, layers: LayerRange) -> int:
        """How many positions a session has in ``layers``."""
        state = self._states.get((session, layers))
        return len(state) if state else 0

    def open(self, opening: Opening, now: float) -> int:
        """Start a session with a copy of its cached prefix; return the prefix length."""
        key = (opening.session, opening.layers)
        if key in self._states:
            return 0
        prefix = opening.prefix((self.stage.name,), BLOCK_TOKENS)
        self._prompts[key] = prefix
        self.prefixes.expire(now)
        found = self.prefixes.find(prefix, now)
        if found is None:
            return 0
        kept, have = found[0], min(found[1], usable_tokens(opening.ids))
        try:
            reserved = self._grant(key, None, max(opening.reserve_tokens, have), now).reserved_tokens
        except Busy:
            return 0
        state = self._states[key] = kept.copy(have)
        state.reserved_tokens, state.used_at = reserved, now
        return have

    def run(self, run: Run, now: float) -> Ran:
        """One step, at once. Raises NeedRows, Busy, RangeNotHeld, BadTensor; a refused run changes nothing."""
        stage, layers = self.stage, run.layers
        if not self.held.covers(layers):
            raise RangeNotHeld(f"layers {layers} are not held here, {self.held} are", held=self.held)
        key = (run.session, layers)
        state = self._states.get(key)
        if run.start > (len(state) if state else 0):
            raise NeedRows(len(state) if state else 0)
        rows = stage.rows_in(layers, run.rows, run.n)
        state = self._grant(key, state, max(run.reserve_tokens, run.start + run.n), now)
        state.used_at = now
        state.truncate(run.start)
        stage.extend(state, layers, rows)
        emit = min(run.emit, run.n)
        first = run.start + run.n - emit
        if layers.end < stage.num_layers or run.sampling is None:
            return Ran(rows=b"".join(state.log[first:]) if emit else b"")
        choices: list[Choice] = []
        for position in range(first + 1, run.start + run.n + 1):
            drawn = [choice.token for choice in choices[len(run.targets) :]]
            choice = stage.choice(state.log[position - 1], position, run.sampling, (*run.history, *drawn))
            if len(choices) < len(run.targets):
                choice = _with_token(choice, run.targets[len(choices)])
            elif run.constraint is not None:
                allowed = self._masks.allowed(run.session, run.constraint, run.history, drawn)
                choice = _with_token(choice, _nearest_allowed(choice.token, allowed, run.constraint))
            choices.append(choice)
        return Ran(choices=tuple(choices))

    def boundary(self, session: SessionId, layers: LayerRange, start: int, end: int) -> bytes:
        """The rows ``[start, end)`` sent downstream. Raises NeedRows(have)."""
        state = self._states.get((session, layers))
        have = len(state) if state else 0
        if end > have or state is None:
            raise NeedRows(have)
        if not all(state.log[start:end]):  # restored from a copy without a log
            raise NeedRows(start)
        return b"".join(state.log[start:end])

    def export(self, ask: Export | ExportSnapshot) -> Exported:
        """`Engine.export`."""
        if isinstance(ask, ExportSnapshot):  # it has no recurrent layers
            raise NeedRows(0)
        state = self._states.get((ask.session, ask.layers)) or HashState([])

        def read(end: int) -> StateRows:
            kv, log = state.kv[ask.part.start - ask.layers.start :][: len(ask.part)], state.log[ask.start : end]
            planes = [memoryview(digests[ask.start * ROW_BYTES : end * ROW_BYTES]) for digests in kv]
            logged = ask.part.end == ask.layers.end and all(log)
            return StateRows(ask.start, end - ask.start, planes, memoryview(b"".join(log if logged else ())))

        return self.copies.export(ask, len(state), read)

    def restore(self, ask: Restore, now: float) -> int:
        """`Engine.restore`."""
        key, start = (ask.session, ask.layers), min(ask.start, self.length(ask.session, ask.layers))
        source = self._states.get((ask.source, ask.layers)) if ask.running else None
        copy = self.copies.get(ask.source)
        end = min(ask.end, len(source)) if source else copy.reach(ask.layers, start, ask.end) if copy else 0
        if end <= start:
            return 0
        if ask.foreign:
            self._prompts.pop(key, None)
        if source and ask.move:
            self._forget((ask.source, ask.layers))
        state = self._grant(key, self._states.get(key), max(ask.reserve_tokens, end), now)
        state.used_at = now
        state.truncate(start)
        if source:
            taken = source.copy(end)
            state.kv, state.log = taken.kv, taken.log
        elif copy:
            for rows in copy.rows(ask.layers, start, end):
                for digests, plane in zip(state.kv, rows.planes, strict=True):
                    digests.extend(plane)
                state.log += [bytes(rows.log[row * ROW_BYTES :][:ROW_BYTES]) for row in range(rows.n)]
        return end

    def drop(self, session: SessionId, computed: Computed | None = None) -> None:
        """`Engine.drop`."""
        self._masks.drop(session)
        prompts = {key[1]: self._prompts.pop(key) for key in list(self._prompts) if key[0] == session}
        kept = computed.prefixes((self.stage.name,), BLOCK_TOKENS) if computed else prompts
        for key in [key for key in self._states if key[0] == session]:
            self._keep(key, kept.get(key[1], Prefix()))

    def _keep(self, key: tuple[SessionId, LayerRange], whole: Prefix) -> None:
        """Free one state and cache what it has of ``whole``."""
        state, token_bytes = self._states[key], self._per_token_layer * len(key[1])

        def size_of(tokens: int) -> int:
            return tokens * token_bytes

        prefix = self.prefixes.fitting(whole.computed(len(state)), size_of)
        self._forget(key)
        if self.prefixes.wants(prefix, size_of(prefix.tokens), state.used_at):
            self.prefixes.keep(prefix, state.copy(prefix.tokens), size_of(prefix.tokens), state.used_at)
            self.prefixes.release(self._used_bytes + self.prefixes.used_bytes - self.kv_total_bytes)

    def resize(self, kv_bytes: int, cache_bytes: int) -> None:
        """Change the budgets. Sessions keep what they were granted."""
        self.kv_total_bytes = kv_bytes
        self.prefixes.resize(cache_bytes)
        self.prefixes.release(self._used_bytes + self.prefixes.used_bytes - kv_bytes)
        self.copies.trim()

    def evict(self, session: SessionId, layers: LayerRange) -> None:
        """Forget one state, as memory pressure would."""
        if (session, layers) in self._states:
            self._forget((session, layers))

    def keys(self) -> list[tuple[SessionId, LayerRange]]:
        """Every state, oldest first."""
        return list(self._states)

    def _grant(self, key: tuple[SessionId, LayerRange], state: HashState | None, tokens: int, now: float) -> HashState:
        """The state with room for ``tokens``; evicts idle sessions for it or raises Busy."""
        layers = key[1]
        more = max(0, tokens - (state.reserved_tokens if state else 0)) * self._per_token_layer * len(layers)
        over = self._used_bytes + self.prefixes.used_bytes + more - self.kv_total_bytes
        if more and over > 0 and self.prefixes.release(over) < over:
            self._make_room(more, key, now)
        if state is None:
            state = self._states[key] = self.stage.fresh(layers)
        if more:
            state.reserved_tokens = tokens
            self._used_bytes += more
            self.copies.trim()
        return state

    def _make_room(self, more: int, key: tuple[SessionId, LayerRange], now: float) -> None:
        idle = sorted(
            (state.used_at, other)
            for other, state in self._states.items()
            if other != key and now >= state.used_at + IDLE_S
        )
        free = self.kv_total_bytes - self._used_bytes
        chosen = []
        for _, other in idle:
            if free >= more:
                break
            free += self._size(other)
            chosen.append(other)
        if free < more:
            raise Busy(f"no room for a session: {more} bytes wanted, {free} of {self.kv_total_bytes} can be had")
        for other in chosen:
            self._forget(other)

    def _size(self, key: tuple[SessionId, LayerRange]) -> int:
        return self._states[key].reserved_tokens * self._per_token_layer * len(key[1])

    def _forget(self, key: tuple[SessionId, LayerRange]) -> None:
        self._used_bytes -= self._size(key)
        del self._states[key]


def reference(
    prompt: tuple[int, ...], n: int, num_layers: int, seed: int = 0, *, sampling: Sampling | None = None
) -> list[int]:
    """Return the ``n`` tokens of a fault-free answer to ``prompt``: one stage, one step per token."""
    stage = HashStage(num_layers, seed)
    layers = LayerRange(0, num_layers)
    state = stage.fresh(layers)
    draw = sampling or Sampling()
    ids, tokens = list(prompt), list[int]()
    for _ in range(n):
        fresh = ids[len(state) :]
        stage.extend(state, layers, stage.rows_in(layers, struct.pack(f"<{len(fresh)}i", *fresh), len(fresh)))
        tokens.append(stage.choice(state.log[-1], len(ids), draw, tuple(tokens)).token)
        ids.append(tokens[-1])
    return tokens


# --- the engine -------------------------------------------------------------------------------------------------------

DEFAULT_KV_BYTES = 1 << 30
MAX_BATCH = 32
SHORT_ROWS = 16  # longer runs yield to other tasks first


@dataclass(slots=True, eq=False)
class _Job:
    run: Run
    arrived: float
    settle: Settle | None  # None once it is settled or withdrawn

    def withdraw(self) -> None:
        self.settle = None

    def finish(self, result: Ran | MeshdError) -> None:
        settle, self.settle = self.settle, None
        if settle is not None:
            settle(result)


class HashEngine:
    """Layers ``layers`` of the hash model described by ``spec``."""

    def __init__(
        self,
        spec: ModelSpec,
        layers: LayerRange,
        *,
        seed: int = 0,
        step_ms: float = 0.0,
        generation: int = 1,
        kv_bytes: int = DEFAULT_KV_BYTES,
        max_batch: int = MAX_BATCH,
        prefix_bytes: int | None = None,
        prefix_ttl_s: float = 3600.0,
    ) -> None:
        if layers.end > spec.num_layers:
            raise RangeNotHeld(f"{spec.name} has {spec.num_layers} layers, not {layers}")
        self._stage = HashStage(spec.num_layers, seed)
        self._sessions = HashSessions(
            self._stage,
            layers,
            kv_bytes=kv_bytes,
            bytes_per_token_layer=max(1, spec.kv_bytes_per_token_layer),
            prefixes=PrefixCache(cache_budget(kv_bytes, prefix_bytes), prefix_ttl_s),
        )
        self._prefix_bytes, self._standby = prefix_bytes, False
        self.step_ms = step_ms
        self._max_batch = max_batch
        layer_ms = step_ms / spec.num_layers
        self._info = EngineInfo(
            spec=spec,
            layers=layers,
            dtype=spec.dtype,
            arith="hash",
            layout="hash 1",
            deterministic=True,
            generation=generation,
            layer_ms_1=layer_ms,
            layer_ms_64=layer_ms,
            kv_tokens=tokens_held(spec, layers, kv_bytes),
        )
        self._working = False
        self._waiting: list[_Job] = []
        self._batch: list[_Job] = []  # of the forward that runs
        self._closed = False
        self._forwards = 0
        self._forward_began: float | None = None
        self._rate = Rate()  # decode rows, as a worker reports them

    @property
    def info(self) -> EngineInfo:
        return self._info

    def health(self) -> EngineHealth:
        busy_ms = 0.0 if self._forward_began is None else (trio.current_time() - self._forward_began) * 1000.0
        return EngineHealth(
            tick=self._forwards,
            busy_ms=busy_ms,
            queue_depth=sum(job.settle is not None for job in self._waiting),
            sessions=len(self._sessions),
            kv_used_bytes=self._sessions.kv_used_bytes,
            kv_total_bytes=self._sessions.kv_total_bytes,
            tokens_per_s=self._rate.per_s(trio.current_time()),
            alive=not self._closed,
            reason="closed" if self._closed else "",
            counters={"forwards": self._forwards},
        )

    def submit(self, run: Run, settle: Settle) -> Withdraw:
        job = _Job(run, trio.current_time(), settle)
        if self._closed:
            job.finish(EngineFailed("the engine was closed"))
        elif self.step_ms == 0.0 and run.n <= SHORT_ROWS and not self._working:
            self._compute([job], job.arrived)
        else:
            self._waiting.append(job)
            if not self._working:
                self._working = True
                # It stands in for a worker process, so it belongs to no caller. It ends when nothing waits.
                trio.lowlevel.spawn_system_task(self._work, context=contextvars.copy_context())
        return job.withdraw

    async def _work(self) -> None:
        while wanted := [job for job in self._waiting if job.settle]:
            self._batch, self._waiting = wanted[: self._max_batch], wanted[self._max_batch :]
            began = self._forward_began = trio.current_time()
            share = max(len(job.run.layers) for job in self._batch) / self._stage.num_layers
            await trio.sleep(self.step_ms * share / 1000.0)
            self._forward_began = None
            self._compute([job for job in self._batch if job.settle], began)
        self._working, self._waiting, self._batch = False, [], []

    def _compute(self, batch: Sequence[_Job], began: float) -> None:
        self._forwards += 1
        now = trio.current_time()
        for job in batch:
            if job.settle:  # settling an earlier job may have ended this one's session
                job.finish(self._run_one(job, began, len(batch)))
        behind = sum(max(0, job.run.start + job.run.n - max(job.run.start, job.run.prompt_len)) for job in batch)
        self._rate.add(behind, now)

    def _run_one(self, job: _Job, began: float, batch: int) -> Ran | MeshdError:
        try:
            ran = self._sessions.run(job.run, trio.current_time())
        except MeshdError as error:
            return error
        took_ms = (trio.current_time() - began) * 1000.0
        return Ran(ran.rows, ran.choices, took_ms, max(0.0, began - job.arrived) * 1000.0, batch)

    async def boundary(self, session: SessionId, layers: LayerRange, start: int, end: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return self._sessions.boundary(session, layers, start, end)

    async def open(self, opening: Opening) -> int:
        self._check_held(opening.layers)
        have = self._sessions.open(opening, trio.current_time())
        await trio.lowlevel.checkpoint()  # not earlier: that would revive a session dropped meanwhile
        return have

    def drop(self, session: SessionId, computed: Computed | None = None) -> None:
        """Drop the session and its pending runs, which would otherwise recreate and leak it."""
        for job in (*self._waiting, *self._batch):
            if job.run.session == session:
                job.finish(NeedRows(0))
        self._sessions.drop(session, computed)

    def resize_kv(self, kv_bytes: int) -> None:
        self._sessions.resize(kv_bytes, cache_budget(kv_bytes, self._prefix_bytes))
        self._info = replace(self._info, kv_tokens=tokens_held(self._info.spec, self._info.layers, kv_bytes))

    async def export(self, ask: Export | ExportSnapshot) -> Exported:
        await trio.lowlevel.checkpoint()
        return self._sessions.export(ask)

    async def begin_copy(self, ask: BeginCopy) -> int:
        self._check_held(ask.layers)
        if not self._standby:
            self._standby = True
            self.resize_kv(self._sessions.kv_total_bytes)
        return self._sessions.copies.begin(ask)

    async def store(self, ask: StorePiece) -> int:
        await trio.lowlevel.checkpoint()
        return self._sessions.copies.store_untrusted(ask)

    async def restore(self, ask: Restore) -> int:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._check_held(ask.layers)
        return self._sessions.restore(ask, trio.current_time())

    def end_copy(self, session: SessionId, *, keep: bool) -> None:
        self._sessions.copies.end(session, trio.current_time(), keep=keep)

    def evict(self, session: SessionId, layers: LayerRange) -> None:
        """Forget one state, as memory pressure would (rehearsals and tests)."""
        self._sessions.evict(session, layers)

    async def embed(self, rows: bytes, n: int) -> bytes:
        await trio.lowlevel.checkpoint()
        self._check_held(LayerRange(0, 1))
        return b"".join(self._stage.rows_in(LayerRange(0, 1), rows, n))

    async def forward(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        self._check_held(layers)
        return await self._forward_rows(layers, self._stage.rows_in(layers, rows, n))

    async def forward_embedded(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        self._check_held(layers)
        return await self._forward_rows(layers, self._stage.rows_in(LayerRange(1, 2), rows, n))  # parsed as residuals

    def _check_held(self, layers: LayerRange) -> None:
        if not self._info.layers.covers(layers):
            raise RangeNotHeld(f"layers {layers} are not held here, {self._info.layers} are", held=self._info.layers)

    async def _forward_rows(self, layers: LayerRange, rows: list[bytes]) -> bytes:
        share = len(layers) / self._stage.num_layers
        await trio.sleep(self.step_ms * share / 1000.0)
        state = self._stage.fresh(layers)
        self._stage.extend(state, layers, rows)
        return b"".join(state.log)

    async def lm_head(self, rows: bytes, n: int) -> bytes:
        """The greedy id has its logit, every other id zero: enough for an argmax and its margin."""
        await trio.lowlevel.checkpoint()
        self._stage.rows_in(LayerRange(1, 2), rows, n)  # a residual of the right size, whatever the layer
        out = []
        for i in range(n):
            choice = self._stage.choice(rows[i * ROW_BYTES : (i + 1) * ROW_BYTES], 0, Sampling())
            logits = [0.0] * VOCABULARY
            logits[choice.argmax] = choice.logit
            out.append(struct.pack(f"<{VOCABULARY}f", *logits))
        return b"".join(out)

    async def aclose(self) -> None:
        self._closed = True
        for job in (*self._waiting, *self._batch):
            job.finish(EngineFailed("the engine was closed"))
        await trio.lowlevel.checkpoint()
