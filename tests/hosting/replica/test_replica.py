"""How a replica gets its KV memory, and which context it keeps. In virtual time."""

from dataclasses import replace
from functools import partial
from unittest.mock import MagicMock

import pytest
import trio

from meshd import config
from meshd.election.elector import ReplicaState
from meshd.election.service import LastRange
from meshd.hosting.replica.placement import Placement
from meshd.hosting.replica.replica import NodeMemory, Replica
from meshd.models.hash_model import parse_hash_model
from meshd.models.storage.store import LocalModel
from meshd.planning.footprint import Footprint
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.rooms import virtual


class Holder:
    """A replica whose engine takes a new budget when its pass ends."""

    placement = Placement(capacity_mb=1000)
    awaits_eviction = False

    def __init__(self, name, pass_s=0):
        self.footprint = Footprint(parse_hash_model(name).spec)
        self.in_memory = [self.footprint.spec.whole]
        self.occupied_bytes = self.footprint.size_bytes(self.footprint.spec.whole)
        self.kv = self
        self.pass_ends_at = trio.current_time() + pass_s

    def resize(self, kv_bytes, may_defer):
        if not may_defer:
            self.kv_bytes = kv_bytes

    def loses_context(self, kv_bytes):
        return False

    def outgrowing(self, kv_bytes):
        return set()

    async def resized(self):
        if trio.current_time() < self.pass_ends_at:
            await trio.sleep_until(self.pass_ends_at)


@pytest.mark.parametrize(("pass_s", "waited_s", "warnings"), [(3, 3, 0), (60, 10, 1)], ids=["in time", "late"])
@virtual
async def test_it_waits_for_a_pass_and_names_the_model_that_is_late(tmp_path, caplog, pass_s, waited_s, warnings):
    memory = NodeMemory(config.as_given(["--state-dir", str(tmp_path)]))
    began = trio.current_time()
    busy = Holder("hash:2", pass_s)
    idle = Holder("hash:1")
    new = Holder("hash:3")
    with memory.shared_with(busy), memory.shared_with(idle):
        before = busy.kv_bytes
        with memory.shared_with(new):
            kv_bytes = await memory.next_kv_bytes(new, on_wait=pytest.fail)
            assert kv_bytes > 0
            assert busy.kv_bytes < before
    assert trio.current_time() - began == pytest.approx(waited_s)
    assert [text.startswith("hash:3 loads while hash:2 ") for text in caplog.messages] == [True] * warnings


class Survivor:
    """A replica of a model whose first layer comes with a projector. Its engines and its election are mocks."""

    def __init__(self, state):
        spec = parse_hash_model("hash:8").spec
        with_projector = replace(spec, layer_bytes=(spec.layer_bytes[0] + 200 * MB, *spec.layer_bytes[1:]))
        settings = config.as_given(["--state-dir", str(state)])
        self.served = MagicMock(held_context=0, context_limit=0)
        self.replica = Replica(
            *(MagicMock(),) * 3,
            config=settings,
            local=LocalModel(with_projector),
            placement=Placement(capacity_mb=1000),
            served=self.served,
            memory=NodeMemory(settings),
            disk=None,
            busy=bool,
            longer_than=set,
            sessions_at_risk=lambda _kv_bytes: frozenset(),
        )
        self.replica.election = MagicMock()
        self.replica.election.elector.state = ReplicaState.SERVING
        kv = self.replica.kv = MagicMock(total_bytes=100 * MB, kept_tokens=0)
        kv.keep_context = partial(setattr, kv, "kept_tokens")

    def hold(self, *ends):
        """Return the context that the replica keeps with these layers."""
        layers = LayerRange(*ends)
        self.served.engine.info.layers = layers
        self.replica.election.elector.in_memory = [layers]
        self.replica.resize(100 * MB, may_defer=False)
        self.replica._remember(LastRange(layers))
        return self.replica.kv.kept_tokens


@pytest.mark.parametrize(("taken", "is_kept"), [((2, 8), True), ((0, 4), True), ((1, 5), False), ((3, 8), False)])
def test_a_survivor_keeps_its_context_if_its_new_layers_need_more_memory(tmp_path, taken, is_kept):
    survivor = Survivor(tmp_path)
    assert survivor.hold(3, 8) == 0
    survivor.served.held_context = 2048
    assert survivor.hold(*taken) == 2048 * is_kept


@pytest.mark.parametrize(("state", "kept"), [(ReplicaState.MOVING, 2048), (ReplicaState.SERVING, 0)])
def test_a_survivor_keeps_its_context_if_the_lost_node_returns_during_its_move(tmp_path, state, kept):
    survivor = Survivor(tmp_path)
    survivor.replica.election.elector.state = state
    survivor.served.held_context = 2048
    survivor.hold(6, 8)
    survivor.served.held_context = 0
    survivor.hold(6, 8)
    assert survivor.hold(3, 8) == kept


def test_a_survivor_keeps_that_context_across_restarts_until_it_holds_its_own_layers(tmp_path):
    survivor = Survivor(tmp_path)
    survivor.hold(6, 8)
    survivor.served.held_context = 2048
    survivor.hold(3, 8)
    assert [Survivor(tmp_path).hold(start, 8) for start in (3, 3, 6, 3)] == [2048, 2048, 0, 0]
