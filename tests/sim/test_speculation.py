"""Guesses in flight, in virtual time: what they gain in a quiet room, and that they cost nothing in a busy one."""

from functools import partial
from itertools import pairwise
from random import Random

import pytest
from msgspec import structs

from meshd.chain.drafts.head_drafts import HeadDrafts
from meshd.chain.messages import Reply, Step
from meshd.chain.request import GenerationRequest
from meshd.inference.hash_engine import reference
from meshd.vocabulary import LayerRange
from tests.fakes.drafts import ScriptedDrafts, ScriptedHead
from tests.sim.chain_room import SimRoom, node_id
from tests.sim.timed_drafts import TimedDrafts

LAYERS, TOKENS, PASS_S = 8, 200, 0.2
PROMPT = tuple(b"Once upon a time")
WANT = reference(PROMPT, TOKENS, LAYERS)


class SteadyDrafts(ScriptedDrafts):
    """Gives as many guesses as are wanted, and always the same one for a position."""

    def __init__(self, right):
        super().__init__((*PROMPT, *WANT), Random(1), right)
        self.fixed = self.guesses(0, len(self.ids))

    def propose(self, ids, ahead, most):
        return self.fixed[len(ids) + len(ahead) :][:most]


class FrozenDrafts(SteadyDrafts):
    def __init__(self, right):
        super().__init__(right)
        self.guess_s = 0.005

    def propose(self, ids, ahead, most):
        return ()


def room_of(stages, *, latency_s=0.002, row_share=1.0, recurrent=False):
    room, size = SimRoom(LAYERS, 1, recurrent=recurrent), LAYERS // stages
    room.latency_s, room.row_share = latency_s, row_share
    for k in range(stages):
        room.add(k + 1, LayerRange(k * size, (k + 1) * size), step_s=PASS_S / stages)
    return room


def speed(room, drafts, clients=1, head=None):
    """As a multiple of one device's without guesses."""
    answers = [room.request(1, GenerationRequest(PROMPT, TOKENS), drafts=drafts, head=head) for _ in range(clients)]
    assert room.run(lambda: all(one.over for one in answers), 1000.0)
    assert all(one.tokens == WANT and one.core.attempts == 1 for one in answers), room.trace(60)
    return PASS_S * (TOKENS - 1) / (answers[0].token_times[-1] - answers[0].token_times[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stages", "right", "least"),
    [(2, 0.7, 1.4), (2, 0.87, 1.6), (4, 0.7, 1.7), (4, 0.87, 2.4), (8, 0.7, 2.0), (8, 0.87, 3.3)],
)
def test_every_stage_makes_an_answer_faster_although_rows_are_dear(stages, right, least):
    assert speed(room_of(stages), [SteadyDrafts(right)]) >= least


@pytest.mark.parametrize(
    ("stages", "row_share", "right", "least"),
    [(1, 0.05, 0.85, 2.0), (1, 1.0, 0.85, 0.95), (2, 1.0, 0.85, 1.3), (4, 1.0, 0.85, 1.5), (4, 1.0, 0.0, 0.9)],
)
def test_a_draft_head_is_asked_for_as_many_guesses_as_pay(stages, row_share, right, least):
    room = room_of(stages, row_share=row_share)
    head = ScriptedHead((*PROMPT, *WANT), Random(1), right, PASS_S / 10)
    assert speed(room, [HeadDrafts()], head=head) >= least


def speed_with_draft_model(stages, right, *, latency_s=0.001, wire_s=0.0):
    """On CPUs, whose last stage also runs the draft model. None for ``right`` turns it off."""
    room = room_of(stages, latency_s=latency_s, row_share=0.13)
    room.wire_s = wire_s
    room.publish()
    if right is None:
        return speed(room, [])
    wrong = Random(1).sample(range(TOKENS), round(TOKENS * (1 - right)))
    fixed = (*PROMPT, *(token ^ (at in wrong) for at, token in enumerate(WANT)))
    return speed(room, [TimedDrafts(room, stages, fixed, 0.12 * PASS_S)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stages", "latency_s", "prose", "code"), [(2, 0.001, 1.3, 1.8), (4, 0.001, 1.5, 2.3), (4, 0.006, 1.35, 2.1)]
)
def test_more_devices_are_faster_although_one_of_them_pays_for_the_draft_model(stages, latency_s, prose, code):
    assert speed_with_draft_model(stages, 0.55, latency_s=latency_s) >= prose
    assert speed_with_draft_model(stages, 0.85, latency_s=latency_s) >= code


@pytest.mark.slow
def test_drafts_never_slow_a_response_whose_links_are_the_bottleneck():
    plain, *drafted = (speed_with_draft_model(4, right, wire_s=0.1) for right in (None, 0.0, 0.55, 0.85))
    assert min(drafted) >= 0.95 * plain


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "wire_s"), [(2, 0.0), (4, 0.03)])
def test_a_useless_draft_model_on_the_first_stage_hardly_slows_a_short_first_response(stages, wire_s):
    def taken_s(*, has_drafts):
        room = room_of(stages, latency_s=0.001, row_share=0.13)
        room.wire_s = wire_s
        room.publish()
        wrong = TimedDrafts(room, 1, (*PROMPT, *(token ^ 1 for token in WANT)), 0.12 * PASS_S)
        answer = room.request(1, GenerationRequest(PROMPT, 64), drafts=[wrong] if has_drafts else [])
        assert room.run(lambda: answer.over, 1000.0)
        assert answer.tokens == WANT[:64]
        return answer.token_times[-1] - answer.token_times[0]

    assert taken_s(has_drafts=False) >= 0.95 * taken_s(has_drafts=True)


