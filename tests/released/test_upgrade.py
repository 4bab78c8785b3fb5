"""A room in the middle of an upgrade from the first release."""

import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx
import pytest

from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import peers_of, room_of, status_of
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from tests.released.checkout import (
    RELEASED,
    ROOT,
    code_from,
    first_release_loses_a_peer,
    room_with,
)
from tests.released.public_surface import surface
from tests.rooms import (
    FLAGS,
    HALVES,
    LAYERS,
    MODEL,
    PATIENCE_S,
    PROMPT,
    chat_ids,
    ended,
    expected,
    noise,
    streamed,
    tried,
    until,
)

pytestmark = [pytest.mark.daemon, room_with(RELEASED)]


@pytest.fixture(scope="module")
def released(code_of):
    return code_of(RELEASED)


@pytest.fixture(scope="module")
def room(released):
    save(released / "key", KeyRing((MeshKey.generate(),)))
    with LocalRoom(MODEL, common=[*FLAGS, "--mesh-key", str(released / "key")]) as room:
        for number, layers in enumerate(HALVES, 1):
            unknown_to_old = ("--route-share", "--beacon", str(released / "air")) if number == 2 else ()
            room.add(f"new{number}", "--layers", layers, *unknown_to_old)
            with code_from(released):
                room.add(f"old{number}", "--layers", layers)
        room.wait(replicas=2, timeout_s=PATIENCE_S)
        yield room


def test_no_field_or_metric_of_the_released_version_is_gone(room):
    old, new = surface(room, "old1"), surface(room, "new1")
    assert old - new == set()
    assert "./mesh/model.boundaries" in new - old  # the two are different versions


def test_the_documents_of_the_released_version_are_read_as_todays(room):
    with room.client("old1") as client:
        (model,) = status_of(client).models
        offers = [peer.models for peer in peers_of(client).everybody]
        hive = room_of(client).hive
    assert (model.state, str(model.layers)) == ("ready", HALVES[0])
    assert [[offer.model for offer in each] for each in offers] == [[model.model]] * 4
    assert hive.summary == hive.status


def test_an_invite_names_the_released_nodes_that_cannot_take_it(room):
    with room.client("new1") as client:
        assert "Not yet valid at old" in client.post("/admin/invite", {"ask_only": True})["notice"]
        assert sorted(client.post("/admin/invite/revoke")["unreached"]) == ["old1", "old2"]


def test_a_grammar_passes_a_released_hop_and_avoids_a_released_exit(room):
    def through_old():
        body = {"prompt": "hi", "guided_regex": "[0-9]{9}"}
        answer = httpx.post(f"{room.nodes['new2'].url}/v1/completions", json=body)
        assert re.fullmatch("[0-9]{9}", answer.json()["choices"][0]["text"])
        return answer.headers["x-mesh-route"].startswith("old1")

    until(through_old, "a route began at the released node")


@pytest.mark.parametrize(
    "more",
    [
        {"temperature": 0, "tools": {}, "tool_choice": "auto", "parallel_tool_calls": "x", "n": 1.0, "echo": 0},
        {"top_p": 0.8, "logit_bias": [], "min_tokens": False, "guided_json": {}, "ignore_eos": ""},
        {"frequency_penalty": 1, "stop": ["a"], "response_format": {"type": "text", "json_schema": 1}},
    ],
)
def test_both_versions_give_the_same_completions(room, more):
    asked = {
        "messages": [{"role": "user", "content": "hi", "tool_calls": []}],
        "prompt": ["hi"],
        "seed": 1,
        "max_tokens": 6,
    }
    for path, logprobs in (("/v1/chat/completions", True), ("/v1/completions", 2)):
        for stream in (False, True):
            body, found = {**asked, **more, "logprobs": logprobs, "stream": stream}, []
            for name in ("old1", "new1"):
                text = httpx.post(room.nodes[name].url + path, json=body).text
                found.append([json.loads(each)["choices"] for each in re.findall(r"\{.*", text)])
            assert found[0] == found[1]


@first_release_loses_a_peer
@pytest.mark.parametrize(("entry", "victim", "heir"), [("old1", "old2", "new2"), ("new1", "new2", "old2")])
def test_the_other_version_takes_over_in_mid_answer(room, released, entry, victim, heir):
    with room.client(entry) as client:
        seen = streamed(client, route=[entry, victim], strike=lambda _: room.kill(victim), hops=(1,), after=5)
    assert seen.tokens == expected(PROMPT, 64)
    assert seen.final["recoveries"][-1]["to"] == heir
    with code_from(released if victim == "old2" else ROOT):
        room.start(victim)
    room.wait(replicas=2, timeout_s=PATIENCE_S)


@first_release_loses_a_peer
def test_an_upgrade_under_streams_loses_no_request(room):
    upgraded = threading.Event()

    def ask(*entries):
        with room.client(*entries) as client:
            while not upgraded.is_set():
                assert streamed(client).tokens == expected(PROMPT, 64)

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(ask, "new1"), pool.submit(ask, "old2", "old1")]
        try:
            for name in ("old1", "old2"):
                assert ended(room, name) == 0
                room.start(name)
                room.wait(replicas=2, timeout_s=PATIENCE_S)
        finally:
            upgraded.set()
    assert [client.exception() for client in clients] == [None, None]
    assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []


def test_dialects_are_translated_before_a_released_entry_gets_them(released):
    hi = [{"role": "user", "content": "hi"}]
    text = bytes(expected(chat_ids(("user", "hi")), 8)).decode()
    with LocalRoom(MODEL, common=FLAGS) as room:
        with code_from(released):
            room.add("old", "--layers", f"0..{LAYERS}")
        url = room.add("new", "--capacity-mb", "0").url
        room.wait(nodes=2, timeout_s=PATIENCE_S)
        httpx.post(f"{url}/admin/drain").raise_for_status()  # a draining node forwards every request
        counted = httpx.post(f"{url}/v1/messages/count_tokens", json={"messages": hi})
        assert (counted.status_code, "upgrade" in counted.text) == (503, True)
        message = httpx.post(f"{url}/messages", json={"messages": hi, "max_tokens": 8, "temperature": 0})
        assert message.status_code == 200, message.text
        assert message.json()["content"][0]["text"] == text
        response = httpx.post(f"{url}/responses", json={"input": hi, "max_output_tokens": 8, "temperature": 0})
        assert response.json()["output"][0]["content"][0]["text"] == text
        lines = httpx.post(f"{url}/api/chat", json={"messages": hi, "options": {"num_predict": 8, "temperature": 0}})
        assert "".join(json.loads(line)["message"]["content"] for line in lines.iter_lines()) == text


def test_a_released_node_works_with_nodes_of_several_models(released):
    """It sees their first model. Where its model is their second, they still route through it."""
    with LocalRoom("", common=FLAGS) as room:
        with code_from(released):
            room.add("old", "--model", MODEL, "--layers", HALVES[0])
        room.add("first", "--model", MODEL, "--model", "hash:2,layer_mb=1", "--layers", HALVES[1])
        room.add("second", "--model", "hash:2,layer_mb=1", "--model", MODEL)
        for name in ("old", "second"):
            body = {"model": f"hash:{LAYERS}", "prompt": PROMPT, "max_tokens": 9}
            body["route"] = ["old", "first" if name == "old" else name]
            with room.client(name) as client:
                answer = until(partial(tried, partial(client.post, "/chain", body)), f"{name} answers")
                assert (answer["tokens"], answer["recoveries"]) == (expected(PROMPT, 9), [])
                assert client.get("/status")["counters"]["rejected_datagrams"] == 0
