"""Runs the correctness tests that peers send (probes and spot checks) on this node's engine.

Probes run one at a time. All peers probe a joining node at once, so they wait in a bounded queue. The engine batches
probes together with ordinary requests. Errors are returned to the peer on its stream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from typing import Final

import trio

from meshd.election.admission.book import ProbeGate
from meshd.election.admission.messages import ProbeAnswer, ProbeRequest, SpotAnswer, SpotRows
from meshd.election.admission.qspec import ProbeStep, probe_compute_s, probe_steps
from meshd.errors import Busy, Conflict, MeshdError, NeedRows, NotReady
from meshd.inference.engine import Engine, Run, Sampling
from meshd.inference.pooling import Pooling, PoolInputs, probe_inputs
from meshd.inference.supervisor import compute
from meshd.inference.tolerance import COMPARED, STEPS
from meshd.links.interface import Message, Stream
from meshd.vocabulary import NodeId, SessionId

# A probe runs in three phases:
# 1. The first prompt warms up two sessions and fills their KV caches. One session is then dropped.
# 2. The other prompts run concurrently, as real sessions do. One reuses the remaining session from position 0 and the
#    rest get new ones, which exposes any stale state. Each prefills all but three tokens, and then runs three decode
#    steps.
# 3. On the model's final stage, the last four positions run again with greedy sampling. Layers whose state cannot be
#    rewound (convolutions, linear attention) also get the earlier positions again.
#
# An embedding model has no sessions and does not sample. It returns the pooled embeddings of each prompt's four longest
# prefixes.
#
# Engine errors propagate, and Conflict is raised if the request names a different engine.

_numbers: Final = count()
# Correctness tests run under their own tenant name, so that they do not queue behind a client's embedding batches.
_PROBE_TENANT: Final = "probes"

Outcome = tuple[bytes, tuple[int, ...]]


async def run_probe(engine: Engine, request: ProbeRequest, stepped: Callable[[], None] = lambda: None) -> ProbeAnswer:
    """Run the test prompts of ``request`` on this node's engine, and return their outputs.

    ``stepped`` is called after each prefill or decode step.
    """
    check(engine, request)
    if engine.info.pools and isinstance(engine, Pooling):
        asks = [PoolInputs(probe_inputs(ids, COMPARED), _PROBE_TENANT, probing=True) for ids in request.prompts()[1:]]
        pooled = tuple([await engine.pool(ask) for ask in asks])
        return ProbeAnswer(request.digest, request.generation, request.layers, pooled, ((0,) * COMPARED,) * len(asks))
    paper = _ProbeRunner(engine, request, stepped)
    warm, *prompts = request.prompts()
    used, left = paper.session(), paper.session()
    try:
        await paper.side_by_side([partial(paper.warm, used, warm), partial(paper.warm, left, warm)])
        engine.drop(left)
        sessions = [used, *(paper.session() for _ in prompts[1:])]
        outcomes = await paper.side_by_side(
            [partial(paper.prompt, session, rows) for session, rows in zip(sessions, prompts, strict=True)]
        )
    finally:
        paper.clear()
    check(engine, request)
    return ProbeAnswer(
        request.digest,
        request.generation,
        request.layers,
        tuple(rows for rows, _ in outcomes),
        tuple(ids for _, ids in outcomes) if paper.ends else (),
    )


def check(engine: Engine, request: ProbeRequest | SpotRows) -> None:
    """Raise Conflict unless the request's engine generation and model digest match this engine."""
    info = engine.info
    if info.generation != request.generation:
        raise Conflict(f"this engine is number {info.generation}, not {request.generation}")
    if info.spec.digest != request.digest:
        raise Conflict(f"this node serves {info.spec.digest[:16]}, not {request.digest[:16]}")


class _ProbeRunner:
    """Runs the prompts of one probe on the engine, and tracks their sessions."""

    def __init__(self, engine: Engine, request: ProbeRequest, stepped: Callable[[], None]) -> None:
        self._engine = engine
        self._stepped = stepped
        self._layers = request.layers
        self._row_bytes = request.row_bytes
        self._name = f"probe-{next(_numbers)}"
        self._sessions: list[SessionId] = []
        self.ends = request.layers.end == engine.info.spec.num_layers

    def session(self) -> SessionId:
        """Return a fresh session id."""
        self._sessions.append(SessionId(f"{self._name}-{len(self._sessions)}"))
        return self._sessions[-1]

    def clear(self) -> None:
        """Drop all sessions."""
        for session in self._sessions:
            self._engine.drop(session)

    async def prompt(self, session: SessionId, rows: bytes) -> Outcome:
        """Run one prompt, and return its last four hidden states. The model's final stage also returns the greedy token ids."""
        n = len(rows) // self._row_bytes
        out = b"".join([await self.run(session, rows, step) for step in probe_steps(n)])
        return out, await self._greedy(session, rows, n) if self.ends else ()

    async def warm(self, session: SessionId, rows: bytes) -> Outcome:
        """Run a full prefill as a warm-up."""
        return await self.run(session, rows, ProbeStep(0, len(rows) // self._row_bytes, 0)), ()

    async def side_by_side(self, works: Sequence[Callable[[], Awaitable[Outcome]]]) -> list[Outcome]:
        """Run ``works`` concurrently and return their outcomes in order. Raises the first error."""
        found: dict[int, Outcome] = {}
        errors: list[MeshdError] = []

        async def one(number: int, work: Callable[[], Awaitable[Outcome]]) -> None:
            try:
                found[number] = await work()
            except MeshdError as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for number, work in enumerate(works):
                nursery.start_soon(one, number, work)
        if errors:
            raise errors[0]
        return [found[number] for number in range(len(works))]

    async def run(self, session: SessionId, rows: bytes, step: ProbeStep) -> bytes:
        """Run one prefill or decode step of a prompt, and return the output hidden states."""
        ran = await compute(self._engine, self._step(session, rows, step))
        self._stepped()
        return ran.rows

    async def _greedy(self, session: SessionId, rows: bytes, n: int) -> tuple[int, ...]:
        start = n - COMPARED
        try:
            ran = await compute(
                self._engine, self._step(session, rows, ProbeStep(start, COMPARED, COMPARED), Sampling())
            )
        except NeedRows as short:  # The layer state cannot be rewound, so resend the earlier positions.
            start = min(start, short.have)
            ran = await compute(
                self._engine, self._step(session, rows, ProbeStep(start, n - start, COMPARED), Sampling())
            )
        return tuple(choice.argmax for choice in ran.choices)

    def _step(self, session: SessionId, rows: bytes, step: ProbeStep, sampling: Sampling | None = None) -> Run:
        total = len(rows) // self._row_bytes
        return Run(
            session=session,
            layers=self._layers,
            start=step.start,
            n=step.n,
            emit=step.emit,
            prompt_len=total - STEPS,
            rows=rows[step.start * self._row_bytes : (step.start + step.n) * self._row_bytes],
            reserve_tokens=total,
            sampling=sampling,
        )


# --- the server -------------------------------------------------------------------------------------------------------

# At most this many correctness tests from peers may be queued. Probes and spot checks are counted separately.
MAX_WAITING: Final = 64
# Serving a peer's correctness test may take this long in addition to its estimated compute time.
PROBE_TIMEOUT_S: Final = 15.0


class ProbeServer:
    """Runs the correctness tests (probes and spot checks) that peers send to this node.

    ``engine`` returns the local engine, or None if it is not ready.
    """

    def __init__(self, engine: Callable[[], Engine | None]) -> None:
        self._engine = engine
        self._gate = ProbeGate()
        self._freed = trio.lowlevel.ParkingLot()
        self._spots = trio.CapacityLimiter(1)
        self.answered = 0

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Run a peer's probe or spot check, and send the result.

        Raises BadFrame, Busy, NotReady or an engine error, which the caller sends to the peer.
        """
        limit_s = self._limit_s()
        work = self._spot(message) if message.kind == SpotRows.KIND else self._probe(peer, message, limit_s)
        answer: Message | None = None
        with trio.move_on_after(limit_s):
            answer = await work
        if answer is None:
            raise Busy(f"the probe took longer than {limit_s:.0f} s")
        self.answered += 1
        await stream.send(answer)
        await stream.end()

    async def _probe(self, peer: NodeId, message: Message, limit_s: float) -> Message:
        request = ProbeRequest.read_untrusted(message)
        await self._enter(peer, limit_s)
        try:
            return (await run_probe(self._present(), request)).message()
        finally:
            self._gate.leave(peer)
            self._freed.unpark()

    async def _spot(self, message: Message) -> Message:
        asked = SpotRows.read_untrusted(message)
        if self._spots.statistics().tasks_waiting >= MAX_WAITING:
            raise Busy("too many spot checks wait at this node")
        async with self._spots:
            engine = self._present()
            check(engine, asked)
            out = await engine.forward(asked.layers, asked.rows, asked.n)
        return SpotAnswer(asked.digest, asked.generation, asked.layers, asked.n, out).message()

    def _limit_s(self) -> float:
        """Return the timeout for serving a probe, which is a fixed allowance plus the estimated compute time."""
        info = engine.info if (engine := self._engine()) is not None else None
        return PROBE_TIMEOUT_S + (probe_compute_s(info.layers, info.layer_ms_64) if info is not None else 0.0)

    def _present(self) -> Engine:
        engine = self._engine()
        if engine is None:
            raise NotReady("this node has no engine to probe now")
        return engine

    async def _enter(self, peer: NodeId, limit_s: float) -> None:
        while not self._gate.enter(peer, trio.current_time(), limit_s):
            if len(self._freed) >= MAX_WAITING:
                raise Busy("too many probes wait at this node")
            await self._freed.park()
