"""Shows the progress of `mass-equip` on stderr.

A terminal gets a live table that fits its size. A pipe gets one line per step and a periodic status line.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, TextIO

from meshd.fleet.outcome import Outcome
from meshd.system.terminal import clipped, padded, printable, unfiltered

STATUS_INTERVAL_S: Final = 10.0


class ProgressTable:
    """The thread-safe display of what each device is doing."""

    def __init__(
        self, outcomes: list[Outcome], stream: TextIO | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._outcomes, self._clock = outcomes, clock
        self._stream = unfiltered(stream or sys.stderr)
        self._live = self._stream.isatty()
        self._began = self._written = clock()
        self._here = ""
        self._drawn = 0
        self._lock = threading.Lock()
        self._ended = threading.Event()

    @contextlib.contextmanager
    def shown(self) -> Iterator[None]:
        """Keep refreshing the display inside the ``with`` block. On exit, erase it and suppress further output."""

        def refresh() -> None:
            while not self._ended.wait(0.25):
                self.tick()

        threading.Thread(target=refresh, daemon=True).start()
        try:
            yield
        finally:
            with self._lock:
                self._draw([])
                self._ended.set()

    @contextlib.contextmanager
    def step(self, text: str) -> Iterator[None]:
        """Show a step that belongs to no single device."""
        self._here = text
        self._line(text)
        try:
            yield
        finally:
            self._here = ""

    def doing(self, outcome: Outcome, text: str) -> None:
        if text != outcome.doing:
            outcome.doing = text
            self._line(f"{outcome.device}: {text}")

    def did(self, outcome: Outcome, text: str) -> None:
        outcome.changes.append(text)
        self._line(f"{outcome.device}: {text}")

    def failed(self, outcome: Outcome, text: str) -> None:
        outcome.error = " ".join(text.split())
        self._line(f"{outcome.device}: FAILED: {outcome.error}")

    def tick(self) -> None:
        """Redraw the table. Without a terminal, print a status line after `STATUS_INTERVAL_S` seconds of silence."""
        busy = Counter(outcome.doing for outcome in self._outcomes if outcome.doing and not outcome.error)
        steps = [self._here, *(f"{text} ({count})" for text, count in busy.most_common(3))]
        failed = sum(bool(outcome.error) for outcome in self._outcomes)
        head = f"{self._clock() - self._began:.0f} s, {failed} of {len(self._outcomes)} failed: "
        head += "; ".join(filter(None, steps))
        if self._live:
            with self._lock:
                self._draw([head, *self._rows(max(1, shutil.get_terminal_size().lines - 4))])
        elif self._clock() - self._written >= STATUS_INTERVAL_S:
            self._line(head)

    def _rows(self, most: int) -> list[str]:
        """Return a row for each device. If they do not fit, devices that are being changed come first."""
        shown = list(self._outcomes)
        if len(shown) > most:
            shown.sort(key=lambda each: (each.doing in ("", "looking"), not each.error))
        rows = [f"{padded(str(each.device), 24)} {_state(each)}" for each in shown]
        return rows if len(rows) <= most else [*rows[: most - 1], f"and {len(rows) - most + 1} more"]

    def _draw(self, rows: list[str]) -> None:
        width = shutil.get_terminal_size().columns - 1
        erase = f"\x1b[{self._drawn}F\x1b[J" if self._drawn else ""
        self._write(erase + "".join(f"{clipped(printable(row), width)}\n" for row in rows))
        self._drawn = len(rows)

    def _line(self, text: str) -> None:
        if not self._live:
            with self._lock:
                self._write(f"{text}\n")
                self._written = self._clock()

    def _write(self, text: str) -> None:
        if not self._ended.is_set():
            with contextlib.suppress(OSError):  # A closed pipe must not abort the run.
                self._stream.write(text)
                self._stream.flush()


def _state(outcome: Outcome) -> str:
    if outcome.error:
        return f"FAILED: {outcome.error}"
    return outcome.doing or "".join(outcome.changes[-1:])
