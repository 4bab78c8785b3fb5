"""Recurrent layers take wrong guesses back by their deferred updates. No row is computed twice, and no bit changes."""

import itertools
from contextlib import closing

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.calibration import calibrate
from meshd.inference.llama_engine.graph import recorder
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.kv.checkpoints import DECODE_CHECKPOINT_SPACING
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.exactness import copy_of, enlarge
from tests.models.library_ggufs import library_ggufs
from tests.models.real_shapes import write_narrow
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

PROMPT, END = 20, 60
TEXTS = np.random.default_rng(5).integers(3, 99, (3, END + 20))


def loaded(folder, kernels="auto", threads=1, cuts=()):
    chosen = choose_kernels(kernels, "").kernels
    whole = read_manifest(folder).spec.whole
    return closing(LlamaStage(folder, whole, threads=threads, kv_bytes=256 * MB, kernels=chosen, cuts=cuts))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    place = tmp_path_factory.mktemp("updates")
    return stored(tiny_gguf(place / "tiny.gguf", "qwen35"), place / "m")


@pytest.fixture(scope="module", params=["glm-5.3-flash", "qwen3.8-flash-next", "kimi-k3.1"])
def own_caches(request, tmp_path_factory):
    """A model whose llama.cpp context holds one session. Its responses reach sparse attention."""
    place = tmp_path_factory.mktemp("updates")
    return stored(write_narrow(request.param, place / "narrow.gguf", 8, top_k=32), place / "m")


@pytest.fixture
def stage(folder):
    with loaded(folder) as made:
        yield made


def plain(stage, text):
    """A session that has ``text`` without any guess, and its logits."""
    state = stage.state(stage.layers)
    return state, stage.step(stage.layers, [Item(state, 0, len(text), len(text), PROMPT, text)], logits=True)[0]


class Answer:
    """A session whose steps carry guesses, on ``parts`` of a stage. Its text is right before ``wrong_from``."""

    def __init__(self, stage, text, parts):
        self.truth = plain(stage, text)[1]
        self.text = text
        self.states = {part: stage.state(part) for part in parts}
        self.sent = self.wrong_from = 0
        self.final = PROMPT

    def next_rows(self, random):
        if not self.sent:
            self.wrong_from = PROMPT + random.integers(6)
            return self.text[:PROMPT]
        reply_has_come = random.random() < 0.6 or self.sent - self.final > 6
        if reply_has_come:
            self.final = min(self.final + random.integers(1, 4), self.sent + 1, self.wrong_from + 1)
        if self.final > self.wrong_from:
            self.sent = self.wrong_from
            self.wrong_from += 1 + random.integers(6)
        positions = np.arange(self.sent, self.sent + random.choice([1, 1, 2, 4]))
        return self.text[positions] + (positions >= self.wrong_from)

    def check(self, logits):
        right = max(0, min(len(logits), self.wrong_from - self.sent))
        np.testing.assert_array_equal(logits[:right], self.truth[self.sent :][:right])
        self.sent += len(logits)


def assert_guesses_change_nothing(stage, cut):
    """Three answers take turns and share passes, with windows and steps in flight. One is split at ``cut``."""
    calibrate(stage)
    whole, random = stage.layers, np.random.default_rng(1)
    halves = [LayerRange(0, cut), LayerRange(cut, whole.end)] if cut else [whole]
    answers = [Answer(stage, text, parts) for text, parts in zip(TEXTS, ([whole], [whole], halves), strict=True)]
    pool = stage.memory.segments.first.kv.pool
    for turn in itertools.count():
        running = [each for each in answers if each.final < END]
        if not running:
            return
        rows = {each: each.next_rows(random) for each in random.permutation(running) if random.random() < 0.8}
        for part in dict.fromkeys((whole, *halves)):
            here = [each for each in rows if part in each.states]
            sizes = [len(rows[each]) for each in here]
            items = [
                Item(each.states[part], each.sent, n, n, PROMPT, rows[each], final=each.final)
                for each, n in zip(here, sizes, strict=True)
            ]
            rows |= zip(here, stage.step(part, items, logits=True), strict=True)  # NeedRows: it has gone back too far
        for each, logits in rows.items():
            each.check(logits)
        if turn == 10:
            enlarge(pool)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "kernels", "threads"),
    [("qwen35", "auto", 1), ("qwen35moe", "library", 1), ("qwen3next", "auto", 2)],
)
def test_wrong_guesses_change_no_bit_and_no_row_is_computed_again(
    tmp_path, monkeypatch, architecture, kernels, threads
):
    monkeypatch.delattr(LlamaStage, "_redo")
    with loaded(stored(tiny_gguf(tmp_path / "tiny.gguf", architecture), tmp_path / "m"), kernels, threads) as stage:
        assert_guesses_change_nothing(stage, cut=2)


@pytest.mark.slow
@pytest.mark.parametrize(("kernels", "cuts"), [("auto", ()), ("auto", [4]), ("library", [4])])
def test_models_with_a_context_for_each_session_recompute_no_row_either(own_caches, monkeypatch, kernels, cuts):
    monkeypatch.delattr(LlamaStage, "_redo")
    with loaded(own_caches, kernels, cuts=cuts) as stage:
        assert_guesses_change_nothing(stage, cut=4)


