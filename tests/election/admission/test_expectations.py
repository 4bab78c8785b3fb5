"""Where a node's qspec comes from: its own store, a neighbour, its own recording, in this order."""

from __future__ import annotations

import errno
import struct
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from meshd.background_policy import activity_of
from meshd.election.admission.expectations import TRIAL_STALL_S, Expectations
from meshd.election.admission.qspec import RecordedModel, SyntheticReference
from meshd.errors import BadTensor, ModelNotFound
from meshd.inference.engines import EngineKind
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import StageState
from meshd.models.download.pull import pull
from meshd.models.formats.qspec import REFUSED, QspecFile
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.system.jobs import JobResult
from meshd.vocabulary import Health, LayerRange, Loading
from tests.election.admission.qspec_file import write_qspec
from tests.election.admission.room import MODEL, SPEC, until
from tests.inference.qspec.dated import make_dated
from tests.models.checkpoints import llama_plans, write_model


@pytest.fixture
def stored(tmp_path: Path) -> StoredModel:
    return pull(str(write_model(tmp_path / "m", llama_plans())), ModelStore.under(tmp_path / "state"))


def take_stage(served, stage):
    served.stage = stage
    served.background.report("node", activity_of(Health(), [stage.loading] if stage.loading else [], ()))


class Node:
    def __init__(self, model: StoredModel, *, neighbour_has: bool = False, peers_trial=lambda: None) -> None:
        self.model = model
        self.log: list[str] = []
        self.asked = 0
        self._neighbour_has = neighbour_has
        self.served = ServedModel(LocalModel(model.spec, model.path))
        store = ModelStore(model.path.parent)
        self.expected = Expectations(store, self.served, self.bring, self.log.append, peers_trial)

    async def bring(self, digest: str) -> None:
        await trio.lowlevel.checkpoint()
        self.asked += 1
        if not self._neighbour_has:
            raise ModelNotFound("no neighbour has a qspec of this model")
        write_qspec(self.model)


def test_the_rehearsal_model_is_computed(tmp_path: Path) -> None:
    async def nobody(digest: str) -> None:
        raise AssertionError("asked for a qspec")

    served = LocalModel(SPEC, rehearsal=MODEL)
    expected = trio.run(Expectations(ModelStore.under(tmp_path), ServedModel(served), nobody, print), SPEC.digest)
    assert isinstance(expected, SyntheticReference)


def test_the_stores_own_is_read_once(stored: StoredModel) -> None:
    write_qspec(stored)
    node = Node(stored)

    async def scenario() -> None:
        expected = await node.expected(stored.spec.digest)
        assert await node.expected(stored.spec.digest) is expected
        cases = expected.cases(LayerRange(1, 3), "bf16", Random(1))
        assert len(cases) == 5
        assert all(case.rows == b"\0\x40" * (len(case.prompt.ids) * 8) for case in cases), "2.0 as bf16"
        assert all(case.want == struct.pack("<32f", *[4.0] * 32) for case in cases)
        assert expected.cases(LayerRange(0, 3), "int8", Random(1))[0].rows != b""
        with pytest.raises(BadTensor):
            expected.cases(LayerRange(0, 3), "hash", Random(1))

    trio.run(scenario)
    assert node.asked == 0


def test_a_neighbours_is_asked_for(stored: StoredModel) -> None:
    node = Node(stored, neighbour_has=True)
    assert isinstance(trio.run(node.expected, stored.spec.digest), RecordedModel)
    assert node.asked == 1


def test_a_neighbour_is_not_asked_for_every_probe(stored: StoredModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EngineKind, "installed", False)
    node = Node(stored)

    async def scenario() -> None:
        for _ in range(5):
            with pytest.raises(Exception, match="has no qspec here"):
                await node.expected(stored.spec.digest)
        assert node.asked == 1

    trio.run(scenario)


