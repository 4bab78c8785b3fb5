"""The pool of llama.cpp's KV cells is compacted and resized within its budget, and no session notices."""

import errno
import itertools
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from meshd.errors import Busy, NeedRows
from meshd.inference.llama_engine.kv import cell_pool, memory, plain
from meshd.inference.worker.kv import spill_file
from meshd.inference.worker.stage import Item
from meshd.inference.worker.state import most_tokens
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes import kv_budget
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.system import device
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.chain import PROMPT, Chain
from tests.inference.llama.kv.cells import in_cells
from tests.models.tiny_gguf import TOKENS, stored, tiny_gguf

pytestmark = pytest.mark.gguf

IDS = np.random.default_rng(7).integers(3, len(TOKENS), 700).tolist()


@pytest.fixture
def cells():
    with in_cells():
        yield


def model(folder: Path, architecture="llama") -> Path:
    return stored(tiny_gguf(folder / "tiny.gguf", architecture), folder / "m")


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["llama", "gemma2", "qwen35"])
@pytest.mark.usefixtures("cells")
def test_sessions_go_on_unchanged_while_their_cells_are_moved(tmp_path, monkeypatch, architecture):
    """Plain, with a sliding window, and with recurrent layers. Sessions interleave, and some share a prefix."""
    monkeypatch.setattr(cell_pool, "_MOVE_BATCH_BYTES", 1)
    has_ram = itertools.cycle([True, False])
    monkeypatch.setattr(cell_pool, "fits_in_ram", lambda _size: next(has_ram))
    folder, numbers = model(tmp_path, architecture), np.random.default_rng(1)
    calm, moved = Chain(folder, 6), Chain(folder, 6)
    pairs = [(calm.states(), moved.states()) for _ in range(4)]
    cells = moved.stages[0]._segments.first.kv.pool
    for pair in pairs[:2]:
        for chain, states in zip((calm, moved), pair, strict=True):
            chain.step((states, IDS[:PROMPT]))
    for pair, tokens in zip(pairs[2:], (64, PROMPT) if calm.stages[0].packs else (PROMPT, PROMPT), strict=True):
        for (state,), (source,) in zip(pair, pairs[0], strict=True):
            state.copy_from(source, tokens)
    for step in range(45):
        ids = numbers.integers(3, len(TOKENS), (4, 1)).tolist()
        truth = calm.step(*((pair[0], token) for pair, token in zip(pairs, ids, strict=True)))
        got = moved.step(*((pair[1], token) for pair, token in zip(pairs, ids, strict=True)))
        np.testing.assert_array_equal(got, truth)
        moved.step((moved.states(), IDS[:9]))  # leaves a gap
        if step % 15 == 7:
            cells.make_space(1)
        if step % 15 == 14:
            cells._resize(1024 + 256 * (step // 15))
    calm.close()
    moved.close()


@pytest.mark.usefixtures("cells")
def test_one_session_fills_the_budget_and_there_is_never_a_second_pool(tmp_path, monkeypatch):
    folder, open_cells = model(tmp_path), []

    class Counted(plain.Context):
        def __init__(self, *args, **options):
            assert not open_cells
            super().__init__(*args, **options)
            open_cells.append(self.cells)

        def close(self):
            open_cells.pop()
            super().close()

    monkeypatch.setattr(plain, "Context", Counted)
    budget = kv_bytes_for(read_manifest(folder).spec, LayerRange(0, 6), len(IDS))
    chain = Chain(folder, 6, kv_bytes=budget)
    (stage,), states = chain.stages, chain.states()
    assert len(IDS) <= most_tokens(states[0], budget) < 1.01 * len(IDS)
    for start in range(0, len(IDS), PROMPT):
        chain.step((states, IDS[start : start + PROMPT]))
        chain.step((chain.states(), IDS[:60]))
    assert budget * 0.9 < stage.pool_bytes <= budget
    del states
    stage.shrink()
    assert stage.pool_bytes < budget / 2
    chain.close()


@pytest.mark.usefixtures("cells")
def test_a_pool_that_has_filled_the_budget_gives_way_to_the_log_of_a_front_part(tmp_path):
    folder, front, ids = model(tmp_path), LayerRange(0, 1), np.array(IDS * 3)
    budget = kv_bytes_for(read_manifest(folder).spec, LayerRange(0, 6), 2000)
    (stage,) = Chain(folder, 6, kv_bytes=budget).stages
    stage.expect(stage.layers, 2000)
    assert stage.pool_bytes > 0.99 * budget
    state = stage.state(front)
    log_row_bytes = stage.memory.plan.row_bytes
    longest = max(n for n in range(2000) if stage.memory.charge_for(n) + n * log_row_bytes <= budget)
    state.reserve(longest)
    for start in range(0, longest, 64):
        rows = ids[start : min(start + 64, longest)]
        stage.step(front, [Item(state, start, len(rows), len(rows), longest, rows)], logits=False)
        if 0 < start < 1500:
            assert stage._segments.first.kv.pool.cells * stage.memory.cost.lasting_bytes + state.log_bytes <= budget
    del state
    stage.forward(stage.layers, ids[:1])
    stage.expect(stage.layers, 2000)
    assert stage.pool_bytes > 0.99 * budget
    stage.close()


@pytest.mark.usefixtures("cells")
def test_on_a_full_disk_the_pool_grows_in_memory_and_loses_no_session(tmp_path, monkeypatch):
    chain = Chain(model(tmp_path), 6, kv_bytes=8 * MB)
    first, second = chain.states(), chain.states()
    chain.step((first, IDS[:PROMPT]), (second, IDS[:PROMPT]))
    (truth,) = chain.step((first, IDS[:2]))

    def full(**_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(spill_file.tempfile, "TemporaryFile", full)
    with monkeypatch.context() as scarce:
        scarce.setattr(device, "memory", lambda: device.Memory(0, MB))
        with pytest.raises(Busy, match=r"memory is too short.*No space left"):
            chain.stages[0].expect(LayerRange(0, 6), 3000)
    chain.stages[0].expect(LayerRange(0, 6), 3000)
    assert chain.stages[0]._segments.first.kv.pool.cells > 3000
    np.testing.assert_array_equal(chain.step((second, IDS[:2]))[0], truth)
    chain.close()


@pytest.mark.slow
def test_a_full_log_leaves_the_budget_to_the_context_and_its_dropped_rows_can_be_recomputed(tmp_path, monkeypatch):
    folder = model(tmp_path)
    spec = read_manifest(folder).spec
    limit = 128 * 4 * spec.hidden_size
    for module in (kv_budget, memory):
        monkeypatch.setattr(module, "MAX_LOG_BYTES", limit)
    front = LayerRange(0, 1)
    budget = kv_bytes_for(spec, front, 640)
    assert budget < kv_bytes_for(spec, front, 640, bounded_log=False)
    (stage,) = Chain(folder, 1, kv_bytes=budget).stages
    state = stage.state(front)
    assert most_tokens(state, budget) == 640

    def prefill():
        items = (Item(state, at, 64, 64, 640, np.array(IDS[at : at + 64]), replay_from=at) for at in range(0, 640, 64))
        return np.concatenate([stage.step(front, [item], logits=False)[0].copy() for item in items])

    sent = prefill()
    with pytest.raises(NeedRows):
        stage.boundary(state, 0, 64)
    prefill()
    assert np.array_equal(stage.boundary(state, 0, 640), sent)
    assert stage.memory.logs.ram_bytes <= limit
    stage.close()


@pytest.fixture
def short_log(tmp_path, monkeypatch):
    """A first stage whose boundary log has RAM for 128 rows."""
    folder = model(tmp_path)
    monkeypatch.setattr(memory, "MAX_LOG_BYTES", 128 * 4 * read_manifest(folder).spec.hidden_size)
    (stage,) = Chain(folder, 1).stages
    yield stage
    stage.close()


def test_an_idle_stage_deletes_the_log_file_of_finished_sessions(short_log):
    short_log.forward(short_log.layers, np.array(IDS[:256]))
    file = short_log.memory.logs.file._file
    short_log.memory.logs.file.flush(0, None)
    short_log.rest()
    assert file.closed


def test_the_rows_at_the_end_of_a_prompt_are_kept_until_the_next_turn(short_log):
    state = short_log.state(short_log.layers)

    def run(start, end, prompt_len):
        for at in range(start, end, 64):
            item = Item(state, at, 64, 64, prompt_len, np.array(IDS[:64]), replay_from=at)
            short_log.step(state.layers, [item], logits=False)

    run(0, 512, 300)
    assert len(short_log.boundary(state, 128, 300)) == 172
    run(512, 640, 640)
    with pytest.raises(NeedRows):
        short_log.boundary(state, 128, 129)
