"""Displays a chaos run in the terminal: injected faults, client results and the summary."""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from meshd.cli.chaos import verdict
from meshd.cli.chaos.experiment import Report
from meshd.cli.chaos.schedule import InjectedFault
from meshd.cli.chaos.verdict import ObservedRequest
from meshd.vocabulary import LayerRange

_MAX_LOG_LINES = 8
_THROUGHPUT_WINDOW_S = 5.0


class ChaosDisplay:
    """A live display of a chaos run. If the output is not a terminal, it prints one line per fault."""

    def __init__(self, console: Console, places: Mapping[str, LayerRange | None]) -> None:
        self._console = console
        self._places = places
        self._lock = threading.Lock()
        self._struck: dict[str, str] = {}
        self._messages: deque[str] = deque(maxlen=_MAX_LOG_LINES)
        self._tally: Counter[str] = Counter()
        self._recent: deque[tuple[float, int]] = deque()
        self._phase = ""
        self._began = time.monotonic()
        self._live = Live(self._image(), console=console, auto_refresh=False, transient=True)

    def __enter__(self) -> ChaosDisplay:
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def heard(self, kind: str, what: Any) -> None:
        """Display a fault, a finished request or a new phase. `Experiment` calls this from several threads."""
        with self._lock:
            match what:
                case InjectedFault():
                    self._strike(kind, what)
                case ObservedRequest():
                    self._asked(what)
                case _:
                    self._phase = str(what)
                    self._say(f"-- {what}")
            if self._live.is_started:
                self._live.update(self._image(), refresh=True)

    def _strike(self, kind: str, one: InjectedFault) -> None:
        for name in one.nodes:
            if kind == "strike":
                self._struck[name] = one.kind
            else:
                self._struck.pop(name, None)
        if kind != "skip":
            done = one.kind if kind == "strike" else f"back from {one.kind}"
            self._say(f"{', '.join(one.nodes)}: {done}")

    def _asked(self, one: ObservedRequest) -> None:
        now = time.monotonic()
        self._tally["answers" if not one.code else one.code] += 1
        self._recent.append((now, len(one.tokens)))
        while self._recent and self._recent[0][0] < now - _THROUGHPUT_WINDOW_S:
            self._recent.popleft()

    def _say(self, text: str) -> None:
        line = f"{time.monotonic() - self._began:6.1f} s  {text}"
        self._messages.append(line)
        if not self._live.is_started:
            self._console.print(line, highlight=False)

    def _image(self) -> Group:
        nodes = Table(box=None, padding=(0, 2))
        for column in ("node", "layers", "fault"):
            nodes.add_column(column)
        for name, layers in self._places.items():
            by = self._struck.get(name, "")
            nodes.add_row(name, str(layers or "entry"), Text(by or "·", style="red" if by else "green"))
        rate = sum(n for _, n in self._recent) / _THROUGHPUT_WINDOW_S
        counts = ", ".join(f"{count} {name}" for name, count in self._tally.most_common())
        return Group(
            Text(self._phase, style="bold"),
            nodes,
            Text(f"{rate:.0f} tokens/s   {counts}"),
            Text("\n".join(self._messages)),
        )


def summary(report: Report) -> list[str]:
    """Return the closing lines of a chaos run: outcomes, injected faults, stalls and throughput."""
    figures = report.figures()
    lines = [f"{count:6d} {name}" for name, count in figures["outcomes"].items() if count]
    if report.hanging:
        lines.append(f"{report.hanging:6d} did not end")
    strikes = ", ".join(f"{count} {kind}" for kind, count in sorted(figures["strikes"].items()))
    lines.append(f"injected faults: {strikes or 'none'}")
    for kind, lengths in sorted(verdict.by_kind(report.answers, report.done, report.outages).items()):
        ordered = sorted(lengths)
        lines.append(
            f"pauses caused by {kind or 'an unknown fault'}: {len(ordered)}, median "
            f"{ordered[len(ordered) // 2] * 1e3:.0f} ms, longest {ordered[-1] * 1e3:.0f} ms"
        )
    lines.append(
        f"tokens/s of all clients: {figures['tokens_per_s_before']:g} before, {figures['tokens_per_s_after']:g} after"
    )
    return lines
