"""A request's batches on a room of fake engines, in virtual time: speed, deaths, freezes and wrong answers."""

import struct
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from meshd.background import BackgroundScheduler
from meshd.chain.embeddings.service import NO_REPLICA_TIMEOUT_S, EmbeddingService
from meshd.chain.embeddings.spread import BATCH_TOKENS, batches_of
from meshd.directory import Directory
from meshd.errors import DeadlineExceeded, EngineFailed, MeshdError, StageUnavailable
from meshd.inference.engine import EngineHealth
from meshd.inference.pooling import MAX_BATCH_INPUTS, PoolInputs, TokenInput
from meshd.vocabulary import Capability, NodeStatus
from tests.api.rig import SPEC, member
from tests.fakes.links import FakeNet
from tests.fakes.services import FakeLog, FakeRoster

TOKEN_S = 0.001
INPUTS = [TokenInput(struct.pack("<i", number) * 20) for number in range(500)]
RIGHT = [struct.pack("<f", number) for number in range(500)]
ALONE_S = 500 * 20 * TOKEN_S


class Engine:
    """An input's result is its first id."""

    info = SimpleNamespace(pools=True)

    def __init__(self):
        self.fault, self.token_s, self.inputs, self.lock = None, TOKEN_S, 0, trio.Lock()

    def health(self):
        return EngineHealth(counters={"rows": self.inputs})

    async def pool(self, ask):
        async with self.lock:
            await trio.sleep(self.token_s * sum(each.tokens for each in ask.inputs))
        if self.fault == "hangs":
            await trio.sleep_forever()
        if self.fault == "fails":
            raise EngineFailed("it crashed")
        self.inputs += len(ask.inputs)
        values = [float("nan") if self.fault == "garbles" else struct.unpack_from("<i", x.ids)[0] for x in ask.inputs]
        return struct.pack(f"<{len(values)}f", *values)


class Room:
    """``entry`` holds nothing."""

    def __init__(self, names, nursery):
        self.net, self.engines, self.members, self.events = FakeNet(), {}, {}, []
        self.services = {}
        for name in names:
            self.engines[name], plain = Engine(), member(name, name, (0, 30))
            offers = (replace(plain.advert.offer, task="embedding", kv_tokens=100),)
            speed = Capability(layer_ms_64=64 * 1000 * TOKEN_S / 30)
            self.members[name] = replace(plain, advert=replace(plain.advert, offers=offers, capability=speed))
            self._service(name, nursery)
        self.entry = self._service("entry", nursery)

    def _service(self, name, nursery):
        links, roster = self.net.join(name), FakeRoster(name, lambda: Directory(name, self.members))
        served = SimpleNamespace(spec=SPEC, embedder=SimpleNamespace(dimensions=1), engine=self.engines.get(name))
        served.background = BackgroundScheduler()
        service = self.services[name] = EmbeddingService(roster, FakeLog(self.events), links, served=served)

        async def serve(peer, message, stream):
            try:
                await service.serve(peer, message, stream)
            except MeshdError as error:
                stream.fail(error)

        async def accept():
            async for inbound in links.inbound():
                nursery.start_soon(serve, *inbound)

        nursery.start_soon(accept)
        return service

    def strike(self, name, fault):
        if fault in ("kill", "freeze"):
            getattr(self.net, fault)(name)
        elif fault == "dead":
            self.net.freeze(name)
            self.members[name] = replace(self.members[name], state=NodeStatus.DEAD)
        elif fault == "awaited":
            self.members[name] = replace(self.members[name], state=NodeStatus.DEAD, awaited=True)
        elif fault == "back":
            self.net.thaw(name)
            self.members[name] = replace(self.members[name], state=NodeStatus.ALIVE, awaited=False)
        else:
            self.engines[name].fault = fault


def outcome(names, strikes=(), inputs=INPUTS, prepare=lambda _room: None):
    """The results or the error, the seconds until then, and the room. ``strikes``: (after seconds, node, fault)."""

    async def main():
        async def strike(after_s, name, fault):
            await trio.sleep(after_s)
            room.strike(name, fault)

        async with trio.open_nursery() as nursery:
            room = Room(names, nursery)
            prepare(room)
            for each in strikes:
                nursery.start_soon(strike, *each)
            try:
                found = await room.entry.pool(inputs, "")
            except MeshdError as error:
                found = error
            nursery.cancel_scope.cancel()
        return found, trio.current_time(), room

    return trio.run(main, clock=MockClock(autojump_threshold=0))


