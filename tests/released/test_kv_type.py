"""A released node in a room that has a model's KV cache in q8."""

import subprocess

import pytest

from meshd.cli.local_room import LocalRoom
from tests.released.checkout import FOURTH_RELEASE, code_from, export
from tests.rooms import FLAGS, MODEL, PROMPT, expected, noise, serving, until

pytestmark = pytest.mark.daemon


def test_it_takes_no_part_but_its_requests_are_answered_and_it_follows_the_list(tmp_path):
    try:
        released = export(FOURTH_RELEASE, tmp_path)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and the commit {FOURTH_RELEASE}")
    question = {"prompt": PROMPT, "max_tokens": 8}
    with LocalRoom(MODEL, common=FLAGS) as room:
        room.add("new", "--kv-type", "q8")
        with code_from(released):
            room.add("front", "--layers", "0..15", "--room-models")
        serving(room, "front", (0, 15, 2), (15, 30, 1))
        serving(room, "new", (0, 30, 1))
        with room.client("new") as new, room.client("front") as old:
            assert [hop["name"] for hop in new.post("/chain", question)["route"]] == ["new"]
            assert "front takes no part in hash:30: its meshd is too old" in " ".join(new.get("/status")["warnings"])

            answer = old.post("/chain", {**question, "route": ["front", "new"]})
            assert answer["tokens"] == expected(PROMPT, 8)
            assert {hop["name"] for hop in answer["route"]} == {"new"}

            new.post("/admin/load", {"model": "hash:4", "room": True})
            until(lambda: "hash:4" in [model["model"] for model in old.get("/status")["models"]], "it serves another")
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []
