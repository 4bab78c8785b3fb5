"""A model's KV type in rooms of real daemons."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling import pull
from meshd.client import RequestFailed
from tests.models.checkpoints import write_model
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import (
    FLAGS,
    MODEL,
    PATIENCE_S,
    PROMPT,
    daemon,
    ended,
    expected,
    kv_types,
    meshd,
    noise,
    one_line,
    ports,
    pulled,
    streamed,
    until,
)

pytestmark = pytest.mark.daemon


def test_the_room_follows_one_node_and_a_change_loses_no_request():
    with LocalRoom(MODEL, common=FLAGS) as room, ThreadPoolExecutor() as people:
        room.add("n1", "--layers", "0..15", "--kv-type", "q8")
        room.add("n2", "--layers", "15..30")
        until(lambda: kv_types(room) == ["q8", "q8"], "n2 follows")
        room.wait(timeout_s=PATIENCE_S)

        def run(*flags):
            done = meshd("run", "hash:30", "--state-dir", str(room.nodes["n2"].home), *flags)
            assert done.returncode == 0, done.stderr

        def keep_asking(name, tokens):
            with room.client(name, timeout_s=PATIENCE_S) as client:
                while not changed.is_set():
                    answer = client.post("/chain", {"prompt": PROMPT, "max_tokens": tokens, "drafts": False})
                    assert answer["tokens"] == expected(PROMPT, tokens)

        run()
        assert kv_types(room) == ["q8", "q8"]

        changed = threading.Event()
        asking = [people.submit(keep_asking, "n1", 200), people.submit(keep_asking, "n2", 5)]
        try:
            run("--kv-type", "f16")
            assert kv_types(room) == ["f16", "f16"]
        finally:
            changed.set()
        for person in asking:
            person.result()
        assert [event for node in room.nodes.values() for event in node.events() if event["ev"] == "failover"] == []

        assert ended(room, "n1") == 0
        room.start("n1")
        room.wait(timeout_s=PATIENCE_S)
        assert kv_types(room) == ["f16", "f16"]
        with room.client("n1") as client:
            assert any("--kv-type q8: remove that" in warning for warning in client.get("/status")["warnings"])
            for wrong in ({"kv_type": "q4", "room": True}, {"kv_type": "q8"}):
                with pytest.raises(RequestFailed, match="kv_type"):
                    client.post("/admin/load", {"model": "hash:30", **wrong})
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []


@pytest.mark.gguf
def test_a_takeover_in_q8_is_exact(tmp_path):
    source = tiny_gguf(tmp_path / "tiny.gguf", layers=2, endless=True)
    pulled(source, tmp_path)
    question = {"prompt": None, "tokens": list(range(10, 90)), "max_tokens": 400, "drafts": False, "route": ["n2"]}
    with LocalRoom("tiny", tmp_path / "models", common=["--threads", "1", *FLAGS]) as room:
        room.add("n1", "--kv-type", "q8")
        room.add("n2")
        until(lambda: kv_types(room) == ["q8", "q8"], "n2 follows")
        room.wait(replicas=2, timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            right = streamed(client, **question)
            struck = streamed(client, strike=lambda _: room.kill("n2"), hops=(0,), after=5, **question)
    assert (struck.tokens, struck.final["logit"]) == (right.tokens, right.final["logit"])
    assert [(each["to"], each["exact"]) for each in struck.final["recoveries"]] == [("n1", True)]


def test_a_node_whose_only_model_cannot_have_q8_says_so_and_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(pull, "can_record", lambda _dtype: False)
    pull.ensure(str(write_model(tmp_path / "tiny")), tmp_path)
    http, mesh = ports()
    done = daemon("--model", "tiny", "--kv-type", "q8", "--http", http, "--mesh", mesh, home=tmp_path)
    assert done.returncode == 2
    assert "tiny cannot have its KV cache in q8" in one_line(done.stderr)