@pytest.mark.usefixtures("inline_threads")
def test_where_nobody_has_one_it_is_recorded_here_once(stored: StoredModel, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("torch", reason="needs the engine extra")
    commands: list[list[str]] = []

    async def recorder(command: list[str], **_: Any) -> Any:
        await trio.lowlevel.checkpoint()
        if not node.log[1:]:
            raise OSError(errno.ENOMEM, "no memory is left")  # then it is tried again
        commands.append(command)
        write_qspec(stored)
        return JobResult(0, b"", "")

    monkeypatch.setattr("meshd.models.trial_launcher.run_job", recorder)
    node = Node(stored)

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.expected.run)
            with pytest.raises(ModelNotFound, match="trial run is under way"):
                await node.expected(stored.spec.digest)
            await node.expected.await_trial()
            assert node.log[1:] == ["no qspec: no memory is left", "the reference outputs (qspec) are recorded"]
            assert isinstance(await node.expected(stored.spec.digest), RecordedModel)
            nursery.cancel_scope.cancel()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [str(stored.path) in command for command in commands] == [True]


@pytest.mark.usefixtures("inline_threads")
def test_a_model_that_fails_its_trial_run_is_not_tried_again(stored, monkeypatch):
    async def recorder(_command, **_):
        await trio.lowlevel.checkpoint()
        return JobResult(REFUSED, b"", "the model's own result is not finite")

    monkeypatch.setattr("meshd.models.trial_launcher.run_job", recorder)
    monkeypatch.setattr(EngineKind, "installed", True)
    node = Node(stored)

    async def scenario():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.expected.run)
            for _ in range(2):
                with pytest.raises(ModelNotFound):
                    await node.expected(stored.spec.digest)
                await node.expected.await_trial()
            nursery.cancel_scope.cancel()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert node.expected.refusal == "the model's own result is not finite"
    assert len(node.log) == 2
    node.expected.forget()  # as after a repair
    assert not node.expected.refusal


@pytest.mark.usefixtures("inline_threads")
@pytest.mark.parametrize(
    ("status", "said"),
    [
        (-9, ""),
        (REFUSED, ""),
        (REFUSED, '{"text": "qspec 5 %", "stage": "qspec", "percent": 5}'),
        (REFUSED, "Traceback (most recent call last):\nMemoryError"),
    ],
    ids=["killed", "killed early on Windows", "killed on Windows", "failed import"],
)
def test_a_recorder_that_crashes_is_retried_until_it_succeeds(stored, monkeypatch, status, said):
    crashes = [JobResult(status, b"", said)] * 5

    async def recorder(_command, **_):
        if crashes:
            return crashes.pop()
        assert "will be retried" in node.expected.warnings[0]
        write_qspec(stored)
        return JobResult(0, b"", "")

    monkeypatch.setattr("meshd.models.trial_launcher.run_job", recorder)
    monkeypatch.setattr(EngineKind, "installed", True)
    node = Node(stored)

    async def scenario():
        with pytest.raises(ModelNotFound):
            await node.expected(stored.spec.digest)
        with trio.move_on_after(600):
            await node.expected.run()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert node.log[2:] == ["the reference outputs (qspec) are recorded"]
    assert (node.expected.warnings, node.served.no_trial) == ([], "")


@pytest.mark.usefixtures("inline_threads")
def test_a_trial_run_steps_back_only_while_its_node_can_answer(stored, monkeypatch):
    in_background = []

    async def recorder(command, **_):
        in_background.append("--background" in command)
        await trio.sleep_forever()

    monkeypatch.setattr("meshd.models.trial_launcher.run_job", recorder)
    monkeypatch.setattr(EngineKind, "installed", True)
    node = Node(stored)

    async def scenario():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.expected.run)
            with pytest.raises(ModelNotFound):
                await node.expected(stored.spec.digest)
            part = LayerRange(0, 1)
            loading = (StageState(loading=Loading(part, stage, 0.5)) for stage in ("loading", "proving"))
            for stage in (StageState(), *loading, StageState(layers=stored.spec.whole), StageState(layers=part)):
                take_stage(node.served, stage)
                await trio.sleep(2)
            node.expected._trial._peer_waits = lambda: True
            take_stage(node.served, StageState(layers=stored.spec.whole))
            await trio.sleep(2)
            nursery.cancel_scope.cancel()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert in_background == [False, True, False, True, False]


