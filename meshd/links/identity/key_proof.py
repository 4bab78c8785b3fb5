"""How a node proves by a client's API key that a certificate is its own, so that the client needs no authority. Pure.

Before a client sends anything over a connection whose certificate it cannot verify, it sends a *challenge*: a random number,
and a tag that only a node with its key recognises. The node answers with its certificate and a *proof* of it for that number.
The client then accepts this certificate alone. Somebody in between can pass the proof on, but lacks the private key.

Both are HMACs under the key's SHA-256, which is all that a node keeps of a key. So the holder of one key, such as a guest, cannot
pose as a node to the holder of another.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable
from typing import Final

PATH: Final = "/mesh/certificate"
CERTIFICATE_HEADER: Final = "X-Mesh-Certificate"  # DER in base64
PROOF_HEADER: Final = "X-Mesh-Proof"
ADDRESS_PATH: Final = "/healthz"
UNKNOWN_KEY: Final = "unknown-key"  # A node sends this in place of an address proof.
NONCE_BYTES: Final = 16


def digest_of(key: str) -> bytes:
    """Return the hash by which a node knows an API key."""
    return hashlib.sha256(key.encode("utf-8", "surrogateescape")).digest()


def challenge(digest: bytes, nonce: bytes) -> str:
    """Return a client's challenge, in hexadecimal."""
    return (nonce + hmac.digest(digest, b"meshd challenge" + nonce, "sha256")).hex()


def proof(digest: bytes, asked: str, certificate: bytes) -> str:
    """Return the proof of a certificate in DER for a challenge, in hexadecimal."""
    return hmac.digest(digest, b"meshd certificate" + asked.encode() + certificate, "sha256").hex()


def address_proof(digest: bytes, asked: str) -> str:
    """Return the response to a challenge over plain HTTP, in hexadecimal. The dashboard's proof.js computes the same."""
    return hmac.digest(digest, b"meshd address" + asked.encode(), "sha256").hex()


def challenger_untrusted(asked: str, digests: Iterable[bytes]) -> bytes | None:
    """Return the one of ``digests`` with which a challenge was made; None if there is none."""
    try:
        nonce = bytes.fromhex(asked[: 2 * NONCE_BYTES])
    except ValueError:
        return None
    given = asked.encode(errors="replace")
    return next((digest for digest in digests if hmac.compare_digest(challenge(digest, nonce).encode(), given)), None)
