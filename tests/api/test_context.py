"""Every endpoint announces, and enforces, the context that the room's memory holds."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from tests.api.rig import SPEC, TWO, Rig, client
from tests.fakes.chain import FakeChain
from tests.fakes.node import FakeNode


def test_the_announced_context_is_the_chains_and_a_longer_prompt_gets_the_cure():
    rig = Rig(FakeChain(ids=(65,) * 50, context=40))
    with client(rig) as http:
        assert http.get("/v1/models").json()["data"][0]["context_length"] == 40
        assert http.post("/api/show", json={"model": SPEC.name}).json()["model_info"]["mesh.context_length"] == 40
        assert http.post("/tokenize", json={"prompt": "a"}).json()["max_model_len"] == 40
        assert http.get("/mesh/model").json()["context"] == SPEC.context
        answer = http.post("/v1/completions", json={"model": SPEC.name, "prompt": [65] * 38}).json()
        assert (answer["usage"]["completion_tokens"], answer["choices"][0]["finish_reason"]) == (2, "length")
        refused = http.post("/v1/completions", json={"model": SPEC.name, "prompt": [65] * 41})
    assert (refused.status_code, refused.json()["error"]["code"]) == (400, "context_length_exceeded")
    assert "--capacity-mb" in refused.json()["error"]["message"]


def test_a_request_gets_the_context_that_the_room_has_after_the_load(monkeypatch):
    @asynccontextmanager
    async def loading(node, _keep_s, _deadline_s):
        node.chain.context = 60
        yield

    monkeypatch.setattr(FakeNode, "using", loading)
    with client(Rig(FakeChain(ids=(65,) * 50, context=40))) as http:
        answer = http.post("/v1/completions", json={"model": SPEC.name, "prompt": [65] * 58}).json()
    assert answer["usage"]["completion_tokens"] == 2


def test_a_node_without_the_model_announces_what_its_holders_advertise():
    members = [
        replace(each, advert=replace(each.advert, offers=(replace(each.advert.offer, kv_tokens=tokens),)))
        for each, tokens in zip(TWO.members.values(), (700, 300), strict=True)
    ]
    with client(Rig(spec=None, text=None, directory=TWO.replace(members))) as http:
        assert http.get("/v1/models").json()["data"][0]["context_length"] == 300


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("size", [200, 5000])
@pytest.mark.parametrize(
    "path", ["/chain", "/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/generate"]
)
def test_a_full_context_is_told_in_words_that_agents_know(path, size, stream):
    text = "x" * size
    field = "input" if path == "/v1/responses" else "prompt"
    asked = {"messages": [{"role": "user", "content": text}]} if "chat" in path or "messages" in path else {field: text}
    with client(Rig()) as http:
        refused = http.post(path, json=asked | {"stream": stream})
    assert refused.status_code == 400
    assert "prompt is too long: it exceeds the available context size" in refused.text
