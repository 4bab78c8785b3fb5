"""The settings of KV cache replication."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CopySettings:
    """The limits and intervals of KV cache replication. Defaults are those of ``meshd start``."""

    mbit: float | None = None  # This caps outgoing replication in Mbit/s. None uses all spare bandwidth.
    keep_s: float = 3600.0  # A finished session's state stays reusable for this long. 0 disables reuse.
    lag_ms: float = 100.0  # New positions are replicated once they represent this much compute time.
    lag_rows: int = 16  # New positions are also replicated once there are this many. Batched sessions wait longer.
    lag_s: float = 2.0  # Any remaining positions are replicated at this interval.
