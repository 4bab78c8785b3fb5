"""Layers with a sliding window keep only their window, and every logit is as with the library's full-size cache."""

import random
from contextlib import ExitStack, closing
from unittest import mock

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from meshd.errors import Busy, NeedRows
from meshd.inference.engine import BeginCopy, Export, Exported, MarkCopy, Restore
from meshd.inference.llama_engine import stage as stages
from meshd.inference.llama_engine import stage_plan
from meshd.inference.llama_engine.calibration import calibrate
from meshd.inference.worker.kv.ledger import Account, KvLedger, Use
from meshd.inference.worker.stage import Item
from meshd.inference.worker.state import most_tokens
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.spec import with_session_memory
from meshd.models.sizes.kv_budget import REWIND_TOKENS, kv_bytes_for, tokens_held
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.workers import IDS, Worker
from tests.inference.llama.kv.cells import in_cells
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

WHOLE, SPAN = LayerRange(0, 6), 16
PROMPT, END = 650, 1100


class Model:
    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self.plain = read_manifest(folder).spec
        self.spec = with_session_memory(self.plain, read_facts(folder))

    def stage(self, layers=WHOLE, kv_bytes=32 * MB):
        return self._stack.enter_context(closing(stages.LlamaStage(self.folder, layers, threads=1, kv_bytes=kv_bytes)))

    def full_size(self, layers=WHOLE):
        """As released nodes and GPUs keep their cache."""
        with mock.patch.object(stage_plan, "window_of", return_value=None), in_cells():
            return self.stage(layers)


@pytest.fixture
def model_of(tmp_path):
    def of(architecture, **more):
        source = tiny_gguf(tmp_path / "tiny.gguf", architecture, tied=architecture != "gpt-oss", **more)
        return Model(stored(source, tmp_path / "m"), stack)

    with ExitStack() as stack:
        yield of


def read(stage, state, ids, prompt=PROMPT):
    """The logits of what the session lacks of ``ids``."""
    n = len(ids) - state.have
    return stage.step(state.layers, [Item(state, state.have, n, n, prompt, ids[state.have :])], logits=True)[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "more"),
    [("gemma3", {}), pytest.param("gpt-oss", {}, marks=pytest.mark.soak), ("gemma4", {"shared_kv": 3})],
)
def test_sessions_that_fork_go_back_and_share_batches_in_a_tight_budget(model_of, architecture, more):
    model, dice = model_of(architecture, **more), random.Random(architecture)
    full, budget = model.full_size(), 3 * kv_bytes_for(model.spec, WHOLE, END)
    texts = [IDS[:END], np.concatenate([IDS[:600], IDS[2000 : 1400 + END]])]
    truths = [read(full, full.state(WHOLE), ids) for ids in texts]
    stage = model.stage(kv_bytes=budget)
    assert stage.windows(WHOLE)
    sessions = [(stage.state(WHOLE), text) for text in (0, 1, 0)]
    ledger = KvLedger(budget, pool=stage)
    account = Account(Use.SESSION, pytest.fail)
    for _ in range(40):
        items = []
        for state, text in sessions:
            n = dice.choice((64, 192)) if state.have < PROMPT else dice.choice((1, 1, 4, 4, 40))
            ids = texts[text][state.have : state.have + n]
            emit = len(ids) if state.have < PROMPT else dice.randint(0, len(ids))
            items.append(Item(state, state.have, len(ids), emit, PROMPT, ids))
        ledger.book(account, sum(item.state.bytes_for(item.start + item.n) for item in items))
        ledger.settle()
        for item, (_, text), logits in zip(items, sessions, stage.step(WHOLE, items, logits=True), strict=True):
            np.testing.assert_array_equal(logits, truths[text][item.start + item.n - item.emit : item.start + item.n])
        assert stage.pool_bytes <= 1.05 * budget
        (source, text), at = dice.choice(sessions), dice.randrange(len(sessions))
        back = max(0, source.have - dice.choice((0, 3, 30, 400)))
        back -= back % 64 if back < PROMPT else 0
        if dice.random() < 0.2:
            source.truncate(back)
        elif dice.random() < 0.3:
            sessions[at] = stage.state(WHOLE), dice.randrange(2) if back <= 600 else text
            sessions[at][0].copy_from(source, back)
        del items, item, source


