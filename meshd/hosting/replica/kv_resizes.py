"""Logs and counts the resizes of a model's KV pools, each of which stalls its engine."""

from __future__ import annotations

from collections import Counter

from meshd.eventlog import EventLog
from meshd.inference.engine import Engine
from meshd.inference.served import ServedModel
from meshd.vocabulary import MB


class KvResizes:
    """Logs and counts the KV cache resizes that the engines in ``served`` report."""

    def __init__(self, served: ServedModel, log: EventLog) -> None:
        self.counters: Counter[str] = Counter(kv_resizes=0)
        self._served = served
        self._log = log
        self._seen: dict[Engine, float] = {}  # This maps each engine to the time of its last reported resize.

    def look(self) -> None:
        """Log and count the KV cache resizes that have happened since the last call."""
        self._seen = {engine: self._seen.get(engine, 0.0) for engine in self._served.engines}
        for engine, seen_at in self._seen.items():
            for resize in (each for each in engine.health().resizes if each.at > seen_at):
                self._seen[engine] = resize.at
                self.counters["kv_resizes"] += 1
                from_mb = round(resize.from_bytes / MB, 1)
                to_mb = round(resize.to_bytes / MB, 1)
                moved_mb = round(resize.moved_bytes / MB, 1)
                self._log.emit(
                    "kv_resized",
                    text=f"from {from_mb} to {to_mb} MB in {resize.seconds:.2f} s, moving {moved_mb} MB",
                    model=engine.info.spec.name,
                    from_mb=from_mb,
                    to_mb=to_mb,
                    moved_mb=moved_mb,
                    seconds=round(resize.seconds, 3),
                )
