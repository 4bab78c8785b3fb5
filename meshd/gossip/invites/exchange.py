"""The key exchange that redeems an invite over plain HTTP. Each side supplies 32 random bytes.

Both sides derive the invite key from the link's secret. Neither the key nor the secret is ever sent.

1. The new device sends an ephemeral X25519 key and its HMAC under the invite key, so only a link holder can redeem the
   invite.
2. The node replies with its own ephemeral key and the mesh key, encrypted under both the shared secret and the invite
   key.

Used links remain in chats and shell histories. The ephemeral keys give forward secrecy: a link cannot decrypt a
recorded exchange.
"""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshd.errors import BadFrame
from meshd.gossip.invites.messages import JoinReply, JoinRequest, Welcome
from meshd.links.codec import pack, unpack_untrusted

_NONCE: Final = bytes(12)  # A fixed nonce is safe because each key encrypts only one message.


def invite_key(secret: bytes) -> bytes:
    """Derive the invite key from an invite link's secret. The inviting node stores this key instead of the secret."""
    return hmac.digest(secret, b"meshd invite v1", "sha256")


def digest_of(key: bytes) -> bytes:
    """Return the SHA-256 hash that publicly identifies an invite key or an inference-only API key."""
    return hashlib.sha256(key).digest()


def join_request(key: bytes, ephemeral: bytes) -> JoinRequest:
    """Build the request that redeems an invite: a new public key, and its HMAC under the invite key."""
    public = _public(ephemeral)
    return JoinRequest(digest_of(key), public, _proof(key, public))


def is_proven(key: bytes, request: JoinRequest) -> bool:
    """Whether the request was made with this invite key."""
    return hmac.compare_digest(request.proof, _proof(key, request.public))


def seal(key: bytes, ephemeral: bytes, request: JoinRequest, welcome: Welcome) -> JoinReply:
    """Return the reply to a join request, with ``welcome`` encrypted for the new device.

    Raises BadFrame for a degenerate public key.
    """
    public = _public(ephemeral)
    cipher = _cipher(key, ephemeral, request.public)
    return JoinReply(public, cipher.encrypt(_NONCE, pack(welcome), request.public + public))


def open_untrusted(key: bytes, ephemeral: bytes, reply: JoinReply) -> Welcome:
    """Decrypt the reply to a join request, and return its `Welcome`. Raises BadFrame."""
    try:
        plain = _cipher(key, ephemeral, reply.public).decrypt(_NONCE, reply.sealed, _public(ephemeral) + reply.public)
    except InvalidTag:
        raise BadFrame("the reply is not sealed with this invite") from None
    return unpack_untrusted(plain, Welcome)


def kernels_tag(key: bytes, file: str, library: bytes) -> bytes:
    """Return the HMAC that authenticates a kernel library which was compiled after the invite was created."""
    return hmac.digest(key, b"kernels" + file.encode() + b"\0" + library, "sha256")


def _public(ephemeral: bytes) -> bytes:
    return X25519PrivateKey.from_private_bytes(ephemeral).public_key().public_bytes_raw()


def _proof(key: bytes, public: bytes) -> bytes:
    return hmac.digest(key, b"request" + public, "sha256")


def _cipher(key: bytes, ephemeral: bytes, theirs: bytes) -> ChaCha20Poly1305:
    try:
        shared = X25519PrivateKey.from_private_bytes(ephemeral).exchange(X25519PublicKey.from_public_bytes(theirs))
    except ValueError:
        raise BadFrame("public: not a usable X25519 key") from None
    return ChaCha20Poly1305(HKDF(SHA256(), 32, salt=key, info=b"welcome").derive(shared))
