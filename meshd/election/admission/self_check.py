"""The self-check: a node probes its own engine before it advertises any layers.

It runs the same probe that peers send, between "loaded" and "ready". A device with faulty arithmetic or corrupt weights
therefore gets no traffic.

If the qspec is still being recorded, the node waits for it. The exception is the recording device, which may serve
requests meanwhile if it holds all layers. If there is no qspec and no node can record one, the engine is used
unverified, and this is logged. In both cases the engine is probed as soon as a qspec is available, and no other node
uses it until then.

A stored model's weights are checked at every load, so a deterministic engine that has passed once skips the self-check
on later starts (`inference/passed_checks.py`). Its peers still probe it.

A failed check closes the engine and raises EngineFailed with the cause.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final, Protocol

import trio

from meshd.election.admission.book import Subject
from meshd.election.admission.probe_server import run_probe
from meshd.election.admission.prober import ExpectationSource, evaluate_probe, request_for
from meshd.election.admission.qspec import Expected, probe_compute_s
from meshd.errors import EngineFailed, MeshdError, ModelNotFound
from meshd.inference.engine import Engine
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.supervisor import Loader
from meshd.vocabulary import Q8, LayerRange, NodeId

# Obtaining the reference outputs (qspec) may take this long, because they may have to be fetched from a peer.
QSPEC_TIMEOUT_S: Final = 15.0
# Each forward pass of the self-check may take this long, plus the estimated compute time of the whole check.
STEP_TIMEOUT_S: Final = 60.0
# A deferred self-check is retried at this interval while the engine is full or the reference outputs are missing.
RETRY_S: Final = 10.0
_MAX_QUEUED_CHECKS: Final = 8

Progress = Callable[[str, float], None]


class TrialState(Protocol):
    """The state of the trial run that records a model's missing reference outputs. `Expectations` implements it."""

    @property
    def records_here(self) -> bool: ...

    @property
    def refusal(self) -> str: ...

    async def await_trial(self, progress: Callable[[float], None] = ...) -> bool: ...


class DeferredSelfChecks:
    """Tests the engines that began serving before reference outputs (a qspec) existed, and closes those that fail.

    Run it in a nursery. After a failure, the next load of those layers fails for the same reason. ``report`` receives
    the layers and the reason, which is empty on success.
    """

    def __init__(self, report: Callable[[LayerRange, str], None]) -> None:
        self._report = report
        self._add, self._added = trio.open_memory_channel[tuple[Engine, Callable[[], Awaitable[str]]]](
            _MAX_QUEUED_CHECKS
        )

    async def add(self, engine: Engine, find_fault: Callable[[], Awaitable[str]]) -> None:
        """Queue an engine for checking. ``find_fault`` returns a failure reason or "", and is retried on MeshdError."""
        await self._add.send((engine, find_fault))

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            async for engine, find_fault in self._added:
                nursery.start_soon(self._prove, engine, find_fault)

    async def _prove(self, engine: Engine, find_fault: Callable[[], Awaitable[str]]) -> None:
        while engine.health().alive:
            with suppress(MeshdError):
                fault = await find_fault()
                self._report(engine.info.layers, fault)
                if fault:
                    await engine.aclose()
                return
            await trio.sleep(RETRY_S)


class VerifyingLoader:
    """A `Loader` that runs the self-check on each engine, unless ``enabled`` is False (``--no-admit``).

    The self-check compares an engine's output with the model's reference outputs (qspec). ``passed`` caches successful
    checks, and must be given only if the weights are verified at each load. ``on_failure`` is called when a check
    fails. ``transfer_s`` is the extra time allowed for downloading a qspec.

    Two optional arguments handle a model that has no qspec yet. ``trial`` tracks the run that records the qspec, so
    that the loader can wait for it. ``later`` collects the engines that start unchecked, and checks them once the qspec
    exists.
    """

    def __init__(
        self,
        load: Loader,
        node_id: NodeId,
        expectations: ExpectationSource,
        *,
        enabled: bool,
        rng: Random,
        log: Callable[[str], None],
        passed: PassedChecks | None = None,
        on_failure: Callable[[], None] = lambda: None,
        transfer_s: float = 0.0,
        trial: TrialState | None = None,
        later: DeferredSelfChecks | None = None,
    ) -> None:
        self._trial = trial
        self._later = later
        self._transfer_s = transfer_s
        self._on_failure = on_failure
        self._passed = passed
        self._load = load
        self._node_id = node_id
        self._expectations = expectations
        self._enabled = enabled
        self._rng = rng
        self._log = log

    async def __call__(self, layers: LayerRange, generation: int, progress: Progress) -> Engine:
        engine = await self._load(layers, generation, progress)
        if not self._enabled:
            return engine
        progress("proving", 0.0)
        try:
            if fault := await self._find_fault(engine, progress, may_defer=True):
                raise EngineFailed(fault)
        except BaseException:
            with trio.CancelScope(shield=True):
                await engine.aclose()
            raise
        progress("proving", 1.0)
        return engine

    async def _find_fault(self, engine: Engine, progress: Progress, *, may_defer: bool) -> str:
        """Return why an engine failed the self-check, or "" if it may be used. Raises MeshdError if it does not respond."""
        info = engine.info
        passed = self._passed if info.deterministic else None
        check = "probe", info.spec.digest, str(info.layers), info.dtype, info.arith, info.version, info.build
        if passed is not None and await trio.to_thread.run_sync(passed.has, *check):
            return ""
        expected = await self._expected(info.spec.digest)
        trial = self._trial
        may_wait = True
        while isinstance(expected, str) and trial is not None:
            if trial.refusal:
                return f"{info.spec.name} has failed its trial run: {trial.refusal}"
            answers_alone = trial.records_here and info.layers == info.spec.whole
            if may_defer and answers_alone and self._later is not None:
                self._log(f"layers {info.layers} serve only this device until the trial run has verified them")
                await self._defer_self_check(engine)
                return ""
            if not may_wait:
                break
            # Wait for the reference outputs to be recorded. If a recording ends without a result, this node or a peer
            # may start another, so the loop waits again.
            may_wait = await trial.await_trial(partial(progress, "proving"))
            expected = await self._expected(info.spec.digest)
        if isinstance(expected, str):
            if not may_defer:
                raise ModelNotFound(expected)  # Raising makes `DeferredSelfChecks` retry the check.
            self._log(f"layers {info.layers} are not verified: {expected}")
            await self._defer_self_check(engine)
            return ""
        fault = await self._probe(engine, expected)
        if passed is not None and not fault:
            await trio.to_thread.run_sync(passed.add, *check)
        return fault

    async def _defer_self_check(self, engine: Engine) -> None:
        if self._later is not None:
            await self._later.add(engine, partial(self._find_fault, engine, lambda *_: None, may_defer=False))

    async def _expected(self, digest: str) -> Expected | str:
        """Return the reference outputs, or a message that explains why they are unavailable."""
        with trio.move_on_after(QSPEC_TIMEOUT_S + self._transfer_s):
            try:
                return await self._expectations(digest)
            except MeshdError as error:
                return error.message
        return "no peer answered in time"

    async def _probe(self, engine: Engine, expected: Expected) -> str:
        info = engine.info
        cases = await trio.to_thread.run_sync(expected.cases, info.layers, info.dtype, self._rng)
        subject = Subject(self._node_id, 0, info.generation, info.layers, info.spec.digest)
        limit_s = STEP_TIMEOUT_S + probe_compute_s(info.layers, info.layer_ms_64)

        def stepped() -> None:
            stalled.deadline = trio.current_time() + limit_s

        try:
            with trio.fail_after(limit_s) as stalled:
                answer = await run_probe(engine, request_for(subject, cases), stepped)
        except trio.TooSlowError:
            raise EngineFailed(
                f"layers {info.layers} did not answer this node's own probe in {limit_s:.0f} s"
            ) from None
        judgement = await trio.to_thread.run_sync(evaluate_probe, answer, cases, expected, info.dtype, info.kv_type)
        if judgement.passed:
            return ""
        self._on_failure()
        hint = "; q8 may be too coarse for this model's KV: try `--kv-type f16`" if info.kv_type == Q8 else ""
        return f"this node computes layers {info.layers} wrongly: {judgement.reason}{hint}"