@pytest.mark.slow
def test_a_session_of_such_a_model_can_be_cached_and_copied_at_any_draft_token(own_caches):
    with loaded(own_caches, cuts=[4]) as stage:
        assert_copies_have_the_guesses(stage)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [0, 150, 600])
def test_a_withdrawn_pass_leaves_the_segments_of_such_a_model_in_step(own_caches, nodes):
    with loaded(own_caches, cuts=[4]) as stage:
        assert_withdrawal_changes_nothing(stage, nodes)


@pytest.mark.slow
def test_a_chat_of_such_a_model_is_parked_with_its_deferred_updates(own_caches):
    with loaded(own_caches) as stage:
        _, truth = plain(stage, TEXTS[0])
        chats = [plain(stage, TEXTS[0, :PROMPT])[0] for _ in range(2)]
        for chat in chats:
            window(stage, chat, PROMPT)
            window(stage, chat, PROMPT + 2)
            chat.retire()
        plain(stage, TEXTS[1])
        assert stage.memory.segments.first.kv.pool.parked_as(chats[0].sequence)
        np.testing.assert_array_equal(window(stage, chats[0], PROMPT + 6), truth[PROMPT + 6 :][:4])
        chats[0].truncate(PROMPT + 1)
        assert chats[0].have == PROMPT
        np.testing.assert_array_equal(window(stage, chats[0], PROMPT), truth[PROMPT:][:4])


@pytest.mark.soak
@pytest.mark.parametrize("name", ["nemotron_h", "granitehybrid", "jamba", "falcon-h1", "lfm2", "kimi-linear"])
def test_other_kinds_of_recurrent_layers_defer_their_updates_too(tmp_path, monkeypatch, name):
    monkeypatch.delattr(LlamaStage, "_redo")
    with loaded(stored(library_ggufs(tmp_path, f"^{name}$", layers=4)[name][-1], tmp_path / "m")) as stage:
        assert_guesses_change_nothing(stage, cut=stage.plan.pieces[-1].start)
        if stage.layout:
            assert_copies_have_the_guesses(stage)


@pytest.mark.slow
def test_unknown_recurrent_operators_cause_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.inference.llama_engine.kv.deferring.state_writes", lambda _graph: None)
    with loaded(stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen35"), tmp_path / "m")) as stage:
        assert "speculative decoding is slower" in str(calibrate(stage).warnings)


def window(stage, state, start, n=4, **how):
    """A step with the token at ``start``, and right guesses behind it."""
    item = Item(state, start, n, n, PROMPT, TEXTS[0, start : start + n], **{"final": start + 1, **how})
    return stage.step(stage.layers, [item], logits=True)[0]


def test_a_session_can_be_cached_and_copied_at_any_of_its_guesses(stage):
    assert_copies_have_the_guesses(stage)


def assert_copies_have_the_guesses(stage):
    _, truth = plain(stage, TEXTS[0])
    state, _ = plain(stage, TEXTS[0, :30])
    stage.memory.sequences.tidy()
    before_bytes = stage.pool_bytes
    window(stage, state, 30)
    assert stage.pool_bytes > before_bytes
    for end in (34, 32, 30):
        assert stage.reach(state, end) == end
        straight, _ = plain(stage, TEXTS[0, :end])
        assert list(map(bytes, stage.snapshots(state, end))) == list(map(bytes, stage.snapshots(straight, end)))
        twin = stage.state(stage.layers)
        twin.copy_from(state, end)
        for each in (copy_of(stage, twin), twin):
            np.testing.assert_array_equal(window(stage, each, end), truth[end : end + 4])
    np.testing.assert_array_equal(window(stage, state, 30), truth[30:34])  # as a failover sends it again


@pytest.mark.parametrize("nodes", [0, 40, 150])
def test_guesses_that_are_withdrawn_in_their_pass_leave_all_layers_in_step(stage, nodes):
    assert_withdrawal_changes_nothing(stage, nodes)


def assert_withdrawal_changes_nothing(stage, nodes):
    """The pass applies two updates, and moves the state away from a checkpoint."""
    _, truth = plain(stage, TEXTS[0])
    state, _ = plain(stage, TEXTS[0, :PROMPT])
    window(stage, state, PROMPT)
    twin = stage.state(stage.layers)
    twin.copy_from(state, state.have)
    asked = itertools.count()
    with pytest.raises(EngineFailed):
        window(stage, state, PROMPT + 4, final=PROMPT + 3, unwanted=lambda: next(asked) >= nodes)
    assert state.have == PROMPT + 4
    np.testing.assert_array_equal(window(stage, state, PROMPT + 3), truth[PROMPT + 3 :][:4])
    np.testing.assert_array_equal(window(stage, twin, PROMPT + 1), truth[PROMPT + 1 :][:4])


def test_a_state_that_moves_to_another_cell_needs_no_new_graph(stage, monkeypatch):
    _, truth = plain(stage, TEXTS[0])
    state, _ = plain(stage, TEXTS[0, :PROMPT])
    window(stage, state, PROMPT)
    monkeypatch.setattr(recorder, "RecordedGraph", None)
    for start in range(PROMPT + 2, END, 2):
        np.testing.assert_array_equal(window(stage, state, start), truth[start : start + 4])
    assert [each.position for each in state.checkpoints] == list(range(PROMPT, END, DECODE_CHECKPOINT_SPACING))
