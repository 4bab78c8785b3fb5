"""Nodes of the third release and later ones run beside ours, and are upgraded in place with the state that they wrote."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.inference.hash_engine import reference
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from tests.models.tiny_gguf import tiny_gguf
from tests.released.checkout import RELEASES, THIRD_RELEASE, code_from, room_with, rooms_with
from tests.released.public_surface import answer, listed, surface
from tests.rooms import FLAGS, MODEL, PATIENCE_S, PROMPT, ended, expected, meshd, noise, streamed, tried, until

pytestmark = pytest.mark.daemon


@pytest.mark.parametrize("commit", rooms_with(THIRD_RELEASE, *RELEASES[4:]))
def test_an_upgrade_under_streams_loses_no_request_and_keeps_the_list(code_of, commit):
    released = code_of(commit)
    save(released / "key", KeyRing((MeshKey.generate(),)))
    upgraded = threading.Event()

    def ask(*entries):
        with room.client(*entries) as client:
            while not upgraded.is_set():
                assert streamed(client, model="hash:30").tokens == expected(PROMPT, 64)

    with LocalRoom(MODEL, common=[*FLAGS, "--mesh-key", str(released / "key")]) as room:
        with code_from(released):
            for name in ("n1", "n2"):
                room.add(name)
        room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
        with room.client("n2") as client:
            client.post("/admin/load", {"model": "hash:2,layer_mb=1", "room": True})
            answer(client, model="hash:2", prompt=PROMPT)
            client.post("/admin/invite", {"ask_only": True})
            models = listed(client)
        fields = surface(room, "n2")

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(ask, "n1", "n2"), pool.submit(ask, "n2", "n1")]
            try:
                for name in ("n1", "n2"):
                    assert ended(room, name) == 0
                    room.start(name)
                    room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
            finally:
                upgraded.set()
        assert [client.exception() for client in clients] == [None, None]

        with room.client("n2") as client:
            assert answer(client, model="hash:2", prompt=PROMPT)["tokens"] == reference(tuple(PROMPT.encode()), 9, 2)
            assert listed(client) == models
            assert client.post("/admin/invite/revoke")["revoked"] == 1
        assert fields - surface(room, "n2") == set()
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []


@pytest.mark.gguf
@room_with(THIRD_RELEASE)
def test_a_released_node_takes_over_from_our_kernels_and_says_that_it_is_not_exact(code_of, tmp_path):
    released = code_of(THIRD_RELEASE)
    with code_from(released):
        pulled = meshd("pull", str(tiny_gguf(tmp_path / "tiny.gguf", endless=True)), "--state-dir", str(tmp_path))
    assert pulled.returncode == 0, pulled.stderr
    question = {"tokens": list(range(10, 90)), "max_tokens": 9}

    with LocalRoom("tiny", store=tmp_path / "models", common=["--threads", "1", "--capacity-mb", "200"]) as room:
        with code_from(released):
            room.add("old", "--layers", "0..6")
        room.store = None
        room.add("new", "--layers", "0..6")
        room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
        with room.client("old") as client:
            before = client.post("/chain", question | {"route": ["old"]})
            how = question | {"prompt": None, "max_tokens": 600, "route": ["new"]}
            seen = streamed(client, **how, strike=lambda _names: room.kill("new"), after=5)
            assert len(seen.tokens) == 600
            assert [(lost["to"], lost["exact"]) for lost in seen.final["recoveries"]] == [("old", False)]

            assert ended(room, "old") == 0
            room.nodes["old"].flags += ["--kernels", "library"]
            room.start("old")
            after = until(partial(tried, partial(client.post, "/chain", question)), "the upgraded node answers")
            assert client.get("/status")["engine_info"]["kernels"] == "library"
    assert (after["digest"], after["tokens"]) == (before["digest"], before["tokens"])
