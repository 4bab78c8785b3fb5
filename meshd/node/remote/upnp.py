"""Maintains a UPnP port mapping on the home router. All calls block.

Invariants:

* A port is free only if the router reports error 714. Only rules with this node's description are replaced or deleted.
* The external port never changes, because roaming members cannot learn a new one. While it is taken, a fallback port
  that they also try is mapped. That is common after a new DHCP lease, because many routers let only the old address
  delete its rule.
* A failed renewal deletes nothing.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from meshd.gossip.homing import fallback_ports, same_subnet
from meshd.node.remote import advice
from meshd.node.remote.advice import NoRouter, NotForwarded, Paused
from meshd.node.remote.choice import RemoteChoice
from meshd.node.remote.router import (
    ACTION_FAILED,
    CONFLICT,
    CONFLICT_WITH_STATIC_RULE,
    INVALID_ARGUMENTS,
    NO_SUCH_ENTRY,
    NOT_AUTHORIZED,
    ONLY_PERMANENT_LEASES,
    Router,
    RouterError,
    RouterId,
    Rule,
    is_routable,
    mac_of,
)
from meshd.vocabulary import Endpoint

# Port mappings are leased for this long. A short lease frees the port soon after this device fails, leaves or changes
# its address.
LEASE_S: Final = 120
# Port mappings are leased for this longer time if the router rejects short leases, or refuses to renew a lease before
# it expires.
LONG_LEASE_S: Final = 3600
# This many consecutive external ports, starting at the mesh port, are tried for a new mapping.
_PORTS_TRIED: Final = 8
_PROTOCOLS: Final = ("TCP", "UDP")


@dataclass(frozen=True, slots=True)
class PortForward:
    """A working port forward. ``choice`` is the state to save, and ``by_owner`` means that the user created the rule."""

    choice: RemoteChoice
    by_owner: bool = False
    warning: str = ""


class _ExternalPortTaken(RouterError):
    """An external port is unavailable. ``is_listed`` is true if the router reports the conflicting rule."""

    def __init__(self, message: str, code: int | None = CONFLICT, *, is_listed: bool = False) -> None:
        super().__init__(message, code)
        self.is_listed = is_listed


def discover(local_hosts: Sequence[str]) -> Sequence[Router]:
    """Return the routers on the networks of these addresses. Raises ImportError."""
    from meshd.node.remote import igd  # noqa: PLC0415 - Its libraries take 15 MB, and remote access is off by default.

    return igd.discover(local_hosts)


class PortMapping:
    """Forwards an external port, for TCP and UDP, to the mesh port.

    ``clock`` is the wall clock, because leases run out while this device sleeps. ``saved`` is the state of the previous run.
    """

    def __init__(
        self, mesh: Endpoint, description: str, clock: Callable[[], float], saved: RemoteChoice | None = None
    ) -> None:
        self._mesh = mesh
        self._description = description
        self._clock = clock
        # This lock serialises router calls, because a thread from an abandoned call may still be running.
        self._turn = threading.Lock()
        self._router: Router | None = None
        self._router_id = saved.router if saved else None
        self._lease_s = LEASE_S
        self._renewed_at: dict[tuple[int, str], float] = {}
        # This dict maps each external port that this node may have mapped to the mapping's expiry time.
        self._expiries = {saved.mapped.port: clock() + LEASE_S} if saved and saved.mapped else {}

    @property
    def may_be_open(self) -> bool:
        """Whether the router may still have a port mapping for this node."""
        return bool(self._expiries)

    @property
    def has_live_lease(self) -> bool:
        """Whether any of this node's port mappings has an unexpired lease."""
        return max(self._expiries.values(), default=0.0) > self._clock()

    def keep(self, local_hosts: Sequence[str], choice: RemoteChoice, *, any_router: bool = False) -> PortForward:
        """Create, repair or renew the port mapping. Raises NotForwarded.

        ``local_hosts`` are this device's IPv4 addresses, best first. With ``any_router``, a router other than the saved
        one may be used.
        """
        with self._turn:
            target = self._best_target(local_hosts)
            try:
                router, found = self._find(local_hosts, choice, any_router=any_router)
                target = self._target(router)
                if not is_routable(found.wan_host):
                    raise advice.not_public(found.wan_host, target)
                saved = choice.mapped if choice.router and choice.router.matches(found) else None
                port = saved.port if saved else self._claim_port(router, has_name=bool(choice.name))
                mapped = Endpoint(found.wan_host, port)
                choice = replace(choice, router=found, mapped=mapped, local_host=target.host)
                return self._keep_port(router, port, choice)
            except RouterError as error:
                raise advice.refused(error, target) from None

    def remove(self, local_hosts: Sequence[str]) -> None:
        """Delete this node's port mappings.

        `may_be_open` stays true until the router has confirmed the deletion or the leases have expired.
        """
        with self._turn:
            try:
                router, _ = self._find(local_hosts, RemoteChoice(router=self._router_id))
            except (RouterError, NotForwarded):
                self._expiries = {port: end for port, end in self._expiries.items() if end > self._clock()}
            else:
                self._release_ports(router)

    # --- the router ---------------------------------------------------------------------------------------------------

    def _find(
        self, local_hosts: Sequence[str], choice: RemoteChoice, *, any_router: bool = False
    ) -> tuple[Router, RouterId]:
        """Return the router to use, and its identifiers.

        Discovery is repeated after any network change, because a different router may respond at the same URL.
        """
        router = self._router
        known = self._router_id
        if router and known and known == choice.router and (router.local_host in local_hosts or not local_hosts):
            with suppress(RouterError):
                if router.wan_host() == known.wan_host:
                    return router, known
        self._router = None
        found = self._identify(sorted(local_hosts, key=lambda host: host != choice.local_host))
        usable = [(each, its_id) for each, its_id in found if choice.router is None or choice.router.matches(its_id)]
        if not usable and any_router:
            usable = found
        if not usable:
            is_elsewhere = not any_router and (bool(found) or _has_left(choice, local_hosts))
            raise Paused if is_elsewhere else NoRouter(self._best_target(local_hosts))
        self._router, self._router_id = usable[0]
        return usable[0]

    def _identify(self, local_hosts: Sequence[str]) -> list[tuple[Router, RouterId]]:
        """Discover the routers, and return those with a public address first."""
        try:
            routers = discover(local_hosts or ["0.0.0.0"])
        except ImportError as error:
            raise advice.LibraryMissing(str(error), self._best_target(local_hosts)) from None
        found = []
        failure = None
        for router in routers:
            try:
                wan_host = router.wan_host()
            except RouterError as error:
                # Some routers return ACTION_FAILED while they have no internet connection.
                if error.code != ACTION_FAILED:
                    failure = error
                    continue
                wan_host = ""
            found.append((router, RouterId(router.udn, mac_of(router.host), router.host, wan_host)))
        if failure and not found:
            raise failure
        return sorted(found, key=lambda each: (not is_routable(each[1].wan_host), not each[1].wan_host))

    def _target(self, router: Router) -> Endpoint:
        return Endpoint(router.local_host, self._mesh.port)

    def _best_target(self, local_hosts: Sequence[str]) -> Endpoint:
        return Endpoint(local_hosts[0], self._mesh.port) if local_hosts else self._mesh

    # --- ports --------------------------------------------------------------------------------------------------------

    def _claim_port(self, router: Router, *, has_name: bool) -> int:
        """Choose the external port to forward.

        A port that this node has already mapped is reused. Otherwise the first free port is taken, counting up from the
        mesh port.
        """
        ports = range(self._mesh.port, min(self._mesh.port + _PORTS_TRIED, 1 << 16))
        for port in ports:
            with suppress(_ExternalPortTaken):
                if self._is_ours(_look_up(router, port, "TCP")):
                    return port
        for port in ports:
            try:
                self._map(router, port)
            except _ExternalPortTaken as taken:
                # The user has probably forwarded this port to this device manually.
                if has_name and not taken.is_listed:
                    raise
                code = taken.code
            else:
                return port
        raise RouterError(f"ports {ports[0]} to {ports[-1]} are not available", code)

    def _keep_port(self, router: Router, port: int, choice: RemoteChoice) -> PortForward:
        """Map ``port`` and release this node's other ports. If ``port`` is taken, map a fallback port instead."""
        try:
            by_owner = self._map(router, port)
        except _ExternalPortTaken as taken:
            for fallback in sorted(fallback_ports(port), key=lambda each: each not in self._expiries):
                with suppress(_ExternalPortTaken):
                    by_owner = self._map(router, fallback)
                    effect = f"Until it is free, members come in through port {fallback}, and invites work only at home"
                    remedy = "If this lasts, remove that rule in the router"
                    return PortForward(choice, by_owner, f"{taken}. {effect}. {remedy}")
            raise
        self._release_ports(router, but=port)
        return PortForward(choice, by_owner)

    def _map(self, router: Router, port: int) -> bool:
        """Forward ``port`` to this device, and return whether a rule that the user created already does so.

        Raises `_ExternalPortTaken` or RouterError.
        """
        rules = {protocol: _look_up(router, port, protocol) for protocol in _PROTOCOLS}
        foreign = [rule for rule in rules.values() if rule and not self._is_ours(rule)]
        for other in foreign:
            if other.target != self._target(router) or not other.enabled:
                message = f"the router keeps port {port} for {other.target} ({other.description!r})"
                raise _ExternalPortTaken(message, is_listed=True)
        for protocol, rule in rules.items():
            if rule is None:
                self._create(router, port, protocol)
            elif self._is_ours(rule):
                self._expiries.setdefault(port, self._clock() + (rule.lease_s or math.inf))
                self._update(router, port, protocol, rule)
        return bool(foreign)

    def _release_ports(self, router: Router, but: int = 0) -> None:
        """Delete this node's port mappings, except for the port ``but``. A failed deletion is retried on the next call."""
        for port in self._expiries.keys() - {but}:
            with suppress(RouterError):
                for protocol in _PROTOCOLS:
                    if self._is_ours(_look_up(router, port, protocol)):
                        router.delete(port, protocol)
                del self._expiries[port]

    # --- rules --------------------------------------------------------------------------------------------------------

    def _is_ours(self, rule: Rule | None) -> bool:
        return rule is not None and rule.description == self._description

    def _create(self, router: Router, port: int, protocol: str) -> None:
        try:
            self._add(router, port, protocol)
        except RouterError as error:
            if error.code in (CONFLICT, CONFLICT_WITH_STATIC_RULE):
                raise _ExternalPortTaken(f"another rule in the router has port {port}") from None
            raise

    def _update(self, router: Router, port: int, protocol: str, rule: Rule) -> None:
        """Update one of this node's port mappings if the device's address has changed, or renew its lease if that is due."""
        if not rule.enabled:
            remedy = "enable it there, or run `meshd remote off`"
            raise NotForwarded(f"the rule {self._description!r} is disabled in the router", remedy)
        if rule.target != self._target(router):
            try:
                router.delete(port, protocol)
            except RouterError as error:
                if error.code is None:
                    raise
                message = f"the router still forwards port {port} to this device's former address, {rule.target}"
                raise _ExternalPortTaken(message, is_listed=True) from None
            self._create(router, port, protocol)
            return
        age_s = self._clock() - self._renewed_at.get((port, protocol), -math.inf)
        if self._lease_s and not 0 <= age_s < self._lease_s / 2:
            try:
                self._add(router, port, protocol)
            except RouterError as error:
                if error.code != CONFLICT:
                    raise
                # The router refuses an early renewal. The mapping still works, and is recreated with a longer lease
                # once it expires.
                self._lease_s = LONG_LEASE_S
                self._renewed_at[port, protocol] = self._clock()

    def _add(self, router: Router, port: int, protocol: str) -> None:
        """Add or renew a rule, with the shortest lease that the router accepts."""
        lease_s = self._lease_s
        while True:
            expiry = self._clock() + (lease_s or math.inf)
            try:
                router.add(port, protocol, Rule(self._target(router), self._description, lease_s))
                break
            except RouterError as error:
                if error.code is None:  # The rule may have been added even though no response arrived.
                    self._expiries[port] = expiry
                if lease_s == LEASE_S and error.code in (INVALID_ARGUMENTS, ACTION_FAILED):
                    lease_s = LONG_LEASE_S
                elif lease_s and error.code in (INVALID_ARGUMENTS, ONLY_PERMANENT_LEASES):
                    lease_s = 0
                else:
                    raise
        self._lease_s = lease_s
        self._expiries[port] = expiry
        self._renewed_at[port, protocol] = self._clock()


def _look_up(router: Router, port: int, protocol: str) -> Rule | None:
    """Return the router's mapping for a port, or None if the port is free. Raises `_ExternalPortTaken` or RouterError."""
    try:
        return router.look_up(port, protocol)
    except RouterError as error:
        if error.code == NO_SUCH_ENTRY:
            return None
        if error.code == NOT_AUTHORIZED:  # Some routers hide the rules of other devices.
            raise _ExternalPortTaken(f"the router hides its rule for port {port}", error.code) from None
        raise


def _has_left(choice: RemoteChoice, local_hosts: Sequence[str]) -> bool:
    """Return whether this device has clearly moved to another network, as opposed to its router restarting."""
    if choice.router is None or not local_hosts:
        return False
    mac = mac_of(choice.router.host)
    if mac and choice.router.mac:
        return mac != choice.router.mac
    return not any(same_subnet(host, choice.local_host) for host in local_hosts)
