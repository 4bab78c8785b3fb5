"""Logs alarms when no node holds some of a model's layers, or when a node is slower than it advertises.

`gap_critical` is logged when layers lose their last replica, and `covered` when every layer has a replica again. Layers
that are missing while the room is still starting up are not logged.
"""

from __future__ import annotations

from meshd.chain.entry.replicas import arriving, spared
from meshd.chain.request import HopReport
from meshd.chain.routing.overclaim import OVERCLAIM, Overclaims
from meshd.directory import Directory, Member, Roster
from meshd.eventlog import EventLog
from meshd.status.coverage import absent, missing
from meshd.vocabulary import LayerRange, ModelSpec


class GapWatch:
    """Watches the member directory for layers that no node holds. `check` is cheap if the routes are unchanged."""

    def __init__(self, log: EventLog) -> None:
        self._log: EventLog | None = log
        self._digest = ""
        self._version = -1
        self.was_whole = False  # This becomes true once all of the model's layers have been available at the same time.
        self._gaps: list[LayerRange] = []

    def stop(self) -> None:
        """Stop alarms because this node is leaving. The remaining nodes log any gap."""
        self._log = None

    def check(self, directory: Directory, spec: ModelSpec | None) -> None:
        """Log coverage gaps that have opened or closed. ``spec`` is the model that this node serves, if any."""
        if (me := directory.me) and (residence := me.advert.offer.residence) and residence.idle and not self._gaps:
            self.was_whole = False  # The model was unloaded deliberately.
            return
        if spec is None or (directory.version, spec.digest) == (self._version, self._digest):
            return
        if spec.digest != self._digest:
            self.was_whole, self._gaps = False, []
        self._version, self._digest = directory.version, spec.digest
        held = [member.advert.offer.layers for member in directory.holders(spec.digest)]
        gaps = missing((layers for layers in held if layers is not None), LayerRange(0, spec.num_layers))
        self._log_gaps(directory, gaps, spec)
        self._gaps = gaps
        self.was_whole = self.was_whole or not gaps

    def _log_gaps(self, directory: Directory, gaps: list[LayerRange], spec: ModelSpec) -> None:
        if self._log is None or not self.was_whole or gaps == self._gaps:
            return
        if not gaps:
            self._log.emit("covered", text=f"every layer of {spec.name} has a replica again", model=spec.name)
            return
        ranges = ", ".join(map(str, gaps))
        if not absent(gaps, spared(directory, spec.digest)):
            advice = "they run from a disk, more slowly, until a device holds them again"
        elif arriving(directory, spec.digest, gaps) is None:
            advice = "unless the others have the memory to take them over, start a device that holds them"
        else:
            advice = "they are being loaded"
        self._log.emit(
            "gap_critical",
            level="error",
            text=f"no replica of layers {ranges} of {spec.name} is left: {advice}",
            model=spec.name,
            missing=[gap.json() for gap in gaps],
        )


# --- overclaimed speed ------------------------------------------------------------------------------------------------


class OverclaimWatch:
    """Compares each node's advertised speed with its measured speed (`chain.routing.overclaim`).

    The ratio is stored in the roster, and a warning is logged when it drops below the limit.
    """

    def __init__(self, roster: Roster, log: EventLog) -> None:
        self._roster = roster
        self._log = log
        self._measured = Overclaims()

    def answered(self, route: tuple[HopReport, ...], tokens: int) -> None:
        """Record a request's timings, ignoring hops that ran from disk or on overloaded or departed nodes."""
        for hop in route:
            member = self._roster.directory.get(hop.node_id)
            if member is not None and not (member.health.jammed or hop.from_disk):
                self._check_claim_ratio(member, hop, tokens)

    def _check_claim_ratio(self, member: Member, hop: HopReport, tokens: int) -> None:
        node, advert = hop.node_id, member.advert
        run = advert.epoch, advert.offer.generation
        before = self._measured.ratio(node, run)
        claimed_ms = advert.capability.layer_ms_1
        self._measured.add(node, run, hop.layers, compute_ms=hop.compute_ms, claimed_ms=claimed_ms, tokens=tokens)
        ratio = self._measured.ratio(node, run)
        self._roster.set_claim_ratio(advert, ratio)
        if ratio is not None and ratio < OVERCLAIM <= (1.0 if before is None else before):
            name = self._roster.directory.label(node)
            self._log.emit("overclaim", level="warning", node=node, name=name, ratio=round(ratio, 3))
