"""``--tls auto``: which certificate a client is shown, and what the authority permits."""

import datetime as dt
import time
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest
from cryptography import x509

from meshd.api.http.tls import TlsCall
from meshd.config import Config
from meshd.directory import Directory
from meshd.errors import LocalError
from meshd.gossip.messages.adverts import advert_untrusted, encode_advert
from meshd.links.identity.https_authority import authority_pem, public_hosts
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.node.https.automatic import RoomCertificates
from meshd.vocabulary import Advert, Endpoint
from tests.api.rig import TWO, member
from tests.fakes.https import KEY, ME, OTHER_KEY, event_log, https_service, objection

CONFIG = Config(advertise=Endpoint("11.0.0.1", 0), host_names=("llm.example.org",))
AT_HOME = TlsCall("", "192.168.1.3", "192.168.1.2")


def certificates(key=lambda: KEY, peers=()):
    directory = Directory(ME).replace(peers)
    return RoomCertificates(CONFIG, ("desk", "desk.local"), key, lambda: directory)


@pytest.mark.parametrize(
    ("call", "host"),
    [
        (AT_HOME, "192.168.1.2"),
        (TlsCall("", "10.9.0.3", "10.9.0.2"), "10.9.0.2"),  # an address that the node did not have at its start
        (TlsCall("Desk.local", "192.168.1.3", "192.168.1.2"), "desk.local"),
        (TlsCall("localhost", "::1", "::1"), "localhost"),
    ],
)
def test_private_hosts_are_accepted_by_a_phone_that_knows_no_public_one(call, host):
    assert objection(authority_pem(KEY), certificates().choose(call).context, host) == ""


@pytest.mark.parametrize(
    ("call", "host"),
    [
        (TlsCall("llm.example.org", "192.168.1.3", "192.168.1.2"), "llm.example.org"),
        (TlsCall("", "11.0.0.9", "192.168.1.2"), "11.0.0.1"),
        (TlsCall("", "11.0.0.9", "11.0.0.2"), "11.0.0.2"),
    ],
)
def test_the_nodes_public_hosts_are_accepted_with_its_authority(call, host):
    made = certificates()
    assert objection(made.authority(Endpoint("11.0.0.2", 8090)), made.choose(call).context, host) == ""


def test_a_name_gets_a_certificate_without_addresses():
    leaf = x509.load_der_x509_certificate(certificates().choose(replace(AT_HOME, name="desk.local")).der)
    assert list(leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value) == [
        x509.DNSName("desk.local")
    ]


def test_no_certificate_is_made_for_a_name_that_a_client_invents():
    made = certificates()
    assert made.choose(replace(AT_HOME, name="printer.local")) is made.choose(AT_HOME)


def test_the_authority_permits_the_addresses_of_peers_that_speak_https():
    def peer(node_id, host, *, https):
        one = member(TWO, "peer", None)
        addresses = (Endpoint(host, 8091),)
        advert = replace(one.advert, node_id=node_id, addresses=addresses, http=Endpoint("0.0.0.0", 8090), https=https)
        return replace(one, advert=advert)

    peers = peer("b" * 32, "11.0.0.5", https=True), peer("c" * 32, "11.0.0.6", https=False)
    assert public_hosts(certificates(peers=peers).authority(Endpoint("192.168.1.2", 8090))) == [
        "llm.example.org",
        "11.0.0.1",
        "11.0.0.5",
    ]


@pytest.mark.parametrize("days", [0, 29, 400, 4000, -4000])
def test_a_certificate_is_renewed_long_before_it_ends_and_when_the_clock_is_set(monkeypatch, days):
    made = certificates()
    made.choose(AT_HOME)
    now = dt.datetime.now(dt.UTC) + dt.timedelta(days=days)
    monkeypatch.setattr(time, "time", now.timestamp)
    leaf = x509.load_der_x509_certificate(made.choose(AT_HOME).der)
    assert leaf.not_valid_before_utc + dt.timedelta(days=29) < now < leaf.not_valid_after_utc - dt.timedelta(days=300)


def test_a_new_mesh_key_is_used_at_once_and_its_owner_is_told():
    keys, log = [KEY], event_log()
    made = certificates(lambda: keys[0])
    service = https_service(ring=lambda: KeyRing(tuple(keys)), log=log)
    made.choose(AT_HOME)
    keys.append(OTHER_KEY)
    service.rekey()
    assert not log.recent
    keys.reverse()
    service.rekey()
    assert objection(authority_pem(OTHER_KEY), made.choose(AT_HOME).context, AT_HOME.local) == ""
    assert f'replace "meshd room {KEY.mesh_id()}"' in log.recent[0]["text"]


def test_an_open_node_without_a_mesh_key_does_not_start_in_clear(tmp_path):
    with pytest.raises(LocalError, match=r"--tls auto .* `meshd key new`"):
        https_service(Config(tls="auto", http=Endpoint("0.0.0.0", 8090), state_dir=tmp_path), lambda: None)


def test_an_advert_hides_an_address_for_https_from_released_nodes():
    advert = Advert(ME, "desk", 1, 0, (), http=Endpoint("10.0.0.1", 8090), https=True, https_host="desk.example")
    blob = encode_advert(advert)
    assert advert_untrusted(blob, ME, 1, 0) == advert
    assert "h" not in msgpack.unpackb(blob)


@pytest.mark.parametrize("has_memfd", [True, False])
def test_a_handshake_needs_no_temporary_folder(tmp_path, monkeypatch, has_memfd):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    monkeypatch.setenv("HOME", str(tmp_path))
    if not has_memfd:
        monkeypatch.delattr("os.memfd_create", raising=False)
    key = MeshKey.generate()
    assert objection(authority_pem(key), certificates(lambda: key).choose(AT_HOME).context, AT_HOME.local) == ""
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("called", "chosen"), [("desk", AT_HOME.local), ("desk.lan", AT_HOME.local), ("desk.local", "desk.local")]
)
def test_a_url_has_a_host_that_the_ca_permits(called, chosen):
    assert https_service().url(Endpoint(called, 8090), Endpoint(AT_HOME.local, 8090)) == f"https://{chosen}:8090"


def test_the_bare_name_is_explained_once_and_works_with_host_names(caplog):
    call = replace(AT_HOME, name="desk")
    named = RoomCertificates(Config(host_names=("desk",)), ("desk",), lambda: KEY, lambda: Directory(ME))
    assert objection(named.authority(Endpoint(call.local, 8090)), named.choose(call).context, "desk") == ""
    unnamed = certificates()
    for _ in range(2):
        unnamed.choose(call)
    (message,) = caplog.messages
    assert "--host-names" in message


def test_a_clock_that_is_a_year_behind_is_a_warning_until_it_is_set(tmp_path, monkeypatch):
    (tmp_path / "mesh.key").touch()
    https = https_service(Config(tls="auto", state_dir=tmp_path))
    http = Endpoint(AT_HOME.local, 8090)
    last_year = time.time() - 365 * 86400
    with monkeypatch.context() as behind:
        behind.setattr(time, "time", lambda: last_year)
        assert "set the clock" in https.warnings(http)[0]
    assert https.warnings(http) == []


def test_the_ca_that_phones_have_installed_from_a_release_stays_valid():
    released = Path(__file__).with_name("released_ca.crt").read_bytes()
    assert objection(released, certificates().choose(AT_HOME).context, AT_HOME.local) == ""
