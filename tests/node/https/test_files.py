"""``--tls-cert`` and ``--tls-key``: bad files, and files that change."""

import datetime as dt
import os
import re
import shutil

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshd.api.http.guards import Guards
from meshd.config import Config, load
from meshd.errors import LocalError, UsageError
from meshd.node.https.files import CertificateFiles, CertificatePair
from meshd.vocabulary import Endpoint
from tests.fakes.https import event_log, https_service, write_pair

NOW = dt.datetime.now(dt.UTC)
PLAIN = serialization.NoEncryption()


def other_kind_of_key(encryption=PLAIN):
    return Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )


def replaced_by(make):
    return lambda file: (file.unlink(), make(file))


@pytest.mark.parametrize(
    ("which", "damage", "said"),
    [
        (0, os.unlink, "--tls-cert: .* cannot be read: No such file"),
        (1, os.unlink, "--tls-key: .* cannot be read: No such file"),
        (0, replaced_by(os.mkdir), "--tls-cert: .* is not a file"),
        (0, lambda file: file.write_bytes(b""), "holds no certificate in PEM"),
        (0, lambda file: file.write_bytes(file.read_bytes()[:300]), "holds no certificate in PEM, or a damaged one"),
        (0, lambda file: file.write_bytes(file.read_bytes()[:-100]), "damaged|cannot be used"),
        (0, lambda file: shutil.copy(file.with_name("key.pem"), file), "holds no certificate"),
        (0, lambda file: os.truncate(file, 1 << 30), "too large"),
        (1, lambda file: shutil.copy(file.with_name("chain.pem"), file), "holds no private key"),
        (1, lambda file: file.write_bytes(file.read_bytes()[:100]), "cannot be used"),
        (1, lambda file: file.write_bytes(other_kind_of_key()), "is not the key of the first certificate"),
        (
            1,
            lambda file: file.write_bytes(other_kind_of_key(serialization.BestAvailableEncryption(b"x"))),
            "a password",
        ),
    ],
)
def test_a_bad_file_is_named_with_its_fault(tmp_path, which, damage, said):
    files = write_pair(tmp_path / "pair", "a.example")
    damage(files[which])
    with pytest.raises(LocalError, match=said) as caught:
        CertificatePair.load(*files)
    assert str(files[which]) in caught.value.message


def test_one_file_may_hold_both(tmp_path):
    chain, key = write_pair(tmp_path / "pair", "a.example")
    chain.write_text(key.read_text() + chain.read_text())
    assert CertificatePair.load(chain, chain).hosts == ("a.example",)


@pytest.mark.parametrize("put", [os.symlink, shutil.copy2])
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_renewal_is_taken_up_when_both_files_are_new(tmp_path, put, order):
    old, new = write_pair(tmp_path / "1", "old.example"), write_pair(tmp_path / "2", "new.example")
    live = tmp_path / "fullchain.pem", tmp_path / "privkey.pem"
    for file in (*old, *new):
        os.utime(file, (0, 0))
    for source, target in zip(old, live, strict=True):
        put(source, target)
    log, changes, seen = event_log(), [], []
    files = CertificateFiles(*live, log, lambda: changes.append(files.hosts))
    for which in order:
        live[which].unlink()
        put(new[which], live[which])
        for _ in range(2):
            files.look(NOW)
        seen += files.hosts
    assert (seen, changes) == (["old.example", "new.example"], [("new.example",)])
    kept, loaded = (event["text"] for event in log.recent)
    assert re.match("kept the certificate in use for now: .* is not the key", kept)
    assert loaded.startswith("loaded")


def test_a_certificate_that_runs_out_is_logged_once(tmp_path):
    log = event_log()
    files = CertificateFiles(*write_pair(tmp_path / "pair", "a.example"), log, list)
    for days in (0, 400, 401):
        files.look(NOW + dt.timedelta(days=days))
    (event,) = log.recent
    assert "clients refuse it: renew it" in event["text"]


def test_a_guest_is_sent_to_a_name_in_the_certificate(tmp_path):
    chain, key = write_pair(tmp_path / "pair", "localhost", "desk.example", "10.0.0.2")
    https = https_service(Config(tls_cert=chain, tls_key=key))
    assert https.url(Endpoint("10.0.0.1", 8090)) == "https://desk.example:8090"
    assert https.url(Endpoint("10.0.0.2", 8090)) == "https://10.0.0.2:8090"
    assert https.trust(Endpoint("10.0.0.1", 8090), Endpoint("0.0.0.0", 8090)) is None
    assert "desk.example" in https.with_own_names(Guards()).names


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (["--tls-cert", "a"], "--tls-cert needs --tls-key"),
        (["--tls-key", "a"], "--tls-key needs --tls-cert"),
        (["--tls", "auto", "--tls-cert", "a", "--tls-key", "a"], "leave out either"),
        (["--tls", "on"], "not one of off, auto"),
        (["--tls-key=-----BEGIN PRIVATE KEY-----\nsecret"], "this is a key; give the file that holds it$"),
    ],
)
def test_wrong_settings_are_named(tmp_path, flags, said):
    with pytest.raises(UsageError, match=said):
        load(["--state-dir", str(tmp_path), *flags], {})


@pytest.mark.parametrize(("days", "said"), [(-5, "not valid until"), (390, "expires on"), (400, "expired on")])
def test_the_validity_is_reported_beside_a_failed_renewal_until_both_are_fixed(tmp_path, days, said):
    chain, key = write_pair(tmp_path / "pair", "a.example")
    files = CertificateFiles(chain, key, event_log(), list)
    matching = key.read_bytes()
    key.write_bytes(other_kind_of_key())
    files.look(NOW + dt.timedelta(days=days))
    assert re.search(f"is not the key.*{said}", " ".join(files.warnings))
    key.write_bytes(matching)
    files.look(NOW)
    assert files.warnings == []


@pytest.mark.parametrize(
    ("hosts", "given", "chosen"),
    [
        (("example.org", "*.example.org"), ("proxy.test", "llm.example.org"), "llm.example.org"),
        (("example.org", "llm.example.org"), ("llm.example.org",), "llm.example.org"),
        (("mini.example.org", "desk.example.org"), (), "desk.example.org"),
        (("llm.example.org",), (), "llm.example.org"),
        (("example.org", "*.example.org"), (), None),
        (("desk.org", "*.desk.org"), (), None),
        (("*.example.org",), ("a.b.example.org",), None),
        (("example.org", "llm.example.org"), (), None),
    ],
)
def test_a_url_never_names_another_host_of_the_certificate(tmp_path, hosts, given, chosen):
    chain, key = write_pair(tmp_path / "pair", *hosts)
    https = https_service(Config(tls_cert=chain, tls_key=key, host_names=given))
    http = Endpoint("10.0.0.1", 8090)
    assert https.url(http) == f"https://{chosen or http.host}:8090"
    assert ("--host-names" in " ".join(https.warnings(http))) is (chosen is None)
