"""Access control: the Host allow-list (DNS rebinding), the Origin check (CSRF), CORS and API keys.

A web page in a local browser can send requests to loopback. Direct requests carry an Origin or are marked cross-site,
and requests through a rebound DNS name have an unknown Host. API keys are stored only as hashes, and compared in
constant time.

A loopback address proves little, because a local proxy makes remote clients look local. A client without a key is
therefore denied admin rights if the OS identifies it as a user other than the node's own or root, and gets no local
privileges if its request looks proxied.

The ``read`` right views the room, ``infer`` also runs requests, and ``admin`` also manages nodes. This module does no
I/O.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import hashlib
import hmac
import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

from meshd import user_text
from meshd.api.http.message import Headers, Request
from meshd.api.http.message import Right as Right  # noqa: PLC0414 - This is re-exported for route declarations.
from meshd.chain.steps import LOCAL_USER
from meshd.errors import Forbidden, Unauthorized, UsageError
from meshd.system.socket_owner import ROOT

_PROXY_HEADER_PREFIXES = (
    "via",
    "forwarded",
    "x-forwarded-",
    "x-real-ip",
    "x-client-ip",
    "true-client-ip",
    "cf-connecting-ip",
)
# The dashboard sends this header. Other sites cannot send it unless their CORS preflight is allowed.
_DASHBOARD_HEADER = "x-mesh-page"
# This matches a comma-separated list of header names that is safe to echo in a CORS response.
_HEADER_NAMES = re.compile(r"[\w, -]+", re.ASCII)
# This pattern matches Tailscale's DEVICE.TAILNET.ts.net names, where a duplicate device name gets a suffix such as
# "-1". Only Tailscale controls what these names resolve to.
_MAGIC_DNS = re.compile(r"([a-z0-9-]{1,63})\.[a-z0-9-]{1,63}\.ts\.net")
# This matches an Origin value that is safe to echo in a CORS response.
_ORIGIN = re.compile(r"[!-~]{1,300}")


class KeyRefused(Unauthorized):
    """The HTTP 401 error for a missing or wrong API key. Its WWW-Authenticate headers ask the client for a key."""

    headers: Headers = (("WWW-Authenticate", 'Basic realm="meshd", charset="UTF-8"'), ("WWW-Authenticate", "Bearer"))


# --- web pages --------------------------------------------------------------------------------------------------------


def check_host(request: Request, authority: str | None, names: frozenset[str]) -> None:
    """Raise Forbidden unless the Host (or the target's authority) is loopback, an IP literal or one of ``names``.

    The Tailscale MagicDNS form of a name is accepted too. So is a request without a Host (HTTP/1.0), because browsers
    always send one.
    """
    for host in (authority, request.headers.get("host")):
        if host is not None and not _own_host(host, names):
            raise Forbidden(
                f"host {host[:100]!r} is not known to this node; send a valid API key, use the node's IP address,"
                f" or start it with --host-names {_host_name(host)[:100]}"
            )


def _host_name(host: str) -> str:
    name = host.strip().lower()
    if name.startswith("["):
        name = name[1:].partition("]")[0]
    elif name.count(":") == 1:
        name = name.partition(":")[0]
    return name.removesuffix(".")


def _own_host(host: str, names: frozenset[str]) -> bool:
    name = _host_name(host)
    if name == "localhost" or name.endswith(".localhost") or name in names:
        return True
    if (magic := _MAGIC_DNS.fullmatch(name)) and not names.isdisjoint((magic[1], re.sub(r"-\d+\Z", "", magic[1]))):
        return True
    try:
        ipaddress.ip_address(name.partition("%")[0])
    except ValueError:
        return False
    return True


def check_origin(request: Request, *, allowed: bool) -> None:
    """Raise Forbidden for a cross-origin request unless it is ``allowed``.

    Requests from web pages other than GET and HEAD must also have a JSON content type, which HTML forms cannot send.
    """
    headers = request.headers
    origin = headers.get("origin")
    if origin is None:
        # Browsers omit Origin on plain GETs but send Sec-Fetch-Site. Following a link is harmless.
        if headers.get("sec-fetch-site") == "cross-site" and headers.get("sec-fetch-mode") != "navigate":
            raise Forbidden("requests from other web sites are refused")
        return
    if not allowed and _is_foreign(headers):
        raise Forbidden(
            f"origin {origin[:100]!r} is not this node; web pages of other sites may not call it"
            " unless --allow-origin names them, or is '*' and they send a valid API key."
            " A proxy must pass the Host header on"
        )
    if request.method not in ("GET", "HEAD"):
        kind = headers.get("content-type", "").partition(";")[0].strip().lower()
        if kind != "application/json":
            raise Forbidden("a request with an Origin must say Content-Type: application/json")


def _is_foreign(headers: Mapping[str, str]) -> bool:
    """Return whether the request has an Origin that differs from its Host."""
    host = headers.get("host", "").lower()
    scheme, _, rest = headers.get("origin", "").lower().partition("://")
    return "origin" in headers and (scheme not in ("http", "https") or not host or rest != host)


def _is_own_page(headers: Mapping[str, str]) -> bool:
    """Return whether a request comes from this node's own dashboard.

    Script loads lack the dashboard's header, but browsers mark them as same-origin over HTTPS and on localhost.
    """
    return _DASHBOARD_HEADER in headers or headers.get("sec-fetch-site") == "same-origin"


def _is_proxied(headers: Mapping[str, str]) -> bool:
    """Whether the request came through a proxy.

    That is the case if it has a proxy header, or if it comes from the dashboard but its Host differs from its Origin.
    """
    return any(name.startswith(_PROXY_HEADER_PREFIXES) for name in headers) or (
        _is_own_page(headers) and _is_foreign(headers)
    )


# --- keys -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ApiKey:
    """An API key's hash and access level. ``tenant`` isolates prompt caches, and is empty for the room's own key."""

    digest: bytes
    right: Right
    tenant: str = ""

    @classmethod
    def of(cls, key: str, right: Right, *, own: bool = False) -> ApiKey:
        digest = hashlib.sha256(key.encode("utf-8", "surrogateescape")).digest()
        return cls(digest, right, "" if own else digest[:8].hex())


def parse_key_file(text: str, source: str) -> list[ApiKey]:
    """Parse a key file of ``infer|read|admin KEY`` lines, skipping blank lines and comments. Raises UsageError."""
    return [key for number, line in user_text.entries(text) for key in parse_key_line(line, f"{source} line {number}")]


def parse_key_line(line: str, where: str) -> list[ApiKey]:
    """Return the keys that one line of a key file admits. Raises UsageError, whose message begins with ``where``.

    A key may contain ``#`` and quotes. A comment therefore starts only after the key and a space, and a quoted key is
    valid both with and without its quotes.
    """
    word, key, comment = [*line.split(), "", "", ""][:3]
    right = {"read": Right.READ, "infer": Right.INFER, "admin": Right.ADMIN}.get(word.lower())
    if right is None or not key or (comment and not comment.startswith("#")):
        raise UsageError(f"{where}: expected 'infer KEY', 'read KEY' or 'admin KEY' (--api-key-file)")
    spellings = [each for each in dict.fromkeys((key, user_text.unquoted(key))) if len(each) >= 16]
    if not spellings:
        raise UsageError(f"{where}: a key shorter than 16 characters can be guessed (--api-key-file)")
    return [ApiKey.of(each, right) for each in spellings]


@dataclass(frozen=True, slots=True)
class Caller:
    """A client's identity and access level. ``proven`` is false if access is based only on its IP address."""

    right: Right = Right.NONE
    tenant: str = ""
    proven: bool = True
    keyed: bool = False


@dataclass(frozen=True, slots=True)
class Access:
    """The authorisation rules.

    With ``trust_loopback``, local clients need no key (it is off if a key file is given). With ``open_read``, read
    access needs no key. ``open_all`` disables authentication, when no key exists and the owner passed
    ``--insecure-lan``. ``more_keys`` returns the keys that can change at run time. ``device`` distinguishes this
    device's OS users from those of other devices.
    """

    keys: tuple[ApiKey, ...] = ()
    trust_loopback: bool = True
    open_read: bool = False
    open_all: bool = False
    more_keys: Callable[[], Iterable[ApiKey]] = tuple
    device: str = ""

    def caller(self, request: Request, needs: Right) -> Caller:
        """Authenticate and authorise a request. Raises KeyRefused for a bad key, or Forbidden for insufficient rights."""
        key = self.key_of(request)
        if key is not None and key.right >= needs:
            return Caller(key.right, key.tenant, keyed=True)
        keyless, given = self._keyless(request), given_keys(request.headers)
        link_ended = key is None and any(each.startswith("mesh-ask-") for each in given)
        # A caller with an expired guest key is treated as anonymous even if it looks local, because it may have come
        # through a local proxy that adds no headers.
        if link_ended and keyless.right is Right.INFER:
            keyless = self._anonymous_caller(request)
        if keyless.right >= needs:
            return keyless
        if key is not None:
            raise Forbidden(f"this key may not do that: it needs the permission {needs.name.lower()!r}")
        if link_ended:  # Guests get a different message, because they cannot run `meshd key show`.
            raise KeyRefused(
                "this ask-only link has ended or is incomplete: ask the room's owner for a new one,"
                " which 'meshd invite --ask-only' makes"
            )
        problem = "this key is not known" if given else "a key is needed"
        if keyless.right is Right.INFER:
            problem += ", since only the node's own user and root may do this without one"
        raise key_refused(problem)

    def confirm(self, caller: Caller, request: Request, needs: Right) -> None:
        """Raise KeyRefused if a running request's API key has expired or been revoked."""
        if self.caller(request, needs).tenant != caller.tenant:
            raise KeyRefused("the key of this request has expired or was revoked")

    def _keyless(self, request: Request) -> Caller:
        if self.open_all:
            return Caller(Right.ADMIN)
        if not (self.trust_loopback and _is_local(request)):
            return self._anonymous_caller(request)
        if request.user in (ROOT, None):
            return Caller(Right.ADMIN, proven=request.user == ROOT)
        return Caller(Right.INFER, f"{LOCAL_USER}{request.user} of {self.device}")

    def _anonymous_caller(self, request: Request) -> Caller:
        return Caller(Right.READ if self.open_read else Right.NONE, anonymous_tenant(request))

    def key_of(self, request: Request) -> ApiKey | None:
        """Return the request's valid key, if it has one."""
        return next(filter(None, map(self._find, given_keys(request.headers))), None)

    def tenants(self) -> list[str]:
        """Return the tenant name of each API key that is currently valid."""
        return [key.tenant for key in self.valid_keys()]

    def valid_keys(self) -> tuple[ApiKey, ...]:
        """Return the keys that are valid now."""
        return (*self.keys, *self.more_keys())

    def _find(self, given: str) -> ApiKey | None:
        digest = hashlib.sha256(given.encode("utf-8", "surrogateescape")).digest()
        found = None
        for key in self.valid_keys():  # Compare every key to avoid a timing side channel.
            if hmac.compare_digest(key.digest, digest):
                found = key
        return found


def anonymous_tenant(request: Request) -> str:
    """Return the tenant name for an unauthenticated caller, which is made of its IP address."""
    return f"address {request.client}"


def key_refused(problem: str) -> KeyRefused:
    """Return a 401 error that explains how to find and send the API key."""
    return KeyRefused(
        f"{problem}: send 'Authorization: Bearer KEY'; 'meshd key show --api' on any device of the room prints it"
    )


def given_keys(headers: Mapping[str, str]) -> list[str]:
    """Return the API keys in a request's headers.

    Anthropic's clients send ``x-api-key``, and may send a placeholder in one of the two headers.
    """
    return [key for key in (_authorization(headers), headers.get("x-api-key")) if key is not None]


def _authorization(headers: Mapping[str, str]) -> str | None:
    """Return the Bearer token or the Basic password. Malformed credentials give an empty string, which matches no key."""
    scheme, _, value = headers.get("authorization", "").strip().partition(" ")
    if scheme.lower() == "bearer":
        return value.strip()
    if scheme.lower() == "basic":
        try:
            pair = base64.b64decode(value.strip(), validate=True).decode("utf-8", "surrogateescape")
        except (binascii.Error, ValueError):
            return ""
        return pair.partition(":")[2]
    return None


def _is_local(request: Request) -> bool:
    """True for a caller on this device, unless a local proxy forwarded the request."""
    try:
        loopback = ipaddress.ip_address(request.client).is_loopback
    except ValueError:
        return False
    return loopback and not _is_proxied(request.headers)


@dataclass(frozen=True, slots=True)
class Guards:
    """The Host, Origin and API key checks that run before a request's body is read."""

    access: Access = field(default_factory=Access)
    names: frozenset[str] = frozenset()  # These are this node's host names, in lower case.
    origins: tuple[str, ...] = ()  # These are the --allow-origin values, in lower case.

    def accepting(self, more_keys: Callable[[], Iterable[ApiKey]]) -> Guards:
        """Return a copy of these guards that also accepts the API keys from ``more_keys``."""
        return replace(self, access=replace(self.access, more_keys=more_keys))

    def page(self, request: Request, authority: str | None) -> None:
        """Check Host and Origin to block other web sites. This runs for every route.

        A valid API key skips the Host check, because a DNS rebinding attacker has no key.
        """
        keyed = self.access.key_of(request) is not None
        # A proxied request without an API key can skip the Host check, because it can reach only public routes, such as
        # the page that asks for the key.
        harmless = _is_proxied(request.headers) and not (self.access.open_read or self.access.open_all)
        if not (keyed or harmless):
            check_host(request, authority, self.names)
        own_page = _is_own_page(request.headers) and (keyed or harmless)
        # The "*" origin requires an API key. Otherwise every web site would be trusted like a local client.
        check_origin(request, allowed=own_page or self._names_origin(request) or (keyed and "*" in self.origins))

    def cors(self, request: Request) -> Headers:
        """Return the headers that let an allowed origin read a response. They never allow a browser's stored credentials."""
        origin = request.headers.get("origin", "")
        if not _ORIGIN.fullmatch(origin) or not ("*" in self.origins or self._names_origin(request)):
            return ()
        return ("Access-Control-Allow-Origin", origin), ("Access-Control-Expose-Headers", "*"), ("Vary", "Origin")

    def preflight(self, request: Request) -> Headers:
        """Return the headers for an allowed CORS preflight, which needs no API key, or no headers for other requests."""
        if request.method != "OPTIONS" or not self.cors(request):
            return ()
        wanted = request.headers.get("access-control-request-headers", "")
        return (
            ("Access-Control-Allow-Methods", "GET, HEAD, POST"),
            ("Access-Control-Allow-Headers", wanted if _HEADER_NAMES.fullmatch(wanted) else "authorization, *"),
            ("Access-Control-Allow-Private-Network", "true"),
            ("Access-Control-Max-Age", "600"),
        )

    def _names_origin(self, request: Request) -> bool:
        """Whether the request's origin matches an ``--allow-origin`` value other than ``*``.

        The pattern ``host:*`` also matches the default port, which browsers omit.
        """
        origin = request.headers.get("origin", "").lower()
        return any(
            f"{origin}:".startswith(each[:-1]) if each.endswith("*") else origin == each
            for each in self.origins
            if each != "*"
        )


def host_names(names: Iterable[str]) -> frozenset[str]:
    """Normalise this node's host names for `Guards`, and add their ``.local`` forms."""
    plain = {name.strip().lower().removesuffix(".") for name in names if name.strip()}
    for name in [name for name in plain if not name.isascii()]:
        with contextlib.suppress(UnicodeError):  # Clients cannot use a name that IDNA cannot encode.
            plain.add(name.encode("idna").decode())
    return frozenset(plain | {f"{name}.local" for name in plain if "." not in name})
