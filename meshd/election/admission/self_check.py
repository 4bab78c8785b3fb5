"""Self-check: a node probes its own engine before it advertises any layers.

The probe is the one that neighbours send, and runs between "loaded" and "ready". A device with broken arithmetic or damaged
weights therefore takes no traffic. If neither this node nor a neighbour has a qspec, the engine is used unproven and that is
logged. Neighbours judge it when they can.

A stored model's weights are checked at every load. So a deterministic engine that has passed once is not probed again at the
next start (`inference/passed_checks.py`); its neighbours still probe it.

Errors: EngineFailed with the cause. The engine is then closed.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

import trio

from meshd.election.admission.book import Subject
from meshd.election.admission.probe_server import sit
from meshd.election.admission.prober import ExpectationSource, judged, request_for
from meshd.election.admission.qspec import sitting_s
from meshd.errors import EngineFailed, MeshdError
from meshd.inference.engine import Engine
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.supervisor import Loader
from meshd.vocabulary import Q8, LayerRange, NodeId

EXPECTATION_S: Final = 15.0  # a qspec may have to come from a neighbour
ANSWER_S: Final = 60.0  # for one step, added to the engine's measured compute time for all


class ProvingLoader:
    """A `Loader` whose engines have passed a probe. ``enabled`` False (``--no-admit``): the probe is skipped.
    ``passed`` remembers probes; give it only where the weights are checked. ``on_failure`` is called if one fails.
    ``transfer_s`` is what the bytes of a missing qspec may take to come."""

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
    ) -> None:
        self._transfer_s = transfer_s
        self._on_failure = on_failure
        self._passed = passed
        self._load = load
        self._node_id = node_id
        self._expectations = expectations
        self._enabled = enabled
        self._rng = rng
        self._log = log

    async def __call__(self, layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
        engine = await self._load(layers, generation, progress)
        if not self._enabled:
            return engine
        progress("proving", 0.0)
        try:
            await self._prove(engine)
        except BaseException:
            with trio.CancelScope(shield=True):
                await engine.aclose()
            raise
        progress("proving", 1.0)
        return engine

    async def _prove(self, engine: Engine) -> None:
        info = engine.info
        passed = self._passed if info.deterministic else None
        check = "probe", info.spec.digest, str(info.layers), info.dtype, info.arith, info.version, info.build
        if passed is not None and await trio.to_thread.run_sync(passed.has, *check):
            return
        try:
            with trio.fail_after(EXPECTATION_S + self._transfer_s):
                expected = await self._expectations(info.spec.digest)
        except (MeshdError, trio.TooSlowError) as error:
            why = error.message if isinstance(error, MeshdError) else "no neighbour answered in time"
            self._log(f"layers {info.layers} are not proven: {why}")
            return
        cases = await trio.to_thread.run_sync(expected.cases, info.layers, info.dtype, self._rng)
        subject = Subject(self._node_id, 0, info.generation, info.layers, info.spec.digest)
        limit_s = ANSWER_S + sitting_s(info.layers, info.layer_ms_64)

        def stepped() -> None:
            stalled.deadline = trio.current_time() + limit_s

        try:
            with trio.fail_after(limit_s) as stalled:
                answer = await sit(engine, request_for(subject, cases), stepped)
        except trio.TooSlowError:
            raise EngineFailed(
                f"layers {info.layers} did not answer this node's own probe in {limit_s:.0f} s"
            ) from None
        judgement = await trio.to_thread.run_sync(judged, answer, cases, expected, info.dtype, info.kv_type)
        if not judgement.passed:
            self._on_failure()
            hint = "; q8 may be too coarse for this model's KV: try `--kv-type f16`" if info.kv_type == Q8 else ""
            raise EngineFailed(f"this node computes layers {info.layers} wrongly: {judgement.reason}{hint}")
        if passed is not None:
            await trio.to_thread.run_sync(passed.add, *check)
