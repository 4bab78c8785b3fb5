"""A node's draft model gives way to layers, to answers and to the device's owner, and returns afterwards. In virtual time."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from meshd import config
from meshd.background_policy import Activity
from meshd.chain.drafts.drafter import BeginLine
from meshd.chain.drafts.remote_drafter import DraftInvite, Ready
from meshd.directory import Directory
from meshd.errors import NotReady
from meshd.hosting.replica import draft_sources
from meshd.hosting.replica.draft_sources import MAX_BACKOFF_S, DraftService
from meshd.hosting.replica.placement import Placement
from meshd.hosting.replica.replica import KV_RESERVATION_S, NodeMemory
from meshd.inference.engine import Sampling
from meshd.inference.hash_engine.engine import HashEngine
from meshd.inference.served import ServedModel
from meshd.models.hash_model import parse_hash_model
from meshd.models.sizes.offload import GpuLimit
from meshd.models.storage.store import LocalModel
from meshd.planning.footprint import Footprint
from meshd.signals import Signal
from meshd.vocabulary import MB, Health, LayerRange
from tests.chain.replication.rooms import virtual
from tests.chain.room import node_id
from tests.fakes.services import FakeRoster

pytestmark = pytest.mark.usefixtures("inline_threads")

LARGE, SMALL = (parse_hash_model(name).spec for name in ("hash:8", "hash:2"))  # a layer has 100 MB


class Layers:
    """What `NodeMemory` asks of a replica."""

    footprint, placement, kv_bytes = Footprint(LARGE), Placement(capacity_mb=1000), 0

    def hold(self, count):
        self.in_memory, self.occupied_bytes = [LayerRange(0, count)], count * 100 * MB

    def resize(self, kv_bytes, may_defer):
        self.kv_bytes = kv_bytes


def drafting_node(monkeypatch, tmp_path):
    """The draft service and the memory of a node that has stored its draft model."""
    monkeypatch.setattr(draft_sources.Weights, "ensure", AsyncMock())
    monkeypatch.setattr(draft_sources.model, "named", lambda *_: LocalModel(SMALL, folder=tmp_path))
    monkeypatch.setattr(draft_sources.model, "footprint_of", lambda local: Footprint(local.spec))
    settings = replace(config.as_given(["--state-dir", str(tmp_path)]), draft="small", kv_reserve=0.1, gpu_mb=300)
    memory, roster = NodeMemory(settings), FakeRoster(node_id(1), lambda: Directory(node_id(1)))
    served = ServedModel(LocalModel(LARGE), engine=HashEngine(LARGE, LARGE.whole))
    return DraftService(settings, roster, None, served=served, memory=memory, fetcher=None), memory


def serving_on(gpus):
    return SimpleNamespace(started=AsyncMock(return_value=LocalModel(LARGE)), placement=SimpleNamespace(gpus=gpus))


@pytest.mark.parametrize("gpus", [(), (GpuLimit("GPU0", 300),)], ids=["no GPU", "a full GPU"])
@virtual
async def test_it_is_unloaded_while_layers_or_an_answer_need_its_memory(monkeypatch, tmp_path, gpus):
    warnings = ("the draft model hash:2 runs on the CPU, because other models fill --gpu-mb",) * len(gpus)
    engines, layers = [], Layers()

    async def spawn(_nursery, _folder, spec, *_, **__):
        engines.append(HashEngine(spec, spec.whole))
        return engines[-1]

    monkeypatch.setattr(draft_sources.WorkerEngine, "spawn", spawn)
    service, memory = drafting_node(monkeypatch, tmp_path)
    layers.hold(4)
    memory.gpus.grant(layers, gpus, LARGE, LARGE.whole)
    with memory.shared_with(layers):
        alone = layers.kv_bytes
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.run, serving_on(gpus))
            await trio.sleep(1)
            assert (service.draft_estimate().nodes, service.warnings) == ((node_id(1),), warnings)
            assert layers.kv_bytes <= alone - 200 * MB

            layers.hold(8)
            await trio.sleep(1)
            assert (service.draft_estimate().nodes, engines[0].health().alive, memory.left_bytes) == (
                (),
                False,
                100 * MB,
            )
            assert ["--capacity-mb" in each for each in service.warnings] == [True]

            layers.hold(4)
            await trio.sleep(MAX_BACKOFF_S)
            assert (len(engines), service.draft_estimate().nodes, service.warnings) == (2, (node_id(1),), warnings)

            assert not memory.reclaim(layers, layers.kv_bytes)
            await trio.sleep(1)
            assert engines[1].health().alive

            assert memory.reclaim(layers, layers.kv_bytes + 1)
            await trio.sleep(1)
            assert (engines[1].health().alive, layers.kv_bytes) == (False, alone)
            assert ["a long conversation" in each for each in service.warnings] == [True]
            await trio.sleep(KV_RESERVATION_S / 2)
            assert (len(engines), memory.reclaim(layers, 1)) == (2, False)
            await trio.sleep(KV_RESERVATION_S / 2 + MAX_BACKOFF_S)
            assert (len(engines), service.draft_estimate().nodes, service.warnings) == (3, (node_id(1),), warnings)
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("meanwhile", ["nothing", "a copy needs the memory", "the owner needs the memory"])
@virtual
async def test_it_takes_no_memory_while_its_load_waits_for_a_pause_between_answers(monkeypatch, tmp_path, meanwhile):
    service, memory = drafting_node(monkeypatch, tmp_path)
    layers = Layers()
    service._served.background.report("request", Activity.COMPUTE)
    engine = SimpleNamespace(host=AsyncMock(return_value=HashEngine(SMALL, SMALL.whole)))
    monkeypatch.setattr(service, "_host_for", lambda _small: engine)
    layers.hold(4)
    with memory.shared_with(layers):
        alone = layers.kv_bytes
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.run, serving_on(()))
            await trio.sleep(10)
            assert (engine.host.called, layers.kv_bytes) == (False, alone)
            assert "waits for a pause between requests" in str(service.warnings)

            if meanwhile == "a copy needs the memory":
                memory.reclaim(layers, alone)
            memory.wanted_back = lambda: meanwhile == "the owner needs the memory"
            service._served.background.report("request", Activity.NONE)
            await trio.sleep(1)
            assert engine.host.called == (layers.kv_bytes < alone) == (meanwhile == "nothing")
            assert "waits for a pause" not in str(service.warnings)
            assert bool(service.warnings) == (meanwhile != "nothing")
            nursery.cancel_scope.cancel()


@virtual
async def test_a_node_that_yields_guesses_for_nobody_until_it_returns(tmp_path):
    rehearsal, stream = parse_hash_model("hash:8"), AsyncMock()
    large, invite = LocalModel(LARGE, rehearsal=rehearsal), DraftInvite("hash:right=100").message()
    settings = config.as_given(["--state-dir", str(tmp_path)])
    roster = SimpleNamespace(health=Health(yielding=True), changed=Signal())
    service = DraftService(settings, roster, None, served=ServedModel(large), memory=NodeMemory(settings), fetcher=None)
    serving = SimpleNamespace(started=AsyncMock(return_value=large), placement=SimpleNamespace(gpus=()))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service.run, serving)
        with pytest.raises(NotReady, match="is yielding"):
            await service.serve(node_id(2), invite, stream)

        roster.health = Health()
        await service.serve(node_id(2), invite, stream)
        assert stream.send.await_args.args[0].kind == Ready.KIND

        roster.health = Health(yielding=True)
        await trio.sleep(1)
        with pytest.raises(NotReady, match="no draft model loaded"):
            await service.serve(node_id(2), BeginLine("", 1, Sampling()).message(), stream)
        nursery.cancel_scope.cancel()
