"""A recurrent state goes back to its checkpoints, and the prefix cache begins there, without changing a bit."""

from contextlib import closing
from itertools import pairwise

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from meshd.inference.llama_engine.kv.checkpoints import (
    DECODE_CHECKPOINT_SPACING,
    MAX_CHECKPOINTS,
    Sequences,
    StateCheckpoint,
    checkpoint_for,
)
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.prefix import Prefix
from meshd.inference.schedule import Schedule
from meshd.inference.worker.kv.ledger import KvLedger
from meshd.inference.worker.kv.sessions import Sessions
from meshd.inference.worker.stage import Item
from meshd.models.sizes.kv_budget import RECURRENT_SESSIONS
from meshd.vocabulary import MB, LayerRange
from tests.models.real_shapes import write_narrow
from tests.models.tiny_gguf import TOKENS, stored, tiny_gguf

pytestmark = pytest.mark.gguf

ALL = LayerRange(0, 6)
IDS = np.random.default_rng(5).integers(3, len(TOKENS), 900)


@pytest.fixture
def own_graphs():
    """False: the library computes, as on a GPU. The layers are then two segments."""
    return True


@pytest.fixture(params=["qwen35", "qwen3next"])
def stage(request, tmp_path, monkeypatch, own_graphs):
    monkeypatch.setattr("meshd.inference.llama_engine.stage.supports", lambda _feature: own_graphs)
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", request.param), tmp_path / "m")
    with closing(LlamaStage(folder, ALL, threads=1, kv_bytes=32 * MB, cuts=(2,))) as made:
        yield made


def compute(stage, state, ids, schedule):
    """Take a state to the end of ``ids``, turn by turn. Returns the last logits."""
    for end in [*(end for _, end in schedule.answers if end > state.have), len(ids)]:
        start = state.have
        item = Item(state, start, end - start, 1, schedule.turn_prompt_len(start), ids[start:end], schedule.prompt_len)
        (logits,) = stage.step(ALL, [item], logits=True)
    return logits


def chat(stage, sessions, ids, schedule):
    """One request that ends with ``ids``. It must equal one without a cache. Returns the positions that it reused."""
    whole = Prefix(("facts",), ids.astype("<i4").tobytes(), schedule, 64)
    have, _ = sessions.begin("s", ALL, whole.computed(schedule.prompt_len), most=len(ids), tokens=len(ids), now=0.0)
    state = sessions.open("s", ALL, start=have, n=len(ids) - have, reserve_tokens=0, now=0.0).state
    np.testing.assert_array_equal(compute(stage, state, ids, schedule), compute(stage, stage.state(ALL), ids, schedule))
    sessions.drop("s", {ALL: whole})
    return have


@pytest.mark.slow
def test_later_turns_begin_where_they_part_from_the_history(stage):
    sessions = Sessions(KvLedger(32 * MB), new=stage.state)
    assert chat(stage, sessions, IDS[:160], Schedule(150)) == 0
    second = Schedule(200, ((150, 160),))
    assert chat(stage, sessions, IDS[:210], second) == 160
    assert chat(stage, sessions, np.r_[IDS[:200], IDS[:5]], second) == 200  # another answer to the same question
    without_thinking = np.r_[IDS[:198], IDS[500:530]]
    assert chat(stage, sessions, without_thinking, Schedule(225, ((150, 160), (198, 205)))) == 192
    assert chat(stage, sessions, np.r_[IDS[:100], IDS[600:640]], Schedule(135)) == 64


@pytest.mark.parametrize("own_graphs", [True, False])
def test_checkpoints_outlast_other_sessions_compaction_and_a_new_pool(stage):
    """A paged cache is neither resized nor compacted, but its context is replaced for a larger pass."""
    in_blocks = (lambda pool: pool.renew(1024), lambda pool: pool.renew(1))
    in_cells = (lambda pool: pool._resize(1024), lambda pool: pool.make_space(1))
    state, schedule = stage.state(ALL), Schedule(200)
    truth = compute(stage, state, IDS[:204], schedule)
    others = [stage.state(ALL) for _ in range(3)]
    for at in range(62, 67):
        start = 0 if at == 62 else at - 1
        stage.step(ALL, [Item(other, start, at - start, 1, 62, IDS[start:at]) for other in others], logits=True)
    for position, disturb in zip((203, 130), in_cells if stage.memory.segments.pools() else in_blocks, strict=True):
        others.pop().truncate(64)
        for segment in stage._segments:
            disturb(segment.kv.pool)
        state.truncate(position)
        assert state.have == {203: 200, 130: 128}[position]
        np.testing.assert_array_equal(compute(stage, state, IDS[:204], schedule), truth)


def test_a_history_that_differs_near_the_end_of_an_answer_goes_back_little(stage):
    state = stage.state(ALL)
    for end in range(70, 125):
        compute(stage, state, IDS[:end], Schedule(70))
    state.truncate(120)
    assert state.have == 118


