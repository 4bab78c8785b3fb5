"""Where llama.cpp owns the cells, cached chats are parked outside them, and no session notices."""

import errno
from contextlib import closing
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from meshd.errors import Busy
from meshd.inference.llama_engine.kv.parking_pool import chats_to_park
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.prefix import prompt_prefix
from meshd.inference.worker.kv import spill_file
from meshd.inference.worker.kv.ledger import COPIES
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.system import device
from meshd.vocabulary import MB
from tests.chain.replication.workers import IDS, Worker, chat
from tests.inference.llama.kv.cells import in_cells
from tests.models.chat_families import write_family
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

OTHER_SWAPPING = ("deepseek-v4.1-flash", "glm-5.3-flash", "qwen3.8-flash-next", "kimi-k3.1")
SWAPPING = ["deepseek-v4-flash", *(pytest.param(name, marks=pytest.mark.soak) for name in OTHER_SWAPPING)]


@pytest.fixture(scope="module")
def folder(request, tmp_path_factory):
    family, home = getattr(request, "param", "llama"), tmp_path_factory.mktemp("model")
    is_tiny = family in ("llama", "gemma2", "qwen35")
    source = tiny_gguf(home / "tiny.gguf", family) if is_tiny else write_family(family, home, short=True)
    return stored(source, home / "m")


def loaded(folder, tokens=20_000):
    spec = read_manifest(folder).spec
    with in_cells():
        stage = LlamaStage(folder, spec.whole, threads=1, kv_bytes=kv_bytes_for(spec, spec.whole, tokens))
    return closing(stage)


def worker_of(stage):
    return Worker(stage, stage.memory.kv_bytes)


def pool_of(stage):
    return stage.memory.segments.first.kv.pool


def run_short_of_ram(monkeypatch):
    monkeypatch.setattr(device, "memory", lambda: device.Memory(0, 4000 * MB))


@pytest.mark.parametrize(
    ("lengths", "running", "new", "parked"),
    [
        ([800, 800, 800], 800, 70, [1, 2]),
        ([50, 60, 9000], 70, 1, [1]),
        ([5000, 4000, 9000], 0, 70, [1, 2]),
        ([10], 9000, 1, []),
        ([800, 9000], 0, 800, [0]),
    ],
)
def test_a_chat_stays_while_moving_it_would_cost_more_than_it_saves(lengths, running, new, parked):
    assert chats_to_park(dict(enumerate(lengths)), running, new) == parked


def test_a_new_prompt_is_not_computed_beside_an_equally_long_chat(folder):
    with loaded(folder) as stage:
        worker = worker_of(stage)
        for seed in range(3):
            chat(worker, seed, 512)
            assert pool_of(stage).used < 2 * 512


def test_two_chats_that_take_turns_both_stay_in_the_cells(folder):
    with loaded(folder) as stage:
        worker = worker_of(stage)
        for seed in range(2):
            chat(worker, seed, 512)
        for tokens in (576, 640):
            for seed in range(2):
                assert chat(worker, seed, tokens) == tokens - 64
                assert not pool_of(stage).parked_bytes


@pytest.mark.slow
@pytest.mark.parametrize("has_ram", [True, False])
@pytest.mark.parametrize("folder", ["llama", "gemma2", "qwen35", "glm-5.2", *SWAPPING], indirect=True)
def test_chats_that_take_turns_get_the_logits_of_a_fresh_session(folder, monkeypatch, has_ram):
    """Two turns are open at a time, and two of the chats begin alike."""
    dice = Random(5)
    texts = [np.random.default_rng(number).integers(3, 90, 640) for number in range(4)]
    texts[1][:64] = texts[0][:64]
    lengths = [64] * len(texts)
    if not has_ram:
        run_short_of_ram(monkeypatch)
    with loaded(folder, 4000) as stage, loaded(folder) as fresh:
        worker, layers = worker_of(stage), stage.layers
        items = (Item(fresh.state(layers), 0, len(ids), len(ids), len(ids), ids) for ids in texts)
        truths = [fresh.step(layers, [item], logits=True)[0] for item in items]
        reused = most_parked = 0
        for _ in range(7):
            turns = []
            for number in dice.sample(range(len(texts)), 2):
                end = lengths[number] = lengths[number] + 64
                prompt = prompt_prefix((), texts[number][:end].astype("<i4").tobytes(), 64)
                have, _ = worker.sessions.begin(str(number), layers, prompt, most=end - 64, tokens=end, now=0.0)
                turns.append((number, have, end))
            for number, have, end in turns:
                logits = worker.step(layers, have, texts[number][have:end], str(number), prompt=end)
                np.testing.assert_array_equal(logits, truths[number][have:end])
                reused += have
            for number, _, _ in turns:
                worker.sessions.drop(str(number))
            most_parked = max(most_parked, pool_of(stage).parked_bytes)
        assert most_parked
        assert reused >= 8 * 128
        while worker.ledger.evict_cached():
            pass
        stage.rest()
        assert (pool_of(stage).parked_bytes, pool_of(stage).live) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["llama", "glm-5.2", "deepseek-v4-flash"], indirect=True)
