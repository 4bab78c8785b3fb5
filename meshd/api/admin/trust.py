"""Routes that let clients verify a node's TLS certificate, with the room's CA or with a proof based on an API key."""

from __future__ import annotations

import base64
from collections.abc import Callable

from meshd.api.app import Route
from meshd.api.http.guards import Access, Right, key_refused
from meshd.api.http.message import Request, Response, Writer
from meshd.errors import CallerError
from meshd.links.identity import key_proof
from meshd.vocabulary import AUTHORITY_PATH

# This content type makes iOS offer to install the certificate, and the file name lets Android's settings find it.
_CA_DOWNLOAD_HEADERS = (
    ("Content-Type", "application/x-x509-ca-cert"),
    ("Content-Disposition", 'attachment; filename="meshd-room.crt"'),
)


class TrustRoutes:
    """The certificate verification routes. They need no API key, because clients call them before sending one.

    ``authority`` returns the CA certificate as PEM, or raises NotFound.
    """

    def __init__(self, authority: Callable[[], bytes], access: Callable[[], Access]) -> None:
        self._authority = authority
        self._access = access

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [
            Route("GET", AUTHORITY_PATH, Right.NONE, self._download),
            Route("GET", key_proof.PATH, Right.NONE, self._prove, health=True),
        ]

    async def _download(self, _request: Request, _writer: Writer) -> Response:
        return Response(200, self._authority(), _CA_DOWNLOAD_HEADERS)

    async def _prove(self, request: Request, _writer: Writer) -> Response:
        if not request.certificate:
            raise CallerError("a connection without TLS has no certificate: use https://")
        asked = request.query.get("challenge", "")
        digest = key_proof.challenger_untrusted(asked, (key.digest for key in self._access().valid_keys()))
        if digest is None:
            raise key_refused("the key of this challenge is not known")
        headers = (
            (key_proof.CERTIFICATE_HEADER, base64.b64encode(request.certificate).decode()),
            (key_proof.PROOF_HEADER, key_proof.proof(digest, asked, request.certificate)),
        )
        return Response(200, headers=headers)
