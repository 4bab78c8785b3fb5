"""Withdrawing a credential ends its running streams and open connections, and disturbs no other client."""

import shutil

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.links.identity import mesh_key, read_key
from meshd.links.identity.mesh_key import KeyRing
from tests.links.pools import NEW, OLD
from tests.room.open_streams import SLOW_MODEL, change_ring, connect, open_stream
from tests.rooms import FLAGS, PATIENCE_S, noise, until

pytestmark = pytest.mark.daemon

OWNER = "owner-0123456789abcdef"
FRIEND = "friend-0123456789abcdef"


@pytest.fixture(scope="module")
def room():
    with LocalRoom(SLOW_MODEL, key=OWNER) as room:
        mesh_key.save(room.home / "key", KeyRing((OLD,)))
        (room.home / "api").write_text(f"admin {OWNER}\ninfer {FRIEND}\n")
        flags = ("--mesh-key", str(room.home / "key"), "--api-key-file", str(room.home / "api"), *FLAGS)
        room.add("desk", "--layers", "0..15", *flags)
        room.add("mini", "--layers", "15..30", *flags)
        room.wait(timeout_s=PATIENCE_S)
        yield room
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []


@pytest.fixture
def desk(room):
    """The first node, on which another client's stream must outlive the test."""
    with open_stream(room.nodes["desk"], OWNER) as bystander:
        yield room.nodes["desk"]
        bystander.assert_running()


@pytest.fixture
def stolen(room):
    """A member without layers that has its own copy of the mesh key."""
    name = f"stolen{len(room.nodes)}"
    key_file = shutil.copy(room.home / "key", room.home / f"{name}.key")
    node = room.add(name, "--capacity-mb", "0", "--mesh-key", str(key_file))
    room.wait(timeout_s=PATIENCE_S, at=[name])
    yield node
    room.kill(name)


def seen_by_desk(room, node):
    with room.client("desk") as client:
        return next(peer for peer in client.get("/mesh/peers")["peers"] if peer["name"] == node.name)


def test_a_key_that_is_deleted_from_the_key_file(room, desk):
    with connect(desk, FRIEND) as idle, open_stream(desk, FRIEND) as stream:
        assert idle.get("/status").status_code == 200
        (room.home / "api").write_text(f"admin {OWNER}\n")
        assert stream.wait_for_error()["code"] == "unauthorized"
        assert idle.get("/status").status_code == 401


def test_a_guest_key_that_another_node_revokes(room, desk):
    with room.client("mini") as mini:
        key = "mesh-ask-" + mini.post("/admin/invite", {"ask_only": True})["link"].partition("mesh-ask-")[2]
        with connect(desk, key) as idle:
            until(lambda: idle.get("/status").status_code == 200, "the invite spreads")
            with open_stream(desk, key) as stream:
                mini.post("/admin/invite/revoke", {})
                assert stream.wait_for_error()["code"] == "unauthorized"
            assert idle.get("/status").status_code == 401


def test_a_read_key_that_is_deleted(desk):
    key = read_key.generate()
    read_key.save(desk.home, key)
    with connect(desk, key) as http:
        until(lambda: http.get("/status").status_code == 200, "the node reads the key")
        with http.stream("GET", "/events") as events:
            (desk.home / read_key.FILE).unlink()
            lines = events.iter_lines()
            until(lambda: "unauthorized" in next(lines), "the stream ends")
        assert http.get("/status").status_code == 401


def test_a_node_that_is_blocked(room, stolen, desk):
    with open_stream(stolen, OWNER) as stream:
        node_id = seen_by_desk(room, stolen)["node_id"]
        for node in (desk, room.nodes["mini"]):
            (node.home / "blocked").write_text(f"{node_id}\n")
        stream.wait_for_error()


def test_a_mesh_key_and_its_api_key_work_until_they_are_dropped(room, stolen, desk):
    members = desk, room.nodes["mini"]
    with open_stream(stolen, OWNER) as member, open_stream(desk, OLD.api_key()) as client:
        for keys in ((OLD, NEW), (NEW, OLD)):
            change_ring(room.home / "key", KeyRing(keys), *members)
            member.assert_running()
            client.assert_running()
        change_ring(room.home / "key", KeyRing((NEW,)), *members)
        assert client.wait_for_error()["code"] == "unauthorized"
        member.wait_for_error()
    until(lambda: seen_by_desk(room, stolen)["state"] == "dead", "the stolen node is out")
