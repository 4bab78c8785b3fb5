"""The chaos experiment, which injects scheduled faults into a room under constant load.

It records baseline responses, runs a fault-free period, injects the faults, waits for all nodes to recover, and runs a
second fault-free period. Events are passed to the `heard` callback as they happen. LocalError is raised if the room
does not become ready.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from meshd.cli.chaos import verdict
from meshd.cli.chaos.box import FaultTarget
from meshd.cli.chaos.clients import Clients
from meshd.cli.chaos.schedule import OUTAGE, FaultPlan, InjectedFault, strikes
from meshd.cli.chaos.verdict import ObservedRequest, Outage, Stall, lost_layers
from meshd.errors import LocalError, MeshdError
from meshd.vocabulary import LayerRange

# Once one entry node has verified a recovered node, all other entry nodes are assumed to do so within this time.
ADMISSION_LAG_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class Workload:
    """An experiment's prompts and number of concurrent clients. `deadline_s` is the time limit for each request."""

    prompts: Sequence[str]
    max_tokens: int = 48
    clients: int = 8
    deadline_s: float = 60.0
    calm_s: float = 10.0
    after_s: float = 30.0
    patience_s: float = 120.0  # The room must become ready within this timeout.

    def body(self) -> dict[str, Any]:
        return {"max_tokens": self.max_tokens, "deadline_ms": int(self.deadline_s * 1000)}


@dataclass(slots=True)
class Report:
    """The results of a chaos run.

    Times are in seconds since `began`, a monotonic timestamp. `unix` is the same moment in Unix time, which the logs
    use.
    """

    places: Mapping[str, LayerRange | None]
    load: Workload
    began: float
    unix: float
    expected: list[tuple[int, ...]] = field(default_factory=list)
    answers: list[ObservedRequest] = field(default_factory=list)
    done: list[InjectedFault] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    calm_from_s: float = 0.0
    calm_until_s: float = 0.0
    whole_s: float = 0.0
    end_s: float = 0.0
    hanging: int = 0

    def judge(self, asked: ObservedRequest) -> str:
        return verdict.judge(asked, self.expected[asked.prompt], self.outages, self.load.deadline_s)

    def faults(self) -> list[tuple[str, ObservedRequest]]:
        """Return (outcome, request) for requests that got neither the correct response nor a 503 during a real outage."""
        judged = [(self.judge(asked), asked) for asked in self.answers]
        return [(outcome, asked) for outcome, asked in judged if outcome not in (verdict.RIGHT, verdict.EXPECTED_503)]

    def slow(self, over_s: float, outage_over_s: float) -> list[tuple[Stall, ObservedRequest]]:
        """Return stalls over ``over_s``, longest first. Stalls caused by an outage must exceed ``outage_over_s``."""
        found = [(stall, one) for one in self.answers for stall in verdict.stalls(one, self.done, self.outages)]
        slow = [
            (stall, one) for stall, one in found if stall.length_s > (outage_over_s if stall.kind == OUTAGE else over_s)
        ]
        return sorted(slow, key=lambda pair: -pair[0].length_s)

    def figures(self) -> dict[str, Any]:
        """Return the run's counts of outcomes, and its throughput before and after the faults."""
        known = self.outages
        outcomes = [self.judge(asked) for asked in self.answers]
        before = verdict.tokens_per_s(self.answers, self.calm_from_s, self.calm_until_s)
        after = verdict.tokens_per_s(self.answers, self.whole_s, self.end_s)
        honest = [
            asked for asked, outcome in zip(self.answers, outcomes, strict=True) if outcome == verdict.EXPECTED_503
        ]
        return {
            "requests": len(self.answers),
            "outcomes": verdict.tally(outcomes),
            "hanging": self.hanging,
            "strikes": dict(Counter(one.kind for one in self.done)),
            "tokens_per_s_before": round(before, 1),
            "tokens_per_s_after": round(after, 1),
            "after_to_before": round(after / before, 3) if before else None,
            "noticed_s": sorted(round(verdict.noticed_s(asked, known), 3) for asked in honest),
        }


def _layers(one: LayerRange) -> range:
    return range(one.start, one.end)


