"""A node puts its own engine to the probe first."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from meshd.election.admission.expectations import Expectations
from meshd.election.admission.probe_server import run_probe
from meshd.election.admission.qspec import SyntheticReference
from meshd.election.admission.self_check import DeferredSelfChecks, VerifyingLoader
from meshd.errors import EngineFailed, ModelNotFound
from meshd.inference.engine import Engine
from meshd.inference.hash_engine.arithmetic import HashArithmetic
from meshd.inference.hash_engine.engine import HashEngine
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import compute
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.vocabulary import LayerRange, NodeId
from tests.election.admission.room import MODEL, SPEC, FaultyStage, engine_of, run

ME = NodeId("a" * 32)
LAYERS = LayerRange(4, 12)


class Node:
    """A loader whose engines have ``stage``, and what the supervisor was told."""

    def __init__(
        self, state: Path, stage: HashArithmetic | None = None, *, served: bool = True, enabled: bool = True
    ) -> None:
        self.told: list[tuple[str, float]] = []
        self.log: list[str] = []
        self.engines: list[HashEngine] = []
        self._stage = stage
        model = LocalModel(SPEC, rehearsal=MODEL) if served else None
        expectations = Expectations(ModelStore.under(state), ServedModel(model), self.bring, self.log.append)
        self._load = VerifyingLoader(
            self.make, ME, expectations, enabled=enabled, rng=Random(1), log=self.log.append, passed=PassedChecks(state)
        )

    async def bring(self, digest: str) -> None:
        await trio.lowlevel.checkpoint()
        raise ModelNotFound("no neighbour has a qspec of this model")

    async def make(self, layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
        await trio.lowlevel.checkpoint()
        progress("loading", 1.0)
        self.engines.append(engine_of(layers, self._stage, generation=generation))
        return self.engines[-1]

    async def load(self) -> Engine:
        return await self._load(LAYERS, 3, lambda stage, share: self.told.append((stage, share)))


def test_an_honest_engine_is_handed_on_after_proving(tmp_path: Path) -> None:
    node = Node(tmp_path)

    async def scenario() -> None:
        engine = await node.load()
        assert engine is node.engines[0]
        assert engine.health().alive
        assert engine.health().sessions == 0

    run(scenario)
    assert node.told == [("loading", 1.0), ("proving", 0.0), ("proving", 1.0)]
    assert node.log == []


def test_a_broken_engine_is_closed_and_said(tmp_path: Path) -> None:
    node = Node(tmp_path, FaultyStage("skip", 5))

    async def scenario() -> None:
        with pytest.raises(EngineFailed, match=r"this node computes layers 4\.\.12 wrongly"):
            await node.load()
        assert not node.engines[0].health().alive

    run(scenario)


@pytest.mark.usefixtures("inline_threads")
def test_an_engine_that_is_far_slower_than_it_measured_passes(tmp_path, monkeypatch):
    async def slowly(engine, step):
        await trio.sleep(40.0)
        return await compute(engine, step)

    monkeypatch.setattr("meshd.election.admission.probe_server.compute", slowly)
    node = Node(tmp_path)
    trio.run(node.load, clock=trio.testing.MockClock(autojump_threshold=0))
    assert node.told[-1] == ("proving", 1.0)


@pytest.mark.usefixtures("inline_threads")
def test_an_engine_that_hangs_is_closed_and_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path)

    monkeypatch.setattr(HashEngine, "submit", lambda *_: lambda: None)

    async def scenario() -> None:
        with pytest.raises(EngineFailed, match="did not answer this node's own probe in 60 s"):
            await node.load()
        assert not node.engines[0].health().alive

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


def test_without_a_qspec_it_is_used_unproven_and_the_log_says_so(tmp_path: Path) -> None:
    node = Node(tmp_path, served=False)

    async def scenario() -> None:
        assert (await node.load()).health().alive

    run(scenario)
    assert len(node.log) == 1
    assert "not verified" in node.log[0]
    assert "no neighbour has a qspec" in node.log[0]


def test_with_admission_off_nothing_is_proven(tmp_path: Path) -> None:
    node = Node(tmp_path, FaultyStage("skip", 5), enabled=False)
    run(node.load)  # type: ignore[arg-type]  # the engine is of no interest
    assert node.told == [("loading", 1.0)]


def test_a_probe_that_was_passed_is_left_out_for_a_week(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sittings = []

    async def counted(*arguments):
        sittings.append(arguments)
        return await run_probe(*arguments)

    async def scenario() -> None:
        for _ in range(2):
            await Node(tmp_path).load()
        assert len(sittings) == 1
        monkeypatch.setattr("meshd.inference.passed_checks.VALID_S", 0.0)
        await Node(tmp_path).load()
        assert len(sittings) == 2

    monkeypatch.setattr("meshd.election.admission.self_check.run_probe", counted)
    run(scenario)


@pytest.mark.usefixtures("inline_threads")
def test_a_large_qspec_is_waited_for(tmp_path: Path) -> None:
    node = Node(tmp_path, FaultyStage("skip", 5))

    async def from_a_neighbour(_digest):
        await trio.sleep(500.0)
        return SyntheticReference(MODEL.num_layers, MODEL.seed)

    load = VerifyingLoader(
        node.make, ME, from_a_neighbour, enabled=True, rng=Random(1), log=node.log.append, transfer_s=600.0
    )
    with pytest.raises(EngineFailed, match="wrongly"):
        trio.run(load, LAYERS, 1, lambda *_: None, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_failure_with_kv_in_q8_names_that_as_a_possible_cause(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("meshd.inference.hash_engine.engine.kv_type_of", lambda _spec: "q8")
    node = Node(tmp_path, FaultyStage("skip", 5))

    async def scenario() -> None:
        with pytest.raises(EngineFailed, match=r"wrongly: .*try `--kv-type f16`"):
            await node.load()

    run(scenario)


class OnTrial:
    """A node whose qspec comes when `end` is called."""

    def __init__(self, state, stage=None, *, records_here):
        self.node = Node(state, stage)
        self.records_here = records_here
        self.refusal = ""
        self._ended = trio.Event()
        self.late = DeferredSelfChecks(lambda _layers, fault: self.node.log.append(fault))
        wiring = {"enabled": True, "rng": Random(1), "log": lambda _text: None, "trial": self, "later": self.late}
        self._load = VerifyingLoader(self.node.make, ME, self._expected, **wiring)

    async def _expected(self, _digest):
        await trio.lowlevel.checkpoint()
        if self.refusal or not self._ended.is_set():
            raise ModelNotFound("the model's trial run is under way")
        return SyntheticReference(MODEL.num_layers, MODEL.seed)

    async def await_trial(self, progress):
        progress(0.5)
        await self._ended.wait()

    async def load(self, layers):
        return await self._load(layers, 1, lambda *told: self.node.told.append(told))

    async def end(self, after_s):
        await trio.sleep(after_s)
        self.records_here = False
        self._ended.set()


@pytest.mark.usefixtures("inline_threads")
@pytest.mark.parametrize(
    ("fault", "refusal", "said"), [("", "", ""), ("skip", "", "wrongly"), ("", "not finite", "failed its trial run")]
)
def test_a_device_that_answers_during_its_trial_run_is_proven_after_it(tmp_path, fault, refusal, said):
    async def scenario():
        trial = OnTrial(tmp_path, FaultyStage(fault, 5), records_here=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trial.late.run)
            engine = await trial.load(SPEC.whole)
            await trio.sleep(3600)
            assert engine.health().alive
            trial.refusal = refusal
            await trial.end(0)
            await trio.sleep(60)
            assert engine.health().alive == (not said)
            (verdict,) = trial.node.log
            assert said in verdict
            assert bool(said) == bool(verdict)
            if said:
                with pytest.raises(EngineFailed, match=said):
                    await trial.load(SPEC.whole)
            nursery.cancel_scope.cancel()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.usefixtures("inline_threads")
@pytest.mark.parametrize(("layers", "records_here"), [(SPEC.whole, False), (LAYERS, True), (LAYERS, False)])
def test_any_other_waits_for_the_trial_run(tmp_path, layers, records_here):
    async def scenario():
        trial = OnTrial(tmp_path, FaultyStage("skip", 5), records_here=records_here)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trial.end, 3600)
            with pytest.raises(EngineFailed, match="wrongly"):
                await trial.load(layers)
        assert ("proving", 0.5) in trial.node.told

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
