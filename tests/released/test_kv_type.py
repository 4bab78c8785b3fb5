"""Released nodes in a room that has a model's KV cache in q8."""

import pytest

from meshd.cli.local_room import LocalRoom
from tests.released.checkout import FIFTH_RELEASE, FOURTH_RELEASE, code_from, room_with
from tests.rooms import FLAGS, MODEL, PATIENCE_S, PROMPT, expected, kv_types, noise, serving, streamed, until

pytestmark = pytest.mark.daemon


@room_with(FOURTH_RELEASE)
def test_one_without_q8_takes_no_part_but_its_requests_are_answered_and_it_follows_the_list(code_of):
    released = code_of(FOURTH_RELEASE)
    question = {"prompt": PROMPT, "max_tokens": 8}
    with LocalRoom(MODEL, common=FLAGS) as room:
        room.add("new", "--kv-type", "q8")
        with code_from(released):
            room.add("front", "--layers", "0..15", "--room-models")
        serving(room, "front", (0, 15, 2), (15, 30, 1))
        serving(room, "new", (0, 30, 1))
        with room.client("new") as new, room.client("front") as old:
            assert [hop["name"] for hop in new.post("/chain", question)["route"]] == ["new"]
            assert "front does not serve hash:30: its meshd is too old" in " ".join(new.get("/status")["warnings"])

            answer = old.post("/chain", {**question, "route": ["front", "new"]})
            assert answer["tokens"] == expected(PROMPT, 8)
            assert {hop["name"] for hop in answer["route"]} == {"new"}

            new.post("/admin/load", {"model": "hash:4", "room": True})
            until(lambda: "hash:4" in [model["model"] for model in old.get("/status")["models"]], "it serves another")
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []


def test_one_with_q8_and_ours_follow_each_others_choice_and_share_answers(code_of):
    with LocalRoom(MODEL, common=FLAGS) as room:
        with code_from(code_of(FIFTH_RELEASE)):
            room.add("old", "--layers", "0..15", "--kv-type", "q8")
        room.add("new", "--layers", "15..30")

        def both_answer_in(kv_type):
            until(lambda: kv_types(room) == [kv_type] * 2, f"both have {kv_type}")
            room.wait(nodes=2, timeout_s=PATIENCE_S)
            for name in room.nodes:
                with room.client(name) as client:
                    assert streamed(client, max_tokens=8).tokens == expected(PROMPT, 8)

        both_answer_in("q8")
        with room.client("new") as new:
            new.post("/admin/load", {"model": MODEL, "room": True, "kv_type": "f16"})
        both_answer_in("f16")
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []
