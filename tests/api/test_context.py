"""Every endpoint announces, and enforces, the context that the room's memory holds."""

from tests.api.rig import SPEC, Rig, client
from tests.fakes.chain import FakeChain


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