@pytest.mark.slow
def test_a_mark_takes_the_places_of_cached_conversations(stage):
    sessions = Sessions(KvLedger(32 * MB), new=stage.state)
    for first in range(stage.plan.sessions):
        chat(stage, sessions, IDS[first : first + 4], Schedule(4))
    state, marks = stage.state(ALL), [64, 128, 192, 256]
    for mark in marks:
        compute(stage, state, IDS[:mark], Schedule(450))
        state.mark(sessions.ledger.evict_cached)
    compute(stage, state, IDS[:452], Schedule(450))
    assert [state.reach(mark) for mark in marks] == marks
    assert sessions.prefixes


def fill_with_conversations(stage):
    """Ended ones, as the prefix cache keeps them, until they and their checkpoints have all places."""
    states = [stage.state(ALL) for _ in range(10)]
    for state in states:
        for end in (2, 3):
            compute(stage, state, IDS[:end], Schedule(2))
    assert not stage.memory.sequences._free
    return states


@pytest.mark.slow
@pytest.mark.parametrize("own_graphs", [True, False])
def test_an_answer_has_checkpoints_although_ended_conversations_have_taken_all_places(stage):
    _ended, state = fill_with_conversations(stage), stage.state(ALL)
    compute(stage, state, IDS[:10], Schedule(10))
    for at in range(10, 50, 2):  # the second row is a wrong guess
        for start, ids in ((at, IDS[at : at + 2]), (at + 2, IDS[500:501]), (at + 3, IDS[501:502])):
            stage.step(ALL, [Item(state, start, len(ids), 1, 10, ids, final=at + 2)], logits=True)
    for end in range(51, 90):
        state.truncate(end - 1)
        compute(stage, state, IDS[:end], Schedule(10))
    state.truncate(88)
    assert state.have > 88 - DECODE_CHECKPOINT_SPACING


@pytest.mark.slow
@pytest.mark.parametrize("width", [1, 4])
@pytest.mark.parametrize("own_graphs", [True, False])
def test_guesses_are_taken_back_without_a_replay(stage, width, own_graphs, monkeypatch):
    """Three steps of ``width`` guesses are in flight behind each token, and any of the guesses is the first wrong one."""
    prompt, end, random = 60, 140, np.random.default_rng(width)
    (truth,) = stage.step(ALL, [Item(stage.state(ALL), 0, end + 13, end + 13, prompt, IDS[: end + 13])], logits=True)
    state, at, redone, redo = stage.state(ALL), prompt, [], stage._redo
    monkeypatch.setattr(stage, "_redo", lambda *given, **how: (redone.append(at), redo(*given, **how)))
    compute(stage, state, IDS[:prompt], Schedule(prompt))
    while at < end:
        right = 1 + random.integers(3 * width + 1)
        ids, got = np.r_[IDS[: at + right], IDS[500:520]], []
        for start, stop in pairwise([at, *range(at + 1, at + 2 + 3 * width, width)]):
            item = Item(state, start, stop - start, stop - start, prompt, ids[start:stop], final=at + 1)
            got += stage.step(ALL, [item], logits=True)
        np.testing.assert_array_equal(np.concatenate(got)[:right], truth[at : at + right])
        at += right
        twin = stage.state(ALL)  # as the prefix cache takes it
        twin.copy_from(state, at)
        assert twin.have == at
        np.testing.assert_array_equal(compute(stage, twin, IDS[: at + 1], Schedule(prompt))[0], truth[at])
    assert bool(redone) == (width > 1 and not own_graphs)
    assert prompt in [each.position for each in state.checkpoints]


class Reader:
    def __init__(self, sequences, prompt_len, end, marks=()):
        self.checkpoints, self.first_draft_position = [], None
        sequences.assign(self)
        for start in sorted({*range(0, end, 64), prompt_len}):
            if start in marks:
                sequences.add(self, StateCheckpoint(start, 0, marked=True))
            if checkpoint := checkpoint_for(self.checkpoints, start, prompt_len):
                sequences.add(self, checkpoint)

    @property
    def positions(self):
        return [each.position for each in self.checkpoints]


def test_a_long_text_keeps_the_end_of_its_prompt_and_spaces_the_rest():
    positions = Reader(Sequences(range(20), lambda _: None), 4000, 6000).positions
    assert len(positions) == MAX_CHECKPOINTS
    assert {3968, 4000, 5952} <= set(positions)
    assert max(after - before for before, after in pairwise([0, *positions])) < 3000


def test_marks_outlast_a_long_session_and_close_ones_go_before_the_end_of_a_turn():
    sequences = Sequences(range(11), lambda _: None)
    marks = {2048, 9472, 9728, 9984, 10_176}
    agent = Reader(sequences, 12_500, 60_000, marks)
    assert marks < set(agent.positions)
    others = [Reader(sequences, 1000, 1001) for _ in range(2)]
    assert agent.positions == [2048, 9472, 12_480, 12_500]
    assert [other.positions for other in others] == [[960, 1000]] * 2
    assert marks < set(Reader(sequences, 12_500, 12_501, marks).positions), "older sessions give way first"


