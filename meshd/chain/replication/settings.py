"""The settings of KV cache replication."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CopySettings:
    """The limits and intervals of KV cache replication. Defaults are those of ``meshd start``."""

    mbit: float | None = None  # This caps outgoing replication in Mbit/s. None uses all spare bandwidth.
    keep_s: float = 3600.0  # A finished session's state stays reusable for this long. 0 disables reuse.
    lag_ms: float = 100.0  # New KV cache entries are replicated once computing them has taken this many milliseconds.
    # New KV cache entries are also replicated once this many tokens have accumulated. The threshold grows with the
    # batch size.
    lag_rows: int = 16
    lag_s: float = 2.0  # KV cache entries that reach neither threshold are replicated at this interval.
