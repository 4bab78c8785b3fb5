"""A sleeping spare wakes only after the node's in-memory engine has freed the KV memory that it needs."""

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
def wake(monkeypatch):
    """Deliver one arrival a second to a sleeping worker, and return when it woke and what it left for its loop."""

    def run(free_bytes, *arrivals):
        seen = SimpleNamespace(seconds=0, vitals=Vitals(float))

        def take(_timeout_s):
            seen.seconds += 1
            return list(arrivals[seen.seconds - 1 :][:1])

        monkeypatch.setattr(sleep, "time", Mock(monotonic=lambda: seen.seconds, perf_counter=float))
        monkeypatch.setattr(sleep, "read_manifest", lambda _folder: SimpleNamespace(spec=SPEC))
        kept = sleep.RetainedKv(BUDGET, free_bytes, 0, {})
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
    ],
)
def test_it_reports_its_session_and_wakes_once_the_memory_is_free(wake, first):
    granted = call(LimitCaches(BUDGET, occupied_bytes=BUDGET))
    freed = call(LimitCaches(BUDGET))
    seen = wake(BUDGET // 10, call(first), granted, Withdrawn(7), call(opening(1)), freed)
    assert seen.vitals.sessions == 1
    assert seen.seconds == 5
    assert seen.left == [call(first), Withdrawn(7), call(opening(1))]


@pytest.mark.parametrize(("free_bytes", "first"), [(BUDGET // 2, opening(64)), (0, Forward(LAYERS, 1, bytes(4)))])
def test_a_call_that_fits_takes_no_memory_from_the_other_engine(wake, free_bytes, first):
    seen = wake(free_bytes, call(first))
    assert (seen.seconds, seen.vitals.sessions) == (1, 0)


def test_it_wakes_with_a_warning_if_the_memory_stays_in_use(wake, capsys):
    seen = wake(0, call(opening(TOKENS)))
    assert seen.seconds == 1 + sleep.MEMORY_TIMEOUT_S
    assert "KV memory is in use" in capsys.readouterr().err
