"""The TLS certificate with which a node serves an invite on its mesh port.

It is derived deterministically from the invite key, so any holder of the link can compute it. The install command
includes its hash (the pin), because Python's standard library cannot derive it. The key is P-256, which the macOS
system Python also supports. The signature is Ed25519 because that is deterministic.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from meshd.links.identity.certificates import NOT_VALID_AFTER, NOT_VALID_BEFORE


@dataclass(frozen=True, slots=True)
class InviteCertificate:
    """A certificate in DER, and in PEM with its private key."""

    der: bytes
    pem: bytes = field(repr=False)


def certificate_of(invite_key: bytes) -> InviteCertificate:
    """Return the certificate of an invite."""
    # Using 31 bytes keeps the scalar below the order of the curve.
    scalar = int.from_bytes(hmac.digest(invite_key, b"tls key", "sha256")[:31]) + 1
    private = ec.derive_private_key(scalar, ec.SECP256R1())
    signer = Ed25519PrivateKey.from_private_bytes(hmac.digest(invite_key, b"tls signer", "sha256"))
    issuer, subject = (x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]) for name in ("meshd", "invite"))
    certificate = x509.CertificateBuilder(
        issuer, subject, private.public_key(), 1, NOT_VALID_BEFORE, NOT_VALID_AFTER
    ).sign(signer, None)
    key_pem = private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return InviteCertificate(certificate.public_bytes(Encoding.DER), certificate.public_bytes(Encoding.PEM) + key_pem)
