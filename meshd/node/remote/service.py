"""The remote access service, which keeps the mesh port reachable from the internet while it is enabled."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from meshd.errors import Conflict, StateError
from meshd.eventlog import EventLog
from meshd.gossip.addresses import is_literal
from meshd.gossip.service import literals
from meshd.node.remote import advice, choice
from meshd.node.remote.advice import LibraryMissing, NoRouter, NotForwarded, Paused
from meshd.node.remote.choice import RemoteChoice
from meshd.node.remote.library import LibraryInstaller
from meshd.node.remote.router import is_overlay, is_routable
from meshd.node.remote.upnp import PortForward, PortMapping
from meshd.signals import Signal
from meshd.status.documents import RemoteStatus
from meshd.vocabulary import Endpoint, NodeId

# The port forward is checked at this interval, which bounds the outage after a router restart or a new DHCP lease.
CHECK_S: Final = 5.0
# This longer check interval applies away from the home network, because each check there is a multicast search.
_PAUSED_CHECK_S: Final = 15.0
_ROUTER_TIMEOUT_S: Final = 30.0
# This is the timeout for deleting the router's port mapping.
_REMOVE_TIMEOUT_S: Final = 5.0
_DNS_TIMEOUT_S: Final = 3.0
# The time of the last inbound connection (`last_reached`) is updated at most this often, because each update is saved
# and gossiped.
_LAST_REACHED_UPDATE_INTERVAL_S: Final = 60


class RemoteService:
    """Opens and closes the mesh port to the internet.

    ``changed`` is emitted when ``outside`` or ``last_reached`` changes. ``addresses`` returns this node's own
    addresses. A node without a mesh key (``keyed`` is false) stays closed, because anybody could join it.
    """

    def __init__(
        self,
        log: EventLog,
        node_id: NodeId,
        *,
        state: Path,
        mesh: Endpoint,
        addresses: Callable[[], Sequence[Endpoint]],
        keyed: bool,
        may_install: bool,
    ) -> None:
        self._log = log
        self._description = f"meshd {node_id[:8]}"
        self._state = state
        self._mesh = mesh
        self._addresses = addresses
        self._keyed = keyed
        self._installer = LibraryInstaller(may_install=may_install)
        self._turn = trio.Lock()
        self._chosen = trio.Event()
        self._checking = trio.CancelScope()
        self._choice: RemoteChoice | None = None
        self._by_owner = False
        self._problem = ""
        self.changed: Signal[[]] = Signal()
        try:
            self._choice = choice.load(state)
        except StateError as error:
            self._warn(error.message)
        self._saved = self._choice
        self._mapping = PortMapping(mesh, self._description, time.time, self._choice)
        self.last_reached = self._choice.last_reached if self._choice else 0
        # Advertise the saved address immediately. Otherwise peers would forget it while this node waits for the router.
        self.outside = self._choice.outside if self._choice and keyed and not mesh.is_loopback else None

    @property
    def warnings(self) -> list[str]:
        return [f"remote access: {self._problem}"] if self._problem else []

    def status(self) -> RemoteStatus:
        return RemoteStatus(
            on=self._choice is not None,
            address=str(self.outside) if self.outside else None,
            by=self._forwarded_by(),
            forward_to=str(self._target()),
            problem=self._problem or None,
        )

    def note_inbound(self, host: str) -> None:
        """Record an inbound connection from ``host``, which is the only proof that the port is reachable."""
        if self._choice is None or self.outside is None:
            return
        is_hairpin = host == (self._choice.mapped or self.outside).host
        now = int(time.time())
        if is_routable(host) and not is_hairpin and abs(now - self.last_reached) >= _LAST_REACHED_UPDATE_INTERVAL_S:
            self.last_reached = now
            self.changed.emit()

    async def turn_on(self, address: Endpoint | None) -> str:
        """Enable remote access at ``address``, or at the router's public address. Port 0 means the current port.

        Return the reason if UPnP could not be used for a DNS name, or else "". Raises Conflict or StateError without
        changing the configuration.
        """
        self._checking.cancel()
        async with self._turn:
            try:
                forward, notice = await self._set_up(address)
                await self._save(forward.choice)
                await self._adopt(forward)
            finally:
                self._chosen.set()
                await self._remove_unwanted_mapping()
        return notice

    async def turn_off(self) -> None:
        """Disable remote access. Raises StateError without changing the configuration."""
        self._checking.cancel()
        async with self._turn:
            await self._save(None)
            self._choice = None
            self.last_reached = 0
            self._show(None)
            await self._remove_unwanted_mapping()

    async def run(self) -> None:
        """Maintain the configured port forward until cancelled, and then remove the router's mapping."""
        try:
            while True:
                if self._choice is None and not self._mapping.may_be_open:
                    self._chosen = trio.Event()
                    await self._chosen.wait()
                else:
                    # User commands cancel this scope, so that they need not wait for a slow router.
                    with trio.CancelScope() as self._checking:
                        async with self._turn:
                            await self._check()
                is_paused = self._choice is not None and self.outside is None
                await trio.sleep(_PAUSED_CHECK_S if is_paused else CHECK_S)
        finally:
            with trio.CancelScope(shield=True):
                await self._remove_mapping()

    # --- opening ------------------------------------------------------------------------------------------------------

    async def _set_up(self, address: Endpoint | None) -> tuple[PortForward, str]:
        """Open the port as requested, and return the port forward and the notice that `turn_on` returns."""
        self._require_exposable()
        before = self._choice or RemoteChoice()
        wanted = RemoteChoice(router=before.router, mapped=before.mapped, local_host=before.local_host)
        if address is None:
            return await self._open(replace(wanted, name=before.name), any_router=True), ""
        upnp_port = (before.mapped or self._mesh).port
        is_name = not is_literal(address.host)
        is_routers_address = before.mapped is not None and address.host == before.mapped.host
        notice = ""
        if (is_name or is_routers_address) and address.port in (0, upnp_port):
            wanted = replace(wanted, name=address.host if is_name else "")
            try:
                return await self._ask_router(wanted, any_router=True), ""
            except NotForwarded as error:
                if before.mapped and self._mapping.has_live_lease:  # The router may only be restarting.
                    manual = "If you have forwarded the port by hand, run `meshd remote off` first"
                    raise Conflict(f"{error.cause}: try again in a minute. {manual}") from None
                notice = error.cause
        manual_address = Endpoint(address.host, address.port or self._mesh.port)
        return PortForward(RemoteChoice(manual_address, local_host=self._target().host)), notice

    async def _check(self) -> None:
        try:
            if self._choice is not None:
                self._require_exposable()
                forward = await self._open(self._choice)
                await self._adopt(forward, await self._save_changes(forward.choice))
        except Paused as error:
            self._show(None, error.message)
        except NoRouter as error:
            silence = f"{error.message}. A router that is only restarting needs nothing"
            self._warn(silence if self._addresses() else "this device has no network")
        except Conflict as error:  # Keep the last address, because the router may only be restarting.
            self._warn(error.message)
        await self._remove_unwanted_mapping()

    def _require_exposable(self) -> None:
        if not self._keyed:
            raise Conflict("this room has no mesh key, so anybody could join it: run `meshd key new`, and restart")
        if self._mesh.is_loopback:
            raise Conflict(
                f"the mesh port listens only at {self._mesh}: start this node without that address in --mesh"
            )

    async def _open(self, wanted: RemoteChoice, *, any_router: bool = False) -> PortForward:
        """Open the port or renew its mapping. UPnP is preferred to a local public address, which may belong to a VPN."""
        if wanted.address:
            return self._manual_forward(wanted, wanted.address)
        has_public_address = self._own_public_address() is not None
        if wanted.is_direct:
            if not has_public_address:
                raise Paused
            return PortForward(wanted)
        may_be_direct = has_public_address and (any_router or wanted.router is None)
        if may_be_direct and not self._local_hosts():  # UPnP forwards only IPv4.
            return PortForward(RemoteChoice(is_direct=True))
        try:
            return await self._ask_router(wanted, any_router=any_router)
        except (NoRouter, LibraryMissing):
            if not may_be_direct:
                raise
            return PortForward(RemoteChoice(is_direct=True))

    async def _ask_router(self, wanted: RemoteChoice, *, any_router: bool) -> PortForward:
        """Have the router forward the port. The UPnP library is installed first if it is missing."""
        try:
            return await self._keep_mapping(wanted, any_router=any_router)
        except LibraryMissing:
            if failure := await self._installer.install(retry_now=any_router):
                raise LibraryMissing(failure, self._target()) from None
        return await self._keep_mapping(wanted, any_router=any_router)

    async def _keep_mapping(self, wanted: RemoteChoice, *, any_router: bool) -> PortForward:
        keep = partial(self._mapping.keep, self._local_hosts(), wanted, any_router=any_router)
        with trio.move_on_after(_ROUTER_TIMEOUT_S):
            return await trio.to_thread.run_sync(keep, abandon_on_cancel=True)
        remedy = f"restart it, or {advice.by_hand(self._target())}"
        raise NotForwarded(f"the router has not answered within {_ROUTER_TIMEOUT_S:g} s", remedy)

    def _manual_forward(self, wanted: RemoteChoice, address: Endpoint) -> PortForward:
        """Return a manually configured port forward, with a warning if this device's LAN address has changed since then."""
        target = self._target()
        if target.is_any:  # The device has no network now.
            return PortForward(wanted)
        if Endpoint(wanted.local_host, 0).is_any or wanted.local_host == target.host:
            return PortForward(replace(wanted, local_host=target.host))
        cause = f"this device's address has changed from {wanted.local_host} to {target.host}"
        remedy = f"point the router's rule to {target}, then run `meshd remote on --address {address}`"
        return PortForward(wanted, warning=f"{cause}: {remedy}")

    # --- closing ------------------------------------------------------------------------------------------------------

    async def _remove_unwanted_mapping(self) -> None:
        if self._choice is None or self._choice.address or self._choice.is_direct:
            await self._remove_mapping()

    async def _remove_mapping(self) -> None:
        if self._mapping.may_be_open:
            with trio.move_on_after(_REMOVE_TIMEOUT_S):
                await trio.to_thread.run_sync(self._mapping.remove, self._local_hosts(), abandon_on_cancel=True)
        problem = (
            f"the router has not confirmed that the port is closed; look for {self._description!r} in its settings"
        )
        if self._mapping.may_be_open:
            self._warn(problem)
        elif self._problem == problem:
            self._problem = ""

    # --- state --------------------------------------------------------------------------------------------------------

    def _local_hosts(self) -> list[str]:
        """Return this device's IPv4 addresses to which a router may forward, best first."""
        hosts = (each.host for each in self._addresses())
        return [host for host in hosts if is_literal(host) and ":" not in host and not is_overlay(host)]

    def _own_public_address(self) -> Endpoint | None:
        return next((each for each in self._addresses() if is_routable(each.host)), None)

    def _target(self) -> Endpoint:
        """Return the LAN address to which the router should forward. The current target is preferred if it is still valid."""
        in_use = self._choice.local_host if self._choice else ""
        return min(self._addresses(), key=lambda each: (each.host != in_use, is_overlay(each.host)), default=self._mesh)

    def _forwarded_by(self) -> str | None:
        if self._choice is None:
            return None
        if self._choice.address or self._by_owner:
            return "hand"
        return "none" if self._choice.is_direct else "upnp"

    async def _save(self, chosen: RemoteChoice | None) -> None:
        await trio.to_thread.run_sync(choice.save, self._state, chosen)
        self._saved = chosen

    async def _save_changes(self, chosen: RemoteChoice) -> str:
        """Save configuration changes and return any error message. A file deleted by `meshd leave` is not recreated."""
        chosen = replace(chosen, last_reached=self.last_reached)
        try:
            if chosen != self._saved and (self._state / choice.FILE).exists():
                await self._save(chosen)
        except (StateError, OSError) as error:
            return str(error)
        return ""

    async def _adopt(self, forward: PortForward, save_error: str = "") -> None:
        self._choice = forward.choice
        self._by_owner = forward.by_owner
        problem = forward.warning or save_error or await _dns_problem(forward.choice)
        self._show(forward.choice.outside or self._own_public_address(), problem)

    def _show(self, outside: Endpoint | None, problem: str = "") -> None:
        has_changed = outside != self.outside
        self.outside = outside
        if problem:
            self._warn(problem)
        elif has_changed or self._problem:
            self._problem = ""
            self._log.emit("remote", text=f"accepts remote members at {outside}" if outside else "is off")
        if has_changed:
            self.changed.emit()

    def _warn(self, problem: str) -> None:
        if problem != self._problem:
            self._log.emit("remote", level="warning", text=problem)
        self._problem = problem


async def _dns_problem(chosen: RemoteChoice) -> str:
    """Return a warning if the DNS name does not resolve to the router. Private results are ignored as local overrides."""
    if not chosen.name or chosen.mapped is None:
        return ""
    found: list[Endpoint] = []
    with trio.move_on_after(_DNS_TIMEOUT_S):
        found = await literals(Endpoint(chosen.name, chosen.mapped.port))
    if chosen.mapped in found or not all(each.is_public for each in found):
        return ""
    answer = f"resolves to {min(found).host}" if found else "does not resolve"
    return f"{chosen.name} {answer}, but the router has {chosen.mapped.host}: check the name's dynamic DNS updates"