class Experiment:
    """One chaos test, which injects scheduled faults into a room while clients send requests.

    The callback ``heard(kind, what)`` receives each event:
    - "strike", "release" or "skip" with an InjectedFault, when a fault is injected, reverted or skipped
    - "answer" with an ObservedRequest, when a request finishes
    - "phase" with the name of a new phase

    The room has recovered once each layer has ``replicas`` replicas, or by default as many as in ``places``.
    """

    def __init__(
        self,
        struck: FaultTarget,
        places: Mapping[str, LayerRange | None],
        plan: FaultPlan,
        load: Workload,
        *,
        seed: int,
        heard: Callable[[str, Any], None] = lambda _kind, _what: None,
        replicas: int = 0,
    ) -> None:
        self._replicas = replicas
        self._struck, self._plan, self._load, self._seed = struck, plan, load, seed
        self._strikes = strikes(places, plan, seed)
        self._heard = heard
        self._lock = threading.Lock()
        self._ended: set[InjectedFault] = set()
        self._over = threading.Event()
        self._watching: list[threading.Thread] = []
        self.report = Report(places, load, time.monotonic(), time.time())

    def run(self) -> Report:
        """Run all phases, even if some responses are wrong."""
        report, load = self.report, self._load
        with self._struck.inside():
            self._whole()
            self._heard("phase", "undisturbed answers")
            with self._struck.room.client() as client:
                asking = self._clients()
                for i in range(len(load.prompts)):
                    report.expected.append(self._undisturbed(asking.ask(client, i)))
            report.answers.clear()
            asking = self._clients()
            asking.start()
            try:
                self._phases()
            finally:
                self._over.set()
                for thread in self._watching:
                    thread.join()
                asking.stop(load.deadline_s + 10.0)
                report.hanging = asking.hanging
        return report

    def _phases(self) -> None:
        report, load = self.report, self._load
        self._heard("phase", "calm")
        # The first second is skipped, because the first tokens have not arrived yet.
        report.calm_from_s = self._now() + 1.0
        self._sleep_until(report.calm_from_s + load.calm_s)
        report.calm_until_s = self._now()
        self._heard("phase", "chaos")
        self._strike_all()
        self._heard("phase", "until all nodes are back")
        self._whole()
        report.whole_s = self._now()
        self._heard("phase", "calm again")
        self._sleep_until(report.whole_s + load.after_s)
        report.end_s = self._now()

    def _clients(self) -> Clients:
        return Clients(
            self._struck,
            self._load.prompts,
            count=self._load.clients,
            seed=self._seed,
            body=self._load.body(),
            clock=self._now,
            heard=self._answered,
        )

    def _answered(self, asked: ObservedRequest) -> None:
        with self._lock:
            self.report.answers.append(asked)
        self._heard("answer", asked)

    def _undisturbed(self, asked: ObservedRequest) -> tuple[int, ...]:
        if asked.code:
            raise LocalError(
                f"a request failed before the test had simulated any failure: {asked.message}; check that the "
                "model works with `meshd run`, then try again"
            )
        return asked.tokens

    def _strike_all(self) -> None:
        """Inject and revert each fault at its scheduled time."""
        zero, skipped = self._now(), set[InjectedFault]()
        moments = [(one.at_s, False, one) for one in self._strikes] + [(one.end_s, True, one) for one in self._strikes]
        begun: dict[InjectedFault, float] = {}
        for at_s, ends, one in sorted(moments, key=lambda moment: (moment[0], moment[1])):
            self._sleep_until(zero + at_s)
            if one in skipped:
                continue
            if not ends and not self._is_survivable(one, begun):
                skipped.add(one)
                self._heard("skip", one)
            elif ends:
                self._struck.release(one)
                started_s = begun[one]
                self._ended.add(one)
                self.report.done.append(InjectedFault(started_s, one.kind, one.nodes, self._now() - started_s))
                self._heard("release", one)
                if one.kind == OUTAGE:
                    self._watch_return()
            else:
                begun[one] = self._now()
                if one.kind == OUTAGE:
                    self.report.outages.append(Outage(lost_layers(one, self.report.places), self._now(), math.inf))
                self._struck.strike(one)
                self._heard("strike", one)
        self._sleep_until(zero + self._plan.seconds)

    def _is_survivable(self, one: InjectedFault, begun: Mapping[InjectedFault, float]) -> bool:
        """Return whether each layer would keep a live replica if the fault were injected now.

        A busy device may recover later than scheduled.
        """
        if one.kind == OUTAGE:
            return True
        struck = {name for other in (*begun, one) if other not in self._ended for name in other.nodes}
        lost = {
            layer for outage in self.report.outages if outage.until_s == math.inf for layer in _layers(outage.layers)
        }
        needed = {layer for held in self.report.places.values() if held for layer in _layers(held)}
        return needed - lost <= self._seen(struck)

    def _watch_return(self) -> None:
        """Record when the lost layers are served again."""
        at, outage = next((i, out) for i, out in enumerate(self.report.outages) if out.until_s == math.inf)

        def watch() -> None:
            while not (self._over.wait(0.2) or self._seen(set()) >= set(_layers(outage.layers))):
                pass
            # Extend the outage a little, because each entry node verifies the recovered nodes independently and some
            # take longer.
            self.report.outages[at] = replace(outage, until_s=self._now() + ADMISSION_LAG_S)

        self._watching.append(threading.Thread(target=watch))
        self._watching[-1].start()

    def _seen(self, struck: Container[str]) -> set[int]:
        """Return the layers that are available without the nodes in `struck`, according to the first node that responds."""
        for name in self.report.places:
            if name not in struck:
                with suppress(MeshdError), self._struck.room.client(name, timeout_s=1.0) as client:
                    return set(self._held(client.get("/mesh/peers"), struck))
        return set()

    def _held(self, seen: Mapping[str, Any], struck: Container[str]) -> Iterator[int]:
        """Yield the layers that one node can route to, excluding those on nodes with an injected fault."""
        names = {node.url: name for name, node in self._struck.room.nodes.items()}
        for peer in (seen["self"], *seen["peers"]):
            serves = peer is seen["self"] or (peer["state"] == "alive" and peer["admitted"])
            if serves and peer["layers"] and names.get(peer["http"]) not in struck:
                yield from range(*peer["layers"])

    def _whole(self) -> None:
        """Wait until every node serves and sees all others serving."""
        held = [layers for layers in self.report.places.values() if layers is not None]
        replicas = min(sum(layer in one for one in held) for layer in range(max(one.end for one in held)))
        self._struck.room.wait(replicas=self._replicas or replicas, timeout_s=self._load.patience_s)

    def _now(self) -> float:
        return time.monotonic() - self.report.began

    def _sleep_until(self, at_s: float) -> None:
        time.sleep(max(0.0, at_s - self._now()))


