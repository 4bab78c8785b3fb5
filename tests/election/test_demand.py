"""How long a model keeps its memory against another."""

import math

from meshd.election.demand import RECENT_S, SWITCH_S, EvictionProtection, ModelUsage
from meshd.vocabulary import Demand


def turn_after(fetch_s, load_s, *, rival, late_rival=False):
    turn = EvictionProtection()
    turn.loading(0.0, begun=False)
    turn.loading(fetch_s, begun=False)
    turn.loading(fetch_s + load_s / 2, begun=True)
    turn.incomplete(rival=rival)
    turn.whole(fetch_s + load_s, rival=rival or late_rival)
    return turn


def test_a_turn_lasts_as_long_as_the_change_of_model_took():
    turn = turn_after(500.0, 10.0, rival=True)
    assert turn.protects(Demand.RECENT, 519.0 + SWITCH_S)
    assert not turn.protects(Demand.BUSY, 521.0 + SWITCH_S)


def test_a_turn_that_nobody_waited_behind_ends_with_its_last_answer():
    turn = turn_after(0.0, 10.0, rival=False)
    assert turn.protects(Demand.BUSY, 11.0)
    assert not turn.protects(Demand.RECENT, 11.0)


def test_a_request_that_came_after_the_load_may_be_the_same_clients_next():
    assert not turn_after(0.0, 10.0, rival=False, late_rival=True).protects(Demand.RECENT, 11.0)


def test_a_model_is_not_called_busy_for_long_while_another_waits():
    for rival, demand in ((False, Demand.BUSY), (True, Demand.RECENT)):
        usage = ModelUsage(0.0)
        usage.ended(None, 1.0)
        usage.update([], 0, math.inf, 1.5, rival=rival)
        assert usage.demand is demand


def test_a_model_stays_recently_used_for_a_minute_after_its_entry_node_has_left():
    usage = ModelUsage(0.0)
    usage.note_room(Demand.BUSY, 100.0)
    for now, demand in ((101.0, Demand.RECENT), (100.0 + RECENT_S, Demand.KEPT)):
        usage.note_room(usage.demand, now)
        usage.update([], 0, math.inf, now, rival=False)
        assert usage.demand is demand
