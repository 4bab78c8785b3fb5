"""The balance between leader and partner, against a model of their speeds and their link."""

from hypothesis import given
from hypothesis import strategies as st

from meshd.inference.llama_engine.tensor_parallel.balance import SHARES, Balance


def run(balance, count, *, speed, round_trip, now=0.0):
    """Products that take 1 ms alone; ``speed`` is the partner's against the leader's. Returns their mean time in ms."""
    began = now
    for _ in range(count):
        took = 1.0
        if balance.pays(now) and balance.alone_s is None:
            balance.record_alone(1e-3)
        elif balance.pays(now):
            own, theirs = 1.0 - balance.share, balance.share / speed + round_trip
            late = theirs > 1.0  # the leader gives up, and computes the rest
            waited = min(max(0.0, theirs - own), balance.share)
            took = own + waited + late * balance.share + 0.03
            balance.record_shared(now, waited_s=waited / 1e3, took_s=took / 1e3)
        now += took / 1e3
    return (now - began) * 1e3 / count


@given(st.floats(0.5, 4.0), st.floats(0.0, 0.4))
def test_the_share_settles_near_the_best(speed, round_trip):
    balance = Balance()
    run(balance, 100, speed=speed, round_trip=round_trip)
    best = 1.0 - min(SHARES[2], (1.0 - round_trip) * speed / (1.0 + speed))
    assert run(balance, 500, speed=speed, round_trip=round_trip, now=10.0) < best + 0.1


@given(st.floats(0.01, 4.0), st.floats(1.0, 100.0))
def test_a_link_that_cannot_gain_costs_next_to_nothing(speed, round_trip):
    assert run(Balance(), 10_000, speed=speed, round_trip=round_trip) < 1.005


def test_a_link_that_has_become_fast_is_used_again():
    balance = Balance()
    run(balance, 10_000, speed=1.0, round_trip=5.0)
    assert run(balance, 1000, speed=1.0, round_trip=0.1, now=200.0) < 0.65