def trace(report: Report, asked: ObservedRequest, struck: FaultTarget) -> str:
    """Format a request's log events together with the faults injected around that time."""
    lines = [
        (
            f"request sent at {asked.began_s:.2f} s, ended at "
            f"{asked.ended_s:.2f} s, {len(asked.tokens)} tokens, {asked.message}"
        )
    ]
    lines += [
        f"  {one.at_s:8.2f} .. {one.end_s:.2f} {one.kind} {', '.join(one.nodes)}"
        for one in report.done
        if one.at_s <= asked.ended_s and asked.began_s - 15.0 <= one.end_s
    ]
    for name, node in report_nodes(struck).items():
        for event in node:
            at_s = event.get("t", 0.0) - report.unix
            mine = event.get("session") in asked.sessions
            room = event["ev"] in _MEMBERSHIP_EVENTS and asked.began_s - 5.0 <= at_s <= asked.ended_s + 0.5
            if mine or room:
                details = {key: value for key, value in event.items() if key not in ("ev", "t", "node", "name")}
                lines.append(f"  {at_s:8.2f} {name} {event['ev']} {details}")
    return "\n".join([lines[0], *sorted(lines[1:], key=_time)])


_MEMBERSHIP_EVENTS = frozenset(
    {"failed", "suspect", "refute", "join", "left", "ready", "admit", "quarantine", "listening"}
)


def report_nodes(struck: FaultTarget) -> dict[str, list[dict[str, Any]]]:
    """Return every node's event log, keyed by node name."""
    return {name: node.events() for name, node in struck.room.nodes.items()}


def _time(line: str) -> float:
    return float(line.split(maxsplit=1)[0])
