"""A sleeping spare wakes only after the daemon has granted it the memory."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshd.inference.engine import Opening, Restore, Run
from meshd.inference.worker import sleep
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall
from meshd.inference.worker.calls.messages import Forward, LimitCaches, StandBy, WorkerConfig
from meshd.models.hash_model import parse_hash_model
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import LayerRange

SPEC = parse_hash_model("hash:8").spec
LAYERS = LayerRange(0, 4)
TOKENS = 1000
BUDGET = kv_bytes_for(SPEC, LAYERS, TOKENS)


def call(request):
    return WorkerCall(1, request.message(), 0.0)


def opening(tokens):
    return Opening("s", LAYERS, "", bytes(4 * tokens), tokens)


@pytest.fixture
def wake():
    """Deliver one arrival a second to a sleeping worker, and return when it woke and what it left for its loop."""

    def run(limit, *arrivals):
        seen = SimpleNamespace(seconds=0, vitals=Vitals(float))

        def take(_timeout_s):
            seen.seconds += 1
            return list(arrivals[seen.seconds - 1 :][:1])

        kept = sleep.RetainedKv(BUDGET, limit)
        sleeper = sleep.Sleeper(Mock(windows=lambda _layers: {}), WorkerConfig("", LAYERS), Mock(layout=""), kept)
        seen.left = sleeper.sleep(Mock(take=take, is_quiet=False), seen.vitals)
        return seen

    return run


@pytest.mark.parametrize(
    "first",
    [
        opening(TOKENS),
        Run("s", LAYERS, 0, 1, 0, TOKENS, bytes(4)),
        Restore("s", LAYERS, "s", 0, TOKENS, TOKENS, TOKENS),
        StandBy(standing=False),
        Forward(LAYERS, 1, bytes(4)),
    ],
)
def test_it_asks_for_memory_and_waits_until_it_is_granted(wake, first):
    allowance = LimitCaches(BUDGET // 10)
    granted = call(LimitCaches(BUDGET, spares_serve=True))
    nothing = [Withdrawn(7)] * 100
    seen = wake(allowance, call(first), call(allowance), *nothing, call(opening(1)), granted)
    assert seen.vitals.wants_memory
    assert seen.seconds == 104
    assert seen.left == [call(first), *nothing, call(opening(1))]


@pytest.mark.parametrize("limit", [LimitCaches(None), LimitCaches(BUDGET, spares_serve=True)])
def test_it_wakes_at_once_if_it_has_the_memory(wake, limit):
    assert wake(limit, call(opening(TOKENS))).seconds == 1
