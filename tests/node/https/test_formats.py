"""Certificates and keys load in the formats that CAs, Windows and text editors produce."""

import datetime as dt
import shutil
import subprocess

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    pkcs7,
    pkcs12,
)

from meshd.config import load
from meshd.errors import LocalError
from meshd.links.identity.certificates import key_usage
from meshd.node.https.files import CertificateFiles, CertificatePair
from tests.fakes.https import event_log, objection

HOST = "desk.example"
NOW = dt.datetime.now(dt.UTC)
KEYS = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("root", "intermediate", HOST)}


def issue(subject, issuer, days=90):
    names = (x509.Name.from_rfc4514_string(f"CN={name}") for name in (issuer, subject))
    public = KEYS[subject].public_key()
    is_ca = subject != HOST
    validity = NOW - dt.timedelta(days=2), NOW + dt.timedelta(days=days)
    return (
        x509.CertificateBuilder(*names, public, x509.random_serial_number(), *validity)
        .add_extension(x509.BasicConstraints(is_ca, None), True)
        .add_extension(key_usage(certificates=is_ca), True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(subject)]), False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(KEYS[issuer].public_key()), False)
        .sign(KEYS[issuer], SHA256())
    )


def encoded(*certificates, encoding=Encoding.PEM):
    return b"".join(each.public_bytes(encoding) for each in certificates)


def pfx(encryption):
    return pkcs12.serialize_key_and_certificates(b"", KEYS[HOST], LEAF, [INTERMEDIATE], encryption)


def write(folder, chain, key):
    (folder / "chain").write_bytes(chain)
    (folder / "key").write_bytes(key)
    return folder / "chain", folder / "key"


ROOT = issue("root", "root")
INTERMEDIATE = issue("intermediate", "root")
LEAF = issue(HOST, "intermediate")
CHAIN = encoded(LEAF, INTERMEDIATE)
KEY = KEYS[HOST].private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
FORMATS = {
    "clean": (CHAIN, KEY),
    "reversed": (encoded(ROOT, INTERMEDIATE, LEAF), KEY),
    "appended to an expired one": (encoded(issue(HOST, "intermediate", -1), INTERMEDIATE) + CHAIN, KEY),
    "joined without a newline": (encoded(LEAF).strip() + encoded(INTERMEDIATE), KEY),
    "space before BEGIN": (encoded(LEAF) + b" " + encoded(INTERMEDIATE), b" " + KEY),
    "one line": (CHAIN.replace(b"\n", b" "), KEY.replace(b"\n", b"\\n")),
    "UTF-16": (CHAIN.decode().replace("\n", "\r\n").encode("utf-16"), KEY.decode().encode("utf-16-be")),
    "mixed encodings": (encoded(LEAF) + encoded(INTERMEDIATE).decode().encode("utf-16"), b"\xef\xbb\xbf" + KEY),
    "DER": (
        encoded(LEAF, INTERMEDIATE, encoding=Encoding.DER),
        KEYS[HOST].private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()),
    ),
    "DER, then PEM": (encoded(LEAF, encoding=Encoding.DER) + encoded(INTERMEDIATE), KEY),
    "p7b": (pkcs7.serialize_certificates([LEAF, INTERMEDIATE], Encoding.PEM), KEY),
    "pfx": (pfx(NoEncryption()),) * 2,
}


@pytest.mark.parametrize("name", FORMATS)
def test_a_client_that_trusts_only_the_root_accepts_the_chain(tmp_path, name):
    served = CertificatePair.load(*write(tmp_path, *FORMATS[name])).served
    assert served.der == LEAF.public_bytes(Encoding.DER)
    assert objection(encoded(ROOT), served.context, HOST) == ""


@pytest.mark.parametrize(
    "chain",
    [encoded(LEAF) + encoded(INTERMEDIATE)[40:], encoded(LEAF)[:-40] + CHAIN, FORMATS["DER"][0][:-9]],
    ids=["no BEGIN", "no END", "truncated DER"],
)
def test_a_damaged_certificate_is_never_skipped(tmp_path, chain):
    with pytest.raises(LocalError, match="damaged"):
        CertificatePair.load(*write(tmp_path, chain, KEY))


def test_an_encrypted_pfx_names_the_command_that_converts_it(tmp_path):
    locked = pfx(BestAvailableEncryption(b"secret"))
    with pytest.raises(LocalError, match=r"needs a password.*openssl pkcs12"):
        CertificatePair.load(*write(tmp_path, locked, locked))


def test_an_expired_intermediate_is_reported(tmp_path):
    files = CertificateFiles(*write(tmp_path, encoded(LEAF, issue("intermediate", "root", -1)), KEY), event_log(), list)
    files.look(NOW)
    assert "expired on" in files.warnings[0]


def test_a_short_lived_certificate_is_no_warning_once_it_has_been_renewed_in_time(tmp_path):
    files = CertificateFiles(*write(tmp_path, encoded(issue(HOST, "root", 2)), KEY), event_log(), list)
    files.look(NOW)
    assert "expires on" in files.warnings[0]
    write(tmp_path, encoded(issue(HOST, "root", 6)), KEY)
    files.look(NOW)
    assert files.warnings == []
    files.look(NOW + dt.timedelta(days=5))
    assert "expires on" in files.warnings[0]


def test_a_pfx_needs_no_separate_key(tmp_path):
    config = load(["--state-dir", str(tmp_path), "--tls-cert", "desk.PFX"], {})
    assert config.tls_key == config.tls_cert


@pytest.mark.parametrize("place", ["state", "."])
def test_a_relative_path_is_found_beside_the_settings_or_in_the_working_directory(tmp_path, monkeypatch, place):
    (tmp_path / "state").mkdir()
    (tmp_path / "state/meshd.toml").write_text('tls_cert = "chain"\ntls_key = "key"')
    files = write(tmp_path / place, CHAIN, KEY)
    monkeypatch.chdir(tmp_path)
    config = load(["--state-dir", "state"], {})
    assert (config.tls_cert.absolute(), config.tls_key.absolute()) == files


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize("kind", ["rsa", "rsa-pss", "ed25519"])
def test_the_key_types_of_openssl_load(tmp_path, kind):
    command = f"openssl req -x509 -newkey {kind} -nodes -keyout key -out chain -subj /CN=a -addext subjectAltName=DNS:a"
    subprocess.run(command.split(), cwd=tmp_path, check=True, timeout=120)
    assert CertificatePair.load(tmp_path / "chain", tmp_path / "key").hosts == ("a",)
