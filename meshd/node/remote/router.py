"""The interface to a router's table of port mappings, and how a router is recognised."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from meshd.vocabulary import Endpoint

# UPnP's WANIPConnection service defines these error codes.
INVALID_ARGUMENTS: Final = 402
ACTION_FAILED: Final = 501
NOT_AUTHORIZED: Final = 606
NO_SUCH_ENTRY: Final = 714
CONFLICT: Final = 718
ONLY_PERMANENT_LEASES: Final = 725
CONFLICT_WITH_STATIC_RULE: Final = 729

# Hamachi, Radmin VPN, proxy tunnels and some providers' NATs use these ranges, which the internet does not route to homes.
_OVERLAY_PREFIXES: Final = ("25.", "26.", "198.18.", "198.19.")
_ARP_TABLE: Final = Path("/proc/net/arp")
_UNRESOLVED_MAC: Final = "00:00:00:00:00:00"
# This bit in the first byte of a MAC address marks it as locally administered.
_LOCALLY_ADMINISTERED: Final = 0x02


class RouterError(Exception):
    """A call to the router failed. ``code`` is its UPnP error code, or None if it sent no valid response."""

    def __init__(self, message: str, code: int | None = None) -> None:
        super().__init__(message)
        self.code = code


@dataclass(frozen=True, slots=True)
class Rule:
    """A port mapping for one protocol. ``lease_s`` is 0 if it never expires."""

    target: Endpoint
    description: str
    lease_s: int
    enabled: bool = True


class Router(Protocol):
    """The interface to a UPnP router. Every method blocks, and may raise RouterError.

    ``host`` is the router's LAN address, and ``udn`` is its unique device name. ``local_host`` is this device's address
    on that LAN.
    """

    host: str
    local_host: str
    udn: str

    def wan_host(self) -> str:
        """Return the router's WAN address, or "" if it has none."""

    def look_up(self, port: int, protocol: str) -> Rule:
        """Return the rule for an external port. If there is none, the error's code is `NO_SUCH_ENTRY`."""

    def add(self, port: int, protocol: str, rule: Rule) -> None: ...

    def delete(self, port: int, protocol: str) -> None: ...


@dataclass(frozen=True, slots=True)
class RouterId:
    """The last observed identifiers of a router. Unknown fields are empty."""

    udn: str
    mac: str
    host: str
    wan_host: str

    def matches(self, other: RouterId) -> bool:
        """Return whether both sets of identifiers describe the same home router.

        The unique device name (UDN) is the last resort, because some firmware shares it across units or regenerates it
        at boot.
        """
        if self.wan_host == other.wan_host and is_routable(self.wan_host):
            return True
        if self.mac and other.mac:
            return self.mac == other.mac
        return self.udn == other.udn and self.host == other.host


def is_overlay(host: str) -> bool:
    """Return whether an IP address only looks public, and belongs to a VPN or a provider's NAT."""
    return host.startswith(_OVERLAY_PREFIXES)


def is_routable(host: str) -> bool:
    """Return whether ``host`` is an IP address that can be reached from the internet."""
    return Endpoint(host, 0).is_public and not is_overlay(host)


def mac_of(host: str) -> str:
    """Return the MAC address of ``host`` from Linux's ARP table, or an empty string if it is unknown.

    It is always unknown on other systems. A locally administered address also counts as unknown, because it may be
    chosen at random at each boot.
    """
    try:
        rows = [line.split() for line in _ARP_TABLE.read_text(encoding="ascii", errors="replace").splitlines()]
    except OSError:
        return ""
    listed = (mac for address, _, _, mac, *_ in rows if address == host and ":" in mac and mac != _UNRESOLVED_MAC)
    return next((mac for mac in listed if not int(mac[:2], 16) & _LOCALLY_ADMINISTERED), "")
