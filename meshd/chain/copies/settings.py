"""The settings of KV cache replication."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CopySettings:
    """The limits and intervals of KV cache replication. Defaults are those of ``meshd start``."""

    mbit: float | None = None  # the most that this node sends; None: what the links have left
    keep_s: float = 3600.0  # how long the state of an ended session serves later prompts; 0: never
    lag_ms: float = 100.0  # new positions are copied once computing them took this long
    lag_rows: int = 16  # or once there are this many; sessions that share steps wait longer
    lag_s: float = 2.0  # everything is copied this often
