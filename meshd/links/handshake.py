"""The link handshake: mutual TLS, the hello exchange, the block list and the ``on_hello`` check.

Invariants:
* A peer needs a node id, proven (TLS) or claimed (plain). The id must be the expected one, not blocked and not our own.
* A dialler sends its hello only after the peer has proved the dialled identity.

Without a mesh key, connections are plain; the caller keeps them on loopback unless configured otherwise. The caller sets
deadlines.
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
from meshd.links.interface import Message, Way
from meshd.links.multiplex import Arrived, Event, Multiplexer, StreamFailed, StreamOpened
from meshd.links.transport import TlsTransport, http_refusal
from meshd.status.translator import ITSELF, refuses_own_id
from meshd.vocabulary import Endpoint, NodeId, is_node_id


class SameNodeId(WrongPeer):
    """Both ends have one id: a node has dialled itself, or a clone of its disk."""


class ClosedWithoutKey(LinkLost):
    """The peer has closed a plain connection, as one with a mesh key does. The message says how to take that key."""


class NoPlainLink(WrongPeer):
    """The peer has answered a plain hello with something else, maybe TLS. The message says how to take its key."""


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
        """Build both contexts. Raises StateError if `secret_file` does."""
        # X.509 takes over a megabyte, which a node without a mesh key need not spend.
        from meshd.links.identity.certificates import authority_pem, leaf_pem, secret_file  # noqa: PLC0415

        self.ring = ring
        authorities = "".join(authority_pem(mesh_key).decode() for mesh_key in ring.keys)
        with secret_file(leaf_pem(key, ring.first) + key.pem()) as shown:
            self._server = _context(ssl.PROTOCOL_TLS_SERVER, shown, authorities)
            self._client = _context(ssl.PROTOCOL_TLS_CLIENT, shown, authorities)
        self._server.num_tickets = 0

    def wrap(self, stream: trio.abc.Stream, *, dialler: bool) -> TlsTransport:
        """Wrap the stream in TLS; no handshake yet."""
        return TlsTransport(stream, self._client if dialler else self._server, server_side=not dialler)

    def peer_key(self, stream: TlsTransport) -> MeshKey:
        """Return the mesh key that the peer proved in `prove`. Raises WrongPeer if that key is not in this ring."""
        from meshd.links.identity.certificates import issuer_of  # noqa: PLC0415  # as above

        mesh_key = issuer_of(stream.certificate(), self.ring.keys)
        if mesh_key is None:
            raise WrongPeer("the peer's mesh key was dropped during the handshake")
        return mesh_key


def _context(protocol: int, shown: Path, authorities: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.options |= ssl.OP_NO_TICKET
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # set by default before Python 3.11.4
    context.check_hostname = False  # the name is the key's hash, compared after the handshake
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_STRICT
    context.load_cert_chain(shown)
    context.load_verify_locations(cadata=authorities)
    return context


async def prove(stream: TlsTransport) -> NodeId:
    """Run the TLS handshake and return the peer's proven node id. Raises WrongPeer, LinkLost."""
    from meshd.links.identity.certificates import node_id_untrusted  # noqa: PLC0415  # as in `LinkTls`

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


_NO_KEY = "it may use a mesh key, and this node has none: take the room's with `meshd key add LINE`"


