"""HTTP routes that create, revoke and redeem invites, and that serve the join page and the installation files."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import html
import re
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from meshd.api.app import Route
from meshd.api.fields import read_json
from meshd.api.http.guards import ApiKey, Right, given_keys, key_refused
from meshd.api.http.message import Request, Response, Writer, json_response
from meshd.api.node import ApiNode
from meshd.background import BackgroundScheduler
from meshd.background_policy import BackgroundJob
from meshd.config import Config
from meshd.errors import BadFrame, CallerError, Conflict, Forbidden, NotFound, StateError
from meshd.gossip.addresses import Interface, advertised, advertised_http, in_vpns, interfaces, is_literal
from meshd.gossip.invites import exchange
from meshd.gossip.invites.link import SECRET_BYTES, JoinLink, ShortLink, ask_line, ask_link, install_line
from meshd.gossip.invites.messages import MAX_SEEDS, MAX_TTL_S, JoinRequest, Welcome
from meshd.gossip.invites.service import InviteService
from meshd.gossip.seeds import addresses_to_remember
from meshd.gossip.service import literals
from meshd.inference.llama_engine.kernels import build, on_demand
from meshd.install import offer
from meshd.install.bootstrap import OFFER_PATH, PYTHON_BY_WINGET
from meshd.install.downloads import CHUNK_BYTES
from meshd.install.wheel import SERVED_NAMES, WHEEL_NAME, own_wheel
from meshd.install.without_python import fetching_python
from meshd.links.identity import mesh_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.memory_ledger import MemoryNeed
from meshd.models.dtypes import file_format
from meshd.signals import Signal
from meshd.system.jobs import run_job
from meshd.vocabulary import Endpoint

if TYPE_CHECKING:
    from meshd.api.admin.invite_port import InvitePort

# By default, an invite expires after this many seconds.
DEFAULT_TTL_S: Final = 3600
# Compiling compute kernels for a joining device times out this long before its invite expires, so that the device still
# has time to redeem the invite.
_REDEEM_MARGIN_S: Final = 20.0
_DNS_TIMEOUT_S: Final = 3.0

_DEVICE_RIGHTS_TEXT: Final = (
    "One device may join, once. It gets the mesh key, the room's shared secret: it can then read prompts that pass through it,"
    " control every node and invite others."
)
_GUEST_RIGHTS_TEXT: Final = (
    "Anyone with this link may send requests to the room and see its devices. They cannot join it or change it."
)
_NETWORK_OPENED_NOTICE: Final = "The room had no key. This node made one, and restarts to open itself to the network."
_KEY_CREATED_NOTICE: Final = "The room had no key. This node made one, and restarts to use it."
# The following messages are shown to the user who creates or redeems an invite.
_NO_VPN: Final = "this device has no address of WireGuard or Tailscale; bring the VPN up, or invite without --vpn"
_NOT_IN_VPN: Final = "This invite is not for the VPN, because --http names another address: start the node without it."
_NO_COMPILER: Final = (
    "This node lacks the kernels of other kinds of devices, and is set to fetch no compiler."
    " Such a device will fetch one itself, or else compute more slowly."
)
_INACTIVE_KEY_NOTICE: Final = (
    "Your API key belongs to a mesh key that is not in use. This invite ends when that key is dropped."
)
_INVALID_INVITE_MESSAGE: Final = "this invite was used, has expired or was revoked; `meshd invite` makes a new one"
_LOCAL_ONLY_NOTICE: Final = (
    "The invite works on this device only. For others, connect this device to a network, and start its node without a"
    " loopback address in --http and --mesh."
)
_REMOTE_ACCESS_HINT: Final = 'For a VPN or Caddy, see "A phone away from home" in docs/network.md.'
_COMPILER: Final = MemoryNeed("compiling the kernels", 256 << 20)


class GuestHttps(Protocol):
    """Provides the HTTPS URL, certificate warning and CA download details for a guest invite."""

    def url(self, http: Endpoint) -> str: ...

    def name_warning(self, http: Endpoint) -> str: ...

    def trust(self, http: Endpoint, bound: Endpoint) -> dict[str, str] | None: ...


class InviteApi:
    """The routes that create, revoke and redeem invites, and that restart this node.

    ``http`` and ``mesh`` are the node's listen addresses. ``reload`` reads the settings that will apply after a
    restart. The ``restart`` event is set to request a restart. If the ``anew`` attribute is true, the daemon restarts
    in a new process, which runs the currently installed version.
    """

    def __init__(
        self,
        node: ApiNode,
        invites: InviteService,
        *,
        config: Config,
        http: Endpoint,
        mesh: Endpoint,
        reload: Callable[[], Config],
        background: BackgroundScheduler,
        https: GuestHttps | None = None,
    ) -> None:
        self._node, self._invites, self._table = node, invites, invites.table
        self._config, self._reload = config, reload
        self.restart, self.anew = trio.Event(), False
        self.redeemed: Signal[[]] = Signal()  # This signal fires when a new device is given the mesh key.
        # This is true if the node started without a mesh key. It does not change until the daemon restarts.
        self._keyless = invites.table.ring is None
        self._http = http
        self._https = https
        self._background = background
        self._mesh = mesh
        self._wheel = b""
        self._offer: dict[str, bytes | Path] = {}
        self._building = trio.Lock()
        self._compiling = trio.Lock()
        self._port: InvitePort | None = None
        self._spent: set[bytes] = set()  # This set holds the digests of the invites that devices have redeemed.

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [
            Route("POST", "/admin/invite", Right.ADMIN, self._invite),
            Route("POST", "/admin/invite/revoke", Right.ADMIN, self._revoke),
            Route("POST", "/admin/restart", Right.ADMIN, self._start_over),
            Route("GET", "/join", Right.NONE, self._page),
            *self._for_newcomers(),
        ]

    def _for_newcomers(self) -> list[Route]:
        return [
            Route("POST", "/join", Right.NONE, self._redeem, body_bytes=1024),
            *(Route("GET", f"/{name}", Right.NONE, self._download) for name in SERVED_NAMES),
            Route("GET", OFFER_PATH, Right.NONE, self._offered),
            Route("GET", "/kernels", Right.NONE, self._kernels),
        ]

    def keys(self) -> list[ApiKey]:
        """Return the guest (inference-only) API keys that are currently valid."""
        invites = self._table.open(self._invites.now())
        return [ApiKey(digest, Right.INFER, digest[:8].hex()) for digest, invite in invites.items() if invite.ask_only]

    async def take_from_links(self, nursery: trio.Nursery, stream: trio.SocketStream) -> bool:
        """Serve a new mesh port connection in ``nursery`` if it comes from an invited device. Raises OSError."""
        if self._remote is None and self._config.advertise is None:
            return False
        now = self._invites.now()
        keys = [invite.key for invite in self._table.open(now).values() if invite.key]
        if not keys and self._port is None:
            return False
        port = self._invite_port()
        return port.renew(keys, now) and await port.take(stream, nursery)

    def _invite_port(self) -> InvitePort:
        from meshd.api.admin.invite_port import InvitePort  # noqa: PLC0415 - It loads the large X.509 library.

        self._port = self._port or InvitePort(self._for_newcomers(), self._is_withdrawn)
        return self._port

    def _is_withdrawn(self, key: bytes) -> bool:
        """Return whether an invite no longer permits downloads.

        A redeemed invite still permits them, because the new device has to download its inference engine.
        """
        digest = exchange.digest_of(key)
        has_joined = digest in self._spent and digest in self._table
        return not has_joined and digest not in self._table.open(self._invites.now())

    @property
    def _remote(self) -> Endpoint | None:
        """The public address that `meshd remote on` has set up, if any."""
        me = self._node.directory().me
        return me.advert.outside if me else None

    # --- routes for administrators ------------------------------------------------------------------------------------

    async def _invite(self, request: Request, _writer: Writer) -> Response:
        # The caller's key is looked up first, because the key ring can change during the awaits below.
        callers_key = _callers_key(request, self._table.ring)
        fields = read_json(request.body.strip() or b"{}")
        # Reject unknown fields, so that a misspelled ask_only cannot produce a full-access invite.
        if unknown := sorted(fields.document.keys() - {"ask_only", "ttl_s", "vpn"}):
            raise CallerError(f"unknown field {unknown[0][:40]!r}; an invite takes ask_only, ttl_s and vpn")
        ask_only, ttl_s = fields.flag("ask_only"), round(fields.number("ttl_s", DEFAULT_TTL_S, 1, MAX_TTL_S))
        if not (ask_only or request.proven):
            raise key_refused("this system cannot tell who calls, so a device's invite needs `meshd invite` or the key")
        vpn, present = fields.flag("vpn"), interfaces()
        if vpn and not in_vpns(Endpoint("0.0.0.0", 0), present) + in_vpns(Endpoint("::", 0), present):
            raise Conflict(_NO_VPN)
        wheel = b"" if ask_only else await self._own_wheel()
        lacks_kernels = not (ask_only or self._config.may_install or await trio.to_thread.run_sync(_can_supply_all))
        advertises_router = await _is_router_address(self._config.advertise, present)
        ring = self._table.ring or self._make_key()
        if callers_key is not None and callers_key not in ring.keys:
            raise key_refused("this key was dropped")
        room_key = callers_key or ring.first
        inside = None if advertises_router else self._config.advertise
        outside = self._remote or (advertised(self._mesh, self._config.advertise, ())[0] if advertises_router else None)
        mesh = () if ask_only or vpn or outside is None else (outside, *advertised(self._mesh, inside, present)[:1])
        tunnelled = in_vpns(self._http, present)
        http, *others = (vpn and tunnelled) or self._addresses(request, inside)
        others = [each for each in others if vpn or each not in tunnelled]
        proxy = _https_proxy(request) if ask_only and not vpn else ""
        is_direct_guest = ask_only and not proxy
        name_warning = self._https.name_warning(http) if self._https and is_direct_guest else ""
        typed = None
        if ask_only:
            guest = f"mesh-ask-{secrets.token_hex(16)}"
            url = proxy or (self._https.url(http) if self._https else f"http://{http}")
            key, link, line = guest.encode(), ask_link(url, guest), ask_line(url, guest)
        else:
            typed = ShortLink.of(http, secrets.token_bytes(SECRET_BYTES), mesh)
            key, link = exchange.invite_key(typed.secret), str(JoinLink(http, typed.secret, room_key.key_id(), mesh))
            origin = f"https://{','.join(map(str, mesh))}" if mesh else f"http://{http}"
            line = self._line(wheel, origin, link, pin=self._invite_port().pin(key) if mesh else "")
        self._table.add(key, room_key, ask_only=ask_only, ttl_s=ttl_s, now=self._invites.now())
        await self._invites.save()
        unreached = await self._invites.spread()
        self._node.events.emit("invite", text=f"made, {'to ask' if ask_only else 'for a device'}, for {ttl_s} s")
        works_outside = bool(mesh or proxy)
        local = (http.is_loopback and not works_outside) or (self._mesh.is_loopback and not ask_only)
        notices = (
            (self._keyless, _KEY_CREATED_NOTICE if self._http.is_loopback else _NETWORK_OPENED_NOTICE),
            (local, _LOCAL_ONLY_NOTICE),
            (room_key != ring.first, _INACTIVE_KEY_NOTICE),
            (mesh, f"This invite works at home, and from outside through {outside}."),
            (mesh, "A browser opens its link at home only: from outside, paste the line or use `meshd join`."),
            (name_warning, name_warning),
            (
                is_direct_guest and outside and not vpn,
                f"This link works at home only: the HTTP port is closed to the internet. {_REMOTE_ACCESS_HINT}",
            ),
            (
                others and str(http) in link and not works_outside,
                f"On this device's other networks, replace {http} with {' or '.join(map(str, others))}.",
            ),
            (
                tunnelled and http not in tunnelled and not works_outside,
                "For a device in another place, run `meshd invite --vpn`.",
            ),
            (vpn and not tunnelled, _NOT_IN_VPN),
            (lacks_kernels, _NO_COMPILER),
            (ask_only and unreached, f"Not yet valid at {', '.join(unreached)}: no answer, or an older meshd."),
        )
        if self._keyless:
            # Request the restart only after the handler's last await, because the restart does not wait for this
            # request to finish.
            self.restart.set()
        return json_response(
            {
                "line": line,
                "link": link,
                "short_link": typed and str(typed),
                "ask_only": ask_only,
                "expires_s": ttl_s,
                "allows": _GUEST_RIGHTS_TEXT if ask_only else _DEVICE_RIGHTS_TEXT,
                "notice": " ".join(text for applies, text in notices if applies),
                "restarts": self._keyless,
                "qr": qr_rows(link),
                **(self._trust(http) if is_direct_guest else {}),
            }
        )

    def restart_for_key(self) -> bool:
        """Create a mesh key and restart if the node has no key. Return whether it restarts. Raises Conflict."""
        if self._keyless:
            self._make_key()
            self.restart.set()
        return self._keyless

    def _trust(self, http: Endpoint) -> dict[str, object]:
        """Return the ``trust`` field, which has the link for installing the room's CA on a phone, if that is needed."""
        trust = self._https.trust(http, self._http) if self._https else None
        return {"trust": {**trust, "qr": qr_rows(trust["link"])}} if trust else {}

    def _make_key(self) -> KeyRing:
        """Create this node's first mesh key, and switch to the addresses that the node will bind after its restart."""
        if addresses_to_remember(self._node.directory().peers):
            raise Conflict(
                "this room has no key, and a key would cut this node off from the others:"
                " run `meshd key new`, add the key on every node and start them again"
            )
        path = self._config.mesh_key_path
        if not path.exists():
            mesh_key.save(path, KeyRing((MeshKey.generate(),)))
        ring, config = mesh_key.load(path), self._reload()
        self._table.rekey(ring)
        self._http, self._mesh = config.http or self._http, config.mesh or self._mesh
        return ring

    def _addresses(self, request: Request, advertise: Endpoint | None) -> list[Endpoint]:
        """Return this node's HTTP addresses, best first. An IP address that the caller used is known to work."""
        http = advertised_http(self._http, self._config.advertise_http)
        if not http.is_any:
            return [http]
        found = [Endpoint(each.host, http.port) for each in advertised(http, advertise, interfaces())]
        with contextlib.suppress(ValueError):
            called = Endpoint.parse(request.headers.get("host", ""), 443 if request.certificate else 80)
            if is_literal(called.host) and not (called.is_loopback or called.is_any or "%" in called.host):
                found.insert(0, called)
        return list(dict.fromkeys(found)) or [Endpoint("::1" if ":" in http.host else "127.0.0.1", http.port)]

    async def _revoke(self, request: Request, _writer: Writer) -> Response:
        read_json(request.body.strip() or b"{}")
        count = self._table.revoke(self._invites.now())
        self._spent.clear()
        unreached = await self._invites.spread()
        answer = {"revoked": count, "unreached": unreached}
        try:
            await self._invites.save()
        except StateError:  # The revocation still takes effect, although it could not be saved.
            answer["notice"] = " ".join(self._invites.saver.warnings)
        self._node.events.emit("invite", text=f"{count} revoked")
        return json_response(answer)

    async def _start_over(self, request: Request, _writer: Writer) -> Response:
        self.start_over(anew=read_json(request.body.strip() or b"{}").flag("anew"))
        return json_response({"state": "draining"})

    def start_over(self, *, anew: bool) -> None:
        """Begin this node's restart. Raises LocalError if its settings cannot be read."""
        self._reload()
        self.anew = anew
        self.restart.set()

    # --- routes for joining devices -----------------------------------------------------------------------------------

    async def _redeem(self, request: Request, _writer: Writer) -> Response:
        try:
            asked = msgspec.json.decode(request.body, type=JoinRequest)
            invite = self._table.open(self._invites.now()).get(asked.digest)
            if invite is None or invite.key is None or not exchange.is_proven(invite.key, asked):
                raise Forbidden(_INVALID_INVITE_MESSAGE)
            welcome = Welcome(invite.mesh_key.secret, self._seeds())
            reply = exchange.seal(invite.key, secrets.token_bytes(32), asked, welcome)
        except (ValueError, RecursionError, BadFrame) as error:
            raise CallerError(f"not a request of `meshd join`: {error}") from None
        # An invite is single-use, so there must be no await between validating and consuming it. The change is saved to
        # disk before the mesh key is sent.
        self._table.end(asked.digest, self._invites.now())
        self._spent.add(asked.digest)
        await self._invites.save()
        self.redeemed.emit()
        self._node.events.emit("invite", text=f"used by {request.client}")
        return json_response(msgspec.to_builtins(reply))

    def _seeds(self) -> tuple[str, ...]:
        """Return seed addresses for a joining device: this node's bound and advertised addresses, and its peers'."""
        directory = self._node.directory()
        own = directory.me.advert.all_addresses if directory.me else ()
        return tuple(map(str, (self._mesh, *own, *addresses_to_remember(directory.peers))))[:MAX_SEEDS]

    async def _page(self, _request: Request, _writer: Writer) -> Response:
        return join_page(self._line(await self._own_wheel(), "@ORIGIN@", "@LINK@"))

    async def _download(self, _request: Request, _writer: Writer) -> Response:
        return Response(200, await self._own_wheel(), (("Content-Type", "application/zip"),))

    async def _offered(self, request: Request, writer: Writer) -> Response | None:
        await self._own_wheel()
        file, headers = (
            self._offer.get(request.query.get("sha256", "")),
            (("Content-Type", "application/octet-stream"),),
        )
        if isinstance(file, bytes):
            return Response(200, file, headers)
        if file is None or not await trio.Path(file).is_file():
            raise NotFound("this node offers no such file of llama.cpp")
        async with await trio.open_file(file, "rb") as archive:
            await writer.start(200, headers)
            while data := await archive.read(CHUNK_BYTES):
                await writer.send(data)
        return None

    async def _kernels(self, request: Request, _writer: Writer) -> Response:
        """Send a compute kernel library to an invited device, compiling it first if needed.

        The response starts with an authentication tag (`exchange.kernels_tag`).
        """
        invites = {digest.hex(): invite for digest, invite in self._table.open(self._invites.now()).items()}
        invite = invites.get(request.query.get("invite", ""))
        if invite is None or invite.key is None:
            raise Forbidden(_INVALID_INVITE_MESSAGE)
        target = build.BY_FILE.get(request.query.get("file", ""))
        if target is None or request.query.get("source") != await trio.to_thread.run_sync(build.source_mark):
            raise NotFound("its meshd has other kernels")
        library = await trio.Path(await self._compiled(target, invite.ends - self._invites.now())).read_bytes()
        body = exchange.kernels_tag(invite.key, target.file, library) + library
        return Response(200, body, (("Content-Type", "application/octet-stream"),))

    async def _compiled(self, target: build.Target, invite_left_s: float) -> Path:
        """Return the path of the kernel library for ``target``, compiling it if needed.

        Only one library is compiled at a time, which leaves the other cores free for inference. Compilation times out
        before the invite expires, because the device redeems the invite afterwards.
        """
        limit_s = min(max(invite_left_s - _REDEEM_MARGIN_S, 0.0), on_demand.JOB_TIMEOUT_S)
        why = f"{target.file} is not compiled after {on_demand.JOB_TIMEOUT_S / 60:g} minutes"
        if limit_s < on_demand.JOB_TIMEOUT_S:
            why = f"the invite would expire before {target.file} is compiled"
        with trio.move_on_after(limit_s):
            async with self._compiling, self._background.turn(BackgroundJob.KERNEL_BUILD, is_awaited=lambda: True):
                if await trio.to_thread.run_sync(build.find, target) is None:
                    self._node.events.emit("invite", text=f"compiling the kernels {target.file} for a new device")
                    command = on_demand.command(target, offline=not self._config.may_install)
                    try:
                        why = (await run_job(command, need=_COMPILER)).last_words
                    except OSError as error:
                        why = f"the compiler cannot be started: {error.strerror or error}"
        if (path := await trio.to_thread.run_sync(build.find, target)) is None:
            self._node.events.emit("invite", level="warning", text=why)
            raise Conflict(why)
        return path

    async def _own_wheel(self) -> bytes:
        """Return meshd's wheel. The first call builds it and lists the llama.cpp files that this node can share."""
        async with self._building:
            if not self._wheel:
                self._wheel = await trio.to_thread.run_sync(own_wheel)
            self._offer = self._offer or await trio.to_thread.run_sync(offer.own_offer)
        return self._wheel

    def _line(self, wheel: bytes, origin: str, link: str, *, pin: str = "") -> str:
        spec = next(filter(None, (model.spec() for model in self._node.models())), None)
        engine = {"safetensors": "torch", "gguf": "gguf", None: None}[file_format(spec.dtype)] if spec else "auto"
        offered = next(iter(self._offer), "") if engine in ("gguf", "auto") else ""
        return install_line(f"{origin}/{WHEEL_NAME}", hashlib.sha256(wheel).hexdigest(), engine, link, offered, pin=pin)


