"""The link handshake: mutual TLS, the hello exchange, the block list and the `on_hello` check.

Invariants:

* Every peer has a node id, which is verified under TLS and merely claimed without it. The id must be the expected one,
  must not be blocked, and must differ from this node's id.
* The dialler sends its hello only after it has verified the peer's identity.

Without a mesh key, connections are unencrypted, and the caller restricts them to loopback unless configured otherwise.
The caller also sets the deadlines.
"""

from __future__ import annotations

import hmac
import secrets
import ssl
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import trio
from msgspec import structs

from meshd.errors import BadFrame, LinkLost, MeshdError, WrongPeer
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.links.identity.node_key import NodeKey
from meshd.links.interface import LinkPath, Message
from meshd.links.multiplex import Arrived, Event, Multiplexer, StreamFailed, StreamOpened
from meshd.links.transport import TlsTransport, http_refusal
from meshd.status.translator import ITSELF, refuses_own_id
from meshd.vocabulary import Endpoint, NodeId, is_node_id


class SameNodeId(WrongPeer):
    """Both ends have the same node id: the node has dialled itself, or a device with a clone of its disk."""


class HelloRefused(WrongPeer):
    """The peer has refused the link with a reason, for example because its remote access is off."""


class ClosedWithoutKey(LinkLost):
    """The peer closed an unencrypted connection, so it may require a mesh key. The message explains how to add one."""


class NoPlainLink(WrongPeer):
    """The reply to an unencrypted hello was invalid, and may be TLS. The message explains how to add a mesh key."""


# --- TLS --------------------------------------------------------------------------------------------------------------
# Mutual TLS 1.3 proves membership (the certificate chains to a CA of our key ring) and identity (its key hashes to the node id).
#
# Key rotation: our leaf is signed under the ring's first key, and certificates under any of its keys are accepted. Contexts are
# built once per ring. The pool applies a ring change to the connections that are already open.
#
# Session tickets are off: links stay open, and a resumed session would skip the certificates.


class LinkTls:
    """This node's TLS contexts, as client and as server, under one key ring."""

    def __init__(self, key: NodeKey, ring: KeyRing) -> None:
        """Build the client and server TLS contexts. Raises StateError if the temporary key file cannot be written."""
        # The X.509 modules use over a megabyte of memory, so they are imported only if the node has a mesh key.
        from meshd.links.identity.certificates import authority_pem, leaf_pem, secret_file  # noqa: PLC0415

        self.ring = ring
        authorities = "".join(authority_pem(mesh_key).decode() for mesh_key in ring.keys)
        with secret_file(leaf_pem(key, ring.first) + key.pem()) as shown:
            self._server = _context(ssl.PROTOCOL_TLS_SERVER, shown, authorities)
            self._client = _context(ssl.PROTOCOL_TLS_CLIENT, shown, authorities)
        self._server.num_tickets = 0

    def wrap(self, stream: trio.abc.Stream, *, dialler: bool) -> TlsTransport:
        """Wrap the stream in TLS without starting the handshake."""
        return TlsTransport(stream, self._client if dialler else self._server, server_side=not dialler)

    def peer_key(self, stream: TlsTransport) -> MeshKey:
        """Return the mesh key that signed the peer's certificate. Raises WrongPeer if it is not in this key ring."""
        from meshd.links.identity.certificates import issuer_of  # noqa: PLC0415  # A lazy import saves memory.

        mesh_key = issuer_of(stream.certificate(), self.ring.keys)
        if mesh_key is None:
            raise WrongPeer("the peer's mesh key was dropped during the handshake")
        return mesh_key


