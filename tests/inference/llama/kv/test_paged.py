"""A paged KV cache gives the logits of llama.cpp's own cells, takes only what its sessions hold, and moves nothing."""

import os
from contextlib import closing

import numpy as np
import pytest
from msgspec.structs import replace

pytest.importorskip("llama_cpp")

from meshd.errors import Busy
from meshd.inference.engine import BeginCopy, Export, Exported, Reserve, Restore, StorePiece
from meshd.inference.llama_engine.calibration import calibrate
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.tolerance import PROMPTS
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS
from meshd.inference.worker.kv.ledger import COPIES, Use
from meshd.inference.worker.stage import Item
from meshd.inference.worker.state import most_tokens
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes.kv_budget import kv_bytes_for, tokens_held
from meshd.system import device
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.workers import IDS, Worker, chat
from tests.inference.llama.kv.cells import in_cells
from tests.models.library_ggufs import library_ggufs
from tests.models.real_shapes import write_resized
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

WHOLE = LayerRange(0, 6)


def tiny(tmp_path, architecture="llama"):
    return stored(tiny_gguf(tmp_path / "tiny.gguf", architecture), tmp_path / "m")


def loaded(folder, kv_bytes=32 * MB):
    return closing(LlamaStage(folder, read_manifest(folder).spec.whole, threads=1, kv_bytes=kv_bytes))


def blocks_of(stage):
    return sum(map(len, set(stage.blocks.pools.values())))


def prefilled(stage):
    state = stage.state(stage.layers)
    stage.step(stage.layers, [Item(state, 0, 64, 0, 64, IDS[:64])], logits=True)
    return state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "changed"), [("mpt", {"attention.max_alibi_bias": 8.0}), ("llama4", {}), ("lfm2", {})]
)
def test_unusual_masks_give_the_logits_of_the_cells(tmp_path, architecture, changed):
    """These are ALiBi, Llama 4's chunks of 8,192 positions, and a hybrid."""
    source = library_ggufs(tmp_path, f"^{architecture}$", changed=changed)[architecture][-1]
    folder = stored(source, tmp_path / "m")
    found = []
    with loaded(folder, 256 * MB) as paged, in_cells(), loaded(folder, 256 * MB) as plain:
        assert not paged.memory.segments.pools()
        assert plain.memory.segments.pools()
        for stage in (paged, plain):
            one, other = stage.state(stage.layers), stage.state(stage.layers)
            if architecture == "llama4":
                rows = stage.read_rows(prefilled(stage), stage.layers, 0, 64)
                rows.snapshots = [b""] * len(stage.layers)
                stage.write_rows(one, (replace(rows, start=start) for start in range(0, 8128, 64)), 8128)
            steps = ([(one, 70)], [(other, 3)], [(one, 1), (other, 1)], [(one, 3), (other, 1)])
            items = (
                [Item(state, state.have, n, n, 0, IDS[state.have % 64 :][:n]) for state, n in each] for each in steps
            )
            found.append(np.concatenate([out for each in items for out in stage.step(stage.layers, each, logits=True)]))
    np.testing.assert_array_equal(*found)


def test_a_cache_that_cannot_be_paged_warns(tmp_path):
    with in_cells(), loaded(tiny(tmp_path)) as stage:
        assert any("cannot be paged" in warning for warning in calibrate(stage).warnings)


@pytest.mark.parametrize("architecture", ["llama", "gemma3", "qwen35"])
def test_the_smallest_cache_holds_the_sessions_of_an_admission_check(tmp_path, architecture):
    with loaded(tiny(tmp_path, architecture), 1001) as stage:
        worker = Worker(stage, 1001)
        for number in range(PROMPTS):
            worker.step(WHOLE, 0, IDS[number:][:12], f"probe-{number}", prompt=12)
        assert worker.sessions.ledger.total(Use.SESSION) <= 1001


def test_the_advertised_context_fits_and_unreserved_tokens_beyond_it_are_refused(tmp_path):
    folder = tiny(tmp_path)
    spec = read_manifest(folder).spec
    budget = kv_bytes_for(spec, WHOLE, 700)
    with loaded(folder, budget) as stage:
        tokens = most_tokens(stage.state(WHOLE), budget)
        assert tokens_held(spec, WHOLE, budget) <= tokens < 704
        worker = Worker(stage, budget)
        worker.step(WHOLE, 0, IDS[:tokens], prompt=tokens)
        assert 0.9 * budget < stage.pool_bytes <= budget
        stage.forward(WHOLE, IDS[:BLOCK_TOKENS])
        with pytest.raises(Busy, match="full"):
            stage.forward(WHOLE, IDS[: 2 * BLOCK_TOKENS])
        worker.sessions.drop("s")
        stage.rest()
        assert not blocks_of(stage)


def test_a_session_on_the_first_layers_of_a_last_stage_reaches_the_advertised_context(tmp_path):
    folder, front = tiny(tmp_path), LayerRange(0, 3)
    budget = kv_bytes_for(read_manifest(folder).spec, WHOLE, 700)
    with loaded(folder, budget) as stage:
        tokens = most_tokens(stage.state(WHOLE), budget)
        worker = Worker(stage, budget)
        worker.step(front, 0, IDS[:tokens], prompt=tokens)
        assert worker.sessions.ledger.total(Use.SESSION) <= budget
        assert stage.memory.logs.ram_bytes <= BLOCK_TOKENS * stage.memory.plan.row_bytes
        assert len(worker.sessions.get("s", front).state.boundary(0, tokens)) == tokens


