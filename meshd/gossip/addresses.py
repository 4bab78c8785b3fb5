"""Selects the addresses that this node advertises.

Addresses are chosen per interface, because with a VPN up the default route uses the tunnel, which LAN peers may not
reach. LAN addresses come first, then WireGuard and Tailscale addresses for remote peers. Loopback, wildcards, other
tunnels and virtual bridges are skipped, unless the node is bound to one specific address. Link-local IPv4 is the
fallback when there is no LAN address (a direct cable, or no DHCP). Peers keep using the first address that responds
(`sites`).
"""

from __future__ import annotations

import errno
import ipaddress
import platform
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final

import ifaddr

from meshd.gossip.messages.adverts import MAX_ADDRESSES
from meshd.vocabulary import Endpoint

# Network interfaces whose names start with these prefixes are not treated as part of the LAN.
_NON_LAN_PREFIXES: Final = (
    *("tun", "tap", "utun", "ppp", "zt", "ipsec", "gre", "sit", "teredo", "isatap"),
    *("docker", "br-", "virbr", "cni", "flannel", "cali", "vmnet", "vboxnet", "lxcbr", "lxdbr", "podman"),
    # macOS uses these interfaces for AirDrop and virtual machines. bridge0 is not listed, because it is a real network
    # over Thunderbolt.
    *("awdl", "llw", "bridge10"),
    *("rmnet", "ccmni", "v4-"),  # Android uses these for mobile data.
    # These are virtual adapters on Windows.
    *("vEthernet (WSL", "vEthernet (Default", "VMware", "VirtualBox", "ZeroTier", "OpenVPN"),
)
# These name prefixes identify VPN interfaces. "utun" is included because macOS uses that name for every tunnel.
_VPN_PREFIXES: Final = ("wg", "tailscale", "utun", "Tailscale", "WireGuard")
# Tailscale assigns addresses from these ranges.
_TAILNET: Final = (ipaddress.ip_network("100.64.0.0/10"), ipaddress.ip_network("fd7a:115c:a1e0::/48"))
_INTERFACES: Final = Path("/sys/class/net")
_IFF_UP: Final = 0x1
_IFF_POINTOPOINT: Final = 0x10
# These name prefixes identify physical network interfaces, whose addresses are advertised first.
_PHYSICAL_PREFIXES: Final = ("eth", "en", "em", "wl", "ww", "Ethernet", "Wi-Fi")


@dataclass(frozen=True, slots=True)
class Interface:
    """One network interface as the system describes it."""

    name: str
    addresses: tuple[str, ...]
    up: bool = True
    point_to_point: bool = False
    # This is True if Linux reports a WireGuard device. The interface's name does not show that, since wg-quick takes it
    # from the config file.
    wireguard: bool = False

    @property
    def is_vpn(self) -> bool:
        """Whether this is a WireGuard or Tailscale interface.

        The address alone does not show this, because mobile networks also use Tailscale's IPv4 range.
        """
        return (
            self.wireguard or self.name.startswith(_VPN_PREFIXES) or (self.name.startswith("tun") and self.in_tailnet)
        )

    @property
    def in_tailnet(self) -> bool:
        return any(address in network for address in self.ips for network in _TAILNET)

    @property
    def is_lan(self) -> bool:
        return not (self.is_vpn or self.point_to_point or self.name.startswith(_NON_LAN_PREFIXES))

    @property
    def ips(self) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
        return [ipaddress.ip_address(literal.partition("%")[0]) for literal in self.addresses]


def interfaces() -> list[Interface]:
    """List the current interfaces. Raises OSError."""
    try:
        adapters = list(ifaddr.get_adapters())
    except AssertionError as error:  # ifaddr 0.2 raises this for an address without a netmask.
        raise OSError(errno.EADDRNOTAVAIL, str(error)) from error
    if platform.system() in ("Windows", "Darwin"):
        return _described_by_psutil(adapters)
    return [
        Interface(
            adapter.name,
            _addresses(adapter),
            # A carrier of "0" means that the link is down.
            up=bool(flags & _IFF_UP) and _read(adapter.name, "carrier") != "0",
            point_to_point=bool(flags & _IFF_POINTOPOINT),
            wireguard="DEVTYPE=wireguard" in _read(adapter.name, "uevent"),
        )
        for adapter in adapters
        for flags in [_flags(adapter.name)]
    ]


def _described_by_psutil(adapters: list[ifaddr.Adapter]) -> list[Interface]:
    """Return the interfaces on a system without /sys, taking their states from psutil.

    Windows identifies an adapter by GUID and keeps its address while it is unplugged. The readable name comes from the
    address entry.
    """
    import psutil  # noqa: PLC0415 - psutil is installed only where there is no /sys

    try:
        down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
    except RuntimeError:  # An adapter was removed during the call.
        down = set()
    named = [(adapter.ips[0].nice_name, adapter) for adapter in adapters if adapter.ips]
    return [Interface(name, _addresses(adapter), up=name not in down) for name, adapter in named]


def _addresses(adapter: ifaddr.Adapter) -> tuple[str, ...]:
    return tuple(ip.ip if isinstance(ip.ip, str) else str(ip.ip[0]) for ip in adapter.ips)


def _flags(name: str) -> int:
    """Return an interface's IFF_ flags. Without Linux's sysfs, as on phones, any interface with an address counts as up."""
    try:
        return int(_read(name, "flags"), 16)
    except ValueError:
        return _IFF_UP


def _read(name: str, file: str) -> str:
    """Read an interface's sysfs attribute; "" if unavailable."""
    try:
        return (_INTERFACES / name.partition(":")[0] / file).read_text(encoding="ascii").strip()
    except OSError:
        return ""


def advertised(bound: Endpoint, advertise: Endpoint | None, present: Iterable[Interface]) -> tuple[Endpoint, ...]:
    """Return the addresses to advertise to peers, best first.

    ``--advertise`` takes precedence, followed by the socket's bound address. If that is a wildcard, the addresses of
    the network interfaces are used.
    """
    if advertise is not None:
        return (Endpoint(advertise.host, advertise.port or bound.port),)
    if _wildcard_version(bound.host) is None:
        return (bound,)
    interfaces = list(present)
    vpn = in_vpns(bound, interfaces)[: MAX_ADDRESSES // 2]
    lan = _ranked(bound, (each for each in interfaces if each.is_lan), link_local=True)
    return (*lan[: MAX_ADDRESSES - len(vpn)], *vpn)


def in_vpns(bound: Endpoint, present: Iterable[Interface]) -> tuple[Endpoint, ...]:
    """Return the WireGuard and Tailscale addresses at which a socket bound to ``bound`` can be reached."""
    vpns = [each for each in present if each.is_vpn]
    if _wildcard_version(bound.host) is None:
        return (bound,) if any(bound.host in each.addresses for each in vpns) else ()
    # Tailscale addresses come first, because another tunnel may be a corporate or commercial VPN that reaches no peer.
    groups = ([each for each in vpns if each.in_tailnet], [each for each in vpns if not each.in_tailnet])
    return tuple(endpoint for group in groups for endpoint in _ranked(bound, group, link_local=False))


def _ranked(bound: Endpoint, present: Iterable[Interface], *, link_local: bool) -> tuple[Endpoint, ...]:
    wildcard = _wildcard_version(bound.host)
    found = [
        (not interface.name.startswith(_PHYSICAL_PREFIXES), not address.is_private, interface.name, address)
        for interface in present
        if interface.up
        for address in interface.ips
        if address.version == wildcard and not (address.is_loopback or address.is_unspecified or address.is_multicast)
    ]
    usable = [each for each in found if not each[-1].is_link_local]
    # Only IPv4 falls back to link-local. An IPv6 link-local address would need the peer's interface name.
    if not usable and link_local and wildcard == 4:
        usable = found
    ranked = sorted(usable, key=lambda each: (*each[:-1], str(each[-1])))
    return tuple(dict.fromkeys(Endpoint(str(address), bound.port) for *_, address in ranked))


def advertised_http(bound: Endpoint, advertise: Endpoint | None) -> Endpoint:
    """Return the HTTP address to advertise: ``--advertise-http`` if set, and otherwise the bound address.

    Peers replace a wildcard host with the address at which they reach this node.
    """
    return bound if advertise is None else Endpoint(advertise.host, advertise.port or bound.port)


def _wildcard_version(host: str) -> int | None:
    return {"0.0.0.0": 4, "": 4, "::": 6}.get(host)


@lru_cache(maxsize=1024)
@lru_cache(maxsize=256)
def is_literal(host: str) -> bool:
    """Return whether ``host`` is an IP literal, which needs no DNS lookup. Only IPv6 literals may have a scope."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
