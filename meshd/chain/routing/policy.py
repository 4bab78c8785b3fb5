"""The explore/exploit policy, which picks the next request's route in cold, scout or exploit mode.

`route_distribution` computes the candidates' probabilities, which ``/v1/routing`` also shows,
and `RouteDistribution.pick` samples one:

* ``cold``: if no route is measured, take the best prior.
* ``scout``: with probability ``explore_share``, take the least measured of the routes without a current measurement.
  The prior breaks ties.
* ``exploit``: otherwise weight by ``speed ** alpha``, over current measurements or, without any, over stale ones.

A route is first excluded if an equally fast one is less loaded (`_least_running`). Short responses yield no
measurement, and a route that is never measured must not get every request. Equal idle routes take turns.

A candidate's speed is lowered by its outstanding requests, and a busy route is excluded while another would be
faster, because sampling by speed alone leaves two equal replicas idle a third of the time. If every measured route is
busy, an idle unmeasured one with as good a prior is explored immediately.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from meshd.chain.routing.cost import load_factor
from meshd.chain.routing.stats import ArmView
from meshd.vocabulary import Route

# A route with at least this fraction of another's speed counts as equally fast, because measurements are noisy.
EQUAL_SPEED_RATIO: Final = 0.8
# This looser ratio applies if either route is unmeasured, since advertised speeds are rougher.
EQUAL_ADVERTISED_RATIO: Final = 0.5


@dataclass(frozen=True, slots=True)
class Candidate:
    """A candidate route with its advertised speed (``prior_tps``), its measurements (``arm``) and its load.

    ``outstanding`` counts the requests on its busiest hop, ``running`` those on all hops, and ``begun`` those started
    on it so far.
    """

    hops: Route
    prior_tps: float
    arm: ArmView
    outstanding: int = 0
    running: int = 0
    begun: int = 0

    @property
    def prior(self) -> float:
        """The route's estimated speed in tokens per second, adjusted for load."""
        return self.prior_tps / load_factor(self.outstanding)

    @property
    def speed(self) -> float:
        """The measured speed, adjusted for failures and load."""
        return (self.arm.tps or 0.0) * self.arm.success / load_factor(self.outstanding)


@dataclass(frozen=True, slots=True)
class RouteDistribution:
    """The probability distribution from which the next request's route is sampled.

    Candidate ``scouted`` is taken with probability ``explore``. Otherwise one is sampled by ``weights``, which sum to 1
    unless ``explore`` is 1.
    """

    mode: str
    scouted: int | None
    explore: float
    weights: tuple[float, ...]

    def shares(self) -> list[float]:
        """Return the probability of choosing each candidate route. The values sum to 1."""
        shares = [(1.0 - self.explore) * weight for weight in self.weights]
        if self.scouted is not None:
            shares[self.scouted] += self.explore
        return shares

    def pick(self, rng: Random) -> tuple[int, str]:
        """Sample a candidate, and return its index and the selection mode."""
        if self.scouted is not None and rng.random() < self.explore:
            return self.scouted, "scout"
        return rng.choices(range(len(self.weights)), self.weights)[0], self.mode


class RoundRobin:
    """Smooth weighted round-robin, which matches the target weights after only a few requests."""

    def __init__(self) -> None:
        self._owed: dict[Route, float] = {}

    def pick(self, routes: Sequence[Route], weights: Sequence[float]) -> int:
        """Return the index of the route that has been picked least relative to its weight. ``weights`` must sum to 1."""
        self._owed = {route: self._owed.get(route, 0.0) + weight for route, weight in zip(routes, weights, strict=True)}
        index = max((i for i, weight in enumerate(weights) if weight), key=lambda i: self._owed[routes[i]])
        self._owed[routes[index]] -= 1.0
        return index


def route_distribution(candidates: Sequence[Candidate], *, explore_share: float, alpha: float) -> RouteDistribution:
    """Return the probabilities with which the next unpinned request's route is chosen. ``candidates`` is not empty."""
    everyone = _least_running(candidates)
    measured = [i for i in everyone if candidates[i].arm.tps is not None]
    if all(candidate.arm.tps is None for candidate in candidates):
        promised = max(candidates[i].prior for i in everyone)
        equal = [i for i in everyone if candidates[i].prior >= EQUAL_SPEED_RATIO * promised]
        best = min(equal, key=lambda i: (candidates[i].begun, -candidates[i].prior))
        return RouteDistribution("cold", None, 0.0, tuple(float(i == best) for i in range(len(candidates))))
    proven = [i for i in everyone if candidates[i].arm.status == "proven"]
    unproven = [i for i in everyone if candidates[i].arm.status != "proven"]
    scouted = _least_measured(candidates, unproven) if unproven else None
    explore = explore_share if scouted is not None else 0.0
    usable = proven or measured
    if not usable:  # Every measured route is busier than an unmeasured one.
        return RouteDistribution("scout", scouted, 1.0, (0.0,) * len(candidates))
    if all(candidates[i].outstanding for i in usable):
        promised = max(candidates[i].prior for i in usable)
        idle = [i for i in unproven if candidates[i].outstanding == 0 and candidates[i].prior >= promised]
        if idle:
            scouted, explore = _least_measured(candidates, idle), 1.0
    return RouteDistribution("exploit", scouted, explore, _by_speed(candidates, usable, alpha))


def _least_running(candidates: Sequence[Candidate]) -> list[int]:
    """Return the indices of the candidates for which no other route is as fast and less loaded."""

    def gives_way(one: Candidate) -> bool:
        return any(
            (other.outstanding, other.running) < (one.outstanding, one.running) and _is_equal(other, one)
            for other in candidates
        )

    return [i for i, one in enumerate(candidates) if not gives_way(one)]


def _is_equal(one: Candidate, other: Candidate) -> bool:
    """Return whether route ``one`` is roughly as fast as ``other``, or faster.

    Measured speeds are compared if both routes have them, and advertised speeds otherwise.
    """
    if one.arm.tps is None or other.arm.tps is None:
        return one.prior_tps >= EQUAL_ADVERTISED_RATIO * other.prior_tps
    return one.arm.tps * one.arm.success >= EQUAL_SPEED_RATIO * other.arm.tps * other.arm.success


def _least_measured(candidates: Sequence[Candidate], among: Sequence[int]) -> int:
    return min(among, key=lambda i: (candidates[i].arm.mass, candidates[i].begun, -candidates[i].prior))


def _by_speed(candidates: Sequence[Candidate], usable: Sequence[int], alpha: float) -> tuple[float, ...]:
    fastest = max(candidates[i].speed for i in usable)
    worth = [i for i in usable if candidates[i].outstanding == 0 or candidates[i].speed >= fastest]
    # Normalise by the fastest speed first, so that no exponent can cause an overflow.
    weights = {i: (candidates[i].speed / fastest) ** alpha for i in worth} if fastest > 0.0 else {}
    total = sum(weights.values())
    return tuple(weights.get(i, 0.0) / total if total > 0.0 else 1.0 / len(candidates) for i in range(len(candidates)))