class Greeting:
    """One end of the exchange of hellos. Use `ask` (dialler), or `listen` and then `answer` or `refuse` (acceptor)."""

    def __init__(self, stream: trio.abc.Stream, *, dialler: bool) -> None:
        self.mux = Multiplexer(dialler=dialler)
        self.early: list[Event] = []
        self._stream = stream
        self._id = 0

    async def ask(self, mine: Mapping[str, Any], *, keyed: bool) -> Mapping[str, Any]:
        """Send our hello, and return the acceptor's.

        ``keyed``: the stream is TLS. Raises LinkLost, WrongPeer (refused, or no link at all).

        In TLS 1.3 a dialler has finished its handshake before the acceptor looks at its certificate, so a refused
        certificate shows only here, and only as a closed connection.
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
            raise ClosedWithoutKey(f"closed before its hello; {_NO_KEY}") from error
        except BadFrame as error:
            raise NoPlainLink(
                f"the other end does not speak the unencrypted mesh protocol ({error.message}); {_NO_KEY}"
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
                raise WrongPeer(f"refused: {error.message}")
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
    """The node id a hello claims. Raises BadFrame."""
    claimed = hello.get("node_id")
    if not isinstance(claimed, str) or not is_node_id(claimed):
        raise BadFrame("a hello without a node id")
    return NodeId(claimed)


# --- the handshake ----------------------------------------------------------------------------------------------------

Hello = Mapping[str, Any]
MAIN: Final = "main"
BULK: Final = "bulk"
_WIDE: Final = "wide"  # a hello says that its sender reads wide frames
_CIRCUITS: Final = "circuits"  # and that it takes circuits
_ANEW: Final = "anew"  # and that it dials because its main connections to the peer are lost or stuck
_RUN_TOKEN: Final = "run_token"  # noqa: S105 - the name of a field


@dataclass(frozen=True, slots=True)
class Guest:
    """A connection after the handshake: peer id, hello, role, and the state its link starts from.

    ``mesh_key`` is the key that the peer proved, or None on a plain connection.
    """

    node_id: NodeId
    hello: Hello
    role: str
    stream: trio.abc.Stream
    greeting: Greeting
    way: Way
    mesh_key: MeshKey | None

    @property
    def run_token(self) -> object:
        """A secret that is equal on all connections from one peer process to this node. Older releases send none.

        Unlike the node id and the boot id, it is unknown to somebody who has a copy of the peer's disk.
        """
        return self.hello.get(_RUN_TOKEN)

    @property
    def has_lost_links(self) -> bool:
        """Whether the peer has given up its other connections. It could not say so on them."""
        return self.hello.get(_ANEW) is True

    @property
    def takes_wide_frames(self) -> bool:
        """Whether to send them. On a main connection, tokens would wait behind them."""
        return self.role == BULK and self.hello.get(_WIDE) is True


class LinkHandshake:
    """Authenticates connections. ``security`` may be replaced at any time and applies to the next one."""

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

    async def welcome(self, transport: trio.abc.Stream, way: Way) -> Guest:
        """Handshake on an inbound connection. Raises LinkLost, WrongPeer, BadFrame, or the error of ``on_hello``."""
        source = None if way.gateway else Endpoint(way.host, 0)
        stream, proven = await self._secure(transport, dialler=False)
        greeting = Greeting(stream, dialler=False)
        theirs = await greeting.listen()
        try:
            node_id = self._check(theirs, proven, None, source)
        except SameNodeId:
            await greeting.answer(self._mine(MAIN))  # if it is a cloned disk, both devices have to know of the other
            raise
        except MeshdError as error:
            await greeting.refuse(error)
            raise
        await greeting.answer({**self._mine(MAIN), **self._run_token(proven)})
        role = BULK if theirs.get("role") == BULK else MAIN
        return Guest(node_id, theirs, role, stream, greeting, _with_abilities(way, theirs), self._peer_key(stream))

    async def call(self, transport: trio.abc.Stream, way: Way, expect: NodeId | None, role: str) -> Guest:
        """Handshake on an outbound connection. Raises LinkLost, WrongPeer, or the error of ``on_hello``."""
        stream, proven = await self._secure(transport, dialler=True)
        if proven not in (None, self.node_id):
            self.admit(proven, expect)
        greeting = Greeting(stream, dialler=True)
        anew = {_ANEW: True} if expect is not None and role == MAIN and self._is_lost(expect) else {}
        try:
            theirs = await greeting.ask(
                {**self._mine(role), **self._run_token(proven), **anew}, keyed=proven is not None
            )
        except SameNodeId:
            theirs = {"node_id": self.node_id}  # older versions refuse a clone without their hello
        node_id = self._check(theirs, proven, expect, way.dialled)
        return Guest(node_id, theirs, role, stream, greeting, _with_abilities(way, theirs), self._peer_key(stream))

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
        """Return the peer's mesh key. Call this after the last wait, since the ring can change during a handshake."""
        if self.security is None or not isinstance(stream, TlsTransport):
            return None
        return self.security.peer_key(stream)

    def _mine(self, role: str) -> Hello:
        return {**self._say_hello(), "node_id": self.node_id, "role": role, _WIDE: True, _CIRCUITS: True}

    def _run_token(self, proven: NodeId | None) -> Hello:
        """Return the hello's field for `Guest.run_token`, which only an authenticated peer gets."""
        return {_RUN_TOKEN: hmac.digest(self._run_secret, proven.encode(), "sha256")} if proven else {}

    def _check(self, theirs: Hello, proven: NodeId | None, expect: NodeId | None, source: Endpoint | None) -> NodeId:
        claimed = claimed_id_untrusted(theirs)
        if proven is not None and claimed != proven:
            raise WrongPeer(f"{proven[:8]} says it is {claimed[:8]}")
        if claimed == self.node_id:
            self._on_hello(claimed, theirs, source)  # this node or a cloned disk: the callback compares boot ids
        self.admit(claimed, expect)
        self._on_hello(claimed, theirs, source)
        return claimed


def _with_abilities(way: Way, theirs: Hello) -> Way:
    return structs.replace(way, takes_circuits=theirs.get(_CIRCUITS) is True)


def endpoint_of(name: Any) -> Endpoint:
    """The endpoint of a socket name (two entries for IPv4, four for IPv6, none for other families)."""
    return Endpoint(str(name[0]), int(name[1])) if isinstance(name, tuple) else Endpoint("local", 0)
