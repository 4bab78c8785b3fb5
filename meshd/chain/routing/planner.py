"""The route planner interface, used by the code that runs requests."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from meshd.chain.routing.cost import Pace, RequestShape
from meshd.directory import Directory
from meshd.vocabulary import LayerRange, NodeId, Route


@dataclass(frozen=True, slots=True)
class PlannedRoute:
    """A route and why it was chosen (``routing`` in a response). Its outcome is recorded under the model's ``digest``."""

    hops: Route
    mode: str
    signature: str
    digest: str = ""


class Planner(Protocol):
    """Chooses routes from the member directory, and learns from their outcomes.

    A planner does no I/O; time and randomness are passed in.
    """

    @property
    def running(self) -> Mapping[NodeId, int]:
        """The number of this entry node's running requests on each node. Idle nodes are omitted."""
        ...

    def choose(
        self,
        directory: Directory,
        digest: str,
        num_layers: int,
        *,
        pinned: tuple[NodeId, ...] = (),
        work: RequestShape | None = None,
        now: float,
    ) -> PlannedRoute:
        """Return a route for a new request.

        If the request's sizes are given in ``work``, the route may divide the layers among several replicas. Raises
        StageUnavailable or BadRoute.
        """
        ...

    def replace(
        self,
        directory: Directory,
        digest: str,
        layers: LayerRange,
        *,
        avoid: Collection[NodeId],
        arith: str,
        now: float,
        spares: bool = False,
    ) -> Route | None:
        """Return replacement stages that cover exactly ``layers`` without using the nodes in ``avoid``, or None.

        Penalised nodes rank last, and nodes with the same numerics (``arith``) rank first. If ``spares`` is True,
        layers that no replica has in memory may be run from disk.
        """
        ...

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None:
        """Penalise the link from ``reporter`` to ``node`` for 30 s.

        If two different nodes report ``node``, all routes through it are penalised.
        """
        ...

    def clear_penalties(self, node: NodeId) -> None:
        """Remove the penalties of a node that has returned from a brief network outage."""
        ...

    def begin(self, route: PlannedRoute, now: float) -> None:
        """Record that a request has started on ``route``, so that later route choices account for its load."""
        ...

    def finish(
        self,
        route: PlannedRoute,
        ran: Route,
        *,
        tokens: int,
        seconds: float,
        failed: bool,
        now: float,
        ttft_s: float = 0.0,
        paces: Mapping[NodeId, Pace] | None = None,
    ) -> None:
        """Record a request's outcome.

        ``ran`` is the route that produced the tokens, ``ttft_s`` the time to first token, and ``paces`` the nodes'
        measured times per layer.
        """
        ...

    def table(self, directory: Directory, names: Mapping[str, str], *, now: float) -> dict[str, Any]:
        """Return the response body of ``/v1/routing``. ``names`` maps model digests to model names."""
        ...

    def dump(self, now: float) -> dict[str, Any]:
        """Return the route statistics as plain data for the state folder."""
        ...

    def load(self, data: object, now: float) -> None:
        """Load the route statistics that an earlier run saved, which may be damaged."""
        ...