@pytest.mark.slow
def test_a_session_goes_back_to_its_checkpoints_and_learns_where_others_part(model_of):
    stage = model_of("gemma3").stage()
    first, second, third = (stage.state(WHOLE) for _ in range(3))
    truth = read(stage, first, IDS[:END])
    assert [stage.reach(first, end) for end in (END - 200, PROMPT + 40, 448, 128)] == [END - 200, PROMPT, 448, 0]
    second.copy_from(first, 128)
    assert not second.have
    read(stage, second, IDS[:END])
    third.copy_from(second, 128)
    assert third.have == 128
    with pytest.raises(NeedRows):
        stage.step(WHOLE, [Item(first, PROMPT + 40, 1, 1, PROMPT, IDS[:1])], logits=True)
    for state in (first, third):
        start = state.have
        np.testing.assert_array_equal(read(stage, state, IDS[:END]), truth[start:])


@pytest.mark.slow
@pytest.mark.parametrize("layers", [WHOLE, LayerRange(0, 5)])
def test_what_is_announced_is_held_within_the_budget(model_of, layers):
    model = model_of("gemma3")
    budget = kv_bytes_for(model.spec, layers, 2900)
    stage = model.stage(layers, budget)
    tokens = most_tokens(stage.state(layers), budget)
    assert tokens == tokens_held(model.spec, layers, budget) > 1.9 * tokens_held(model.plain, layers, budget)
    short = [stage.state(layers) for _ in range(budget // stage.state(layers).bytes_for(100))]
    for state in short:
        read(stage, state, IDS[:100])
    del short, state
    worker, ids = Worker(stage, budget), np.resize(IDS, tokens)
    for start in range(0, tokens, 256):
        worker.step(layers, start, ids[start : start + 256], prompt=2000)
        assert stage.pool_bytes <= budget


@pytest.mark.slow
def test_a_copy_that_begins_late_takes_over(model_of):
    model, front, back = model_of("gemma3"), LayerRange(0, 3), LayerRange(3, 6)
    primary, first, second = (Worker(model.stage(layers)) for layers in (WHOLE, front, back))
    truth = primary.step(WHOLE, 0, IDS[:END], prompt=PROMPT)
    for half, layers in ((first, front), (second, back)):
        primary.copy_to(half, WHOLE, layers, END)
        ends = [half.restore(layers, end, f"to {end}", prompt=PROMPT) for end in (200, 630, PROMPT + 40)]
        assert ends == [0, 576, PROMPT]
        assert half.restore(layers, END - 9, prompt=PROMPT) == END - 9
    for session, start in (("s", END - 9), ("to 630", 576)):
        rows = first.step(front, start, IDS[start:END], session, PROMPT)
        np.testing.assert_array_equal(second.step(back, start, rows, session, PROMPT), truth[start:])


@pytest.mark.slow
@pytest.mark.parametrize("failover_at", [PROMPT + 9, END - 9])
def test_the_checkpoint_at_the_end_of_the_prompt_survives_a_failover(model_of, failover_at):
    model = model_of("gemma3")
    primary, standby = Worker(model.stage()), Worker(model.stage())
    primary.step(WHOLE, 0, IDS[:failover_at], prompt=PROMPT)
    primary.copy_to(standby, WHOLE, WHOLE, failover_at)
    assert standby.restore(WHOLE, failover_at, prompt=PROMPT) == failover_at
    truth = standby.step(WHOLE, failover_at, IDS[failover_at:END], prompt=PROMPT)
    assert standby.stage.reach(standby.sessions.get("s", WHOLE).state, PROMPT) == PROMPT
    again = standby.step(WHOLE, PROMPT, IDS[PROMPT : failover_at + 1], prompt=PROMPT)
    np.testing.assert_array_equal(again[-1], truth[0])


@pytest.mark.slow
def test_a_standby_that_is_short_of_memory_keeps_the_window_and_asks_for_an_earlier_one_again(model_of):
    model = model_of("gemma3")
    budget = kv_bytes_for(model.spec, WHOLE, END) * 5 // 2
    primary, standby = Worker(model.stage()), Worker(model.stage(kv_bytes=budget), budget)
    for start in range(0, END, 64):
        primary.step(WHOLE, start, IDS[start : start + 64], prompt=PROMPT)
        primary.copy_to(standby, WHOLE, WHOLE, start + 64)
    standby.copies.store.get("s").slide()
    assert standby.copies.store.get("s").nbytes < kv_bytes_for(model.spec, WHOLE, END + 64)
    assert standby.ask(BeginCopy("s", WHOLE, 0, "s", 640)).have == 640 - SPAN + 1  # a next turn without the thinking
    primary.copy_to(standby, WHOLE, WHOLE, 640)
    assert standby.restore(WHOLE, 640, prompt=PROMPT) == 640
    np.testing.assert_array_equal(*(each.step(WHOLE, 640, IDS[:20], prompt=PROMPT) for each in (primary, standby)))


@pytest.mark.slow
def test_a_marks_window_outlasts_tight_budgets_and_a_takeover(model_of):
    model, mark, end = model_of("gemma3"), 512, 2880
    budget = kv_bytes_for(model.spec, WHOLE, end) * 3 // 2
    primary, standby = Worker(model.stage(kv_bytes=budget), budget), Worker(model.stage())
    primary.step(WHOLE, 0, IDS[:mark], prompt=1500)
    primary.sessions.get("s", WHOLE).state.mark()
    truth = primary.step(WHOLE, mark, IDS[mark:end], prompt=1500)
    assert primary.stage.pool_bytes <= budget
    primary.copy_to(standby, WHOLE, WHOLE, end)
    standby.copies.store.mark(MarkCopy("s", WHOLE, (mark,)))
    standby.copies.store.get("s").slide()
    assert standby.restore(WHOLE, end, prompt=1500) == end
    for each in (primary, standby):
        assert each.stage.reach(each.sessions.get("s", WHOLE).state, 1400) == mark
        np.testing.assert_array_equal(each.step(WHOLE, mark, IDS[mark : mark + 64], prompt=1500), truth[:64])


@pytest.mark.slow
def test_a_copy_continues_what_a_session_has(model_of):
    model = model_of("gpt-oss")
    primary, other = Worker(model.stage()), Worker(model.stage())
    truth = primary.step(WHOLE, 0, IDS[:END], prompt=PROMPT)
    other.step(WHOLE, 0, IDS[: END - 12], prompt=PROMPT)
    other.ask(BeginCopy("s", WHOLE, first=END - 12))
    primary.copy_to(other, WHOLE, WHOLE, END)
    assert other.ask(Restore("s", WHOLE, "s", END - 12, END - 8, PROMPT, 0)).have == END - 8
    np.testing.assert_array_equal(other.step(WHOLE, END - 8, IDS[END - 8 : END], prompt=PROMPT), truth[-8:])


@pytest.mark.slow
def test_a_node_that_keeps_all_tokens_exchanges_whole_pieces_and_refuses_others(model_of):
    model, short = model_of("gemma3"), REWIND_TOKENS
    ours, theirs = Worker(model.stage()), Worker(model.full_size())
    assert ours.stage.layout == theirs.stage.layout
    for sender, receiver, session, end in ((theirs, ours, "long", END), (ours, theirs, "short", short)):
        truth = sender.step(WHOLE, 0, IDS[:end], session, 70)
        sender.copy_to(receiver, WHOLE, WHOLE, end, session)
        assert receiver.restore(WHOLE, end - 5, session, session, 70) == end - 5
        np.testing.assert_array_equal(receiver.step(WHOLE, end - 5, IDS[end - 5 : end], session, 70), truth[-5:])
    pieces = (ours.ask(Export("long", WHOLE, WHOLE, at, END, MB), Exported) for at in (0, 70, END - SPAN))
    assert [piece.windowless for piece in pieces] == [False, True, False]
    with pytest.raises(Busy, match="sliding window"):
        ours.copy_to(theirs, WHOLE, WHOLE, END, "long")


def test_a_window_that_the_library_ignores_drops_nothing_and_warns(model_of, monkeypatch):
    """EXAONE 4 has one only with 64 layers."""
    monkeypatch.setattr("tests.models.tiny_gguf._describe", lambda writer, *_: writer.add_sliding_window(SPAN))
    model, front = model_of("exaone4"), LayerRange(0, 3)
    stage = model.stage(front)
    assert any("keep all tokens" in warning for warning in calibrate(stage).warnings)
    rows = (read(each, each.state(front), IDS[:80], 70) for each in (stage, model.full_size(front)))
    np.testing.assert_array_equal(*rows)
