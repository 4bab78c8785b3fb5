"""Diagnoses why a roaming node cannot reach its home network, and lets the user supply a new address."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from meshd.errors import Conflict, LinkLost, MeshdError, WrongPeer
from meshd.gossip.addresses import is_literal
from meshd.gossip.service import literals
from meshd.links.handshake import HelloRefused, SameNodeId
from meshd.status.documents import Finding
from meshd.vocabulary import Endpoint

# While no peer responds, the home network's public address is dialled at this interval.
CHECK_S: Final = 5.0
_DNS_TIMEOUT_S: Final = 5.0
_JOIN: Final = "meshd join ADDRESS"
_NEW_ADDRESS_HINT: Final = (
    f"Get the current address from `meshd remote status` at home or the router's app, and run `{_JOIN}` here"
)


class _Unresolved(LinkLost):
    """Raised when a DNS name does not resolve."""


class HomeCheck:
    """Dials the room's public address while no peer responds, and keeps a `finding` for ``status`` and ``doctor``.

    ``lost_home`` returns that address if the node has lost contact, or else None. ``addresses`` returns this node's own
    addresses. A successful ``dial`` also passes the address to gossip.
    """

    def __init__(
        self,
        lost_home: Callable[[], Endpoint | None],
        addresses: Callable[[], Sequence[Endpoint]],
        dial: Callable[[Endpoint], Awaitable[object]],
    ) -> None:
        self._lost_home = lost_home
        self._addresses = addresses
        self._dial = dial
        self._error: MeshdError | None = None
        self._has_checked = False
        self._changed = trio.Event()

    @property
    def finding(self) -> Finding | None:
        """The cause and suggested fix while the home network is unreachable, or else None."""
        home = self._lost_home()
        if home is None or not self._has_checked:
            return None
        cause, remedy, command = _explain(home, self._error, has_network=bool(self._addresses()))
        return Finding("home_unreachable", "error", f"the room cannot be reached: {cause}", remedy, command)

    def wake(self) -> None:
        """Schedule a check, because the result of ``lost_home`` may have changed."""
        self._changed.set()

    async def run(self) -> None:
        """Update `finding` periodically while the home network is unreachable, and otherwise wait for `wake`."""
        while True:
            self._changed = trio.Event()
            await trio.sleep(CHECK_S)
            home = self._lost_home()
            self._error = await self._try(home) if home else None
            self._has_checked = True
            if home is None:
                await self._changed.wait()

    async def join(self, address: Endpoint) -> None:
        """Connect to the member at ``address``, through which this node discovers the others. Raises Conflict."""
        error = await self._try(address)
        if isinstance(error, SameNodeId):
            raise Conflict(f"{address} is this device; give the address of another member")
        if isinstance(error, HelloRefused):
            raise Conflict(error.message)
        if isinstance(error, WrongPeer):
            raise Conflict(f"{error.message}; to get that room's key, run `meshd invite` there")
        if error is not None:
            raise Conflict(f"{error.message}; `meshd remote status` at home shows the address and the port")

    async def _try(self, address: Endpoint) -> MeshdError | None:
        """Dial ``address``, and return the error, or None on success."""
        found: list[Endpoint] = []
        with trio.move_on_after(_DNS_TIMEOUT_S):
            found = [address] if is_literal(address.host) else await literals(address)
        failure: MeshdError = _Unresolved(f"the name {address.host} does not resolve")
        for each in found:
            try:
                await self._dial(each)
            except WrongPeer as error:
                return error
            except MeshdError as error:
                failure = error
            else:
                return None
        return failure


def _explain(home: Endpoint, error: MeshdError | None, *, has_network: bool) -> tuple[str, str, str]:
    """Return the likely reason why the home network is unreachable, a suggested fix, and the command to run.

    ``error`` is None until a connection attempt has failed.
    """
    if isinstance(error, HelloRefused):
        return (
            error.message,
            "allow the connection on the node at home. This device then rejoins automatically",
            "meshd status",
        )
    if isinstance(error, WrongPeer):
        cause = f"a node responds at the room's public address, but the handshake fails ({error.message})"
        remedy = "the mesh key has probably changed: run `meshd invite` at home, then `meshd join LINK` here"
        return cause, remedy, "meshd join LINK"
    if not has_network:
        return "this device has no network", "connect it to a network, and it rejoins automatically", "meshd status"
    if isinstance(error, _Unresolved):
        return (
            error.message,
            f"check this device's internet connection, and the name's DNS record. {_NEW_ADDRESS_HINT}",
            _JOIN,
        )
    stale = "the public address has changed" if is_literal(home.host) else "its DNS record is out of date"
    cause = (
        f"no member responds on this network or at the room's public address {home}. Either {stale},"
        " or the device with remote access is off or has closed its port"
    )
    return cause, f"check this device's internet connection. {_NEW_ADDRESS_HINT}", _JOIN
