"""Gumbel noise for sampling, computed as SplitMix64 of (seed, position, token id).

Unlike a random generator's stream, the noise depends only on these values. It therefore costs nothing for ids that
cannot be sampled, and does not depend on a library's version.
"""

from __future__ import annotations

import functools
import hashlib
from typing import Final

import numpy as np

from meshd.inference.worker.stage import Array

# These are the increment of SplitMix64, and the shift and multiplier of each of its mixing rounds.
_STEP: Final = 0x9E3779B97F4A7C15
_ROUNDS: Final = ((np.uint64(30), np.uint64(0xBF58476D1CE4E5B9)), (np.uint64(27), np.uint64(0x94D049BB133111EB)))
_BLOCK_IDS: Final = 1 << 14  # Token ids are hashed in blocks of this size, which fit in the CPU cache.


def key_of(seed: int, position: int) -> int:
    """Return the 64-bit key from which the sampling noise of every token id at ``position`` is derived."""
    return int.from_bytes(hashlib.blake2b(f"{seed}:{position}".encode(), digest_size=8).digest(), "little")


def gumbel(key: int, ids: Array) -> Array:
    """Return the Gumbel noise of each id, which increases monotonically with the id's hash."""
    mixed = _mix(_spread(ids) + np.uint64(key))
    mixed ^= mixed >> np.uint64(31)
    uniform = (mixed >> np.uint64(11)).astype(np.float64) * 2.0**-53
    return -np.log(-np.log(np.maximum(uniform, 2.0**-54)))


def reaching(key: int, size: int, least: int) -> Array:
    """Return a boolean mask of the token ids below ``size`` whose noise hash is at least ``least``.

    Only the upper 31 bits of ``least`` may be set.
    """
    reaches: Array = np.empty((-(-size // _BLOCK_IDS), _BLOCK_IDS), np.bool_)
    states = np.empty_like(_spread_block())
    scratch = np.empty_like(states)
    for number, block in enumerate(reaches):
        np.add(_spread_block(), np.uint64((key + number * _BLOCK_IDS * _STEP) % 2**64), out=states)
        np.greater_equal(_mix(states, scratch), np.uint64(least), out=block)
    return reaches.ravel()[:size]


def _spread(ids: Array) -> Array:
    return ids.astype(np.uint64) * np.uint64(_STEP)  # The multiplication wraps around, like all SplitMix64 arithmetic.


@functools.cache
def _spread_block() -> Array:
    return _spread(np.arange(_BLOCK_IDS))


def _mix(states: Array, scratch: Array | None = None) -> Array:
    """Apply SplitMix64 in place, without its last step, which leaves the upper 31 bits as they are."""
    for shift, factor in _ROUNDS:
        states ^= np.right_shift(states, shift, out=scratch)
        states *= factor
    return states
