"""``--host-names``, ``--allow-origin``, and what a valid key changes about them."""

import pytest

from meshd.config import load
from meshd.errors import UsageError
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.node.listen import guards_of
from tests.api.rig import Rig, client
from tests.fakes.chain import FakeChain

RING = KeyRing((MeshKey.generate(),))
KEY = next(iter(RING.api_keys()))
ALLOW = "access-control-allow-origin"
PREFLIGHT = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization,x-api-key"}


@pytest.fixture
def node(tmp_path):
    def start(*flags):
        return client(Rig(FakeChain((65,))), guards=guards_of(load([*flags, "--state-dir", str(tmp_path)], {}), RING))

    return start


def test_a_foreign_host_needs_a_key_or_the_flag_that_the_refusal_names(node):
    host = {"Host": "host.docker.internal:8090"}
    with node() as http:
        for key in ({"x-api-key": KEY, "Authorization": "Bearer none"}, {"Authorization": f"Bearer {KEY}"}):
            assert http.get("/status", headers=host | key).status_code == 200
        refused = http.get("/status", headers=host | {"x-api-key": "wrong"})
    assert refused.status_code == 403
    with node(*refused.json()["error"]["message"].split()[-2:]) as http:
        assert http.get("/status", headers=host).status_code == 200


def test_only_named_origins_may_call(node):
    with node("--allow-origin", "https://App.example:443/, http://localhost:*,chrome-extension://*") as http:
        for origin in ("https://app.example", "http://localhost:5173", "http://localhost", "chrome-extension://abc"):
            page = {"Origin": origin}
            answers = [
                http.options("/api/generate", headers=page | PREFLIGHT | {"Host": "proxy.example"}),
                http.post("/api/generate", headers=page, json={"prompt": "hi"}),
                http.post("/api/generate", headers=page, json={"prompt": 1}),
                http.post("/api/generate", headers=page, content="{}"),
            ]
            assert [answer.status_code for answer in answers] == [200, 200, 400, 403]
            assert {answer.headers[ALLOW] for answer in answers} == {origin}
            assert answers[0].headers["access-control-allow-headers"] == "authorization,x-api-key"
        for origin in ("https://app.example.test", "http://app.example", "http://localhost.test:1", "null", "*"):
            for method in ("OPTIONS", "GET"):
                answer = http.request(method, "/status", headers={"Origin": origin, "x-api-key": KEY} | PREFLIGHT)
                assert (answer.status_code, answer.headers.get(ALLOW)) == (403, None)


def test_any_origin_needs_a_key_even_on_loopback(node):
    page = {"Origin": "https://any.example"}
    with node("--allow-origin", "*") as http:
        assert http.options("/status", headers=page | PREFLIGHT).status_code == 200
        assert http.get("/status", headers=page).status_code == 403
        assert http.options("/status", headers={"Origin": b"https://\xff"}).status_code == 403
        answer = http.get("/status", headers=page | {"x-api-key": KEY})
    assert answer.status_code == 200
    assert "access-control-allow-credentials" not in answer.headers


@pytest.mark.parametrize("flag", ["--allow-origin", "--host-names"])
@pytest.mark.parametrize("value", ["https://*", "https://a.example/path", "*.example", "http://a*"])
def test_bad_values_name_their_flag(node, flag, value):
    with pytest.raises(UsageError, match=flag):
        node(flag, value)
