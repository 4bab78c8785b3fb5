"""Event logging and counters for the requests that this node coordinates."""

from __future__ import annotations

from collections import Counter
from typing import Any

from meshd.chain.effects import Failover
from meshd.chain.entry.entry import Entry
from meshd.chain.messages import Lost
from meshd.chain.recovery import Swap
from meshd.chain.request import Recovery
from meshd.chain.routing.planner import PlannedRoute
from meshd.directory import Roster
from meshd.eventlog import EventLog
from meshd.vocabulary import NodeId, SessionId


class EntryLog:
    """Logs the routes, failovers and recoveries of this node's requests, and counts the failovers and recoveries."""

    def __init__(self, entry: Entry, roster: Roster, log: EventLog) -> None:
        self._roster = roster
        self._log = log
        self.counters: Counter[str] = Counter()
        entry.routed.subscribe(self._routed)
        entry.bad_rows.subscribe(self._bad_rows)
        entry.failed_over.subscribe(self._failed_over)
        entry.recovered.subscribe(self._recovered)

    def _routed(self, session: SessionId, planned: PlannedRoute) -> None:
        self._log.emit("route", session=session, mode=planned.mode, signature=planned.signature)

    def _bad_rows(self, reporter: NodeId, lost: Lost) -> None:
        self._log.emit("bad_rows", peer=lost.node, by=reporter, reason=lost.detail)

    def _failed_over(self, session: SessionId, failover: Failover) -> None:
        self.counters["failovers"] += 1
        self.counters["hedges"] += failover.hedge
        swaps = [
            {"layers": swap.layers.json(), "from": swap.source, "to": swap.to, "reason": swap.reason}
            for swap in failover.swaps
        ]
        text = "; ".join(map(self._describe_swap, failover.swaps))
        self._log.emit(
            "failover", text=f"{text} (session {session})", session=session, hedge=failover.hedge, swaps=swaps
        )

    def _describe_swap(self, swap: Swap) -> str:
        name = self._roster.directory.label
        target = "again" if swap.to == swap.source else name(swap.to)
        if swap.from_disk:
            target = f"the disk of {name(swap.to)}"
        return f"layers {swap.layers} at {name(swap.source)}: {swap.reason}, trying {target}"

    def _recovered(self, session: SessionId, recovery: Recovery) -> None:
        self.counters["recoveries"] += 1
        self.counters["replayed_tokens"] += recovery.replayed_tokens
        self.counters["copied_tokens"] += recovery.copied_tokens
        fields: dict[str, Any] = {
            "session": session,
            "layers": recovery.layers.json(),
            "from": recovery.from_node,
            "to": recovery.to_node,
            "reason": recovery.reason,
            "stall_ms": round(recovery.stall_ms, 1),
            "replayed_tokens": recovery.replayed_tokens,
            "copied_tokens": recovery.copied_tokens,
            "exact": recovery.exact,
            "from_disk": recovery.from_disk,
        }
        self._log.emit("recovered", **fields)
