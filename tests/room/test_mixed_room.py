"""A wide node beside two halves that do not share its middle: every legal route, and only those, gives the model's answer."""

from __future__ import annotations

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.client import Client, RequestFailed
from meshd.inference.hash_engine import reference
from tests.rooms import FLAGS, PATIENCE_S

pytestmark = pytest.mark.daemon

PROMPT = "The lighthouse keeper said"
TOKENS = 12


def answers(client: Client, layers: int, cut: int) -> list[list[int]]:
    """The answer by every legal route, whose ranges are checked; illegal ones are refused by name."""
    made = []
    for route, ranges in (
        (["n3"], [[0, layers]]),
        (["n1", "n2"], [[0, cut], [cut, layers]]),
        (["n1", "n3"], [[0, cut], [cut, layers]]),  # the wide node goes on inside its range
    ):
        answer = client.post("/chain", {"prompt": PROMPT, "max_tokens": TOKENS, "route": route})
        assert [hop["name"] for hop in answer["route"]] == route
        assert [hop["layers"] for hop in answer["route"]] == ranges
        made.append(answer["tokens"])
    for route in (["n1"], ["n2"], ["n2", "n1"], ["n1", "n1"], ["n3", "n2"], ["n1", "nobody"]):
        with pytest.raises(RequestFailed) as caught:
            client.post("/chain", {"prompt": PROMPT, "max_tokens": TOKENS, "route": route})
        assert (caught.value.http_status, caught.value.error["code"]) == (409, "bad_route"), route
    return made


def test_the_rehearsal_model() -> None:
    with LocalRoom("hash:40,step_ms=2,layer_mb=1") as room:
        for name, layers in (("n1", "0..22"), ("n2", "22..40"), ("n3", "0..40")):
            room.add(name, "--layers", layers, *FLAGS)
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            expected = reference(tuple(PROMPT.encode()), TOKENS, 40)
            assert answers(client, 40, 22) == [expected] * 3


@pytest.mark.model
def test_a_real_model(smollm2_room: LocalRoom) -> None:
    with smollm2_room.client("n2") as client:
        one, halves, hybrid = answers(client, 30, 15)
    assert halves == one == hybrid
