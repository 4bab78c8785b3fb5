"""Findings about single nodes and how they compare with the others: versions, speed, memory, arithmetic, power."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import median
from typing import Final

from meshd.status.doctor.evidence import Documents, at, shell
from meshd.status.documents import Finding, PeerEntry
from meshd.status.model import ModelState

# A node is reported as a bottleneck if it is this many times slower per layer than the median of the others.
SLOW_RATIO: Final = 3.0
# A peer is reported as slow above this round-trip time, because every token crosses its link. Occasional latency spikes
# on busy Wi-Fi stay below it.
SLOW_RTT_MS: Final = 150.0
# A node may be reported as low on memory below this much free RAM, which matches the headroom that the planner leaves.
LOW_FREE_MB: Final = 256
MIN_MEASURED_TO_ADVERTISED_SPEED: Final = 1 / 3
# Findings about outdated nodes suggest this command, and `UPGRADED_IN` says where to run it.
UPGRADE: Final = "git pull && pip install '.[engine]'"
UPGRADED_IN: Final = "in the git checkout that meshd was installed from (for many devices: deploy/mass-equip upgrade)"
# A device on battery is reported as throttling at or above this temperature, in degrees Celsius.
HOT_C: Final = 90.0
# It is also reported if it runs below this fraction of its advertised speed.
THROTTLED_SPEED_RATIO: Final = 0.8


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield findings, most urgent first."""
    yield from _failed(documents)
    for peer in documents.present:
        yield from _jammed(peer)
        yield from _low_memory(peer)
        yield from _incompatible(peer)
        yield from _overclaims(peer)
        yield from _throttles(peer)
    yield from _versions(documents)
    yield from _slow_hops(documents)
    yield from _lone_dtype(documents)


def other_warnings(documents: Documents, found: Sequence[Finding]) -> list[Finding]:
    """Convert the queried node's own warnings to findings, except those that an existing finding already includes."""
    name = documents.status.name or "this node"
    command = shell("meshd", "status", *at(documents.me))
    return [
        Finding(
            "node_warning",
            "warning",
            f"{name}: {warning}",
            "check whether the warning still applies with",
            command,
            (name,),
        )
        for warning in documents.status.warnings
        if not any(warning in finding.text for finding in found)
    ]


def _failed(documents: Documents) -> Iterator[Finding]:
    """Report a failure of the queried node. Only a node's own ``/status`` has the reason."""
    if documents.status.state != ModelState.FAILED:
        return
    name = documents.status.name or "this node"
    text = f"{name} has failed and serves no layers: {documents.status.reason or 'its log says why'}"
    remedy = "fix the cause and restart the node; it also retries by itself, which you can watch with"
    command = shell("meshd", "status", *at(documents.me), "--watch")
    yield Finding("failed_node", "error", text, remedy, command, (name,))


def _jammed(peer: PeerEntry) -> Iterator[Finding]:
    name = peer.name
    if peer.status.yielding:
        text = (
            f"{name} is yielding to other programs that need the device: it "
            "computes only layers that no other node has, and slowly"
        )
        remedy = (
            "the node returns to full speed automatically, and `meshd start --no-yield` "
            "prevents the slowdown. To see what the other programs need:"
        )
        yield Finding("yielding_node", "warning", text, remedy, shell("meshd", "status", *at(peer)), (name,))
    elif peer.status.jammed:
        text = f"{name} is overloaded: its load, queue or memory is at the limit, and new requests avoid it"
        remedy = (
            "close other programs on that device, and its node accepts requests "
            "again automatically. To see its load and memory:"
        )
        yield Finding("jammed_node", "error", text, remedy, shell("meshd", "status", *at(peer)), (name,))


def _low_memory(peer: PeerEntry) -> Iterator[Finding]:
    health = peer.status
    free = health.ram_free_mb
    total = health.ram_total_mb
    has_no_worker = not peer.capacity_mb and not peer.layers
    if not total or has_no_worker or free >= min(LOW_FREE_MB, total * 0.1):
        return
    name, capacity = peer.name, int(peer.capacity_mb)
    less = max(0, capacity - (LOW_FREE_MB - free) - LOW_FREE_MB)
    text = f"{name} has {free} MB of {total} MB free: its system may kill the process that runs the model at any time"
    remedy = "close other programs on that device, or start its node with a smaller --capacity-mb"
    yield Finding("low_memory", "error", text, remedy, shell("meshd", "start", "--capacity-mb", str(less)), (name,))


def _incompatible(peer: PeerEntry) -> Iterator[Finding]:
    if peer.incompatible:
        name = peer.name
        text = f"{name} is online but incompatible with this node: {peer.incompatible}"
        remedy = f"upgrade both nodes to the same version, {UPGRADED_IN}"
        yield Finding("incompatible", "error", text, remedy, UPGRADE, (name,))


