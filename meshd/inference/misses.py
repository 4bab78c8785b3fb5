"""Defines the result of a prefix cache lookup, and the reasons for a cache miss."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple


class EvictionCause(StrEnum):
    """The reason why a cached KV state was evicted."""

    SESSION = "session"
    COPY = "copy"
    LIMIT = "limit"  # The cache reached its size limit, or the budget shrank.
    AGE = "age"


NO_CHECKPOINT: Final = "no_checkpoint"
"""This miss reason means that the KV state is still cached, but cannot roll back to where the new prompt diverges."""

NO_MEMORY: Final = "no_memory"
"""This miss reason means that the KV state is still cached, but running sessions leave no memory to use it."""


class Reuse(NamedTuple):
    """The result of a prefix cache lookup.

    ``have`` is the number of reused positions. ``lost`` explains a miss, and is an `EvictionCause`, `NO_CHECKPOINT`,
    `NO_MEMORY` or empty.
    """

    have: int
    lost: str = ""
