"""Estimates the speedup of one request from pipelining it across devices. Times may be in any consistent unit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

# Replicas of a whole model divide one request into at most this many pipeline stages.
MAX_STAGES: Final = 8
HOP_OVERHEAD_S: Final = 0.002  # Each daemon on a route adds this much overhead to a step.
# This is the typical acceptance rate on prose for a small draft model of the same family.
DEFAULT_ACCEPTANCE_RATE: Final = 0.7


@dataclass(frozen=True, slots=True)
class Speedup:
    """Speedup factors for decoding, at the draft acceptance rate `DEFAULT_ACCEPTANCE_RATE`, and for a long prefill."""

    tokens: float
    prompt: float


def token_s(stage_s: Sequence[float], links_s: float, acceptance_rate: float, guess_s: float = 0.0) -> float:
    """Return the expected time per token of a pipeline with speculative decoding.

    An accepted draft token takes the slowest stage's time, and any other token a full pass.
    """
    pass_s = sum(stage_s) + links_s
    return acceptance_rate * min(pass_s, max(*stage_s, guess_s)) + (1 - acceptance_rate) * pass_s


def speedup_from_extra_device(alone_s: Sequence[float], hop_s: float = 0.0) -> Speedup:
    """Estimate the speedup from adding one device to a group of replicas that each hold the whole model.

    The new device is assumed to match the fastest replica. ``alone_s`` holds each replica's time per token when it
    works alone.
    """
    now, then = (sorted(team)[:MAX_STAGES] for team in (alone_s, [*alone_s, min(alone_s)]))
    return Speedup(_best_token_s(now, hop_s) / _best_token_s(then, hop_s), _stage_s(now) / _stage_s(then))


def _stage_s(team: Sequence[float]) -> float:
    """Return the time per stage when the layers are divided so that all devices take equally long."""
    return 1 / sum(1 / each for each in team)


def _best_token_s(team: Sequence[float], hop_s: float) -> float:
    """Return the shortest time per token that these devices reach together, excluding any that would slow the rest."""
    counts = range(2, len(team) + 1)
    return min([team[0], *(token_s([_stage_s(team[:n])] * n, n * hop_s, DEFAULT_ACCEPTANCE_RATE) for n in counts)])