def test_a_full_cache_neither_enlarges_the_pool_nor_exceeds_the_budget(folder, monkeypatch):
    unusable = SimpleNamespace(TemporaryFile=lambda **_: pytest.fail("the disk was written"))
    monkeypatch.setattr(spill_file, "tempfile", unusable)
    with loaded(folder, 4000) as stage:
        worker, budget = worker_of(stage), stage.memory.kv_bytes
        cells = pool_of(stage).cells
        for seed in range(36):
            chat(worker, seed, 128)
            assert stage.pool_bytes <= 1.02 * budget
        assert pool_of(stage).cells == cells
        assert chat(worker, 33, 192) == 128


@pytest.mark.slow
@pytest.mark.parametrize("chats", [2, 3, 6])
def test_chats_that_fit_together_stay_cached(folder, chats):
    with loaded(folder, 4000) as stage:
        worker = worker_of(stage)
        last = int(0.85 * 4000 / chats) // 64 * 64
        for tokens in range(last - 192, last + 1, 64):
            reused = [chat(worker, seed, tokens) for seed in range(chats)]
            assert reused == [0 if tokens == last - 192 else tokens - 64] * chats
            assert stage.pool_bytes <= 1.02 * stage.memory.kv_bytes


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["qwen35", *SWAPPING], indirect=True)
def test_a_parked_chat_is_trimmed_to_any_checkpoint_without_being_loaded(folder):
    """The checkpoint at the end of the prompt lies within a row of a compressed cache."""
    prompt = 141
    with loaded(folder) as stage:

        def step(state, end):
            rows = IDS[state.have : end]
            return stage.step(stage.layers, [Item(state, state.have, len(rows), 1, prompt, rows)], logits=True)[0]

        first, latest, running = (stage.state(stage.layers) for _ in range(3))
        step(first, prompt)
        truth = step(first, prompt + 1)
        for state, end in ((first, 330), (latest, 330), (running, 70)):
            step(state, end)
            state.retire()
        parked_bytes = pool_of(stage).parked_bytes
        first.truncate(prompt)
        assert first.have == prompt
        assert pool_of(stage).parked_bytes < parked_bytes
        first.reserve(prompt + 1)
        np.testing.assert_array_equal(step(first, prompt + 1), truth)


def test_a_parked_chat_is_exported_without_being_loaded(folder):
    with loaded(folder) as stage:
        worker = worker_of(stage)
        chat(worker, 0, 128)
        state = worker.sessions.prefixes._entries[0].state
        truth = stage.read_rows(state, stage.layers, 10, 100).planes
        for seed in (1, 2):
            chat(worker, seed, 128)
        parked_bytes = pool_of(stage).parked_bytes
        assert stage.read_rows(state, stage.layers, 10, 100).planes == truth
        assert pool_of(stage).parked_bytes == parked_bytes > 0


@pytest.mark.slow
@pytest.mark.parametrize("has_ram", [True, False])
def test_a_failover_resumes_a_chat_that_fills_most_of_the_memory(folder, monkeypatch, has_ram):
    end = 2752
    with loaded(folder) as first, loaded(folder, 3008) as second:
        primary, standby, layers = Worker(first), worker_of(second), first.layers
        for start in range(0, end, 64):
            primary.step(layers, start, IDS[start : start + 64], prompt=end)
            primary.copy_to(standby, layers, layers, start + 64)
        assert standby.restore(layers, end, prompt=end) == end
        assert not standby.ledger.total(*COPIES)
        if not has_ram:
            run_short_of_ram(monkeypatch)
            blocks = second.blocks.pools[0]
            second.after_resize = lambda _: len(blocks) <= 1 or pytest.fail("the chat is in memory twice")
        np.testing.assert_array_equal(*(each.step(layers, end, IDS[:3], prompt=end) for each in (primary, standby)))
        assert not pool_of(second).parked_bytes


def test_a_parked_chat_survives_a_lack_of_both_ram_and_disk(folder, monkeypatch):
    def full(**_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with loaded(folder) as stage:
        worker = worker_of(stage)
        for seed in range(3):
            chat(worker, seed, 128)
        with monkeypatch.context() as scarce:
            run_short_of_ram(scarce)
            scarce.setattr(spill_file.tempfile, "TemporaryFile", full)
            with pytest.raises(Busy, match="No space left"):
                chat(worker, 0, 192)
        worker.sessions.drop("chat")
        assert chat(worker, 0, 192) == 128