def speed_with_head(shares, changed=lambda message: message, row_share=0.13):
    """Of stages with those ``shares`` of a pass. A message arrives ``changed``, or not at all if that gives None."""
    room = room_of(len(shares), latency_s=0.0005, row_share=row_share)
    for node, share in zip(room.nodes.values(), shares, strict=True):
        node.step_s = PASS_S * share
    deliver = room._deliver
    room._deliver = lambda source, to, message: (arrived := changed(message)) and deliver(source, to, arrived)
    return speed(room, [HeadDrafts()], head=ScriptedHead((*PROMPT, *WANT), Random(1), 0.8, PASS_S / 10))


@pytest.mark.parametrize(("shares", "least"), [((0.6, 0.4), 1.9), ((0.3, 0.3, 0.3, 0.1), 2.3)])
def test_a_token_does_not_wait_for_the_guesses_of_the_steps_behind_it(shares, least):
    assert speed_with_head(shares) >= least


def test_a_head_drafts_ahead_while_its_stage_is_idle_after_a_rejection():
    def as_released(message):
        return structs.replace(message, idle_drafts=0) if isinstance(message, Step) else message

    on_even_moe_shards = partial(speed_with_head, (0.25, 0.25, 0.25, 0.25), row_share=0.55)
    assert on_even_moe_shards() >= 1.05 * on_even_moe_shards(as_released)


def test_a_head_still_gains_on_a_route_whose_released_node_drops_the_width():
    def as_released(message):
        return structs.replace(message, draft_width=0) if isinstance(message, Step) else message

    assert speed_with_head((0.3, 0.3, 0.3, 0.1), as_released) >= 1.8


def test_the_loss_of_the_guesses_behind_a_token_costs_only_time():
    def lossy(message):
        return None if isinstance(message, Reply) and message.is_draft_only else message

    assert speed_with_head((0.3, 0.3, 0.3, 0.1), lossy) >= 1.2


def test_an_answer_without_guesses_costs_the_draft_head_nothing():
    room = room_of(2)
    head = ScriptedHead((*PROMPT, *WANT), Random(1), 1.0, PASS_S / 10)
    speed(room, [], head=head)
    assert not head.made


@pytest.mark.slow
def test_slow_links_carry_many_guesses_at_once():
    assert speed(room_of(4, latency_s=0.04), [SteadyDrafts(0.87)]) >= 2.5 * speed(room_of(4, latency_s=0.04), [])


