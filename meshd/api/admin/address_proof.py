"""Proves to a plain HTTP client that this node knows its API key, before the client sends that key.

The challenge is a parameter of ``/healthz``, which older nodes ignore. `meshd.client.key_policy` describes the client's side.
"""

from __future__ import annotations

from meshd.api.http.guards import Access
from meshd.api.http.message import Headers, Request
from meshd.links.identity import key_proof


def proof_headers(request: Request, access: Access) -> Headers:
    """Return the headers that prove this node knows the client's API key, if the request contains a challenge."""
    if not (challenge := _challenge(request)):
        return ()
    digest = key_proof.challenger_untrusted(challenge, (key.digest for key in access.valid_keys()))
    if digest is None:
        return ((key_proof.PROOF_HEADER, key_proof.UNKNOWN_KEY),)
    # Another node's dashboard checks the proof before it sends its API key. Allowing any origin is safe, because only a
    # page that has the key can build a valid challenge.
    return (
        (key_proof.PROOF_HEADER, key_proof.address_proof(digest, challenge)),
        ("Access-Control-Allow-Origin", "*"),
        ("Access-Control-Expose-Headers", key_proof.PROOF_HEADER),
    )


def _challenge(request: Request) -> str:
    # The proof is sent only over plain HTTP. HTTPS clients do not need it, and an attacker could otherwise obtain one
    # by relaying a client's challenge to a public HTTPS proxy.
    is_plain = not (request.certificate or request.is_from_https_proxy)
    return request.query.get("challenge", "") if is_plain and request.path == key_proof.ADDRESS_PATH else ""
