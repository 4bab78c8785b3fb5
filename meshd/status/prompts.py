"""Formats prefill progress and prefix cache reuse as text, for the log and the CLI."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from meshd.status.documents import ReadingRow, ReadPrompt

_UNITS: Final = (("d", 86_400), ("h", 3600), ("min", 60))


class MissReason(StrEnum):
    """The reason why prefix cache reuse ended, as stored in `CacheMiss.reason`."""

    CHANGED = "changed"
    EVICTED = "evicted"
    NO_CHECKPOINT = "no_checkpoint"
    HOLDER_GONE = "holder_gone"
    OTHER_ROUTE = "other_route"


MISS_WORDS: Final[dict[str, str]] = {
    MissReason.CHANGED: "it differs from an earlier prompt",
    MissReason.EVICTED: "cache reuse ended, as the rest of the prompt was no longer cached and had to be processed again",
    MissReason.NO_CHECKPOINT: "cache reuse ended, as the model's state was not saved beyond that point",
    MissReason.HOLDER_GONE: "cache reuse ended, as the device that cached the rest has left or reloaded",
    MissReason.OTHER_ROUTE: "cache reuse ended, as the rest of the prompt is cached on other devices",
}


def describe_prefill_progress(row: ReadingRow) -> str:
    """Describe a prefill's progress: ``4096 of 9322 tokens (43%), 1024 reused, about 3 min left``."""
    words = f"{row.read} of {row.tokens} tokens ({100 * row.read // max(row.tokens, 1)}%)"
    if row.cached:
        words += f", {row.cached} reused"
    if row.eta_s is None:
        return f"{words}, waiting"
    return f"{words}, about {format_duration(max(row.eta_s, 1.0))} left"


def describe_finished_prefill(row: ReadPrompt) -> str:
    """Describe a finished prefill, such as ``9322 tokens in 41 s, 8100 reused``, and explain any cache miss."""
    took = f"{row.seconds:.1f} s" if row.seconds < 10 else format_duration(row.seconds)
    words = f"{row.prompt_tokens} tokens in {took}, {row.cached_tokens or 'none'} reused"
    if miss := row.cache_miss:
        why = MISS_WORDS.get(miss.reason, f"cache reuse ended ({miss.reason})")
        words += f"; at token {miss.at} {why}"
    return words


def format_duration(seconds: float) -> str:
    """Format a duration in days, hours, minutes or seconds, using the largest unit that gives a value of at least 2."""
    return next((f"{seconds / size:.0f} {unit}" for unit, size in _UNITS if seconds >= 2 * size), f"{seconds:.0f} s")