def test_one_node_takes_windows_only_where_rows_are_cheap():
    assert speed(room_of(1, row_share=0.05), [SteadyDrafts(0.7)]) > 2.0
    assert speed(room_of(1), [SteadyDrafts(0.7)]) > 0.95


def test_one_dear_window_of_prompt_lookup_does_not_stop_the_guesses_of_a_draft_model():
    room = room_of(1)

    class EarlyLookup(SteadyDrafts):
        source = "text"

        def chance(self, ids, ahead):
            is_early = len(ids) <= len(PROMPT) + 3
            room.row_share = 3.0 if is_early else 0.05
            return 0.89 * (len(ids) == len(PROMPT) + 3)

    assert speed(room, [SteadyDrafts(0.7), EarlyLookup(1.0)]) > 2.0
    (answer,) = room.running.values()
    assert answer.core.pipeline._row_costs["text"].share > 0.5


def test_a_route_with_a_released_node_gets_one_window_at_a_time():
    room = room_of(4, row_share=0.05)
    room.nodes[node_id(3)].pipelines = False
    assert speed(room, [SteadyDrafts(0.7)]) > 1.8
    assert not room.messages["Void"]
    assert not any(getattr(words[-1], "speculative", False) for _, words in room.events)


@pytest.mark.slow
def test_a_full_room_sends_no_guesses():
    room = room_of(4)
    speed(room, [SteadyDrafts(0.7)], clients=8)
    assert sum(one.core.pipeline.proposed for one in room.running.values()) < 8 * TOKENS / 50


@pytest.mark.parametrize("stages", [1, 4])
def test_an_answer_does_not_wait_long_for_guesses_that_never_come(stages):
    assert speed(room_of(stages, row_share=0.05), [FrozenDrafts(0.7)]) > 0.6


@pytest.mark.parametrize("row_share", [0.1, 1.0], ids=["windows", "single rows"])
@pytest.mark.parametrize("victim", [2, 4])
def test_a_hiccup_and_a_kill_with_guesses_in_flight_change_no_token_of_a_recurrent_model(row_share, victim):
    room = room_of(4, row_share=row_share, recurrent=True)
    answer = room.request(1, GenerationRequest(PROMPT, TOKENS), drafts=[SteadyDrafts(0.8)])

    def until_guesses_fly(tokens):
        assert room.run(lambda: len(answer.tokens) >= tokens and len(answer.core._current.unacked) > 1, 1000.0)

    until_guesses_fly(40)
    room.freeze(victim)
    room.run(lambda: False, 3.0)
    room.thaw(victim)
    room.add(5, room.nodes[node_id(victim)].layers, step_s=PASS_S / 4)
    until_guesses_fly(120)
    room.kill(victim)
    assert room.run(lambda: answer.over, 1000.0)
    assert answer.tokens == WANT
    assert answer.core.attempts > 1
    assert TOKENS / 2 < answer.core.pipeline.accepted < answer.core.pipeline.proposed


def test_a_wide_window_is_not_taken_for_a_stall():
    room = room_of(1, row_share=0.0)
    room.add(2, LayerRange(0, LAYERS), step_s=PASS_S)
    answer = room.request(1, GenerationRequest(PROMPT, TOKENS), drafts=[SteadyDrafts(1.0)])
    assert room.run(lambda: answer.tokens, 1000.0)
    room.row_share = 0.7
    assert room.run(lambda: answer.over, 1000.0)
    assert answer.tokens == WANT
    assert max(later - earlier for earlier, later in pairwise(answer.token_times)) > 10 * PASS_S
    assert not answer.core.hedges


def test_a_draft_model_is_not_woken_for_a_short_gap_between_wide_windows():
    class WithGaps(SteadyDrafts):
        def chance(self, ids, ahead):
            return float(len(ids) < 60 or len(ids) % 4 == 0)

    class Unwanted(FrozenDrafts):
        def propose(self, ids, ahead, most):
            raise AssertionError("it would have to read all that was copied")

    assert speed(room_of(1, row_share=0.05), [WithGaps(0.97), Unwanted(0.7)]) > 3.0