@given(st.lists(st.integers(1, 2000), max_size=300))
def test_batches_hold_every_input_once_and_are_small(lengths):
    batches = batches_of(lengths)
    assert [at for batch in batches for at in range(batch.start, batch.end)] == list(range(len(lengths)))
    assert all(0 < batch.end - batch.start <= MAX_BATCH_INPUTS for batch in batches)
    assert all(batch.tokens <= BATCH_TOKENS or batch.end - batch.start == 1 for batch in batches)


def test_replicas_share_a_request_each_at_its_pace():
    results, took_s, room = outcome("abc", prepare=lambda room: setattr(room.engines["c"], "token_s", 2 * TOKEN_S))
    assert results == RIGHT
    assert took_s < 1.3 * ALONE_S / 2.5
    assert 0 < room.engines["c"].inputs < room.engines["a"].inputs


def test_one_text_is_computed_once():
    results, _, room = outcome("ab", inputs=INPUTS[:1])
    assert (results, sum(engine.inputs for engine in room.engines.values())) == (RIGHT[:1], 1)


@pytest.mark.slow
def test_requests_that_only_wait_for_each_other_are_seldom_computed_twice():
    async def main():
        async with trio.open_nursery() as nursery:
            room = Room("ab", nursery)
            async with trio.open_nursery() as requests:
                for each in INPUTS[:200]:
                    requests.start_soon(room.entry.pool, [each], "")
            nursery.cancel_scope.cancel()
        return room.entry.counters["batches_hedged"]

    assert trio.run(main, clock=MockClock(autojump_threshold=0)) < 30


@pytest.mark.parametrize("entry", ["entry", "a"])
def test_waiting_behind_the_requests_of_other_nodes_is_progress(entry, monkeypatch):
    async def main():
        async with trio.open_nursery() as nursery:
            room = Room("a", nursery)
            room.engines["a"].token_s = 1.0
            for each in INPUTS[:15]:
                nursery.start_soon(room.engines["a"].pool, PoolInputs((each,)))
            await trio.sleep(1)
            assert await room.services[entry].pool(INPUTS[:1], "") == RIGHT[:1]
            nursery.cancel_scope.cancel()

    monkeypatch.setattr("meshd.chain.embeddings.service.POLL_S", 5.0)
    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_answers_to_other_requests_are_progress_of_a_replica_that_reports_none(monkeypatch):
    async def main():
        async with trio.open_nursery() as nursery:
            room = Room("a", nursery)
            room.engines["a"].token_s, room.engines["a"].health = 1.0, EngineHealth
            async with trio.open_nursery() as requests:
                for each in INPUTS[:15]:
                    requests.start_soon(room.entry.pool, [each], "")
            assert room.engines["a"].inputs == 15
            nursery.cancel_scope.cancel()

    monkeypatch.setattr("meshd.chain.embeddings.service.POLL_S", 5.0)
    trio.run(main, clock=MockClock(autojump_threshold=0))


FAULTS = st.sampled_from(["kill", "freeze", "dead", "hangs", "fails", "garbles"])


@settings(max_examples=25)
@given(st.lists(st.tuples(st.floats(0, 3), st.sampled_from("ab"), FAULTS), max_size=3), st.sampled_from([1, 10, 150]))
def test_no_fault_shows_while_one_replica_is_left(strikes, count):
    results, took_s, _ = outcome("abc", strikes, INPUTS[:count])
    assert results == RIGHT[:count]
    assert took_s < count * 20 * TOKEN_S + 4


@pytest.mark.parametrize(
    ("fault", "error", "within_s"),
    [
        ("dead", StageUnavailable, NO_REPLICA_TIMEOUT_S + 2),
        ("fails", EngineFailed, 10),
        ("hangs", DeadlineExceeded, 130),
    ],
)
def test_a_request_without_a_working_replica_ends_with_the_cause(fault, error, within_s):
    found, took_s, room = outcome("a", [(1, "a", fault)])
    assert isinstance(found, error)
    assert took_s < within_s
    assert room.entry.in_flight == 0


def test_a_hiccup_of_the_only_replica_costs_no_batch():
    results, took_s, room = outcome("a", [(1.0, "a", "freeze"), (5.0, "a", "awaited"), (10.0, "a", "back")])
    assert results == RIGHT
    assert took_s < ALONE_S + 9.5
    assert (room.entry.counters["batches_retried"], room.events) == (0, [])


def test_a_replica_that_is_not_proven_gets_nothing():
    def doubt(room):
        room.members["b"] = replace(room.members["b"], admitted=None)

    results, _, room = outcome("ab", prepare=doubt)
    assert (results, room.engines["b"].inputs) == (RIGHT, 0)
