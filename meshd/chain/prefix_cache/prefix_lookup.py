"""Collects how much of a prompt each hop of a request's first route has cached.

All hops are queried in parallel, and prefill starts after the prefix that they all have. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from meshd.chain.recovery import Swap
from meshd.chain.transcript import BLOCK_TOKENS
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

# A prefix cache lookup has a timeout of at least this long. Replies after the timeout count as cache misses.
MIN_LOOKUP_TIMEOUT_S: Final = 0.25
# The timeout of a prefix cache lookup is capped at this value, which exceeds the duration of any prefill chunk.
MAX_LOOKUP_TIMEOUT_S: Final = 15.0
# Within those limits, the timeout is this fraction of the expected prefill time, which gives a busy engine time to
# reply.
_LOOKUP_WAIT_FRACTION: Final = 0.5

HopAddress = tuple[NodeId, LayerRange]


class PrefixLookup:
    """Collects the replies of a route's stages to a prefix cache lookup.

    ``until`` is the deadline in monotonic seconds, and ``prompt_s`` is the expected prefill time.
    """

    def __init__(self, route: Route, now: float, prompt_s: float) -> None:
        self.wait_s = min(MAX_LOOKUP_TIMEOUT_S, max(MIN_LOOKUP_TIMEOUT_S, _LOOKUP_WAIT_FRACTION * prompt_s))
        self.until = now + self.wait_s
        self.inexact: list[Swap] = []  # These hops reused state that was computed with different numerics.
        self._kept: dict[HopAddress, int | None] = dict.fromkeys(((hop.node_id, hop.layers) for hop in route), None)

    def reroute(self, route: Route, lost: Collection[NodeId], now: float) -> list[Hop]:
        """Switch the lookup to ``route``, and return the hops that have not been asked yet."""
        asked = {place: kept for place, kept in self._kept.items() if place[0] not in lost}
        self._kept = {(hop.node_id, hop.layers): asked.get((hop.node_id, hop.layers)) for hop in route}
        self.prolong(now)
        return [hop for hop in route if (hop.node_id, hop.layers) not in asked]

    def prolong(self, now: float) -> None:
        """Restart the timeout for the replies."""
        self.until = now + self.wait_s

    def leave_out(self, node: NodeId) -> bool:
        """Stop waiting for the reply of ``node``, and return whether all other nodes have replied.

        The skipped stage will later request any inputs that it lacks, as it does after a failover.
        """
        self._kept = {place: kept for place, kept in self._kept.items() if place[0] != node}
        return None not in self._kept.values()

    def heard(self, place: HopAddress, kept_tokens: int) -> bool:
        """Record a hop's reply, and return whether all hops have now replied. Unsolicited replies are ignored."""
        if place not in self._kept:
            return False
        self._kept[place] = kept_tokens
        return None not in self._kept.values()

    @property
    def unanswered(self) -> frozenset[NodeId]:
        """The nodes of the hops that have yet to answer."""
        return frozenset(node for (node, _), kept in self._kept.items() if kept is None)

    @property
    def cached_tokens(self) -> int:
        """The length of the prompt's prefix, in tokens, that every queried hop has cached."""
        return min(kept or 0 for kept in self._kept.values())

    def start(self, most_ahead: int) -> int:
        """Return the token position at which prefill should start.

        This is normally the prefix length that all stages have cached. After an interrupted prefill, however, each
        stage is ahead of the next, by up to ``most_ahead`` tokens in total, and sliding-window and recurrent state
        cannot be rewound that far. Prefill then resumes at the first stage's position, and each later stage catches up
        from the previous stage's saved outputs.
        """
        kept = [tokens or 0 for tokens in self._kept.values()]
        was_cut_short = kept == sorted(kept, reverse=True) and kept[-1] > 0 and kept[0] - kept[-1] <= most_ahead
        return max(kept[-1], kept[0] - kept[0] % BLOCK_TOKENS) if was_cut_short else self.cached_tokens

    def misses(self, start: int) -> dict[LayerRange, int]:
        """Return how many of the tokens before ``start`` each stage has reported to lack."""
        return {layers: max(0, start - kept) for (_, layers), kept in self._kept.items() if kept is not None}

    @property
    def places(self) -> Iterable[HopAddress]:
        """The node and layer range of each stage that was queried."""
        return self._kept