@pytest.mark.slow
def test_a_full_cache_evicts_block_by_block_and_returns_the_memory(tmp_path):
    shape = {"architecture": "qwen3moe", "heads": 16, "kv_heads": 16, "key_width": 128, "value_width": 128}
    source = write_resized("minimax-m2.7", tmp_path / "wide.gguf", 8, rope_width=128, **shape)
    budget = 96 * MB
    with loaded(stored(source, tmp_path / "m"), budget) as stage:
        worker = Worker(stage, budget)
        chat(worker, 0, 192)
        worker.ledger.evict_cached()
        empty_bytes = device.private_bytes(os.getpid())
        context = stage.memory.segments.first.kv.pool.context
        for seed in range(1, 12):
            chat(worker, seed, 192)
            assert stage.pool_bytes <= budget
        assert stage.pool_bytes > 0.9 * budget
        assert stage.memory.segments.first.kv.pool.context is context
        assert chat(worker, 11, 256) == 192

        worker.ledger.cache_limit = budget // 2
        worker.ledger.settle()
        assert 0.4 * budget < stage.pool_bytes <= budget // 2
        assert device.private_bytes(os.getpid()) - empty_bytes < 1.1 * stage.pool_bytes + 8 * MB


@pytest.mark.slow
@pytest.mark.parametrize(("architecture", "share"), [("llama", 0.9), ("gemma3", 0.9), ("qwen35", 0.6)])
def test_a_failover_adopts_the_blocks_of_a_chat_that_fills_most_of_the_memory(tmp_path, architecture, share):
    """A hybrid's standby also holds snapshots, which are large in a tiny model."""
    folder = tiny(tmp_path, architecture)
    end = 1472
    with loaded(folder) as first, loaded(folder) as second:
        budget = next(size for size in range(MB // 8, 32 * MB, MB // 32) if _holds(second, size, end / share))
        primary, standby = Worker(first), Worker(second, budget)
        for start in range(0, end, 64):
            primary.step(WHOLE, start, IDS[start : start + 64], prompt=end)
            primary.copy_to(standby, WHOLE, WHOLE, start + 64)
        pools = set(second.blocks.pools.values())
        allocated = sum(pool.turnover + len(pool) for pool in pools)

        assert standby.restore(WHOLE, end, prompt=end) == end
        assert sum(pool.turnover + len(pool) for pool in pools) == allocated, "a block was copied"
        assert not standby.ledger.total(*COPIES)
        np.testing.assert_array_equal(*(each.step(WHOLE, end, IDS[:3], prompt=end) for each in (primary, standby)))


def _holds(stage, kv_bytes, tokens):
    stage.resize_kv(kv_bytes)
    return most_tokens(stage.state(WHOLE), kv_bytes) >= tokens


def test_a_failover_evicts_no_cached_chat_for_the_memory_that_it_adopts(tmp_path):
    folder = tiny(tmp_path)
    budget = kv_bytes_for(read_manifest(folder).spec, WHOLE, 1024)
    with loaded(folder) as first, loaded(folder, budget) as second:
        primary, standby = Worker(first), Worker(second, budget)
        chat(standby, 1, 448)
        primary.step(WHOLE, 0, IDS[:512], prompt=512)
        primary.copy_to(standby, WHOLE, WHOLE, 512)
        assert standby.restore(WHOLE, 512, prompt=512) == 512
        standby.sessions.drop("s")
        assert chat(standby, 1, 512) == 448


def test_a_failover_that_finds_no_memory_keeps_the_replicated_cache_for_its_retry(tmp_path):
    folder = tiny(tmp_path)
    budget = kv_bytes_for(read_manifest(folder).spec, WHOLE, 512)
    with loaded(folder) as first, loaded(folder, budget) as second:
        primary, standby = Worker(first), Worker(second, budget)
        standby.step(WHOLE, 0, IDS[:192], "other")
        primary.step(WHOLE, 0, IDS[:256])
        primary.copy_to(standby, WHOLE, WHOLE, 256)
        restore = Restore("s", WHOLE, "s", 0, 256, 256, 448)
        with pytest.raises(Busy):
            standby.ask(restore)
        assert standby.ledger.total(Use.COPY)
        standby.sessions.drop("other")
        assert standby.ask(restore).have == 256


def test_a_failover_is_refused_before_its_fetch_while_another_session_has_the_memory(tmp_path):
    folder = tiny(tmp_path)
    budget = kv_bytes_for(read_manifest(folder).spec, WHOLE, 512)
    with loaded(folder, budget) as stage:
        worker, reserve = Worker(stage, budget), Reserve("s", WHOLE, 448).message()
        worker.step(WHOLE, 0, IDS[:192], "other")
        with pytest.raises(Busy):
            worker.copies.answer(reserve, 0.0)
        worker.sessions.drop("other")
        worker.copies.answer(reserve, 0.0)
        with pytest.raises(Busy):
            worker.step(WHOLE, 0, IDS[:192], "later")


def test_a_running_session_is_exported_for_another_without_memory_for_a_copy(tmp_path):
    folder = tiny(tmp_path)
    budget = kv_bytes_for(read_manifest(folder).spec, WHOLE, 512)
    with loaded(folder, budget) as first, loaded(folder) as second:
        full, peer = Worker(first, budget), Worker(second)
        full.step(WHOLE, 0, IDS[:448], prompt=448)
        made = full.ask(Export("fetch", WHOLE, WHOLE, 0, 448, 8 * MB, source="s", running=True), Exported)
        peer.ask(BeginCopy("fetch", WHOLE))
        peer.ask(StorePiece("fetch", WHOLE, 0, made.piece))
        assert peer.restore(WHOLE, 448, source="fetch", prompt=448) == 448
        np.testing.assert_array_equal(*(each.step(WHOLE, 448, IDS[:3], prompt=448) for each in (full, peer)))