def _context(protocol: int, shown: Path, authorities: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.options |= ssl.OP_NO_TICKET
    # Treat a connection that ends without a TLS close_notify as an error. Python before 3.11.4 ignores it by default.
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    # Peers are identified by the hash of their public key, which is checked after the handshake.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    context.load_cert_chain(shown)
    context.load_verify_locations(cadata=authorities)
    return context


async def prove(stream: TlsTransport) -> NodeId:
    """Run the TLS handshake and return the peer's verified node id. Raises WrongPeer or LinkLost."""
    from meshd.links.identity.certificates import node_id_untrusted  # noqa: PLC0415  # A lazy import saves memory.

    try:
        await stream.do_handshake()
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        meaning = explain(error)
        if type(meaning) is LinkLost:
            meaning = LinkLost("the connection closed during the TLS handshake; a peer without a mesh key does that")
        raise meaning from error
    return node_id_untrusted(stream.certificate())


def explain(error: BaseException) -> MeshdError:
    """Translate a connection error into WrongPeer or LinkLost."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, ssl.SSLError):
        cause = cause.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return WrongPeer(f"the peer belongs to another mesh: {cause.verify_message}")
    reason = (cause.reason or "") if cause is not None else ""
    if "ALERT" in reason and "CLOSE" not in reason:
        return WrongPeer(f"the peer refuses this node's certificate ({reason}): it belongs to another mesh")
    if reason in ("WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST", "RECORD_LAYER_FAILURE"):
        return WrongPeer("the other end does not speak TLS: it has no mesh key, or it is no mesh address")
    return LinkLost(f"the connection broke{f' ({reason})' if reason else ''}")


# --- the hello --------------------------------------------------------------------------------------------------------
# The dialler opens stream 1 with a ``hello`` message, and the acceptor answers on it. Either may refuse with an error. This runs
# on the bare stream, before the link's tasks start. Events that arrive with the answer are passed to the link.

KIND: Final = "hello"
READ_BYTES: Final = 64 << 10


_MISSING_KEY_HINT = "it may use a mesh key, and this node has none: take the room's with `meshd key add LINE`"


class HelloExchange:
    """One end of the hello exchange. The dialler calls `ask`. The acceptor calls `listen`, then `answer` or `refuse`."""

    def __init__(self, stream: trio.abc.Stream, *, dialler: bool) -> None:
        self.mux = Multiplexer(dialler=dialler)
        self.early: list[Event] = []
        self._stream = stream
        self._id = 0

    async def ask(self, mine: Mapping[str, Any], *, keyed: bool) -> Mapping[str, Any]:
        """Send this node's hello and return the acceptor's hello.

        `keyed` is true if the stream uses TLS. Raises LinkLost, or WrongPeer if the peer rejects this node or does not
        speak the protocol.

        In TLS 1.3, the client finishes its handshake before the server checks the client certificate. A rejected
        certificate therefore first shows up here, as a closed connection.
        """
        with _own_hello():
            self._id = self.mux.open(Message(KIND, mine))
        self.mux.end(self._id)
        try:
            await self._flush()
            return (await self._hello()).head
        except LinkLost as error:
            if keyed:
                raise LinkLost("closed before its hello; it is stopping or full, or has another mesh key") from error
            raise ClosedWithoutKey(f"closed before its hello; {_MISSING_KEY_HINT}") from error
        except BadFrame as error:
            raise NoPlainLink(
                f"the other end does not speak the unencrypted mesh protocol ({error.message}); {_MISSING_KEY_HINT}"
            ) from error

    async def listen(self) -> Mapping[str, Any]:
        """Wait for the dialler's hello, and return it. Raises LinkLost, BadFrame."""
        return (await self._hello()).head

    async def answer(self, mine: Mapping[str, Any]) -> None:
        """Accept the peer by sending our hello. Raises LinkLost."""
        with _own_hello():
            self.mux.send(self._id, Message(KIND, mine))
        self.mux.end(self._id)
        await self._flush()

    async def refuse(self, error: MeshdError) -> None:
        """Reject the peer with ``error``. Raises LinkLost."""
        self.mux.fail(self._id, error)
        await self._flush()

    async def _flush(self) -> None:
        try:
            while raw := self.mux.next_bytes():
                await self._stream.send_all(raw)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise explain(error) from error

    async def _hello(self) -> Message:
        found: Message | None = None
        while found is None:
            try:
                raw = await self._stream.receive_some(READ_BYTES)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise explain(error) from error
            if not raw:
                raise LinkLost("the connection closed before a hello")
            if refusal := http_refusal(raw):
                await self._stream.send_all(refusal)
                raise BadFrame("an HTTP request on the mesh port")
            for event in self.mux.receive_untrusted(raw):
                if found is None:
                    found = self._hello_in(event)
                else:
                    self.early.append(event)
        return found

    def _hello_in(self, event: Event) -> Message | None:
        match event:
            case StreamOpened(stream, inbound) | Arrived(stream, inbound) if inbound.message.kind == KIND:
                self._id = stream
                self.mux.consumed(stream, inbound)
                return inbound.message
            case StreamFailed(_, error) if refuses_own_id(error.message):
                raise SameNodeId(f"refused: {error.message}")
            case StreamFailed(_, error):
                raise HelloRefused(f"refused: {error.message}")
            case StreamOpened() | Arrived():
                raise BadFrame("a link that does not begin with a hello")
            case _:
                return None


@contextmanager
def _own_hello() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise LinkLost(f"this node's own hello cannot be sent: {error}") from error


def claimed_id_untrusted(hello: Mapping[str, Any]) -> NodeId:
    """Return the unverified node id in a hello. Raises BadFrame if it is missing or malformed."""
    claimed = hello.get("node_id")
    if not isinstance(claimed, str) or not is_node_id(claimed):
        raise BadFrame("a hello without a node id")
    return NodeId(claimed)


# --- the handshake ----------------------------------------------------------------------------------------------------

Hello = Mapping[str, Any]
MAIN: Final = "main"
BULK: Final = "bulk"
# This hello field announces that the sender accepts DATA frames above the normal size limit.
_WIDE_FRAMES_FIELD: Final = "wide"
_CIRCUITS_FIELD: Final = "circuits"  # This hello field announces support for relayed connections.
# This hello field means that the sender is reconnecting because its main connections to the peer were lost or stalled.
_RECONNECT_FIELD: Final = "anew"
_RUN_TOKEN: Final = "run_token"  # noqa: S105 - This is a field name, not a secret.


@dataclass(frozen=True, slots=True)
class EstablishedConnection:
    """A connection that has completed the handshake, with the state needed to start its link.

    `mesh_key` is the key that the peer authenticated with, or None on an unencrypted connection.
    """

    node_id: NodeId
    hello: Hello
    role: str
    stream: trio.abc.Stream
    greeting: HelloExchange
    way: LinkPath
    mesh_key: MeshKey | None

    @property
    def run_token(self) -> object:
        """A secret that is equal on all connections from one peer process to this node. Older releases send none.

        Unlike the node id and the boot id, it is unknown to somebody who has a copy of the peer's disk.
        """
        return self.hello.get(_RUN_TOKEN)

    @property
    def has_lost_links(self) -> bool:
        """Whether the peer is reconnecting because its earlier connections to this node were lost or stalled."""
        return self.hello.get(_RECONNECT_FIELD) is True

    @property
    def takes_wide_frames(self) -> bool:
        """Whether this connection may carry DATA frames above the normal size limit.

        Only the connection for large transfers may. On the main connection, such frames would delay generated tokens.
        """
        return self.role == BULK and self.hello.get(_WIDE_FRAMES_FIELD) is True


class LinkHandshake:
    """Authenticates connections. `security` may be replaced at any time, and applies to subsequent connections."""

    def __init__(
        self,
        node_id: NodeId,
        security: LinkTls | None,
        *,
        say_hello: Callable[[], Hello],
        on_hello: Callable[[NodeId, Hello, Endpoint | None], None],
        is_lost: Callable[[NodeId], bool],
        barred: Container[NodeId],
    ) -> None:
        self.node_id = node_id
        self.security = security
        self._say_hello = say_hello
        self._on_hello = on_hello
        self._is_lost = is_lost
        self._barred = barred
        self._run_secret = secrets.token_bytes(32) if security else b""

    async def welcome(self, transport: trio.abc.Stream, way: LinkPath) -> EstablishedConnection:
        """Perform the handshake on an inbound connection. Raises LinkLost, WrongPeer, BadFrame or any error from ``on_hello``."""
        source = None if way.gateway else Endpoint(way.host, 0)
        stream, proven = await self._secure(transport, dialler=False)
        greeting = HelloExchange(stream, dialler=False)
        theirs = await greeting.listen()
        try:
            node_id = self._check(theirs, proven, None, source)
        except SameNodeId:
            # The peer has this node's id. Reply anyway, so that it too can detect that one device is a clone of the
            # other.
            await greeting.answer(self._mine(MAIN))
            raise
        except MeshdError as error:
            await greeting.refuse(error)
            raise
        await greeting.answer({**self._mine(MAIN), **self._run_token(proven)})
        role = BULK if theirs.get("role") == BULK else MAIN
        return EstablishedConnection(
            node_id, theirs, role, stream, greeting, _with_abilities(way, theirs), self._peer_key(stream)
        )

    async def call(
        self, transport: trio.abc.Stream, way: LinkPath, expect: NodeId | None, role: str
    ) -> EstablishedConnection:
        """Perform the handshake on an outbound connection. Raises LinkLost, WrongPeer or any error from ``on_hello``."""
        stream, proven = await self._secure(transport, dialler=True)
        if proven not in (None, self.node_id):
            self.admit(proven, expect)
        greeting = HelloExchange(stream, dialler=True)
        anew = {_RECONNECT_FIELD: True} if expect is not None and role == MAIN and self._is_lost(expect) else {}
        try:
            theirs = await greeting.ask(
                {**self._mine(role), **self._run_token(proven), **anew}, keyed=proven is not None
            )
        except SameNodeId:
            # Older versions reject a duplicate node id without sending their own hello.
            theirs = {"node_id": self.node_id}
        node_id = self._check(theirs, proven, expect, way.dialled)
        return EstablishedConnection(
            node_id, theirs, role, stream, greeting, _with_abilities(way, theirs), self._peer_key(stream)
        )

    def admit(self, node_id: NodeId, expect: NodeId | None) -> None:
        """Raise WrongPeer if the id is our own, blocked or unexpected."""
        if node_id == self.node_id:
            raise SameNodeId(ITSELF)
        if node_id in self._barred:
            raise WrongPeer(f"{node_id[:8]} is on the block list")
        if expect is not None and node_id != expect:
            raise WrongPeer(f"{node_id[:8]} answers there, not {expect[:8]}")

    async def _secure(self, transport: trio.abc.Stream, *, dialler: bool) -> tuple[trio.abc.Stream, NodeId | None]:
        if self.security is None:
            return transport, None
        stream = self.security.wrap(transport, dialler=dialler)
        return stream, await prove(stream)

    def _peer_key(self, stream: trio.abc.Stream) -> MeshKey | None:
        """Return the mesh key that the peer authenticated with.

        Call this after the handshake's last await, because the key ring can change in the meantime.
        """
        if self.security is None or not isinstance(stream, TlsTransport):
            return None
        return self.security.peer_key(stream)

    def _mine(self, role: str) -> Hello:
        return {
            **self._say_hello(),
            "node_id": self.node_id,
            "role": role,
            _WIDE_FRAMES_FIELD: True,
            _CIRCUITS_FIELD: True,
        }

    def _run_token(self, proven: NodeId | None) -> Hello:
        """Return the hello field with the secret that identifies this process to a peer, or {} if the peer is unauthenticated."""
        return {_RUN_TOKEN: hmac.digest(self._run_secret, proven.encode(), "sha256")} if proven else {}

    def _check(self, theirs: Hello, proven: NodeId | None, expect: NodeId | None, source: Endpoint | None) -> NodeId:
        claimed = claimed_id_untrusted(theirs)
        if proven is not None and claimed != proven:
            raise WrongPeer(f"{proven[:8]} says it is {claimed[:8]}")
        if claimed == self.node_id:
            # The callback compares boot ids to distinguish this node from a device with a cloned disk.
            self._on_hello(claimed, theirs, source)
        self.admit(claimed, expect)
        self._on_hello(claimed, theirs, source)
        return claimed


def _with_abilities(way: LinkPath, theirs: Hello) -> LinkPath:
    return structs.replace(way, takes_circuits=theirs.get(_CIRCUITS_FIELD) is True)


def endpoint_of(name: Any) -> Endpoint:
    """Convert a socket address to an endpoint. Address families other than IPv4 and IPv6 get a placeholder."""
    return Endpoint(str(name[0]), int(name[1])) if isinstance(name, tuple) else Endpoint("local", 0)
