"""A real node whose owner is played by a file."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from meshd.cli.local_room import LocalRoom
from tests.node.yielding.owner import owner_in
from tests.rooms import FLAGS, MODEL, PROMPT, expected, meshd, until

pytestmark = pytest.mark.daemon


@pytest.fixture
def need(tmp_path):
    return owner_in(tmp_path)


@pytest.fixture
def room(tmp_path, monkeypatch, need):
    with LocalRoom(MODEL, common=FLAGS) as room:
        room.add("desk")
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(need.parent))
            patch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={tmp_path}/none")
            room.add("laptop", "--yield", "--layers", "0..30")
        room.wait(replicas=2)
        yield room


def computed_by(client, tokens=8, **body):
    answer = client.post("/chain", {"prompt": PROMPT, "max_tokens": tokens, "drafts": False, **body})
    assert answer["tokens"] == expected(PROMPT, tokens)
    return [hop["name"] for hop in answer["route"]]


def test_an_answer_moves_when_the_owner_comes_but_the_last_replica_still_answers(room, need):
    with room.client("desk") as desk, room.client("laptop") as laptop, ThreadPoolExecutor() as pool:
        asked = pool.submit(computed_by, laptop, 250, route=["laptop"])
        until(lambda: laptop.get("/status")["relayed"], "it computes")
        need.write_text("processor")
        assert asked.result() == ["desk"]
        assert laptop.get("/status")["yield_reason"] == "other programs need the processor"
        assert "meshd_node_yielding 1.0" in laptop.text("/metrics")
        until(lambda: desk.get("/mesh/hive")["yielding"] == ["laptop"], "the room knows")
        copied = laptop.get("/status")["counters"].get("copy_received_bytes")
        assert computed_by(desk, 64) == ["desk"]
        assert laptop.get("/status")["counters"].get("copy_received_bytes") == copied
        desk.post("/admin/drain")
        until(lambda: laptop.get("/mesh/hive")["min_replicas"] == 1, "it is alone")
        assert computed_by(laptop) == ["laptop"]
        need.write_text("")
        until(lambda: not laptop.get("/status")["jammed"], "it is back")
    assert [each["needs"] for each in room.nodes["laptop"].events() if each["ev"] == "yield"] == [["processor"], []]


@pytest.mark.soak
def test_memory_is_given_back_for_as_long_as_a_replica_lives(room, need):
    with room.client("laptop") as laptop:

        def is_in(state):
            until(lambda: laptop.get("/status")["state"] == state, state)

        for ends_it in (lambda: need.write_text(""), lambda: room.kill("desk")):
            need.write_text("memory")
            is_in("observer")
            assert computed_by(laptop) == ["desk"]
            shown = meshd("status", "--url", room.nodes["laptop"].url).stdout
            assert "has unloaded its layers" in " ".join(shown.split())
            ends_it()
            is_in("ready")
        assert computed_by(laptop) == ["laptop"]
