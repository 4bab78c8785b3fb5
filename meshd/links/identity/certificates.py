"""X.509 certificates: a CA that every member derives from the mesh key, and a leaf for each node key.

The CA's signature proves that the holder has the mesh key. The public key hashes to the node id, which proves its identity.
Validity is 1970 to 9999, because device clocks are unreliable; revoke by rotating the mesh key. Ed25519 and fixed fields make the
CA certificate byte-identical everywhere.
"""

from __future__ import annotations

import datetime
import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from meshd.errors import StateError, WrongPeer
from meshd.links.identity.mesh_key import MeshKey
from meshd.links.identity.node_key import NodeKey, node_id_of
from meshd.vocabulary import NodeId

NOT_VALID_BEFORE: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
# RFC 5280 reserves this date for certificates that never expire.
NOT_VALID_AFTER: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)


def authority_pem(mesh_key: MeshKey) -> bytes:
    """Return the mesh's CA certificate in PEM format."""
    private = _authority_key(mesh_key)
    name = _authority_name(mesh_key)
    identifier = x509.SubjectKeyIdentifier.from_public_key(private.public_key())
    builder = (
        _certificate(name, name, private.public_key(), serial=1)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(certificates=True), critical=True)
        .add_extension(identifier, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False)
    )
    return builder.sign(private, None).public_bytes(Encoding.PEM)


def leaf_pem(node_key: NodeKey, mesh_key: MeshKey) -> bytes:
    """Return the node's certificate in PEM, signed by the mesh's certificate authority."""
    issuer = _authority_key(mesh_key)
    public = node_key.private.public_key()
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node_key.node_id)])
    builder = (
        _certificate(subject, _authority_name(mesh_key), public, serial=int(node_key.node_id[1:], 16) + 2)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(certificates=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()), critical=False)
    )
    return builder.sign(issuer, None).public_bytes(Encoding.PEM)


def issuer_of(certificate_der: bytes, mesh_keys: Iterable[MeshKey]) -> MeshKey | None:
    """Return the mesh key whose CA signed a certificate that `node_id_untrusted` has accepted, or None."""
    certificate = x509.load_der_x509_certificate(certificate_der)
    for mesh_key in mesh_keys:
        try:
            _authority_key(mesh_key).public_key().verify(certificate.signature, certificate.tbs_certificate_bytes)
        except InvalidSignature:
            continue
        return mesh_key
    return None


def node_id_untrusted(certificate_der: bytes | None) -> NodeId:
    """Return the node id of a verified peer certificate. Raises only WrongPeer."""
    if not certificate_der:
        raise WrongPeer("the peer showed no certificate")
    try:
        public = x509.load_der_x509_certificate(certificate_der).public_key()
    except (ValueError, UnsupportedAlgorithm) as error:
        raise WrongPeer(f"the peer's certificate cannot be read: {error}") from error
    if not isinstance(public, Ed25519PublicKey):
        raise WrongPeer("the peer's certificate is not for an Ed25519 key")
    return node_id_of(public.public_bytes(Encoding.Raw, PublicFormat.Raw))


@contextmanager
def secret_file(pem: bytes) -> Iterator[Path]:
    """Yield a private file with ``pem``, since ssl reads keys from files only. Raises StateError if none can be written.

    On Linux the file exists only in memory. Elsewhere it is in the temporary folder or, failing that, in the home folder.
    """
    problem = ""
    for place in (_file_in_memory(), _file_in_folder(None), _file_in_folder(Path("~"))):
        with ExitStack() as stack:
            try:
                file = stack.enter_context(place)
                file.write_bytes(pem)
            except (OSError, RuntimeError) as error:  # A user without a home folder causes a RuntimeError.
                problem = str(error)
                continue
            yield file
            return
    raise StateError(f"no temporary folder can be used ({problem}); set TMPDIR")


@contextmanager
def _file_in_memory() -> Iterator[Path]:
    create = getattr(os, "memfd_create", None)
    if create is None:
        raise OSError("this system has no memfd_create")
    descriptor = create("meshd-key")
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


@contextmanager
def _file_in_folder(parent: Path | None) -> Iterator[Path]:
    # The folder has mode 0700.
    with tempfile.TemporaryDirectory(prefix="meshd-", dir=parent and parent.expanduser()) as folder:
        file = Path(folder) / "leaf.pem"
        file.touch(mode=0o600)
        yield file


def _authority_key(mesh_key: MeshKey) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(mesh_key.ca_seed())


def _authority_name(mesh_key: MeshKey) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"meshd {mesh_key.mesh_id()}")])


def _certificate(
    subject: x509.Name, issuer: x509.Name, public: Ed25519PublicKey, *, serial: int
) -> x509.CertificateBuilder:
    return x509.CertificateBuilder(issuer, subject, public, serial, NOT_VALID_BEFORE, NOT_VALID_AFTER)


def key_usage(*, certificates: bool) -> x509.KeyUsage:
    """Return the X.509 KeyUsage extension for a key that signs either certificates or handshakes."""
    return x509.KeyUsage(
        digital_signature=not certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=certificates,
        crl_sign=certificates,
        encipher_only=False,
        decipher_only=False,
    )
