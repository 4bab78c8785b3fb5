"""Nodes of the second release plan by their own rules. A room of both versions must agree all the same."""

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.inference.hash_engine import reference
from tests.released.checkout import SECOND_RELEASE, code_from
from tests.rooms import PATIENCE_S, PROMPT, noise

pytestmark = [pytest.mark.daemon, pytest.mark.soak]


def test_models_that_need_a_node_of_each_version_take_turns_without_needless_loads(code_of):
    released = code_of(SECOND_RELEASE)
    with LocalRoom("hash:12,hash:11", common=("--capacity-mb", "1000")) as room:
        with code_from(released):
            room.add("old")
        room.add("new")
        room.wait(nodes=2, timeout_s=PATIENCE_S)
        for entry, layers in (("old", 12), ("new", 11), ("old", 12)):
            with room.client(entry, timeout_s=200) as client:
                answer = client.post("/chain", {"prompt": PROMPT, "max_tokens": 8, "model": f"hash:{layers}"})
            assert answer["tokens"] == reference(tuple(PROMPT.encode()), 8, layers)
        for name, node in room.nodes.items():
            assert 3 <= sum(event["ev"] == "load" for event in node.events()) <= 4  # the first cut may be made twice
            assert "Traceback" not in noise(room, name)
