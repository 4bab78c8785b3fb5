"""Conversations on disk: they outlive a restart, change no token, and end with their key."""

import contextlib
import errno
import os
import stat
from dataclasses import replace
from functools import partial
from random import Random
from unittest import mock

import pytest
import trio

from meshd.background_policy import RULES, Activity, BackgroundJob
from meshd.chain.prefix_cache import disk, disk_cache, thresholds
from meshd.chain.prefix_cache.disk_cache import DiskCache, Unsaved
from meshd.chain.replication.settings import CopySettings
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import pack_ids
from meshd.chain.transcript import Transcript
from meshd.errors import BadFrame
from meshd.inference.breakpoints import TURN_BREAKPOINT_TOLERANCE
from meshd.inference.hash_engine import reference
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.agents import LENGTHS, REUSED, session
from tests.chain.replication.rooms import BACK, ENTRY, FRONT, WHOLE, virtual
from tests.chain.room import LAYERS, node_id, open_room

pytestmark = pytest.mark.usefixtures("inline_threads", "small_spans")

PROMPT = tuple(Random(2).randbytes(1000))
REQUEST = GenerationRequest(PROMPT, 8)
KEPT = 960  # its whole blocks


@pytest.fixture
def small_spans(monkeypatch):
    monkeypatch.setattr(disk_cache, "PIECE_BYTES", 10_000)
    monkeypatch.setattr(disk_cache, "SPAN_BYTES", 50_000)


@contextlib.asynccontextmanager
async def started(
    folder, *ranges, size=64 * MB, tenants=(), mesh="m", step_ms=40.0, recurrent=False, state_bytes=0, **more
):
    """New nodes with the disks of the former ones."""
    async with open_room() as room, trio.open_nursery() as nursery:
        room.copying, room.disks, room.recurrent = CopySettings(), {}, recurrent
        room.state_bytes = state_bytes
        for number, layers in enumerate(ranges or [WHOLE], 1):
            room.disks[number] = DiskCache(
                folder / str(number), size, tenants=lambda: tenants, mesh=lambda: mesh, **more
            )
            nursery.start_soon(room.disks[number].run)
            await room.add(number, layers, step_ms=step_ms)
        await room.add(ENTRY, None)
        await trio.sleep(1)
        yield room
        await trio.sleep(10)
        nursery.cancel_scope.cancel()


async def cached(folder, *ranges, request=REQUEST, **settings):
    """The cached tokens of a right answer from nodes that have just started."""
    async with started(folder, *ranges, **settings) as room:
        out = await room.ask(ENTRY, request)
    assert out.tokens == reference(request.prompt, request.max_tokens, LAYERS)
    return out.finished.cached_tokens


def files(folder):
    return {path: path.stat().st_size for path in folder.glob("*/*")}


@pytest.mark.parametrize("recurrent", [False, True])
@pytest.mark.parametrize("ranges", [(WHOLE,), (FRONT, BACK)])
@virtual
async def test_a_prompt_is_read_once_whatever_is_restarted(tmp_path, ranges, recurrent):
    assert await cached(tmp_path, *ranges, recurrent=recurrent) == 0
    written = files(tmp_path)
    assert len(written) > len(ranges)
    assert await cached(tmp_path, *ranges, recurrent=recurrent) >= KEPT
    assert files(tmp_path) == written


@pytest.mark.slow
@virtual
async def test_a_conversation_that_goes_on_or_parts_writes_only_what_is_new(tmp_path):
    await cached(tmp_path)
    first = files(tmp_path)
    longer, other = (replace(REQUEST, prompt=(*PROMPT[:same], *Random(same).randbytes(600))) for same in (1000, 700))
    assert await cached(tmp_path, request=longer) == KEPT
    assert first.items() < files(tmp_path).items()
    assert sum(files(tmp_path).values()) < 1.9 * sum(first.values())
    assert await cached(tmp_path, request=other) == 640
    for request in (longer, other, REQUEST):
        assert await cached(tmp_path, request=request) >= len(request.prompt) - 64


