"""Two real replicas of the whole rehearsal model share an answer, with no setting but the draft."""

import json

import httpx
import pytest

from meshd.cli.local_room import LocalRoom
from meshd.inference.hash_engine import reference
from tests.rooms import PATIENCE_S, until

pytestmark = pytest.mark.daemon

PROMPT, TOKENS = list(b"Once upon a time"), 40


def test_two_replicas_share_an_answer_and_one_finishes_it_alone():
    want = list(reference(tuple(PROMPT), TOKENS, 8))
    with LocalRoom("hash:8,step_ms=40") as room:
        room.add("e0", "--capacity-mb", "0", "--draft", "hash:right=87")
        for name in ("n1", "n2"):
            room.add(name, "--layers", "0..8")
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S)
        with room.client("e0") as client:

            def shared():
                answer = client.post("/chain", {"tokens": PROMPT, "max_tokens": TOKENS})
                assert answer["tokens"] == want
                return len(answer["route"]) == 2 and answer["drafts"]["accepted"] > 0

            until(shared, "an answer runs on both")
            assert len(client.post("/chain", {"tokens": PROMPT, "max_tokens": 9, "drafts": False})["route"]) == 1
            until(lambda: survives_a_kill(room, want), "a shared answer loses a stage")


def survives_a_kill(room, want):
    """False if the bandit took one node."""
    url, body = f"{room.nodes['e0'].url}/chain", {"tokens": PROMPT, "max_tokens": TOKENS, "stream": True}
    with httpx.stream("POST", url, json=body, timeout=PATIENCE_S, trust_env=False) as response:
        events = (json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: {"))
        if shared := len(route := next(events)["route"]) == 2:
            room.kill(route[0]["name"])
        *_, last = events
    assert last["tokens"] == want
    assert len(last["recoveries"]) >= shared
    return shared