def _callers_key(request: Request, ring: KeyRing | None) -> MeshKey | None:
    """Return the mesh key from which the request's API key is derived, or None.

    An invite is bound to that key. Otherwise a stolen API key could obtain the new mesh key during a rotation.
    """
    for given in filter(str.isascii, given_keys(request.headers)):
        for key in ring.keys if ring else ():
            if secrets.compare_digest(given, key.api_key()):
                return key
    return None


async def _is_router_address(advertise: Endpoint | None, present: list[Interface]) -> bool:
    """Return whether ``--advertise`` is a router's address: public, but not assigned to this device.

    The router forwards only the mesh port.
    """
    if advertise is None:
        return False
    found = [advertise]
    if not is_literal(advertise.host):
        with trio.move_on_after(_DNS_TIMEOUT_S):
            found = await literals(advertise)
    own = {address for interface in present for address in interface.addresses}
    return any(each.is_public for each in found) and own.isdisjoint(each.host for each in found)


def _can_supply_all() -> bool:
    return build.compiler() is not None or all(map(build.find, build.TARGETS))


def qr_rows(text: str) -> list[str]:
    """Encode ``text`` as a QR code without a border, and return one string per row, in which "1" is a dark cell."""
    import segno  # noqa: PLC0415 - Most daemons never create an invite.

    return ["".join(map(str, row)) for row in segno.make_qr(text).matrix]


def join_page(line: str) -> Response:
    """Return the web page that an invite link opens.

    Its script completes the install command, because the node never sees the link's fragment.
    """
    page = Path(exchange.__file__).with_name("join.html").read_text(encoding="utf-8")
    policy = "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    for tag, text in re.findall(r"<(script|style)>(.*?)</\1>", page, re.DOTALL):
        policy += f"; {tag}-src 'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
    page = page.replace("@BARE_LINE@", html.escape(fetching_python(line))).replace("@WINGET@", PYTHON_BY_WINGET)
    body = page.replace("@LINE@", html.escape(line)).replace("@ALLOWS@", _DEVICE_RIGHTS_TEXT).encode()
    return Response(200, body, (("Content-Type", "text/html; charset=utf-8"), ("Content-Security-Policy", policy)))


def _https_proxy(request: Request) -> str:
    """Return the URL of the HTTPS reverse proxy that the request came through, or "" if there is none."""
    with contextlib.suppress(ValueError):
        called = Endpoint.parse(request.headers.get("host", ""), 443)
        if request.is_from_https_proxy and not (called.is_loopback or called.is_any):
            return called.url(https=True).removesuffix(":443")
    return ""
