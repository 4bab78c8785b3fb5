"""Two live devices with one identity: a cloned disk."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from meshd.cli.local_room import LocalRoom
from tests import rooms
from tests.rooms import FLAGS, HALVES, PATIENCE_S, PROMPT, expected, meshd, until

pytestmark = pytest.mark.daemon


@pytest.fixture
def room(tmp_path: Path) -> Iterator[LocalRoom]:
    """Only n2 holds the second half."""
    key = str(tmp_path / "key")
    assert meshd("key", "new", "--mesh-key", key).returncode == 0
    with LocalRoom(rooms.MODEL, common=["--mesh-key", key]) as made:
        made.add("n1", "--layers", HALVES[0], *FLAGS)
        made.add("n2", "--layers", HALVES[1], *FLAGS)
        made.add("e3", "--capacity-mb", "0")
        made.wait(nodes=3, timeout_s=PATIENCE_S)
        yield made


def add_clone(room: LocalRoom, name: str, of: str) -> None:
    """A device with the disk of another one. It was started more often, so its word is the newer one."""
    with mock.patch.object(LocalRoom, "start"):
        clone = room.add(name, "--layers", HALVES[1], *FLAGS)
    for file in ("node.key", "peers"):
        until((room.nodes[of].home / file).exists, f"{of} has written {file}")
        shutil.copy(room.nodes[of].home / file, clone.home / file)
    (clone.home / "epoch").write_text("100\n")
    room.start(name)


@contextmanager
def asked_all_the_time(room: LocalRoom, *entries: str) -> Iterator[None]:
    """No answer may fail meanwhile."""
    over = threading.Event()

    def ask(entry: str) -> int:
        answers = 0
        with room.client(entry) as client:
            while not over.is_set():
                assert client.post("/chain", {"prompt": PROMPT, "max_tokens": 4})["tokens"] == expected(PROMPT, 4)
                answers += 1
        return answers

    with ThreadPoolExecutor() as pool:
        asking = [pool.submit(ask, entry) for entry in entries]
        try:
            yield
        finally:
            over.set()
        assert all(each.result() for each in asking)


def test_the_room_keeps_to_one_until_the_other_has_a_new_identity(room: LocalRoom) -> None:
    def peers() -> dict[str, str]:
        with room.client("n1") as client:
            return {peer["name"]: peer["node_id"] for peer in client.get("/mesh/peers")["peers"] if peer["admitted"]}

    before = until(lambda: peers().get("n2"), "n2 is admitted")
    with asked_all_the_time(room, "n1", "n2", "e3"):
        add_clone(room, "c2", of="n2")
        until(lambda: peers().keys() == {"n2", "c2"}, "both devices serve")
    assert peers()["n2"] == before
    two = [room.nodes[name].mesh for name in ("n2", "c2")]
    for name, node in room.nodes.items():
        with room.client(name) as client:
            (warning,) = until(lambda client=client: client.get("/status")["warnings"], f"{name} shows the two")  # type: ignore[misc]  # bound above
            assert all(address in warning for address in two)
            found = client.get("/mesh/room")["findings"]
        assert [finding["nodes"] for finding in found if finding["code"] == "cloned_identity"] == [["n2", "c2"]]
        conflicts = [event["addresses"] for event in node.events() if event["ev"] == "conflict"]
        assert conflicts
        assert all(set(addresses) == set(two) for addresses in conflicts)
    with asked_all_the_time(room, "n1", "e3"):
        room.kill("n2")
        until(lambda: "n2" not in peers(), "n2 is given up")