def _overclaims(peer: PeerEntry) -> Iterator[Finding]:
    ratio = peer.claim_ratio
    if ratio is not None and ratio < MIN_MEASURED_TO_ADVERTISED_SPEED and peer.layers:
        name = peer.name
        text = (
            f"{name} delivers {ratio:.0%} of the speed that it measured at "
            "startup; requests are assigned by its current speed"
        )
        remedy = (
            "a node measures its speed at startup: close other programs on that device, "
            "move its requests away with `meshd drain`, and restart the node"
        )
        yield Finding("overclaim", "warning", text, remedy, shell("meshd", "drain", *at(peer)), (name,))


def _throttles(peer: PeerEntry) -> Iterator[Finding]:
    health, ratio = peer.status, peer.claim_ratio
    if health.on_ac is not False or not peer.layers:
        return
    temperature, charge = health.temp_c, health.battery_pct
    signs = []
    if ratio is not None and ratio < THROTTLED_SPEED_RATIO:
        signs.append(f"runs at {ratio:.0%} of the speed measured at startup")
    if temperature is not None and temperature >= HOT_C:
        signs.append(f"is at {temperature:.0f} C")
    if charge is not None and charge <= 20:
        signs.append(f"has {charge} % left")
    if signs:
        name = peer.name
        text = (
            f"{name} is on battery and {' and '.join(signs)}: it throttles, "
            "which slows every request that uses this device"
        )
        remedy = "plug the device in, or stop sending it requests while it is on battery"
        yield Finding("throttling_on_battery", "warning", text, remedy, shell("meshd", "drain", *at(peer)), (name,))


# --- compared with the others -----------------------------------------------------------------------------------------


def _versions(documents: Documents) -> Iterator[Finding]:
    present = [peer for peer in documents.present if peer.version]
    counts = Counter(peer.version for peer in present)
    if len(counts) < 2:
        return
    newest = max(counts, key=_version_key)
    behind = tuple(peer.name for peer in present if peer.version != newest)
    text = (
        f"versions differ: {', '.join(f'{count} x {version}' for version, count in sorted(counts.items()))}; "
        "older nodes may lack features and fixes"
    )
    remedy = f"upgrade {', '.join(behind)} to {newest}, one at a time while the room keeps serving, {UPGRADED_IN}"
    yield Finding("version_mix", "warning", text, remedy, UPGRADE, behind)


def _version_key(version: str) -> tuple[tuple[int, str], ...]:
    """Return a sort key for a version string, so that 0.10 sorts after 0.9 and non-numeric parts sort last."""
    return tuple((int(part), "") if part.isdigit() else (1 << 30, part) for part in version.split("."))


def _slow_hops(documents: Documents) -> Iterator[Finding]:
    hops = [peer for peer in documents.serving if peer.layer_ms > 0]
    for peer in hops:
        others = [other.layer_ms for other in hops if other is not peer]
        own = peer.layer_ms  # This is the advertised speed. A separate finding covers nodes that fall short of it.
        usual = median(others) if others else own
        if peer.layers and own > SLOW_RATIO * usual:
            start = peer.layers.start
            fewer = max(1, round(len(peer.layers) * usual / own))
            text = (
                f"{peer.name} takes {own:.2f} ms per layer, the others {usual:.2f}: its "
                f"{len(peer.layers)} layers are the bottleneck"
            )
            remedy = "restart that device's node with fewer layers, or let meshd decide (--layers auto)"
            command = shell("meshd", "start", "--layers", f"{start}..{start + fewer}")
            yield Finding("slow_hop", "warning", text, remedy, command, (peer.name,))
    for peer in documents.serving:
        if (peer.rtt_ms or 0) > SLOW_RTT_MS:
            text = (
                f"{peer.name} has a network latency of {peer.rtt_ms:.0f} ms, "
                "which delays every token that it helps to generate"
            )
            remedy = "use a cable or a nearer access point; to check the latency"
            host = (peer.mesh or "").rpartition(":")[0].strip("[]")
            yield Finding("slow_hop", "warning", text, remedy, shell("ping", "-c", "20", host), (peer.name,))


def _lone_dtype(documents: Documents) -> Iterator[Finding]:
    serving = [peer for peer in documents.serving if peer.dtype]
    counts = Counter(str(peer.dtype) for peer in serving)
    if len(counts) < 2:
        return
    usual, most = counts.most_common(1)[0]
    for peer in serving:
        dtype = str(peer.dtype)
        if counts[dtype] == 1 and most > 1:
            text = (
                f"{peer.name} computes in {dtype}, the others in {usual}: when a request moves to "
                "or from this node after a failure, the output may differ slightly"
            )
            remedy = "restart that node with the same precision as the other nodes"
            flag = {"bfloat16": "bf16", "float16": "fp16", "float32": "fp32"}.get(usual, usual)
            yield Finding("lone_dtype", "warning", text, remedy, shell("meshd", "start", "--dtype", flag), (peer.name,))
