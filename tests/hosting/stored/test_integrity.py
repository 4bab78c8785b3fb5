"""What the integrity service reads beside a load, and how a load gets over the damage that its engine has found."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.background_policy import Activity
from meshd.config import Config
from meshd.directory import Roster
from meshd.errors import ModelRefused, WeightsDamaged
from meshd.hosting.replica import load_stage
from meshd.hosting.replica.load_stage import StageLoader
from meshd.hosting.replica.placement import Placement
from meshd.hosting.stored import integrity
from meshd.inference.served import ServedModel
from meshd.inference.worker.client import WorkerEngine
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.spec import open_folder, tensors_of
from meshd.models.storage import repair_log
from meshd.models.storage.store import LocalModel
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.vocabulary import LayerRange, NodeId
from tests.models.checkpoints import flip
from tests.models.tiny_gguf import stored, tiny_gguf
from tests.rooms import PATIENCE_S

pytestmark = pytest.mark.gguf

FRONT, BACK = LayerRange(0, 1), LayerRange(1, 2)
FIRST, SECOND = "blk.0.attn_q.weight", "blk.0.ffn_up.weight"


class Node:
    """A stored model with its integrity service, and a neighbour that has sound files."""

    def __init__(self, root):
        self.folder = stored(tiny_gguf(root / "tiny.gguf", layers=2, tied=False), root / "m")
        self.sound = {path: path.read_bytes() for path in self.folder.glob("*.safetensors")}
        local = LocalModel(read_manifest(self.folder).spec, self.folder)
        self.served = ServedModel(local)
        self.integrity = integrity.IntegrityService(Mock(), self.served, fetcher=self, offline=True, forget_qspec=None)
        self.weights = AsyncMock()
        self.integrity._from_source = AsyncMock()

    async def repair(self, _digest, folder, names):
        for tensor in open_folder(folder).checkpoint.need(names):
            with (folder / tensor.file).open("r+b") as file:
                file.seek(tensor.start)
                file.write(self.sound[folder / tensor.file][tensor.start : tensor.end])

    def flip(self, name):
        tensor = open_folder(self.folder).checkpoint.tensors[name]
        flip(self.folder / tensor.file, tensor.start + 9)

    async def load(self):
        loader = StageLoader(
            Config(),
            self.served.local,
            Placement(1000),
            None,
            weights=self.weights,
            integrity=self.integrity,
            roster=Roster(NodeId("f" * 32)),
            kv_bytes=AsyncMock(return_value=1 << 20),
            kv=Mock(),
        )
        return await loader(FRONT, 1, lambda _stage, _share: None)


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_the_node_reads_no_weights_that_its_engine_checks(node, monkeypatch):
    monkeypatch.setattr(WorkerEngine, "spawn", AsyncMock(return_value="engine"))
    monkeypatch.setattr(integrity, "TensorChecks", None)
    assert trio.run(node.load) == "engine"


@pytest.mark.parametrize("is_logged", [True, False])
def test_a_load_repairs_all_damage_once_its_engine_has_found_some(node, monkeypatch, is_logged):
    monkeypatch.setattr(WorkerEngine, "spawn", AsyncMock(side_effect=[WeightsDamaged(FIRST), "engine"]))
    node.flip(FIRST)
    node.flip(SECOND)
    if is_logged:
        repair_log.append(node.folder, "damaged", [FIRST])
    assert trio.run(node.load) == "engine"
    assert {path: path.read_bytes() for path in node.sound} == node.sound
    for outcome in ("damaged", "repaired"):
        named = [name for entry in repair_log.read(node.folder) if entry.outcome == outcome for name in entry.names]
        assert named == [FIRST, SECOND]


def test_no_engine_starts_again_while_the_damage_stays(node, monkeypatch):
    monkeypatch.setattr(WorkerEngine, "spawn", spawn := AsyncMock(side_effect=WeightsDamaged(FIRST)))
    node.repair = AsyncMock()
    node.flip(FIRST)
    for _ in range(2):
        with pytest.raises(ModelRefused, match=f"{FIRST}; not repaired"):
            trio.run(node.load)
    assert spawn.call_count == 1


@pytest.mark.parametrize("is_lacking", [True, False])
def test_the_worker_of_a_large_range_starts_before_its_weights_are_fetched(node, monkeypatch, is_lacking):
    async def spawn(*_, fetch, **_more):
        assert (fetch is not None, node.weights.ensure.called) == (is_lacking, not is_lacking)
        if fetch:
            await fetch()

    monkeypatch.setattr(load_stage, "MIN_LOAD_AHEAD_BYTES", 1)
    monkeypatch.setattr(WorkerEngine, "spawn", spawn)
    node.weights.lack.return_value = is_lacking
    trio.run(node.load)
    node.weights.ensure.assert_called_once()


def test_a_scrub_waits_for_a_load_and_leaves_its_tensors_out(node, monkeypatch):
    scrubbed = []
    monkeypatch.setattr(TensorChecks, "is_valid", lambda _checks, tensor, _read: not scrubbed.append(tensor))
    monkeypatch.setattr(integrity, "FIRST_SCRUB_S", 0.0)
    monkeypatch.setattr(integrity, "POLL_S", 0.01)
    others = set(tensors_of(node.folder, BACK))

    async def main():
        node.served.background.report("load", Activity.STARTUP)
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.integrity.run)
                for _ in range(10):
                    await node.integrity.polled.wait()
                assert scrubbed == []
                await node.integrity.leave_to_engine(FRONT)
                node.served.background.report("load", Activity.NONE)
                await node.integrity.polled.until(lambda: others <= set(scrubbed))
                nursery.cancel_scope.cancel()

    trio.run(main)
    assert set(scrubbed) == others
