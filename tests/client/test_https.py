"""The clients find out by themselves that a node speaks HTTPS, and whether its certificate is its own."""

import base64

import anyio
import httpx
import pytest
from msgspec import structs

from meshd.api.app import Route
from meshd.api.http.message import Response, Right
from meshd.api.http.tls import TlsAcceptor
from meshd.cli.shared import common
from meshd.cli.shared.reports import peers_of
from meshd.client import AsyncClient, Client, NoEntry, RequestFailed
from meshd.client.https import HttpsNegotiator
from meshd.config import Config
from meshd.links.identity import key_proof, mesh_key
from meshd.links.identity.mesh_key import KeyRing
from meshd.node.https.files import CertificatePair
from meshd.status.documents import PeersDocument
from meshd.vocabulary import HTTPS_HEADER
from tests.api.rig import Rig, served
from tests.fakes.https import GUEST, KEY, OTHER_KEY, https_service, served_by_https, write_pair


@pytest.fixture(autouse=True)
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHD_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state"


@pytest.mark.parametrize(("key", "right"), [(KEY.api_key(), "admin"), (GUEST, "infer")])
def test_a_key_is_enough_to_trust_a_node(key, right):
    with served_by_https(Rig()) as url, Client(url, key=key) as client:
        assert client.get("/mesh/caller")["right"] == right


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_so_it_is_for_the_asynchronous_client(backend):
    async def ask(url):
        async with AsyncClient(url, key=GUEST) as client:
            return await client.get("/mesh/caller")

    with served_by_https(Rig()) as url:
        assert anyio.run(ask, url, backend=backend)["right"] == "infer"


def test_a_certificate_from_files_is_trusted_at_any_address_and_after_its_renewal(tmp_path):
    pairs = [CertificatePair.load(*write_pair(tmp_path / name, "desk.example", key=OTHER_KEY)) for name in "ab"]
    service = https_service(Config(tls_cert=tmp_path / "a/chain.pem", tls_key=tmp_path / "a/key.pem"))
    service.acceptor = TlsAcceptor(lambda _call: pairs[0].served)
    closing = Route("GET", "/close", Right.INFER, _closing)
    with served_by_https(Rig(routes=[closing]), service) as url, Client(url, key=GUEST) as client:
        for pair in list(pairs):
            assert base64.b64decode(client.text("/close")) == pair.served.der
            pairs.reverse()


async def _closing(request, _writer):
    return Response(200, base64.b64encode(request.certificate), (("Connection", "close"),))


def test_without_a_key_that_of_the_device_checks_the_node(state):
    with served_by_https(Rig()) as url, Client(url) as client:
        with pytest.raises(NoEntry, match="proves its certificate by an API key"):
            client.text("/healthz")
        mesh_key.save(state / "mesh.key", KeyRing((KEY,)))
        assert client.text("/healthz")
        with pytest.raises(RequestFailed, match="a key is needed"):
            client.get("/status")


def test_an_unknown_key_is_refused_as_ever():
    with (
        served_by_https(Rig()) as url,
        Client(url, key="mesh-ask-ended") as client,
        pytest.raises(RequestFailed) as caught,
    ):
        client.ask("a")
    assert (caught.value.http_status, caught.value.final) == (401, True)
    assert "has ended, so it was not sent" in caught.value.message


