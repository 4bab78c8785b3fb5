"""Which plain HTTP address gets a client's API key."""

import socket
import sys

import anyio
import httpx
import pytest

from meshd.client import AsyncClient, Client, NoEntry, RequestFailed
from meshd.errors import MeshdError
from meshd.links.identity import key_proof
from meshd.vocabulary import HTTPS_HEADER
from tests.api.rig import Rig
from tests.fakes.moving_address import HOST, KEY, moving_address


@pytest.fixture
def address(monkeypatch):
    resolve = socket.getaddrinfo

    def to_loopback(host, *rest, **options):
        return resolve("127.0.0.1" if host in (HOST, HOST.encode()) else host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", to_loopback)
    with moving_address(Rig()) as found:
        yield found


def change_network(monkeypatch):
    monkeypatch.setattr("meshd.client.key_policy._source_addresses", lambda _host: {"10.9.0.7"})


@pytest.mark.parametrize(
    "headers",
    [
        (),
        ((key_proof.PROOF_HEADER, "00" * 32),),
        ((key_proof.PROOF_HEADER, key_proof.UNKNOWN_KEY),),
        ((HTTPS_HEADER, "required"),),
    ],
)
def test_a_stranger_at_the_nodes_address_gets_no_key_and_no_prompt(address, headers):
    with Client(address.url, key=KEY) as client:
        client.get("/status")
        address.stranger = headers
        with pytest.raises(MeshdError):
            client.post("/chain", {"prompt": "private"})
        assert KEY not in repr(address.seen)
        assert [each.path for each in address.seen] == ["/healthz"]
        address.stranger = None
        assert client.get("/mesh/caller")["right"] == "infer"


def test_the_asynchronous_client_follows_the_same_rule(address):
    async def travel():
        async with AsyncClient(address.url, key=KEY) as client:
            await client.get("/status")
            address.stranger = ()
            with pytest.raises(NoEntry, match=r"did not prove.*downgraded, restart.*load balancer"):
                await client.get("/status")

    anyio.run(travel, backend="trio")
    assert KEY not in repr(address.seen)


def test_a_node_with_a_proof_is_used_from_any_network(address, monkeypatch):
    with Client(address.url, key=KEY) as client:
        change_network(monkeypatch)
        assert client.get("/mesh/caller")["right"] == "infer"


def test_an_older_node_without_a_proof_is_used_only_from_the_first_network(address, monkeypatch):
    address.stranger = ()
    with Client(address.url, key=KEY) as client, Client(address.url, key=KEY) as unused:
        client.text("/metrics")
        assert KEY in repr(address.seen.pop())
        change_network(monkeypatch)
        for each in (client, unused):
            with pytest.raises(NoEntry, match="changed its network"):
                each.text("/metrics")
    assert KEY not in repr(address.seen)


def test_a_host_name_works_without_psutil_which_linux_installations_lack(address, monkeypatch):
    monkeypatch.setitem(sys.modules, "psutil", None)
    with Client([address.url, "http://fallback.test:8090"], key=KEY) as client:
        assert client.get("/mesh/caller")["right"] == "infer"


def test_a_wrong_key_is_still_a_401(address):
    with Client(address.url, key="wrong") as client, pytest.raises(RequestFailed, match="not known") as caught:
        client.get("/status")
    assert caught.value.http_status == 401


def test_only_a_direct_challenge_with_a_valid_key_gets_a_proof_and_cors(address):
    def ask(key, headers):
        challenge = key_proof.challenge(key_proof.digest_of(key), bytes(key_proof.NONCE_BYTES))
        return httpx.head(f"{address.url}/healthz?challenge={challenge}", headers=headers, trust_env=False)

    valid, invalid = (ask(key, {"Origin": "http://other.test"}) for key in (KEY, "wrong"))
    assert (valid.status_code, valid.headers["access-control-allow-origin"]) == (200, "*")
    assert (invalid.status_code, invalid.headers.get("access-control-allow-origin")) == (403, None)
    assert key_proof.PROOF_HEADER not in ask(KEY, {"X-Forwarded-Proto": "https"}).headers
