"""Who gets a standby's KV memory: sessions first, then live chats, then copies of running answers, then what was used last."""

import struct

import pytest
import trio

from meshd.errors import Busy
from meshd.inference.engine import BeginCopy, Export, Opening, Restore, Run, StorePiece
from meshd.inference.hash_engine.engine import HashEngine
from meshd.inference.supervisor import compute
from meshd.inference.worker.kv.ledger import LIVE_CHAT_TTL_S
from meshd.models.hash_model import KV_BYTES, HashModel
from tests.chain.replication.rooms import BACK, FRONT, WHOLE, virtual

SPEC = HashModel(len(WHOLE)).spec


def standby():
    """It has memory for 1,000 tokens."""
    return HashEngine(SPEC, WHOLE, kv_bytes=1000 * KV_BYTES * len(WHOLE))


def ids(name, tokens):
    return struct.pack("<i", ord(name)) * tokens


async def cached(engine, name, tokens):
    """Look a text up, compute it and leave it to the cache. Returns how much was found."""
    found, _ = await engine.open(Opening(name, WHOLE, "", ids(name, tokens), 0))
    await compute(engine, Run(name, WHOLE, found, tokens - found, 0, tokens, ids(name, tokens - found)))
    engine.drop(name)
    await trio.sleep(1)
    return found


async def copy_to(engine, name, tokens):
    primary = HashEngine(SPEC, WHOLE)
    await compute(primary, Run(name, WHOLE, 0, tokens, 0, tokens, ids(name, tokens)))
    at = await engine.begin_copy(BeginCopy(name, WHOLE))
    while at < tokens:
        made = await primary.export(Export(name, WHOLE, WHOLE, at, tokens, 10_000))
        at = await engine.store(StorePiece(name, WHOLE, at, made.piece))


async def restored(engine, name, tokens):
    return await engine.restore(Restore(name, WHOLE, name, 0, tokens, tokens, 0))


@virtual
async def test_one_conversation_may_fill_a_standby():
    engine = standby()
    await copy_to(engine, "c", 100)
    engine.end_copy("c", keep=True)
    await cached(engine, "a", 960)
    assert await cached(engine, "a", 960) == 959


@pytest.mark.parametrize("copy_first", [False, True])
@virtual
async def test_an_old_conversation_gives_way_to_the_copy_of_a_running_answer(copy_first):
    engine = standby()
    await cached(engine, "a", 448)
    await trio.sleep(LIVE_CHAT_TTL_S)
    if copy_first:
        await copy_to(engine, "c", 200)
    await cached(engine, "b", 448)
    if not copy_first:
        await copy_to(engine, "c", 200)
    assert await restored(engine, "c", 200) == 200
    assert await cached(engine, "b", 448) == 447
    assert await cached(engine, "a", 448) < 448 - 200


@virtual
async def test_a_copy_still_protects_the_other_stage_after_one_has_failed_over():
    engine = standby()
    await cached(engine, "a", 448)
    await trio.sleep(LIVE_CHAT_TTL_S)
    await copy_to(engine, "c", 200)
    assert await engine.restore(Restore("c", FRONT, "c", 0, 200, 200, 0)) == 200
    await cached(engine, "b", 256)
    assert await engine.restore(Restore("c", BACK, "c", 0, 200, 200, 0)) == 200


@virtual
async def test_no_live_chat_gives_way_to_a_copy():
    engine = standby()
    for name in "ab":
        await cached(engine, name, 448)
    with pytest.raises(Busy):
        await copy_to(engine, "c", 200)
    assert [await cached(engine, name, 448) for name in "ab"] == [447, 447]


@pytest.mark.parametrize(("order", "left"), [("ac", 200), ("ca", 0)])
@virtual
async def test_ended_copies_and_old_conversations_go_in_the_order_of_their_use(order, left):
    engine = standby()
    for name in order:
        if name == "a":
            await cached(engine, "a", 384)
        else:
            await copy_to(engine, "c", 200)
            engine.end_copy("c", keep=True)
            await trio.sleep(1)
    await trio.sleep(LIVE_CHAT_TTL_S)
    await cached(engine, "b", 512)
    assert await restored(engine, "c", 200) == left


@virtual
async def test_a_copy_that_cannot_fit_beside_the_sessions_costs_no_conversation():
    engine = standby()
    await cached(engine, "a", 32)
    await compute(engine, Run("s", WHOLE, 0, 1, 0, 1, ids("s", 1), reserve_tokens=960))
    with pytest.raises(Busy):
        await copy_to(engine, "c", 200)
    engine.drop("s")
    assert await cached(engine, "a", 32) == 31
