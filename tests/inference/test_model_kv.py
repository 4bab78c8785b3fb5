"""A model's KV memory is shared between the node's own layers and those that run from its disk. In virtual time."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from meshd.inference.engine import Computed, Export, Run
from meshd.inference.hash_engine.engine import HashEngine
from meshd.inference.model_kv import REBALANCE_INTERVAL_S, ModelKv
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import compute
from meshd.inference.worker.kv.ledger import LIVE_CHAT_TTL_S
from meshd.models.gguf.architectures import PLANNED_STATES
from meshd.models.hash_model import parse_hash_model
from meshd.models.sizes.experts import Experts, with_experts
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.models.storage.store import LocalModel
from meshd.planning.spare_memory import KvGrant
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.rooms import virtual

SPEC = parse_hash_model("hash:8").spec
FRONT, BACK = LayerRange(0, 4), LayerRange(4, 8)
KV_BYTES = 1000 * MB
WORKING_BYTES = 80 * MB


@pytest.mark.parametrize(
    ("kept_mb", "dense", "routed"), [(0, 1, 1), (40, 0.9, 36 / 76), (220, 0.45, 18 / 76), (500, 0, 0)]
)
def test_the_forecast_counts_the_weights_that_stay_in_memory(kept_mb, dense, routed):
    """Four layers of 100 MB. Where 90 are experts, a token reads a tenth of those."""
    for experts, share in ((None, dense), (Experts(((90 * MB,),) * 8, (0.1,) * 8), routed)):
        memory = ModelKv(with_experts(SPEC, experts), ServedModel())
        memory.resize(kept_mb * MB + kv_bytes_for(SPEC, FRONT, min(SPEC.context, 4096)))
        assert memory.missed_share(FRONT) == pytest.approx(share, abs=0.01)


def test_spares_share_the_budget_while_the_node_reloads():
    memory = ModelKv(SPEC, ServedModel(LocalModel(SPEC)))
    kv_bytes = kv_bytes_for(SPEC, FRONT, 2000)
    assert 1900 < memory.tokens_from_disk(kv_bytes, [FRONT]) <= 2100
    assert 800 < memory.tokens_from_disk(kv_bytes, [FRONT, BACK]) <= 1050


def run(session, layers, tokens):
    return Run(session, layers, 0, tokens, 1, tokens, bytes(4 * tokens))


@virtual
async def test_the_context_is_whole_until_the_disk_is_needed_and_again_afterwards():
    own, spare = HashEngine(SPEC, BACK), HashEngine(SPEC, FRONT, disk_bytes_per_s=400 * MB)
    memory = ModelKv(SPEC, ServedModel(LocalModel(SPEC), engine=own))
    memory.resize(kv_bytes_for(SPEC, BACK, 2000))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.share_with, spare)
        await trio.sleep(2 * REBALANCE_INTERVAL_S)
        assert own.info.kv_tokens == 2000

        spare.stand_by(False)
        await trio.sleep(2 * REBALANCE_INTERVAL_S)
        assert own.info.kv_tokens == spare.info.kv_tokens == pytest.approx(1000, abs=1)
        ran = await compute(spare, run("s", FRONT, 10))
        assert ran.compute_ms == pytest.approx(1000) == pytest.approx(4 * spare.info.layer_ms_1)

        await spare.aclose()
    assert own.info.kv_tokens == 2000


@virtual
async def test_a_node_with_two_spares_advertises_the_context_that_it_has_once_both_serve(monkeypatch):
    monkeypatch.setattr("meshd.inference.model_kv.disk_working_bytes", lambda _spec: kv_bytes_for(SPEC, BACK, 300))
    served = ServedModel(LocalModel(SPEC), engine=HashEngine(SPEC, BACK))
    spares = [HashEngine(SPEC, LayerRange(at, at + 2), disk_bytes_per_s=400 * MB) for at in (0, 2)]
    memory = ModelKv(SPEC, served)
    memory.resize(kv_bytes_for(SPEC, BACK, 2000))
    async with trio.open_nursery() as nursery:
        for spare in spares:
            nursery.start_soon(memory.share_with, spare)
        await trio.sleep(2 * REBALANCE_INTERVAL_S)
        promised = served.offers()[0].awake_tokens
        for spare in spares:
            spare.stand_by(False)
        await trio.sleep(2 * REBALANCE_INTERVAL_S)
        assert promised == served.engine.info.kv_tokens == pytest.approx(700, abs=2)
        for spare in spares:
            await spare.aclose()
    assert served.offers()[0].awake_tokens == 0


@virtual
async def test_a_copy_leaves_during_a_pass_from_the_disk_and_does_not_delay_it():
    spare = HashEngine(SPEC, FRONT, disk_bytes_per_s=400 * MB)
    await compute(spare, run("s", FRONT, 10))
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(compute, spare, Run("s", FRONT, 10, 1, 1, 10, bytes(4)))
        for start in range(5):
            await trio.sleep(0.1)
            assert (await spare.export(Export("s", FRONT, FRONT, start, 10, 1))).end == start + 1
    assert trio.current_time() - began == pytest.approx(1)


@virtual
async def test_weights_leave_room_for_an_own_engine_that_is_being_loaded():
    spare = HashEngine(SPEC, FRONT, disk_bytes_per_s=400 * MB)
    memory = ModelKv(SPEC, ServedModel(LocalModel(SPEC)))
    memory.resize(KV_BYTES)
    spare.stand_by(False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.share_with, spare)
        await trio.sleep(2 * REBALANCE_INTERVAL_S)
        assert spare.worker.loop.kept.limit.space_bytes == pytest.approx(KV_BYTES * 3 // 4, abs=1)
        await spare.aclose()


@virtual
async def test_memory_changes_hands_only_after_its_holder_has_confirmed_the_release(monkeypatch):
    own, spare = HashEngine(SPEC, BACK), HashEngine(SPEC, FRONT, disk_bytes_per_s=400 * MB)
    held_back = []

    def hold_back_limits(engine):
        limit = engine.limit_caches
        monkeypatch.setattr(
            engine, "limit_caches", lambda *args, **more: held_back.append(partial(limit, *args, **more))
        )

    def limits():
        return [engine.worker.loop.kept.limit.space_bytes for engine in (own, spare)]

    async def deliver_one():
        await trio.sleep(100 * REBALANCE_INTERVAL_S)
        assert len(held_back) == 1
        held_back.pop()()
        assert sum(limits()) <= KV_BYTES

    memory = ModelKv(SPEC, ServedModel(LocalModel(SPEC), engine=own, copies=True))
    memory.resize(KV_BYTES)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.share_with, spare)
        await trio.sleep(2 * REBALANCE_INTERVAL_S)
        asleep = limits()
        assert asleep == [KV_BYTES - KV_BYTES // 32, KV_BYTES // 32]
        hold_back_limits(own)
        hold_back_limits(spare)
        for standing, expected in ((False, [KV_BYTES // 2] * 2), (True, asleep)):
            spare.stand_by(standing)
            await deliver_one()
            await deliver_one()
            assert limits() == expected
        nursery.cancel_scope.cancel()


@virtual
async def test_old_prompts_give_way_to_the_room_and_sessions_do_not():
    token_bytes = kv_bytes_for(SPEC, FRONT, 1)
    engine = HashEngine(SPEC, FRONT, kv_bytes=1000 * token_bytes)
    await compute(engine, run("old", FRONT, 128))
    engine.drop("old", Computed("", bytes(4 * 128), 128, (), ((FRONT, 128),)))
    assert engine.health().kv_held_bytes >= 128 * token_bytes

    engine.limit_caches(KvGrant(0, 100 * token_bytes))
    assert engine.health().kv_held_bytes >= 128 * token_bytes
    await trio.sleep(LIVE_CHAT_TTL_S)
    await compute(engine, run("new", FRONT, 1))
    engine.drop("new")
    assert engine.health().kv_held_bytes == 96 * token_bytes
    await compute(engine, run("new", FRONT, 900))
    assert engine.health().kv_held_bytes == 900 * token_bytes


@pytest.mark.parametrize(("own", "spare"), [(FRONT, BACK), (BACK, FRONT)])
@virtual
async def test_a_long_conversation_fits_both_engines_although_only_one_has_a_large_boundary_log(own, spare):
    wide = replace(SPEC, dtype="Q8_0", hidden_size=4 * 4096, kv_bytes_per_token_layer=1024, context=1 << 20)
    memory = ModelKv(wide, ServedModel(LocalModel(SPEC), engine=HashEngine(SPEC, own)))
    memory.resize(KV_BYTES)
    spare_bytes = memory.kv_bytes_from_disk(spare)
    assert kv_bytes_for(wide, spare, 100_000) <= spare_bytes <= KV_BYTES - kv_bytes_for(wide, own, 100_000)


@virtual
async def test_a_spare_gets_memory_for_the_states_that_resident_layers_count_as_weights():
    gguf = replace(SPEC, dtype="Q8_0", hidden_size=4 * 4096, kv_bytes_per_token_layer=1024, context=4096)
    memory = ModelKv(gguf, ServedModel(LocalModel(SPEC), engine=HashEngine(SPEC, FRONT)), [10 * MB] * 8)
    memory.resize(KV_BYTES)
    states_bytes = PLANNED_STATES * len(BACK) * 10 * MB
    assert memory.kv_bytes_from_disk(BACK) >= states_bytes + kv_bytes_for(gguf, BACK, 4096)


@virtual
async def test_a_spare_gets_its_share_when_it_asks_for_memory(monkeypatch):
    own = HashEngine(SPEC, BACK)
    spare = HashEngine(SPEC, FRONT, disk_bytes_per_s=400 * MB)
    waiting = replace(spare.health(), wants_memory=True)
    monkeypatch.setattr(spare, "health", lambda: waiting)
    memory = ModelKv(SPEC, ServedModel(LocalModel(SPEC), engine=own))
    memory.resize(kv_bytes_for(SPEC, BACK, 2000))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.share_with, spare)
        await trio.sleep(2 * REBALANCE_INTERVAL_S)
        assert own.info.kv_tokens == pytest.approx(1000, abs=1)
        nursery.cancel_scope.cancel()


@virtual
async def test_a_serving_spare_frees_memory_until_a_new_one_has_gone_to_sleep(monkeypatch):
    monkeypatch.setattr("meshd.inference.model_kv.disk_working_bytes", lambda _spec: WORKING_BYTES)
    spare = HashEngine(SPEC, FRONT, disk_bytes_per_s=400 * MB)
    served = ServedModel(LocalModel(SPEC), engine=HashEngine(SPEC, BACK))
    served.spares = {FRONT: spare}
    memory = ModelKv(SPEC, served)
    memory.resize(KV_BYTES)
    await compute(spare, run("s", FRONT, 10))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(memory.share_with, spare)
        nursery.start_soon(memory.making_space(lambda *_: trio.sleep(3.0)), BACK, 2, None)
        spaces = []
        for wait_s in (2.0, 3.0, 4.0):
            await trio.sleep(wait_s)
            spaces.append(spare.worker.loop.kept.limit.space_bytes)
        assert [spaces[-1] - space for space in spaces] == [2 * WORKING_BYTES, 2 * WORKING_BYTES, 0]
        nursery.cancel_scope.cancel()