@pytest.mark.slow
@virtual
async def test_recurrent_state_serves_a_later_turn_and_another_question(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.inference.hash_engine.stage.MAX_CHECKPOINTS", 64)  # it keeps only the latest ones
    ask = partial(cached, tmp_path, recurrent=True)
    await ask()
    longer, other = (replace(REQUEST, prompt=(*PROMPT[:same], *Random(same).randbytes(600))) for same in (1000, 800))
    assert await ask(request=longer) == KEPT
    assert await ask(request=other) == KEPT - 256
    for request in (longer, other, REQUEST):
        assert await ask(request=request) >= len(request.prompt) - 64


@pytest.mark.parametrize("recurrent", [False, True])
@virtual
async def test_a_node_fetches_from_a_peers_disk(tmp_path, recurrent):
    await cached(tmp_path, recurrent=recurrent)
    request = replace(REQUEST, pinned=(node_id(2),))
    assert await cached(tmp_path, WHOLE, WHOLE, request=request, recurrent=recurrent) >= KEPT


@pytest.mark.parametrize("recurrent", [False, True])
@virtual
async def test_by_default_only_a_launched_agents_instructions_are_kept(tmp_path, recurrent):
    ask = partial(cached, tmp_path, size=None, recurrent=recurrent)
    await cached(tmp_path, recurrent=recurrent)
    assert await ask(request=replace(REQUEST, marks=(640,))) == 0
    assert not files(tmp_path)
    launched = replace(REQUEST, marks=(640,), instructions=700, answers=((100, 120), (630, 650), (800, 900)))
    await ask(request=launched)
    written = files(tmp_path)
    spans = [disk.open_untrusted(path).span for path in written]
    assert max(span.end for span in spans) == max(span.transcript.end for span in spans) == 640
    assert await ask(request=launched) == 640
    assert files(tmp_path) == written
    assert await ask(request=replace(launched, tenant="user 2")) == 0


@virtual
async def test_instructions_that_are_said_to_fill_the_prompt_are_not_kept(tmp_path):
    await cached(tmp_path, request=replace(REQUEST, instructions=len(PROMPT)), size=None)
    assert not files(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("length", LENGTHS[::7])
@virtual
async def test_an_agents_next_session_reuses_recurrent_state_also_after_a_death_and_a_restart(tmp_path, length):
    same = length - length % 190
    first, *later = (session(length, same, number) for number in range(4))
    async with started(tmp_path, FRONT, BACK, BACK, size=None, recurrent=True) as room:
        await room.ask(ENTRY, first)
        outs = [await room.ask(ENTRY, later[0])]
        await trio.sleep(10)
        room.kill(int(outs[0].finished.route[-1].node_id, 16))
        outs.append(await room.ask(ENTRY, later[1]))
    assert outs[1].tokens == reference(later[1].prompt, first.max_tokens, LAYERS)
    restarted = await cached(tmp_path, FRONT, BACK, request=later[2], size=None, recurrent=True)
    assert min(restarted, *(out.finished.cached_tokens for out in outs)) >= REUSED * same


@pytest.mark.slow
@pytest.mark.parametrize("dies_at_s", [0.1, 0.35, 0.5, 1.5])
@virtual
async def test_marks_outlive_a_death_within_the_first_session(tmp_path, dies_at_s):
    async with started(tmp_path, FRONT, BACK, BACK, size=0, recurrent=True) as room:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(room.ask, ENTRY, replace(session(2400, 2300, 0), max_tokens=100))
            await trio.sleep(dies_at_s)
            assert room.nodes[2].service.sessions
            room.kill(2)
        assert (await room.ask(ENTRY, session(2400, 2300, 1))).finished.cached_tokens == 2240


@virtual
async def test_a_place_where_sessions_were_seen_to_part_gets_a_checkpoint(tmp_path):
    ask = partial(cached, tmp_path, size=None, recurrent=True)
    assert [await ask(request=session(1200, 600, number)) for number in range(3)] == [0, 0, 576]


@virtual
async def test_a_save_gives_way_to_a_turn_that_needs_its_memory_and_goes_on_later(tmp_path, monkeypatch):
    async def slowly(call, *arguments, **_options):
        await trio.sleep(0.1)
        return call(*arguments)

    monkeypatch.setattr("trio.to_thread.run_sync", slowly)
    async with started(tmp_path, size=None, step_ms=2000.0) as room:
        engine = room.nodes[1].engine
        engine.resize_kv(engine.worker.stage.state(WHOLE).bytes_for(1500))
        await room.ask(ENTRY, replace(REQUEST, instructions=900))
        while not files(tmp_path):
            await trio.sleep(0.05)
        assert (await room.ask(ENTRY, REQUEST)).finished.cached_tokens >= KEPT
    assert await cached(tmp_path, size=None, step_ms=2000.0) == 896


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
@virtual
async def test_a_torn_or_changed_file_changes_no_token_and_is_replaced(tmp_path, seed):
    await cached(tmp_path)
    rng = Random(seed)
    path = rng.choice(sorted(files(tmp_path), key=lambda path: path.stat().st_mtime_ns))
    data = bytearray(path.read_bytes())
    at = rng.choice([rng.randrange(len(data)), rng.randrange(4), len(data) - 1 - rng.randrange(40)])
    data[at] ^= 1 << rng.randrange(8)
    path.write_bytes(data[:at] if seed % 3 == 0 else data)
    await cached(tmp_path)
    assert not path.exists()
    assert await cached(tmp_path) > len(PROMPT) - thresholds.APPEND_TOKENS


@virtual
async def test_files_that_are_erased_under_a_running_node_cost_only_time(tmp_path):
    await cached(tmp_path)
    async with started(tmp_path) as room:
        for path in files(tmp_path):
            path.unlink()
        assert (await room.ask(ENTRY, REQUEST)).tokens == reference(PROMPT, 8, LAYERS)
    assert await cached(tmp_path) >= KEPT


@pytest.mark.parametrize("recurrent", [False, True])
@virtual
async def test_a_conversation_that_goes_on_from_memory_is_saved_again_after_it_was_erased(tmp_path, recurrent):
    async with started(tmp_path, recurrent=recurrent) as room:
        await room.ask(ENTRY, REQUEST)
        await trio.sleep(10)
        for path in files(tmp_path):
            path.unlink()
        await room.ask(ENTRY, REQUEST)
    assert await cached(tmp_path, recurrent=recurrent) >= KEPT


@virtual
async def test_a_conversation_that_is_served_from_memory_is_not_taken_for_unused(tmp_path):
    async with started(tmp_path) as room:
        await room.ask(ENTRY, REQUEST)
        await trio.sleep(10)
        for path in files(tmp_path):
            os.utime(path, (0, 0))
        await room.ask(ENTRY, REQUEST)
    assert await cached(tmp_path) >= KEPT


@virtual
async def test_the_state_of_another_mesh_key_or_arithmetic_is_dropped(tmp_path):
    await cached(tmp_path)
    before = files(tmp_path)
    assert await cached(tmp_path, mesh="other") == 0
    assert not before.keys() & files(tmp_path).keys()


@pytest.mark.slow
@virtual
async def test_a_keys_conversations_are_its_own_and_end_with_it(tmp_path):
    guest, tenants = replace(REQUEST, tenant="guest"), ["guest", "other"]
    await cached(tmp_path, request=guest)
    assert not files(tmp_path), "a node cannot tell when a key ends that it does not know"
    await cached(tmp_path, request=guest, tenants=tenants)
    theirs = files(tmp_path)
    assert await cached(tmp_path, request=replace(REQUEST, tenant="other"), tenants=tenants) == 0
    for tenant in tenants:  # both have the same ids on the disk
        assert await cached(tmp_path, request=replace(REQUEST, tenant=tenant), tenants=tenants) >= KEPT
    async with started(tmp_path, tenants=tenants):
        tenants.remove("guest")
    assert files(tmp_path)
    assert not theirs.keys() & files(tmp_path).keys()


@virtual
async def test_a_deleted_models_prompts_are_erased_and_not_written_again(tmp_path):
    await cached(tmp_path)
    deleted = []
    async with started(tmp_path, is_deleted=lambda _digest, is_synthetic: is_synthetic and deleted) as room:
        assert files(tmp_path)
        deleted.append(True)
        await trio.sleep(3)
        assert not files(tmp_path)
        await room.ask(ENTRY, REQUEST)
    assert not files(tmp_path)


@virtual
async def test_a_user_of_a_device_needs_no_key(tmp_path):
    request = replace(REQUEST, tenant="user 1000 of n1@pi")
    assert [await cached(tmp_path, request=request) >= KEPT for _ in range(2)] == [False, True]


@virtual
async def test_a_small_cache_keeps_the_beginning_and_no_cache_keeps_nothing(tmp_path):
    await cached(tmp_path)
    size = sum(files(tmp_path).values()) // 2
    assert 0 < await cached(tmp_path, size=size) < KEPT / 2 + 64
    assert sum(files(tmp_path).values()) <= size
    assert await cached(tmp_path, size=0) == 0
    assert not files(tmp_path)


@virtual
async def test_instructions_that_exceed_the_size_cost_no_write_at_later_turns(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_cache, "AUTO_BYTES", 100_000)
    written = []
    async with started(tmp_path, size=None) as room:
        for _ in range(2):
            await room.ask(ENTRY, replace(REQUEST, instructions=KEPT))
            await trio.sleep(10)
            written.append(room.disks[1]._written_bytes)
    assert written[1] == written[0] > sum(files(tmp_path).values()) > 0


@virtual
async def test_a_disk_that_has_turned_read_only_still_serves(tmp_path):
    await cached(tmp_path)
    with mock.patch("os.utime", side_effect=OSError(errno.EROFS, "Read-only file system")):
        assert await cached(tmp_path) >= KEPT


def test_a_long_answer_to_a_short_question_gives_its_place_only_to_its_next_turn():
    def unsaved(prompt_len, ids, answers=()):
        return Unsaved(None, WHOLE, Transcript("", prompt_len, pack_ids(list(ids)), answers=answers), None, None)

    story = unsaved(20, PROMPT[:600])
    assert story.is_continued_by(unsaved(700, PROMPT, ((20, 600),)))
    assert not story.is_continued_by(unsaved(20, PROMPT[::-1]))


@virtual
async def test_writes_end_at_the_days_limit(tmp_path):
    async with started(tmp_path, size=100_000) as room:
        for seed in range(5):
            await room.ask(ENTRY, replace(REQUEST, prompt=tuple(Random(seed).randbytes(1000))))
            await trio.sleep(10)
        assert "within a day" in " ".join(room.disks[1].warnings)


@pytest.mark.skipif(os.name != "posix", reason="modes are POSIX's")
@virtual
async def test_only_the_owner_can_read_it(tmp_path):
    await cached(tmp_path)
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")} == {0o700, 0o600}


@virtual
async def test_a_disk_that_is_no_quicker_than_computing_is_left_alone(tmp_path, monkeypatch):
    async def slowly(call, *arguments, **_options):
        await trio.sleep(0.5)
        return call(*arguments)

    monkeypatch.setattr("trio.to_thread.run_sync", slowly)
    async with started(tmp_path, step_ms=1.0) as room:
        await room.ask(ENTRY, REQUEST)
        await trio.sleep(30)
        assert "reading them back" in " ".join(room.disks[1].warnings)
    assert not files(tmp_path)


@pytest.mark.parametrize(("step_ms", "proposed"), [(1.0, False), (2000.0, True)])
@virtual
async def test_a_slow_device_proposes_the_cache(tmp_path, step_ms, proposed):
    async with started(tmp_path, size=0, step_ms=step_ms) as room:
        await room.ask(ENTRY, replace(REQUEST, deadline_s=3600.0))
        await trio.sleep(1)
        assert ("--cache-disk-mb" in " ".join(room.disks[1].warnings)) == proposed
    assert not files(tmp_path)


def test_a_file_that_was_replaced_by_another_sound_one_gives_no_piece(tmp_path):
    def written(ids):
        with disk.SpanWriter(tmp_path) as writer:
            writer.add(ids)
            return writer.finish(disk.Span("", "", LayerRange(0, 1), Transcript("", 1, ids), 0, 1, 1), 0.0)

    one, other = written(b"1111"), written(b"2222")
    assert list(one.pieces()) == list(disk.open_untrusted(one.path).pieces()) == [b"1111"]
    one.path.write_bytes(other.path.read_bytes())
    with pytest.raises(BadFrame, match="was replaced"):
        next(one.pieces())


@pytest.mark.slow
@virtual
async def test_prompts_beside_a_long_answer_all_reach_the_disk(tmp_path):
    requests = [GenerationRequest(tuple(Random(number).randbytes(530)), 1) for number in range(20)]
    async with started(tmp_path) as room, trio.open_nursery() as answering:
        answering.start_soon(room.ask, ENTRY, GenerationRequest((1, 2, 3), 2000))
        for request in requests:
            await room.ask(ENTRY, request)
        assert not files(tmp_path)
        answering.cancel_scope.cancel()
    async with started(tmp_path) as room:
        for request in requests:
            assert (await room.ask(ENTRY, request)).finished.cached_tokens >= 512


@virtual
async def test_erasing_a_model_spares_the_file_that_a_node_is_writing(tmp_path):
    await cached(tmp_path)
    folder = tmp_path / "1"
    span = disk.scan(folder)[0].span
    with disk.SpanWriter(folder) as writer:
        disk.erase_models(folder, [span.digest])
        written = writer.finish(span, 0.0)
    assert disk.own_files(folder) == [written.path]


@virtual
async def test_a_conversation_without_a_place_in_the_queue_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_cache, "_MAX_QUEUED_SAVES", 0)
    async with started(tmp_path) as room:
        await room.ask(ENTRY, REQUEST)
    assert not files(tmp_path)
    assert any("not written to the disk: 1." in warning for warning in room.disks[1].warnings)


@pytest.mark.slow
@pytest.mark.parametrize("prompt_len", [3074, 3100])
@virtual
async def test_a_chat_with_whole_states_is_reused_after_a_restart_although_its_end_is_rewritten(tmp_path, prompt_len):
    first = GenerationRequest(tuple(Random(3).randbytes(prompt_len)), 8, answers=())
    second = replace(first, prompt=(*first.prompt[:-4], *PROMPT[:20]))
    assert await cached(tmp_path, FRONT, BACK, request=first, state_bytes=1000) == 0
    assert await cached(tmp_path, FRONT, BACK, request=second, state_bytes=1000) >= 0.97 * prompt_len


@virtual
async def test_a_prompt_that_was_saved_after_a_failover_is_reused_after_a_restart(tmp_path):
    async with started(tmp_path, WHOLE, WHOLE, recurrent=True) as room, trio.open_nursery() as nursery:
        nursery.start_soon(room.ask, ENTRY, replace(REQUEST, max_tokens=200, pinned=(node_id(2),)))
        while not any(hop.final > len(PROMPT) + 150 for hop in room.nodes[2].service.hops):
            await trio.sleep(0.1)
        room.kill(2)
    assert await cached(tmp_path, recurrent=True) >= KEPT - TURN_BREAKPOINT_TOLERANCE


@pytest.mark.parametrize("is_same_model", [False, True])
@virtual
async def test_only_requests_to_its_own_model_can_postpone_a_save_for_ever(tmp_path, monkeypatch, is_same_model):
    rule = RULES[BackgroundJob.CACHE_SAVE]
    monkeypatch.setitem(RULES, BackgroundJob.CACHE_SAVE, replace(rule, max_wait_s=rule.max_wait_s / 60))
    async with started(tmp_path) as room:
        node = room.nodes[1]
        node.served.background.report("another model", Activity.COMPUTE)
        await room.ask(ENTRY, REQUEST)
        await trio.sleep(2)
        assert not files(tmp_path)
        if is_same_model:
            node.served.background.report(node.service, Activity.COMPUTE)
    assert bool(files(tmp_path)) != is_same_model