@pytest.mark.usefixtures("inline_threads")
def test_a_node_that_will_answer_alone_loads_before_its_trial_run(stored, monkeypatch):
    began_at = []

    async def recorder(_command, **_):
        began_at.append(trio.current_time())
        await trio.sleep_forever()

    monkeypatch.setattr("meshd.models.trial_launcher.run_job", recorder)
    monkeypatch.setattr(EngineKind, "installed", True)
    node = Node(stored)

    async def scenario():
        take_stage(node.served, StageState(loading=Loading(stored.spec.whole, "loading", 0.5)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.expected.run)
            with pytest.raises(ModelNotFound):
                await node.expected(stored.spec.digest)
            await trio.sleep(30)
            assert node.expected.records_here
            take_stage(node.served, StageState(layers=stored.spec.whole))
            await trio.sleep(2)
            nursery.cancel_scope.cancel()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert began_at == [pytest.approx(30, abs=1)]


@pytest.mark.usefixtures("inline_threads")
def test_a_peers_trial_run_is_waited_for_while_it_advances(stored, monkeypatch):
    def peers_trial():
        return min(trio.current_time() // 600, 3) / 100

    monkeypatch.setattr(EngineKind, "installed", True)
    monkeypatch.setattr("meshd.election.admission.expectations._POLL_S", 10.0)
    node = Node(stored, peers_trial=peers_trial)

    async def scenario():
        with pytest.raises(ModelNotFound, match="trial run is under way"):
            await node.expected(stored.spec.digest)
        assert not node.expected.records_here
        await node.expected.await_trial()
        assert trio.current_time() == pytest.approx(1800 + TRIAL_STALL_S, abs=20)
        with pytest.raises(ModelNotFound):
            await node.expected(stored.spec.digest)
        assert node.expected.records_here

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("adds_begin_token", [True, False])
@pytest.mark.parametrize("source", ["neighbour", "recording", "nobody"])
def test_a_dated_qspec_is_used_until_it_can_be_replaced(stored, monkeypatch, source, adds_begin_token):
    """At once if its prompts lack the begin token, and else when a probe fails."""

    async def recorder(_command, **_):
        await trio.lowlevel.checkpoint()
        write_qspec(stored)
        return JobResult(0, b"", "")

    monkeypatch.setattr("meshd.models.trial_launcher.run_job", recorder)
    monkeypatch.setattr(EngineKind, "installed", source == "recording")
    monkeypatch.setattr(
        "meshd.election.admission.expectations.read_json", lambda _path: {"add_bos_token": adds_begin_token}
    )
    write_qspec(stored)
    make_dated(stored.qspec)
    node = Node(stored, neighbour_has=source == "neighbour")
    said = {
        "neighbour": "replace those",
        "recording": "are recorded",
        "nobody": "only a device with the whole model",
    }[source]

    async def is_dated():
        return (await node.expected(stored.spec.digest)).cases(LayerRange(0, 1), "bf16", Random(1))[0].prompt.dated

    async def scenario():
        assert await is_dated()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.expected.run)
            if not adds_begin_token:
                await trio.testing.wait_all_tasks_blocked()
                await trio.testing.wait_all_threads_completed()
                assert node.asked == 0
                node.expected.doubt()
            with trio.fail_after(60):
                await until(lambda: said in "".join(node.log))
            assert await is_dated() == QspecFile(stored.qspec, stored.spec).dated == (source == "nobody")
            nursery.cancel_scope.cancel()

    trio.run(scenario)
