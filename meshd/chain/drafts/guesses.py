"""The interface of a source of draft tokens for speculative decoding.

A source reports its proposed tokens, their acceptance rate and their latency. `pipeline.py` decides what is sent. The
sources are listed in `hosting/replica/draft_sources.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from meshd.chain.request import GenerationRequest
from meshd.vocabulary import NodeId, Route


class Drafts(Protocol):
    """One source's draft tokens for one request.

    In its methods, ``ids`` are the committed tokens and ``ahead`` are the draft tokens already in flight.
    """

    @property
    def source(self) -> str:
        """The name under which clients see this source: "model" (draft model), "head" (MTP) or "text" (prompt lookup)."""
        ...

    @property
    def guess_s(self) -> float:
        """The seconds needed per draft token, or 0 if drafts are available immediately."""
        ...

    @property
    def node(self) -> NodeId | None:
        """The node that runs the draft model, or None for other sources."""
        ...

    def chance(self, ids: Sequence[int], ahead: Sequence[int]) -> float:
        """Return the expected acceptance rate of the next draft tokens, or 0 if there are none."""
        ...

    def propose(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, ...]:
        """Return up to ``most`` draft tokens.

        If the tokens must be computed first, the result is empty, and the source calls its `Wake` callback once they
        are ready.
        """
        ...

    def close(self) -> None:
        """Release the source's resources when the request ends."""
        ...


Wake = Callable[[], None]
DraftSource = Callable[[GenerationRequest, Wake, Route], Drafts | None]
"""A function that starts drafting for a request on a route, or returns None if the source is unavailable."""
