"""The order in which an embedder's worker computes."""

from types import SimpleNamespace

from meshd.errors import BadTensor
from meshd.inference.pooling import PoolInputs, TokenInput
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall
from meshd.inference.worker.pooling_loop import PoolingLoop


def answers(*arrivals):
    """The inputs in the order of their computing, and what each call got."""
    order, got, waiting = [], {}, [list(arrivals)]

    def pool(inputs, *, probing):
        given = inputs[0]
        order.append(given.ids[:1].decode())
        if given.ids == b"!!!!":
            raise BadTensor("no such token")
        return [given.ids]

    link = SimpleNamespace(
        take=lambda _s: waiting.pop() if waiting else [], reply=got.__setitem__, fail=got.__setitem__
    )
    loop = PoolingLoop(SimpleNamespace(pool=pool), link, Vitals(lambda: 0.0))
    for _ in range(20):
        loop.turn()
    return "".join(order), got


def call(number, tenant, letters):
    inputs = tuple(TokenInput(letter.encode() * 4) for letter in letters)
    return WorkerCall(number, PoolInputs(inputs, tenant).message(), 0.0)


def test_tenants_take_turns_however_many_calls_one_has():
    order, got = answers(call(1, "busy", "aa"), call(2, "busy", "bb"), call(3, "busy", "cc"), call(4, "other", "xy"))
    assert order == "axbycabc"
    assert got[4].body == b"xxxxyyyy"


def test_a_bad_or_withdrawn_call_costs_the_others_nothing():
    order, got = answers(call(1, "", "a!a"), call(2, "", "bb"), call(3, "", "ccc"), Withdrawn(2))
    assert (order, sorted(got), type(got[1]), got[3].body) == ("ac!cc", [1, 3], BadTensor, b"c" * 12)
