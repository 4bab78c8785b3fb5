"""A node with the real ledger, watch and engine loop, on a simulated machine."""

import contextlib
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from meshd.api.http.budget import MemoryBudget
from meshd.config import Config
from meshd.errors import Busy
from meshd.hosting import memory_watch
from meshd.hosting.memory_watch import MemoryWatch
from meshd.hosting.replica.placement import Placement
from meshd.hosting.replica.replica import NodeMemory
from meshd.inference.engine import EngineHealth
from meshd.memory_ledger import LEDGER, WAIT_S, MemoryLedger, MemoryNeed, ledger
from meshd.planning.live_memory import FALL_AFTER_S, FLOOR_BYTES, KILL_RECOVERY_S
from meshd.system.device import Memory
from meshd.system.memory_offer import MemoryOffer
from meshd.system.process_tree import ProcessKind, ProcessTree
from meshd.vocabulary import MB
from tests.chain.replication.rooms import virtual
from tests.fakes.services import FakeLog
from tests.inference.worker.nodes import BUDGET, Node

pytestmark = pytest.mark.usefixtures("inline_threads")

TOTAL = 8000 * MB
WEIGHTS = 3000 * MB
KV = 4700 * MB
# A token takes one byte in the ledger of a `Node`, which stands for this many on the machine.
SCALE = KV // BUDGET