@pytest.mark.parametrize("way", ["passes the proof on", "shows its own certificate", "has another key", "is silent"])
def test_somebody_in_between_gets_no_key(way, tmp_path):
    seen = []
    own = CertificatePair.load(*write_pair(tmp_path / "pair", "127.0.0.1", key=OTHER_KEY)).served

    async def between(request, _writer):
        seen.append(request)
        asked = request.query["challenge"]
        async with httpx.AsyncClient(verify=False) as onward:
            real = (await onward.head(node + key_proof.PATH, params=request.query)).headers
        forged = key_proof.proof(key_proof.digest_of(GUEST), asked, own.der)
        shown = (
            real[key_proof.CERTIFICATE_HEADER] if way == "passes the proof on" else base64.b64encode(own.der).decode()
        )
        proof = forged if way == "has another key" else real[key_proof.PROOF_HEADER]
        headers = (key_proof.CERTIFICATE_HEADER, shown), (key_proof.PROOF_HEADER, proof)
        return Response(200, headers=() if way == "is silent" else headers)

    rig = Rig(routes=[Route("GET", path, Right.NONE, between) for path in (key_proof.PATH, "/secret")])
    with served_by_https(Rig()) as node, served(rig, tls=TlsAcceptor(lambda _call: own)) as url:
        secure = url.replace("http:", "https:")
        with Client(secure, key=KEY.api_key()) as client, pytest.raises(NoEntry, match="CERTIFICATE_VERIFY_FAILED"):
            client.get("/secret")
    assert [request.path for request in seen] == [key_proof.PATH]
    assert KEY.api_key() not in repr(seen)


@pytest.mark.parametrize("asked", ["", "zz", "00" * 48, "é" * 96, "\udc80"])
def test_a_challenge_that_is_none_matches_no_key(asked):
    assert key_proof.challenger_untrusted(asked, [key_proof.digest_of(GUEST)]) is None


def sent(securer, url, *, requires_https):
    """The requests that leave for one POST, and whether each has the key."""
    steps = securer.steps(httpx.Request("POST", url, headers={"Authorization": "Bearer key"}))
    found, answer = [], None
    with pytest.raises(StopIteration):  # noqa: PT012 - it ends the steps
        while True:
            request, _ = steps.send(answer)
            found.append((request.method, str(request.url).partition("?")[0], "authorization" in request.headers))
            is_refused = requires_https and request.url.scheme == "http"
            answer = httpx.Response(403, headers={HTTPS_HEADER: "required"}) if is_refused else httpx.Response(200)
    return found


@pytest.mark.parametrize(("requires_https", "url"), [(True, "https://desk:80/chain"), (False, "http://desk/chain")])
def test_another_machine_is_asked_first_and_without_the_key_whether_it_speaks_https(requires_https, url):
    securer = HttpsNegotiator("key")
    first, second = (sent(securer, "http://desk/chain", requires_https=requires_https) for _ in range(2))
    assert first == [("HEAD", "http://desk/healthz", False), ("POST", url, True)]
    assert second == (first[1:] if requires_https else first)


@pytest.mark.parametrize(("host", "key"), [("127.0.0.1", None), ("desk", None), ("desk", "key")])
def test_plain_http_loads_no_ca_certificates(host, key):
    _, context = next(HttpsNegotiator(key).steps(httpx.Request("GET", f"http://{host}/status")))
    assert context.get_ca_certs() == []


def test_loopback_costs_no_question_and_may_lead_into_a_container():
    plain = ("POST", "http://127.0.0.1:1/chain", True)
    assert sent(HttpsNegotiator("key"), plain[1], requires_https=False) == [plain]
    assert sent(HttpsNegotiator("key"), plain[1], requires_https=True) == [
        plain,
        ("POST", "https://127.0.0.1:1/chain", True),
    ]


@pytest.mark.parametrize(("own", "kept"), [("https", ["https"]), ("http", ["http", "https"])])
def test_a_command_does_not_fail_over_from_https_to_plain_http(own, kept, state, monkeypatch):
    def entry(scheme):
        return structs.replace(known, http=f"{scheme}://10.0.0.2:8090", mesh="10.0.0.2:8091")

    with served(Rig()) as url, Client(url) as client:
        known = peers_of(client).me
    monkeypatch.setattr(common, "peers_of", lambda _client: PeersDocument(entry(own), [entry("http"), entry("https")]))
    with common.connect_with_fallbacks(url, state)[0] as client:
        assert [each.partition(":")[0] for each in client._entries.urls[1:]] == kept
