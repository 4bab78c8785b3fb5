"""Automatic HTTPS detection and certificate verification for the sync and async clients.

* Before sending plain HTTP to another machine, the client checks whether the node uses HTTPS. This probe omits the API
  key, and carries the challenge that `key_policy` requires.
* A certificate without a public CA is accepted if the node authenticates it with the client's API key (`key_proof`). A
  client without a key uses the key of this device's room for that check.

`HttpsNegotiator` contains the logic, as a generator of requests. The two transports send those requests.
"""

from __future__ import annotations

import base64
import functools
import hmac
import os
import secrets
import ssl
from collections.abc import Generator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import httpx

from meshd.client.key_policy import KeyPolicy
from meshd.errors import Forbidden, MeshdError, Unauthorized
from meshd.links.identity import key_proof
from meshd.vocabulary import HTTPS_HEADER, Endpoint

# Connections are unlimited, because a stream queued behind httpx's default limit of 100 would time out and fail over.
_LIMITS: Final = httpx.Limits(max_connections=None, max_keepalive_connections=20)
_NO_CHECK_TIME: Final = 0x200000  # This is OpenSSL's X509_V_FLAG_NO_CHECK_TIME.

_Result = TypeVar("_Result")
_Steps = Generator[tuple[httpx.Request, ssl.SSLContext], httpx.Response, _Result]


class HttpsNegotiator:
    """Negotiates transport security, and remembers which nodes use HTTPS and their verified certificates."""

    def __init__(self, key: str | None, urls: Sequence[str] = ()) -> None:
        self._key = key
        # Without an API key, the client cannot verify who is at an address after a network change. It then refuses the
        # fallback URLs, but still allows the first URL.
        self._policy = KeyPolicy(urls if key else urls[1:])
        self._speaks_https: dict[bytes, bool] = {}
        self._proven: dict[bytes, ssl.SSLContext] = {}

    def steps(self, request: httpx.Request) -> _Steps[httpx.Response]:
        """Yield each request to send with its TLS context, and return the response to ``request``.

        The caller passes responses back with ``send``, and httpx.ConnectError with ``throw``.
        """
        url = request.url
        if url.scheme == "http":
            if not self._speaks_https.get(url.netloc) and (response := (yield from self._over_http(request))):
                return response
            request.url = https_url(url)
        return (yield from self._over_tls(request))

    def _over_http(self, request: httpx.Request) -> _Steps[httpx.Response | None]:
        """Send a request unencrypted if the key policy allows it. Return None if the node requires HTTPS."""
        url = request.url
        proof = ""
        is_proven = False
        needs_probe = self._key or url.netloc not in self._speaks_https
        if needs_probe and not Endpoint(url.host, 0).is_loopback:
            headers, is_proven = yield from self._probe(request)
            # Only the first result is cached, because the address may later belong to an untrusted host.
            self._speaks_https.setdefault(url.netloc, HTTPS_HEADER in headers)
            if HTTPS_HEADER in headers:
                return None
            proof = headers.get(key_proof.PROOF_HEADER, "")
        if refusal := self._policy.refusal(url, is_proven=is_proven):
            if proof == key_proof.UNKNOWN_KEY:
                return _key_refusal()
            raise httpx.ConnectError(refusal, request=request)
        response = yield request, _trusting_none()
        # A loopback address may lead into a container that requires HTTPS.
        if response.status_code == Forbidden.status and HTTPS_HEADER in response.headers:
            self._speaks_https[url.netloc] = True
            return None
        return response

    def _probe(self, request: httpx.Request) -> _Steps[tuple[httpx.Headers, bool]]:
        """Return the headers of a health check, and whether they prove that the server knows this client's key."""
        if not self._key:
            return (yield _bare(request, key_proof.ADDRESS_PATH), _trusting_none()).headers, False
        digest = key_proof.digest_of(self._key)
        asked = key_proof.challenge(digest, secrets.token_bytes(key_proof.NONCE_BYTES))
        probe = _bare(request, f"{key_proof.ADDRESS_PATH}?challenge={asked}")
        probe.headers["Host"] = request.headers["Host"]  # A reverse proxy routes by the Host header.
        headers = (yield probe, _trusting_none()).headers
        given = headers.get(key_proof.PROOF_HEADER, "").encode()
        return headers, hmac.compare_digest(given, key_proof.address_proof(digest, asked).encode())

    def _over_tls(self, request: httpx.Request) -> _Steps[httpx.Response]:
        node = request.url.netloc
        try:
            return (yield request, self._proven.get(node) or _public())
        except httpx.ConnectError as error:
            if not _is_unverified(error) or not (key := self._key or _key_of_this_device()):
                raise
            unverified = error
        digest = key_proof.digest_of(key)
        asked = key_proof.challenge(digest, secrets.token_bytes(key_proof.NONCE_BYTES))
        question = _bare(request, f"{key_proof.PATH}?challenge={asked}")
        question.headers["Connection"] = (
            "close"  # A reused connection would still present the old certificate after a renewal.
        )
        try:
            answer = yield question, _unchecked()
        except httpx.ConnectError:
            raise unverified from None
        if self._key and answer.status_code == Unauthorized.status:
            return _key_refusal()
        if (certificate := _proven_untrusted(answer.headers, digest, asked)) is None:
            raise unverified
        self._proven[node] = _only(certificate)
        return (yield request, self._proven[node])


