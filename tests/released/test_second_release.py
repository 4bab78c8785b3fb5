"""A room of the second release is upgraded in place, under streams. That version itself writes the state folders."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.client import RequestFailed
from meshd.inference.hash_engine import reference
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from tests.released.checkout import SECOND_RELEASE, code_from, room_with
from tests.released.public_surface import answer, surface
from tests.rooms import (
    FLAGS,
    MODEL,
    PATIENCE_S,
    PROMPT,
    chat_ids,
    ended,
    expected,
    noise,
    streamed,
    until,
)

pytestmark = [pytest.mark.daemon, room_with(SECOND_RELEASE)]

KEPT = "hash:2,layer_mb=1"


@pytest.fixture(scope="module")
def released(code_of):
    return code_of(SECOND_RELEASE)


def list_a_model_beside_a_released_node(room):
    with room.client("n1") as new, room.client("n2") as old:
        new.post("/admin/load", {"model": "hash:3,layer_mb=1", "room": True})
        assert answer(old, model="hash:3", prompt=PROMPT)["tokens"] == reference(tuple(PROMPT.encode()), 9, 3)
        (left_out,) = until(lambda: new.get("/mesh/models")["models"][0]["left_out"], "n2 is named")
        assert (left_out["name"], "older" in left_out["reason"]) == ("n2", True)
        assert [model["model"] for model in old.get("/status")["models"]] == ["hash:30", "hash:2"]


def ask_for_a_schema_beside_a_released_node(room):
    body = {"model": "hash:30", "guided_choice": ["yes", "no"]}
    with room.client("n2", "n1") as both, room.client("n2") as old:
        assert both.ask(PROMPT, **body)["text"] in ("yes", "no")
        with pytest.raises(RequestFailed, match=r"guided_choice .* is not supported"):
            old.ask(PROMPT, **body)


def shutdown_race(released):
    """Return the log pattern of a fault of this release, with the request id as its group.

    A node that is stopping asks its closed listener for the address, and fails a request that it should forward.
    """
    return re.compile(
        r"request (\w+) to /chain failed\nTraceback .*\n(?: .*\n)*"
        rf'  File "{re.escape(str(released))}/meshd/node/listen.py", line \d+, in http\n(?: .*\n)*'
        r"OSError: \[Errno 9\]"
    )


def test_an_upgrade_under_streams_loses_no_request_and_nothing_that_was_stored(released):
    save(released / "key", KeyRing((MeshKey.generate(),)))
    upgraded = threading.Event()
    race = shutdown_race(released)

    def stream(client, **body):
        while True:
            try:
                return streamed(client, model="hash:30", **body)
            except RequestFailed as error:
                if not any(
                    failed in error.message for name in room.nodes for failed in race.findall(noise(room, name))
                ):
                    raise

    def ask(*entries):
        with room.client(*entries) as client:
            while not upgraded.is_set():
                assert stream(client).tokens == expected(PROMPT, 64)
                talk = [("user", PROMPT)]
                for _ in range(3):
                    messages = [{"role": role, "content": content} for role, content in talk]
                    seen = stream(client, prompt=None, messages=messages, max_tokens=8)
                    assert seen.tokens == expected(chat_ids(*talk), 8)
                    talk += [("assistant", seen.text), ("user", "Why?")]

    with LocalRoom(MODEL, common=[*FLAGS, "--mesh-key", str(released / "key")]) as room:
        with code_from(released):
            for name in ("n1", "n2"):
                room.add(name)
        room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
        with room.client("n2") as client:
            client.post("/admin/load", {"model": KEPT})
            answer(client, model="hash:2", prompt=PROMPT)
            client.post("/admin/invite", {"ask_only": True})
            node_id = client.get("/status")["node_id"]
        fields = surface(room, "n2")

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(ask, "n1", "n2"), pool.submit(ask, "n2", "n1")]
            try:
                for name in ("n1", "n2"):
                    assert ended(room, name) == 0
                    room.start(name)
                    room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
                    if name == "n1":
                        ask_for_a_schema_beside_a_released_node(room)
                        list_a_model_beside_a_released_node(room)
            finally:
                upgraded.set()
        logs = "\n".join(f"{name}: {noise(room, name)}" for name in room.nodes)
        assert [client.exception() for client in clients] == [None, None], logs

        with room.client("n2") as client:
            assert client.get("/status")["node_id"] == node_id
            assert answer(client, model="hash:2", prompt=PROMPT)["tokens"] == reference(tuple(PROMPT.encode()), 9, 2)
            assert client.post("/admin/invite/revoke")["revoked"] == 1
        assert fields - surface(room, "n2") == set()
        assert [name for name in room.nodes if "Traceback" in race.sub("", noise(room, name))] == []
