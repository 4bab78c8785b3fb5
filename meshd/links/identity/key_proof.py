"""Authenticates a node's TLS certificate with a client's API key, so that the client needs no CA.

Before using a connection whose certificate it cannot verify, the client sends a *challenge*: a nonce, and a tag that
only a node that knows the API key can recognise. The node returns its certificate and a *proof* that binds the
certificate to the nonce. The client then pins that certificate. A man in the middle can relay the proof, but lacks the
private key.

The tag and the proof are HMACs keyed with the SHA-256 of the API key, which is all that a node stores. The holder of
one key, such as a guest, therefore cannot impersonate a node to the holder of another key.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable
from typing import Final

# A client sends its challenge to this HTTP path to get the node's certificate and proof.
PATH: Final = "/mesh/certificate"
CERTIFICATE_HEADER: Final = "X-Mesh-Certificate"  # The value is a base64-encoded DER certificate.
PROOF_HEADER: Final = "X-Mesh-Proof"
# Over plain HTTP, a client sends its challenge to this path instead (see `address_proof`).
ADDRESS_PATH: Final = "/healthz"
# A node sends this value instead of a proof if the challenge matches none of its API keys.
UNKNOWN_KEY: Final = "unknown-key"
NONCE_BYTES: Final = 16


def digest_of(key: str) -> bytes:
    """Return the SHA-256 hash under which a node stores an API key."""
    return hashlib.sha256(key.encode("utf-8", "surrogateescape")).digest()


def challenge(digest: bytes, nonce: bytes) -> str:
    """Return a client's challenge, in hexadecimal."""
    return (nonce + hmac.digest(digest, b"meshd challenge" + nonce, "sha256")).hex()


def proof(digest: bytes, asked: str, certificate: bytes) -> str:
    """Return the HMAC that binds a DER certificate to the challenge `asked`, in hexadecimal."""
    return hmac.digest(digest, b"meshd certificate" + asked.encode() + certificate, "sha256").hex()


def address_proof(digest: bytes, asked: str) -> str:
    """Return the response to a challenge over plain HTTP, in hexadecimal. The dashboard's proof.js computes the same."""
    return hmac.digest(digest, b"meshd address" + asked.encode(), "sha256").hex()


def challenger_untrusted(asked: str, digests: Iterable[bytes]) -> bytes | None:
    """Return the API key digest that produced the challenge `asked`, or None if no digest matches."""
    try:
        nonce = bytes.fromhex(asked[: 2 * NONCE_BYTES])
    except ValueError:
        return None
    given = asked.encode(errors="replace")
    return next((digest for digest in digests if hmac.compare_digest(challenge(digest, nonce).encode(), given)), None)