def https_url(plain: httpx.URL) -> httpx.URL:
    """Convert an HTTP URL to an HTTPS URL on the same port."""
    return plain.copy_with(scheme="https", port=plain.port or 80)


def _bare(request: httpx.Request, target: str) -> httpx.Request:
    """Return a HEAD request to the same node, with the same timeouts but no API key or body.

    The Host is localhost, because a node rejects unknown host names in requests without a key.
    """
    url = request.url.copy_with(raw_path=target.encode(), userinfo=b"")
    return httpx.Request("HEAD", url, headers={"Host": "localhost"}, extensions=request.extensions)


def _is_unverified(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__cause__ or error.__context__
    return error is not None


def _proven_untrusted(headers: httpx.Headers, digest: bytes, asked: str) -> bytes | None:
    """Return the certificate from a challenge response, or None if its proof is invalid."""
    try:
        certificate = base64.b64decode(headers.get(key_proof.CERTIFICATE_HEADER, ""))
    except ValueError:
        return None
    given = headers.get(key_proof.PROOF_HEADER, "").encode()
    return certificate if hmac.compare_digest(key_proof.proof(digest, asked, certificate).encode(), given) else None


def _key_refusal() -> httpx.Response:
    """Build a local 401 response for an unknown key. The server's own message is unauthenticated, so it is not shown."""
    refused = Unauthorized(
        "this key is not known there, or has ended, so it was not sent;"
        " 'meshd key show --api' on any device of the room prints the room's"
    )
    return httpx.Response(refused.status, json={"error": refused.json()})


def _key_of_this_device() -> str | None:
    from meshd.config import default_state_dir  # noqa: PLC0415 - Few clients need these imports.
    from meshd.links.identity import mesh_key  # noqa: PLC0415

    with suppress(MeshdError, RuntimeError):  # Without a local key, the original certificate error is reported.
        state = Path(os.environ.get("MESHD_STATE_DIR") or default_state_dir()).expanduser()
        return mesh_key.load(Path(os.environ.get("MESHD_MESH_KEY") or state / "mesh.key")).api_key()
    return None


# --- TLS contexts -----------------------------------------------------------------------------------------------------


@functools.cache
def _public() -> ssl.SSLContext:
    """Return httpx's default TLS context. It is cached, because loading the CA certificates costs more than a short request."""
    return httpx.create_ssl_context(trust_env=False)


@functools.cache
def _trusting_none() -> ssl.SSLContext:
    """Return a TLS context without CA certificates. httpx requires a context even for plain HTTP, which never uses it."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@functools.cache
def _unchecked() -> ssl.SSLContext:
    """Return a TLS context that does not verify certificates.

    It is used only for API key challenges, which contain no secret and whose responses are authenticated separately.
    """
    return httpx.create_ssl_context(verify=False)


@functools.lru_cache(maxsize=64)
def _only(certificate: bytes) -> ssl.SSLContext:
    """Return a TLS context pinned to this certificate. Host and date checks are skipped, because it was just verified."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    context.load_verify_locations(cadata=certificate)
    return context


# --- transports -------------------------------------------------------------------------------------------------------
# Each TLS context has its own connection pool, so that a request never reuses a connection that was verified
# differently.


class SecuringTransport(httpx.BaseTransport):
    """An httpx.Client transport that sends each request through `HttpsNegotiator`."""

    def __init__(self, key: str | None, urls: Sequence[str] = ()) -> None:
        self._negotiator = HttpsNegotiator(key, urls)
        self._pools: dict[ssl.SSLContext, httpx.HTTPTransport] = {}

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        steps = self._negotiator.steps(request)
        step = next(steps)
        while True:
            try:
                response = self._pool(step[1]).handle_request(step[0])
            except httpx.ConnectError as error:
                step = steps.throw(error)
                continue
            if step[0] is not request:
                response.read()
            try:
                step = steps.send(response)
            except StopIteration as end:
                final: httpx.Response = end.value
                return final
            response.close()

    def _pool(self, context: ssl.SSLContext) -> httpx.HTTPTransport:
        pools = self._pools
        return pools.get(context) or pools.setdefault(context, httpx.HTTPTransport(verify=context, limits=_LIMITS))

    def close(self) -> None:
        for pool in list(self._pools.values()):
            pool.close()


class AsyncSecuringTransport(httpx.AsyncBaseTransport):
    """An httpx.AsyncClient transport that sends each request through `HttpsNegotiator`."""

    def __init__(self, key: str | None, urls: Sequence[str] = ()) -> None:
        self._negotiator = HttpsNegotiator(key, urls)
        self._pools: dict[ssl.SSLContext, httpx.AsyncHTTPTransport] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        steps = self._negotiator.steps(request)
        step = next(steps)
        while True:
            try:
                response = await self._pool(step[1]).handle_async_request(step[0])
            except httpx.ConnectError as error:
                step = steps.throw(error)
                continue
            if step[0] is not request:
                await response.aread()
            try:
                step = steps.send(response)
            except StopIteration as end:
                final: httpx.Response = end.value
                return final
            await response.aclose()

    def _pool(self, context: ssl.SSLContext) -> httpx.AsyncHTTPTransport:
        pools = self._pools
        return pools.get(context) or pools.setdefault(context, httpx.AsyncHTTPTransport(verify=context, limits=_LIMITS))

    async def aclose(self) -> None:
        for pool in list(self._pools.values()):
            await pool.aclose()
