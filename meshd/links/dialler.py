"""Opens this node's outbound connections, directly or through gateways, with backoff.

A dial races several attempts with staggered starts (happy eyeballs). Direct addresses are tried first, unless the peer
was last reached through a gateway. A bulk connection uses the same path as the main connection.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

import trio

from meshd.errors import LinkLost, MeshdError, WrongPeer
from meshd.links.backoff import Backoff
from meshd.links.circuit import CALL_BACK, Circuit, Connect
from meshd.links.dialling import PortClosed, connect
from meshd.links.handshake import BULK, MAIN, ClosedWithoutKey, EstablishedConnection, LinkHandshake
from meshd.links.interface import LinkPath, Message
from meshd.links.link import PeerLink
from meshd.links.settings import PoolSettings
from meshd.vocabulary import Endpoint, NodeId

DIRECT: Final = "direct"
"""The role to request for a peer's main connection when that connection must not be relayed by another node.

The other connection roles are `MAIN`, and `BULK` for large transfers.
"""

_log = logging.getLogger(__name__)


class Connections(Protocol):
    """The part of the link pool that the dialler uses."""

    def newest(self, node_id: NodeId, role: str) -> PeerLink | None: ...

    def last_path(self, node_id: NodeId) -> LinkPath | None: ...

    def adopt(self, guest: EstablishedConnection, circuit: Circuit | None = None) -> PeerLink: ...

    def running(self) -> trio.Nursery: ...


@dataclass(slots=True)
class _Dial:
    """One dial that several callers may wait for, with the addresses that were tried."""

    addresses: set[Endpoint]
    done: trio.Event = field(default_factory=trio.Event)
    error: MeshdError | None = None


@dataclass(slots=True)
class _Attempt:
    """One connection attempt. The next attempt starts after `head_start_s`, or as soon as this one fails."""

    name: str
    connect: Callable[[], Awaitable[PeerLink]]
    head_start_s: float
    error: MeshdError | None = None


class Dialler:
    """Opens outbound connections for a pool. `meshd.links.pool.LinkPool` documents the callbacks."""

    def __init__(
        self,
        pool: Connections,
        door: LinkHandshake,
        settings: PoolSettings,
        *,
        addresses: Callable[[NodeId], Sequence[Endpoint]],
        gateways: Callable[[NodeId], Sequence[NodeId]],
        on_refused: Callable[[NodeId], None],
    ) -> None:
        self._pool = pool
        self._handshake = door
        self._settings = settings
        self._addresses = addresses
        self._gateways = gateways
        self._on_refused = on_refused
        self._backoffs = {role: Backoff() for role in (MAIN, BULK, DIRECT)}
        self._dials: dict[tuple[NodeId, str], _Dial] = {}

    async def get(self, node_id: NodeId, role: str, deadline_s: float) -> PeerLink:
        """Return the connection to a node for the given role, dialling if there is none or it has stalled.

        Raises LinkLost or WrongPeer.
        """
        link = self._pool.newest(node_id, role)
        if link is None:
            await self.dial(node_id, role, deadline_s)
        elif link.stuck(trio.current_time()):
            with contextlib.suppress(MeshdError):
                await self.dial(node_id, role, self._settings.fresh_wait_s)
        else:
            return link
        link = self._pool.newest(node_id, role)
        if link is None:
            raise LinkLost(f"the link to {node_id[:8]} was lost at once")
        return link

    async def carrier(self, node_id: NodeId) -> PeerLink:
        """Return a direct link that can carry a relayed connection (circuit). Raises LinkLost or WrongPeer."""
        link = await self.get(node_id, DIRECT, self._settings.connect_s)
        if not link.way.takes_circuits:
            raise LinkLost(f"the version of {node_id[:8]} does not support relayed connections")
        return link

    async def dial(self, node_id: NodeId, role: str, deadline_s: float) -> None:
        """Start a dial of this node, or join the one in progress. Raises LinkLost, WrongPeer."""
        dial = self._begin(node_id, role)
        with trio.move_on_after(deadline_s):
            await dial.done.wait()
        if not dial.done.is_set():
            raise LinkLost(f"{node_id[:8]} did not answer within {deadline_s:g} s")
        if dial.error is not None:
            raise dial.error.with_traceback(None)

    def dial_soon(self, node_id: NodeId) -> None:
        """Dial a main connection in the background, unless a dial is in progress or the node is in backoff."""
        with contextlib.suppress(MeshdError):
            self._begin(node_id, MAIN)

    async def dial_address(self, endpoint: Endpoint, expect: NodeId | None, role: str, deadline_s: float) -> PeerLink:
        """Dial one address, ignoring any backoff. Raises LinkLost or WrongPeer."""
        attempt = _Attempt(str(endpoint), partial(self._call, endpoint, expect, role), 0.0)
        return await _race([attempt], expect, deadline_s)

    async def bypass(self, node_id: NodeId, role: str, best: Endpoint) -> None:
        """Dial a node's preferred address, even if another connection is open or being dialled."""
        try:
            await self.dial_address(best, node_id, role, self._settings.connect_s)
        except MeshdError as error:
            _log.debug("the best address of %s does not answer: %s", node_id, error)

    def heard(self, node_id: NodeId) -> None:
        """Reset the backoff of a node that is known to be alive. A dial in progress also tries the node's new address."""
        self._reset_backoffs(node_id)
        dial = self._dials.get((node_id, MAIN))
        if dial is None:
            return
        for moved in set(self._addresses(node_id)[:1]) - dial.addresses:
            dial.addresses.add(moved)
            self._pool.running().start_soon(self.bypass, node_id, MAIN, moved)

    def adopted(self, link: PeerLink, role: str) -> None:
        """Wake the callers that are waiting for this connection, whether it is inbound or outbound."""
        self._reset_backoffs(link.peer)
        is_direct = role == MAIN and link.way.gateway is None
        for each in (role, DIRECT) if is_direct else (role,):
            if (dial := self._dials.pop((link.peer, each), None)) is not None:
                dial.error = None
                dial.done.set()

    def _reset_backoffs(self, node_id: NodeId) -> None:
        for backoff in self._backoffs.values():
            backoff.heard(node_id)

    # --- dialling a node ----------------------------------------------------------------------------------------------

    def _begin(self, node_id: NodeId, role: str) -> _Dial:
        dial = self._dials.get((node_id, role))
        if dial is None:
            nursery = self._pool.running()
            self._handshake.admit(node_id, None)
            addresses = tuple(self._addresses(node_id))
            now = trio.current_time()
            failure = self._backoffs[role].blocks(node_id, addresses, now)
            if failure is not None:
                raise LinkLost(f"{failure.reason} ({failure.times} times; next try in {failure.until - now:.1f} s)")
            dial = self._dials[node_id, role] = _Dial(set(addresses))
            nursery.start_soon(self._run, node_id, role, addresses, dial)
        return dial

    async def _run(self, node_id: NodeId, role: str, addresses: Sequence[Endpoint], dial: _Dial) -> None:
        direct = self._direct(node_id, BULK if role == BULK else MAIN, addresses)
        attempts: Iterable[_Attempt] = direct
        if role == MAIN:
            attempts = self._main_attempts(node_id, direct, dial)
        elif role == BULK:
            attempts = self._bulk_attempts(node_id, direct)
        try:
            await _race(attempts, node_id, self._settings.connect_s)
        except MeshdError as error:
            # Record the failure only if an inbound connection from the peer has not already completed this dial.
            if self._dials.get((node_id, role)) is dial:
                dial.error = error
                self._backoffs[role].failed(node_id, addresses, error.message, trio.current_time())
        finally:
            if self._dials.get((node_id, role)) is dial:
                del self._dials[node_id, role]
            dial.done.set()

    def _direct(self, node_id: NodeId, role: str, addresses: Sequence[Endpoint]) -> list[_Attempt]:
        """Return one attempt per address. The delays between attempts add up to `direct_first_s`."""
        left_s = self._settings.direct_first_s
        attempts = []
        for place, endpoint in enumerate(addresses):
            is_last = place == len(addresses) - 1
            head_start_s = left_s if is_last else min(self._settings.stagger_s, left_s / (len(addresses) - place))
            left_s -= head_start_s
            call = partial(self._call_best if place == 0 else self._call, endpoint, node_id, role)
            attempts.append(_Attempt(str(endpoint), call, head_start_s))
        return attempts

    def _main_attempts(self, node_id: NodeId, direct: Sequence[_Attempt], dial: _Dial) -> Iterator[_Attempt]:
        last = self._pool.last_path(node_id)
        if last is not None and last.gateway is not None:
            yield from self._through(self._gateways(node_id), node_id, MAIN)
            yield from direct
            return
        yield from direct
        if dial.done.is_set():
            return
        is_refused = bool(direct) and all(isinstance(attempt.error, PortClosed) for attempt in direct)
        # A refused connection means that the peer's process has probably exited. Report that now, so that failover does
        # not wait for the attempts to connect through relays.
        if is_refused and last is not None:
            dial.error = _failure(direct, node_id, 0.0)
            dial.done.set()
        yield from self._through(self._gateways(node_id), node_id, MAIN)

    def _bulk_attempts(self, node_id: NodeId, direct: Sequence[_Attempt]) -> Sequence[_Attempt]:
        main = self._pool.newest(node_id, MAIN)
        if main is not None and main.way.gateway is not None:
            return self._through([main.way.gateway], node_id, BULK)
        if main is None or main.way.dialled is not None or not main.way.takes_circuits:
            return direct
        for attempt in direct:
            attempt.head_start_s = min(attempt.head_start_s, self._settings.stagger_s)
        return [*direct[:1], _Attempt("its call", partial(self._request_dial_back, main), 0.0), *direct[1:]]

    def _through(self, gateways: Iterable[NodeId], node_id: NodeId, role: str) -> list[_Attempt]:
        return [
            _Attempt(
                f"through {gateway[:8]}", partial(self._call_through, gateway, node_id, role), self._settings.stagger_s
            )
            for gateway in gateways
        ]

    # --- connection attempts ------------------------------------------------------------------------------------------

    async def _call_best(self, endpoint: Endpoint, node_id: NodeId, role: str) -> PeerLink:
        try:
            return await self._call(endpoint, node_id, role)
        except PortClosed:
            self._on_refused(node_id)
            raise

    async def _call(self, endpoint: Endpoint, expect: NodeId | None, role: str) -> PeerLink:
        self._pool.running()
        transport = await connect(endpoint)
        try:
            return self._pool.adopt(
                await self._handshake.call(transport, LinkPath(endpoint.host, endpoint), expect, role)
            )
        except BaseException:
            await trio.aclose_forcefully(transport)
            raise

    async def _call_through(self, gateway: NodeId, node_id: NodeId, role: str, *, again: bool = True) -> PeerLink:
        """Connect through a gateway. If the link to the gateway stalls and is replaced, retry once on the new link."""
        carrier = await self.carrier(gateway)
        is_bulk = role == BULK
        circuit = Circuit(await carrier.open(Connect(node_id, is_bulk).message(), bulk=is_bulk))
        try:
            async with carrier.watch():
                return self._pool.adopt(
                    await self._handshake.call(circuit, LinkPath(gateway=gateway), node_id, role), circuit
                )
        except BaseException as error:
            await trio.aclose_forcefully(circuit)
            if circuit.error is None or not isinstance(error, MeshdError):
                raise
            if not (again and circuit.is_cut):
                raise LinkLost(circuit.error.message) from None
        return await self._call_through(gateway, node_id, role, again=False)

    async def _request_dial_back(self, main: PeerLink) -> PeerLink:
        """Ask the peer to open the connection for large transfers from its side, as it did for the ``main`` connection."""
        with await main.open(Message(CALL_BACK)) as stream:
            await stream.receive()
        link = self._pool.newest(main.peer, BULK)
        if link is None:
            raise LinkLost("the connection was lost at once")
        return link


async def _race(attempts: Iterable[_Attempt], expect: NodeId | None, deadline_s: float) -> PeerLink:
    """Start the connection attempts with staggered delays, and return the first link to complete its handshake.

    Raises LinkLost or WrongPeer.
    """
    won: list[PeerLink] = []
    begun: list[_Attempt] = []

    async def run(attempt: _Attempt, over: trio.Event) -> None:
        try:
            won.append(await attempt.connect())
            nursery.cancel_scope.cancel()
        except MeshdError as error:
            attempt.error = error
        except Exception as error:  # noqa: BLE001  # A peer's input must not crash the node.
            _log.exception("greeting %s failed", attempt.name)
            attempt.error = LinkLost(f"internal error ({type(error).__name__})")
        over.set()

    with trio.move_on_after(deadline_s):
        async with trio.open_nursery() as nursery:
            for attempt in attempts:
                begun.append(attempt)
                over = trio.Event()
                nursery.start_soon(run, attempt, over)
                with trio.move_on_after(attempt.head_start_s):
                    await over.wait()
                await trio.lowlevel.checkpoint_if_cancelled()
    if not won:
        raise _failure(begun, expect, deadline_s)
    return won[0]


def _failure(attempts: Sequence[_Attempt], expect: NodeId | None, deadline_s: float) -> MeshdError:
    """Return the error of a dial in which none of the attempts has succeeded."""
    whom = expect[:8] if expect else "the node"
    if not attempts:
        return LinkLost(f"no address of {whom} is known")
    failures = [(attempt.name, attempt.error) for attempt in attempts if attempt.error is not None]
    for name, error in failures:
        if isinstance(error, WrongPeer) and len(failures) == len(attempts):
            return type(error)(f"{name}: {error.message}")
    silent = [f"{attempt.name}: no answer within {deadline_s:g} s" for attempt in attempts if attempt.error is None]
    why = "; ".join([*(f"{name}: {error.message}" for name, error in failures), *silent])
    may_lack_key = any(isinstance(error, ClosedWithoutKey) for _, error in failures)
    return (ClosedWithoutKey if may_lack_key else LinkLost)(f"no link to {whom}: {why}")
