"""The parts of the household test that need no room: its histories, and its judgement of what happened."""

import random

import pytest

from tests.household import apps
from tests.household.apps import Request, Response
from tests.household.history import history_of, pairs_never_met
from tests.household.invariants import Circumstances, judge_log, judge_recovery, judge_response, was_in_prefill

EXPECTED = Response("abc", "length", logprobs=[-1.0, -2.0, -3.0])


def planned_features(history):
    for step in history.steps:
        yield history.features_of(step, [each.kind for each in step.disturbances])


def test_a_seed_has_one_history():
    assert history_of(7) == history_of(7) != history_of(8)


def test_enough_seeds_bring_all_features_together():
    meetings = [met for seed in range(1500) for met in planned_features(history_of(seed))]
    assert pairs_never_met(meetings) == []
    assert pairs_never_met([met for met in meetings if not {"q8", "kill"} <= met]) == [("q8", "kill")]


def test_a_chat_grows_to_the_context_and_no_further():
    messages = []
    for tokens in (500, 1000, 1000, 1000):
        messages = apps.continued(messages, random.Random(tokens), tokens, 1000)
        assert apps.chat_request("", "chain", messages).tokens == tokens
        messages.append({"role": "assistant", "content": "a" * apps.RESPONSE_TOKENS})


@pytest.mark.parametrize(
    ("response", "circumstances", "invariant"),
    [
        (EXPECTED, Circumstances(1000), None),
        (Response("abd", "length"), Circumstances(1000), "wrong tokens"),
        (Response("abc", "length", logprobs=[-1.0, -2.5, -3.0]), Circumstances(1000), "wrong tokens"),
        (Response("ab", "length"), Circumstances(1000, ["kill", "outage"]), "cut response"),
        (Response("ab", "length"), Circumstances(499), None),
        (Response("abc"), Circumstances(499), "cut response"),
        (Response(status=400, error="too long"), Circumstances(1000, ["kill", "outage"]), "false 400"),
        (Response(status=400, error="too long"), Circumstances(499), None),
        (Response("a", error="gone"), Circumstances(1000, ["kill", "full disk"]), None),
        (Response("a", error="gone"), Circumstances(1000, ["kill", "key rotation"]), "lost response"),
        (Response("a", error="gone"), Circumstances(1000, ["kill", "outage"]), None),
        (Response("a", error="gone"), Circumstances(1000, ["kill"], was_unprotected=True), None),
        (Response("a", error="gone"), Circumstances(1000, was_unprotected=True), "lost response"),
        (Response("a", error="gone"), Circumstances(1000, surviving_context=499, has_release_taken_over=True), None),
        (
            Response("a", error="gone"),
            Circumstances(1000, surviving_context=500, has_release_taken_over=True),
            "lost response",
        ),
        (Response(status=500, error="bug"), Circumstances(1000, ["kill", "outage"]), "lost response"),
    ],
)
def test_responses(response, circumstances, invariant):
    violation = judge_response(Request("turn", "chain", {}, 500), response, EXPECTED, circumstances)
    assert (violation and violation.invariant) == invariant


def test_only_a_chat_that_ollama_truncates_may_get_other_tokens():
    def judged(api, context):
        return judge_response(
            Request("turn", api, {}, 500), Response("xyz", "length"), EXPECTED, Circumstances(context)
        )

    assert judged("ollama", 499) is None
    assert judged("ollama", 500).invariant == judged("openai", 499).invariant == "wrong tokens"


def test_a_failover_may_recompute_what_was_not_yet_replicated():
    event = {"exact": True, "from_disk": True, "reason": "reset", "replayed_tokens": 600, "copied_tokens": 0}
    assert judge_recovery(event, "dense", Circumstances(1000, ["kill"])).invariant == "recomputation"
    assert judge_recovery(event, "dense", Circumstances(1000, ["kill"], replication_lag=400)) is None
    assert judge_recovery(event, "dense", Circumstances(1000, ["kill"], surviving_context=599)) is None
    assert judge_recovery(event, "dense", Circumstances(1000, ["kill"], surviving_context=600)) is not None


def test_a_traceback_is_found_between_events():
    assert judge_log("d0", "{}\nWARNING slow\n{}\n") is None
    assert judge_log("d0", "{}\nTraceback (most recent call last):\nKeyError\n{}\n").detail.endswith("KeyError")


@pytest.mark.parametrize(("failovers", "expected"), [([4.0], True), ([6.0], False), ([4.0, 6.0], False), ([], False)])
def test_a_failover_counts_as_in_prefill_only_before_the_first_token(failovers, expected):
    events = [{"ev": "failover", "session": "a", "t": t} for t in failovers]
    events.append({"ev": "answer", "session": "a", "t": 9.0, "timings": {"ttft_ms": 3000, "total_ms": 7000}})
    assert was_in_prefill({"session": "a", "t": 7.0}, events) == expected