def test_checkpoints_give_way_to_sessions_and_each_keeps_one_while_it_can():
    sequences = Sequences(range(7), lambda _: None)
    readers = [Reader(sequences, 1000, 1500) for _ in range(3)]
    assert [reader.positions for reader in readers] == [[960], [960], [960, 1000]]
    readers += [Reader(sequences, 1000, 1500) for _ in range(4)]
    assert not any(reader.checkpoints for reader in readers)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_answer", [True, False])
def test_four_chats_that_take_turns_keep_a_checkpoint_each(stage, keeps_answer):
    """With the fewest places. Without its answer, a turn parts from the last one within a block."""
    stage.memory.sequences = Sequences(range(1, RECURRENT_SESSIONS[0] + 4), stage.memory.segments.forget)
    sessions = Sessions(KvLedger(32 * MB), new=stage.state)
    for turn, prompt_len in enumerate((150, 182, 214, 246)):
        for number in range(4):
            ids = IDS[number : number + prompt_len + 18]
            answers = tuple((end, end + 18) for end in range(150, prompt_len, 32)) if keeps_answer else ()
            whole = Prefix((), ids.astype("<i4").tobytes(), Schedule(prompt_len, answers), 64)
            prompt = whole.computed(prompt_len)
            have, _ = sessions.begin("s", ALL, prompt, most=prompt_len - 1, tokens=len(ids), now=0.0)
            state = sessions.open("s", ALL, start=have, n=len(ids) - have, reserve_tokens=0, now=0.0).state
            compute(stage, state, ids, whole.schedule)
            sessions.drop("s", {ALL: whole if keeps_answer else prompt})
            del state
            assert not turn or have == (prompt_len - 14 if keeps_answer else (prompt_len - 32) // 64 * 64)


def concurrent_turns(stage, sessions, chats, prompt_len):
    """Run one turn of each chat at the same time, and cache the prompts. Return the tokens that each reused."""
    reused = []
    for number in range(chats):
        prompt = Prefix((), IDS[number : number + prompt_len].astype("<i4").tobytes(), Schedule(prompt_len), 64)
        have, _ = sessions.begin(str(number), stage.layers, prompt, most=prompt_len - 1, tokens=prompt_len + 1, now=0.0)
        reused.append(have)
    for number, have in enumerate(reused):
        ids = IDS[number + have : number + prompt_len + 1]
        state = sessions.open(str(number), stage.layers, start=have, n=len(ids), reserve_tokens=0, now=0.0).state
        stage.step(stage.layers, [Item(state, have, len(ids), 1, prompt_len, ids, prompt_len)], logits=True)
    for number in range(chats):
        sessions.drop(str(number))
    return reused


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen35", "qwen3next", "deepseek-v4-flash"])
def test_concurrent_turns_keep_the_checkpoints_that_they_share_with_their_previous_turns(tmp_path, family):
    """All prompts end in the same block, so every turn resumes from the checkpoint at its start."""
    path = tmp_path / "model.gguf"
    file = write_narrow(family, path, 6) if family == "deepseek-v4-flash" else tiny_gguf(path, family)
    with closing(LlamaStage(stored(file, tmp_path / "m"), ALL, threads=1, kv_bytes=512 * MB)) as stage:
        sessions = Sessions(KvLedger(512 * MB), new=stage.state)
        reused = [concurrent_turns(stage, sessions, 4, prompt_len) for prompt_len in (66, 69, 72, 75)]
    assert reused[1:] == [[64] * 4] * 3


@pytest.mark.slow
@pytest.mark.parametrize("accepted", [1, 28])
def test_more_draft_tokens_than_sequences_leave_a_checkpoint_for_the_next_turn(tmp_path, accepted):
    """DeepSeek V4 computes each draft token in its own pass, and each pass asks for a checkpoint."""
    layers = LayerRange(0, 4)
    prompt_len = 150
    folder = stored(write_narrow("deepseek-v4-flash", tmp_path / "narrow.gguf", 4), tmp_path / "m")
    with closing(LlamaStage(folder, layers, threads=1, kv_bytes=32 * MB)) as stage:

        def step(state, start, end, **options):
            item = Item(state, start, end - start, 1, prompt_len, IDS[start:end], prompt_len, **options)
            return stage.step(layers, [item], logits=True)[0]

        state = stage.state(layers)
        step(state, 0, 160)
        step(state, 160, 192, final=161)
        assert state.reach(prompt_len - 1) == 128
        end = 161 + accepted
        np.testing.assert_array_equal(step(state, end, end + 1), step(stage.state(layers), 0, end + 1))