class Engine:
    """An engine with the real KV ledger, which applies a ceiling at once."""

    info = SimpleNamespace(sheddable_bytes=0, workspace_bytes=0, placement=())

    def __init__(self):
        self.node = Node()
        self.overcharged_bytes = 0

    def health(self):
        kv = self.node.ledger
        return EngineHealth(
            kv_total_bytes=KV,
            resident_bytes=SCALE * kv.held_bytes,
            evictable_bytes=SCALE * kv.evictable_bytes,
            overcharged_bytes=self.overcharged_bytes,
        )

    def set_ceiling(self, ceiling):
        self.node.ledger.ceiling = type(ceiling)(ceiling.cache_bytes // SCALE, ceiling.session_bytes // SCALE)
        self.node.ledger.settle()


class Machine:
    def __init__(self, monkeypatch):
        self.others_bytes = 0
        self.children = frozenset({1})
        self.oom_kills = 0
        self.engine = Engine()
        self.memory = NodeMemory(Config())
        self.hosts = Mock(processor=Placement(TOTAL // MB, offer=MemoryOffer(TOTAL, TOTAL)))
        monkeypatch.setattr(NodeMemory, "engines", [self.engine])
        monkeypatch.setattr(NodeMemory, "has_layers", True)
        monkeypatch.setattr(memory_watch.device, "memory", lambda: Memory(self.free_bytes, TOTAL))
        monkeypatch.setattr(memory_watch.process_tree, "measure", self._tree)
        monkeypatch.setattr(memory_watch, "ram_offer", lambda memory: memory.free)
        LEDGER.set(MemoryLedger())
        self.watch = MemoryWatch(FakeLog([]), self.memory, self.hosts, ledger())

    @property
    def own_bytes(self):
        return WEIGHTS + self.engine.health().resident_bytes

    @property
    def free_bytes(self):
        return TOTAL - self.own_bytes - self.others_bytes

    def _tree(self):
        return ProcessTree(Counter({ProcessKind.ENGINES: self.own_bytes}), 0, self.children, self.oom_kills)

    def fill(self):
        for chat in range(12):
            self.engine.node.turn(chat, BUDGET // 10)


@contextlib.asynccontextmanager
async def running(monkeypatch):
    machine = Machine(monkeypatch)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(machine.watch.run)
        await trio.sleep(1)
        machine.fill()
        await trio.sleep(5)
        yield machine
        nursery.cancel_scope.cancel()


@virtual
async def test_the_cache_makes_way_for_a_program_and_the_capacity_follows_only_if_that_stays(monkeypatch):
    async with running(monkeypatch) as machine:
        assert machine.engine.health().resident_bytes > 0.95 * KV
        for step in range(1, 101):
            machine.others_bytes = TOTAL // 3 * step // 100
            assert machine.free_bytes > FLOOR_BYTES
            await trio.sleep(0.1)
        await trio.sleep(FALL_AFTER_S / 2)
        assert machine.memory.ram_bytes is None
        await trio.sleep(2 * FALL_AFTER_S)
        assert machine.memory.ram_bytes == pytest.approx(2 * TOTAL / 3, rel=0.03)
        machine.others_bytes = 0
        await trio.sleep(30)
        assert machine.memory.ram_bytes == TOTAL
        machine.fill()
        assert machine.engine.health().resident_bytes > 0.95 * KV


@virtual
async def test_a_new_request_waits_for_memory_while_a_running_one_grows(monkeypatch):
    async with running(monkeypatch) as machine:
        node = machine.engine.node
        node.begin(20, BUDGET // 10)
        machine.others_bytes = KV * 9 // 10
        await trio.sleep(5)
        with pytest.raises(Busy, match="which other programs use"):
            node.begin(21, BUDGET // 10)
        node.begin(20, BUDGET // 8)
        began = trio.current_time()
        while machine.memory.reclaim(None, KV // 10):  # The entry node retries for as long as it is told to.
            await trio.sleep(1)
        assert trio.current_time() - began == pytest.approx(WAIT_S, abs=1)
        machine.others_bytes = 0
        await trio.sleep(5)
        node.begin(21, BUDGET // 10)


@virtual
async def test_a_reservation_evicts_chats_and_one_that_cannot_fit_is_refused(monkeypatch):
    async with running(monkeypatch) as machine:
        async with ledger().reserve(MemoryNeed("a helper", 1000 * MB)):
            assert machine.free_bytes >= 1000 * MB + FLOOR_BYTES
            assert machine.engine.health().resident_bytes > KV / 2
            assert machine.watch.report().reserved_mb == 1000
        began = trio.current_time()
        with pytest.raises(Busy, match="out of memory: a helper needs 6000 MB"):
            async with ledger().reserve(MemoryNeed("a helper", 6000 * MB)):
                pass
        assert trio.current_time() - began == pytest.approx(WAIT_S)


@virtual
async def test_a_refused_buffer_fits_when_the_client_retries(monkeypatch):
    budget = MemoryBudget(1000 * MB, "memory")
    async with running(monkeypatch):
        with pytest.raises(Busy, match="out of memory"):
            budget.take("", 900 * MB)
        await trio.sleep(1)
        budget.take("", 900 * MB)


@virtual
async def test_a_kill_lowers_the_budget_for_a_while_and_is_reported(monkeypatch):
    async with running(monkeypatch) as machine:
        machine.oom_kills = 1
        await trio.sleep(60)
        assert not machine.watch.warnings, "another program was killed"
        machine.oom_kills = 2
        machine.children = frozenset({2})
        await trio.sleep(3 * FALL_AFTER_S)
        assert machine.memory.ram_bytes == pytest.approx(0.9 * TOTAL)
        assert machine.free_bytes > TOTAL / 10
        assert "ran out of memory and killed" in machine.watch.warnings[0]
        await trio.sleep(KILL_RECOVERY_S)
        assert (machine.memory.ram_bytes, machine.watch.warnings, machine.watch.report().oom_kills) == (TOTAL, [], 1)


@virtual
async def test_the_minimum_charges_of_short_chats_do_not_count_as_memory(monkeypatch):
    async with running(monkeypatch) as machine:
        charged_mb = machine.watch.report().caches_mb
        machine.engine.overcharged_bytes = 1000 * MB
        assert machine.watch.report().caches_mb == charged_mb - 1000


@virtual
async def test_an_idle_node_measures_rarely_unless_memory_is_short(monkeypatch):
    machine = Machine(monkeypatch)
    memory = Mock(wraps=memory_watch.device.memory)
    monkeypatch.setattr(memory_watch.device, "memory", memory)

    async def measurements_in_a_minute():
        await trio.sleep(30)
        memory.reset_mock()
        await trio.sleep(60)
        return memory.call_count

    async with trio.open_nursery() as nursery:
        nursery.start_soon(machine.watch.run)
        assert await measurements_in_a_minute() <= 10
        machine.others_bytes = machine.free_bytes - TOTAL // 4
        assert await measurements_in_a_minute() >= 30
        nursery.cancel_scope.cancel()
