"""One room with a node of each release, and one of ours."""

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from tests.released.checkout import (
    FIFTH_RELEASE,
    FOURTH_RELEASE,
    RELEASED,
    SECOND_RELEASE,
    SEVENTH_RELEASE,
    SIXTH_RELEASE,
    THIRD_RELEASE,
    code_from,
    first_release_loses_a_peer,
)
from tests.rooms import FLAGS, MODEL, PATIENCE_S, PROMPT, expected, noise, streamed

pytestmark = pytest.mark.daemon

OLDER = {
    "first": (RELEASED, "0..10"),
    "second": (SECOND_RELEASE, "10..20"),
    "third": (THIRD_RELEASE, "20..25"),
    "fourth": (FOURTH_RELEASE, "25..27"),
    "fifth": (FIFTH_RELEASE, "27..28"),
    "sixth": (SIXTH_RELEASE, "28..29"),
    "seventh": (SEVENTH_RELEASE, "29..30"),
}


@first_release_loses_a_peer
def test_every_version_answers_through_all_the_others_and_ours_takes_over(tmp_path, code_of):
    code = {name: code_of(commit) for name, (commit, _) in OLDER.items()}
    save(tmp_path / "key", KeyRing((MeshKey.generate(),)))
    tokens = expected(PROMPT, 32)

    with LocalRoom(MODEL, common=[*FLAGS, "--mesh-key", str(tmp_path / "key")]) as room:
        room.add("ours", "--layers", "0..30")
        for name, (_, layers) in OLDER.items():
            with code_from(code[name]):
                room.add(name, "--layers", layers)
        room.wait(nodes=len(room.nodes), replicas=2, timeout_s=PATIENCE_S)
        for entry in room.nodes:
            with room.client(entry) as client:
                assert streamed(client, max_tokens=32, route=list(OLDER)).tokens == tokens
        with room.client("first") as client:
            seen = streamed(client, route=list(OLDER), strike=lambda _: room.kill("second"), hops=(1,), after=5)
        assert seen.tokens == expected(PROMPT, 64)
        assert [lost["to"] for lost in seen.final["recoveries"]] == ["ours"]
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []
