"""Findings about discovery and connectivity: mDNS, one-way links, addresses, firewalls, clocks, cloned disks."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from typing import Final

from meshd.status.doctor.evidence import Documents, Probe, at, shell
from meshd.status.documents import Finding, PeerEntry
from meshd.status.translator import is_unavailable

MAX_CLOCK_SKEW_S: Final = 60.0
# Events about duplicate node identities are ignored after this long, because an ongoing conflict is logged every
# minute.
CONFLICT_S: Final = 300.0
HTTP_PORT: Final = "8090"
MESH_PORT: Final = "8091"


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield findings, most urgent first."""
    yield from _clones(documents)
    spans_places = any(peer.is_beyond_lan for peer in documents.peers)
    for peer in documents.peers:
        yield from _unreached(peer) if spans_places and peer.is_unreached else _one_way(peer)
    yield from _black_holes(documents)
    yield from _beacons(documents)
    yield from _no_mdns(documents)
    yield from _advertised(documents)
    for probe in documents.probes:
        probed = next((each for each in documents.peers if each.name == probe.name), None)
        yield from _reach(probe, probed)
    yield from _clocks(documents)


def _clones(documents: Documents) -> Iterator[Finding]:
    latest = {event.get("node"): event for event in documents.events if event.get("ev") == "conflict"}
    for event in latest.values():
        if documents.t - float(event.get("t") or 0.0) > CONFLICT_S:
            continue
        name = str(event.get("name", "this node"))
        where = " and ".join(map(str, event.get("addresses") or ())) or "two addresses"
        if renewed := event.get("renewed"):
            text = (
                f"two devices had the identity of {name}, at {where}: one has a "
                f"cloned disk; the second device is {renewed} now"
            )
            remedy = (
                "on the device with the cloned disk, reset the machine id too, or the "
                "router (DHCP) may give both devices the same IP address"
            )
            command = shell("sudo", "sh", "-c", "rm /etc/machine-id && systemd-machine-id-setup && reboot")
            yield Finding("cloned_identity", "warning", text, remedy, command, (name, str(renewed)))
        else:
            text = (
                f"two devices run with the identity of {name}, at {where}: one has a "
                "cloned disk, and the room uses only one of the two"
            )
            remedy = "on the device with the cloned disk: stop meshd, create a new node identity, and start meshd again"
            yield Finding("cloned_identity", "error", text, remedy, shell("meshd", "identity", "new"), (name,))


def _unreached(peer: PeerEntry) -> Iterator[Finding]:
    text = (
        f"{peer.name} is in the room, but this device cannot connect to it, either directly or through another device"
    )
    remedy = (
        f"run `meshd remote on` on a device in the same network as {peer.name}, so that it "
        "forwards traffic. If remote access is already on, run `meshd upgrade` on that "
        f"device and on {peer.name}: older versions cannot forward traffic"
    )
    yield Finding("unreached", "error", text, remedy, shell("meshd", "remote", "on"), (peer.name,))


def _one_way(peer: PeerEntry) -> Iterator[Finding]:
    if peer.one_way and peer.is_present:
        name, port = peer.name, _port(peer)
        text = (
            f"the link with {name} is one-way: one side's packets do not arrive, so the two devices may not work "
            "together"
        )
        remedy = f"open UDP and TCP port {port} on both devices (firewall, guest network, client isolation of the access point)"
        yield Finding("one_way_link", "error", text, remedy, shell("sudo", "ufw", "allow", port), (name,))


def _black_holes(documents: Documents) -> Iterator[Finding]:
    for sender in documents.present:
        for receiver in sender.black_holes or ():
            link = f"the link from {sender.name} to {receiver}"
            text = (
                f"{link} carries small packets but drops large packets, probably "
                "because of a wrong packet size limit (MTU): requests stall"
            )
            remedy = (
                "enable MSS clamping in the router or VPN between the two "
                "devices, or lower the MTU on either device; on Linux"
            )
            command = shell("sudo", "ip", "link", "set", "INTERFACE", "mtu", "1280")
            yield Finding("mtu_black_hole", "error", text, remedy, command, (sender.name, receiver))


def _beacons(documents: Documents) -> Iterator[Finding]:
    if names := tuple(peer.name for peer in documents.peers if peer.beacon_only):
        text = f"these devices were detected nearby, but are unreachable on this network: {', '.join(names)}"
        remedy = "check the access point and cables; the room reconnects automatically"
        yield Finding("beacon_only", "error", text, remedy, shell("meshd", "peers", "--watch"), names)
    if is_unavailable(documents.status.beacon):
        remedy = "the node keeps trying, so it needs no restart once that is fixed"
        yield Finding(
            "no_beacon",
            "warning",
            f"--beacon is {documents.status.beacon}; until it works, this node cannot detect nearby devices "
            "that have lost their network",
            remedy,
            shell("meshd", "status"),
        )


def _no_mdns(documents: Documents) -> Iterator[Finding]:
    state = documents.status.mdns
    heard = any(peer.is_present for peer in documents.peers)
    if heard and not is_unavailable(state):
        return
    join = ("meshd", "start", "--join", f"HOST:{_port(documents.me)}")
    if is_unavailable(state):
        remedy = (
            "start this node with the address of another node, so that it does not depend on automatic discovery (mDNS)"
        )
        yield Finding(
            "no_mdns",
            "warning",
            f"automatic discovery of devices (mDNS) does not work here: {state}",
            remedy,
            shell(*join),
        )
    elif documents.peers:  # Discovery has worked before, so the network configuration is not at fault.
        names = tuple(peer.name for peer in documents.peers)
        text = f"this node is alone: all others have failed or left ({', '.join(names)})"
        remedy = "switch the other devices on. If they are running, check this device's own connection"
        if any(peer.is_beyond_lan or _subnet(peer) != _subnet(documents.me) for peer in documents.peers):
            remedy += ". To reach those devices from another network, run `meshd remote on` on one of them"
        yield Finding("peers_gone", "warning", text, remedy, shell("meshd", "peers"), names)
    elif _is_loopback(documents.me):
        text = "this node listens on localhost (loopback) only, so no other device can find it"
        if documents.status.mesh_ids:
            remedy = (
                "connect this device to a network, and start its node without a localhost address in --http and --mesh"
            )
            http = f"0.0.0.0:{_http_port(documents.me)}"
            mesh = f"0.0.0.0:{_port(documents.me)}"
            command = shell("meshd", "start", "--http", http, "--mesh", mesh)
        else:
            remedy = (
                "this node has no mesh key (a room's shared secret): run `meshd invite`, "
                "which creates one, or join a room with `meshd join LINK`"
            )
            command = shell("meshd", "invite")
        yield Finding("loopback_only", "warning", text, remedy, command)
    else:
        text = (
            f"this node finds no other nodes (mDNS: {state}); many access points "
            "block the multicast packets that discovery needs"
        )
        remedy = "start this node with the address of another node"
        yield Finding("no_mdns", "warning", text, remedy, shell(*join))


def _advertised(documents: Documents) -> Iterator[Finding]:
    """Find nodes that advertise loopback to other hosts, which would then dial themselves."""
    off_host = [peer for peer in documents.peers if peer.is_alive and not _is_loopback(peer)]
    wrong = [peer for peer in documents.everybody if _is_loopback(peer) and peer.is_alive]
    for peer in wrong if off_host else ():
        name = peer.name
        text = f"{name} announces the address {peer.mesh}, which other devices cannot reach"
        remedy = "start that node with an address that the other devices can reach"
        command = shell("meshd", "start", "--advertise", f"ADDRESS:{_port(peer)}")
        yield Finding("unreachable_address", "error", text, remedy, command, (name,))


def is_worth_probing(peer: PeerEntry) -> bool:
    """Return whether to probe a peer's ports. Outside the LAN they may be closed, or the address may be another host's."""
    return not (peer.is_beyond_lan or peer.is_unreached)


def _reach(probe: Probe, peer: PeerEntry | None) -> Iterator[Finding]:
    """Yield findings from a connection test. A timeout suggests a firewall, and a refusal suggests a wrong address."""
    if peer is None or peer.beacon_only or not is_worth_probing(peer):
        return
    if peer.is_suspect and "ok" not in (probe.http, probe.mesh):
        text = f"{probe.name} does not respond to its peers or to this device: it has failed or lost its network"
        remedy = "check that the device is switched on and connected; the room updates its state within seconds"
        command = shell("meshd", "wait", *at(peer))
        yield Finding("silent_node", "error", text, remedy, command, (probe.name,))
        return
    ports = {"mesh": _port(peer), "HTTP": _http_port(peer)}
    for what, outcome in (("mesh", probe.mesh), ("HTTP", probe.http)):
        port = ports[what]
        if outcome == "timeout":
            text = f"{probe.name} is online, but its {what} port {port} drops connections: probably a firewall"
            remedy = "open the port on that device"
            yield Finding(
                "firewall", "error", text, remedy, shell("sudo", "ufw", "allow", f"{port}/tcp"), (probe.name,)
            )
        elif outcome not in ("", "ok"):
            where = (peer.mesh if what == "mesh" else peer.http) or "its address"
            text = (
                f"{probe.name} announces the address {where}, which is unreachable from here ({outcome}), so "
                "connections to it fail"
            )
            remedy = "start that node with an address that the other devices can reach"
            command = shell("meshd", "start", "--advertise", f"ADDRESS:{_port(peer)}")
            yield Finding("unreachable_address", "error", text, remedy, command, (probe.name,))


def _clocks(documents: Documents) -> Iterator[Finding]:
    offsets = {probe.name: probe.clock_offset_s for probe in documents.probes if probe.clock_offset_s is not None}
    wrong = {name: offset for name, offset in offsets.items() if abs(offset) > MAX_CLOCK_SKEW_S}
    if len(wrong) > 1 and len(wrong) == len(offsets):
        # Every peer disagrees, so the local clock is probably wrong.
        wrong = {"this device": -next(iter(wrong.values()))}
    for name, offset in wrong.items():
        text = (
            f"the clock of {name} is {abs(offset):.0f} s {'ahead' if offset > 0 else 'behind'}: logs cannot be compared"
        )
        remedy = "turn on time synchronisation there; only logs and metrics are affected"
        yield Finding("wrong_clock", "warning", text, remedy, shell("sudo", "timedatectl", "set-ntp", "true"), (name,))


def _subnet(peer: PeerEntry | None) -> str:
    """Return all but the last number of a node's IPv4 address."""
    return ((peer.mesh if peer else None) or "").rpartition(".")[0]


def _port(peer: PeerEntry | None) -> str:
    return _port_in(peer.mesh if peer else None) or MESH_PORT


def _http_port(peer: PeerEntry | None) -> str:
    return _port_in(peer.http if peer else None) or HTTP_PORT


def _port_in(address: str | None) -> str:
    port = (address or "").rpartition(":")[2]
    return port if port.isdigit() else ""


def _is_loopback(peer: PeerEntry | None) -> bool:
    if peer is None or peer.mesh is None:
        return False
    host = peer.mesh.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return host == "localhost"
