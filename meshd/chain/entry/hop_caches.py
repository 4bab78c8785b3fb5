"""Queries the prefix caches of a request's hops, and sends them the tokens that index the new KV state.

This module is pure, and times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from meshd.chain.effects import Send
from meshd.chain.messages import Opened, Transcribe
from meshd.chain.prefix_cache import thresholds
from meshd.chain.prefix_cache.prefix_lookup import HopAddress, PrefixLookup
from meshd.chain.recovery import Replicas, Swap
from meshd.chain.request import GenerationRequest, HopReport
from meshd.chain.steps import Attempt, StepBuilder
from meshd.inference.images import cut_before
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

# The generated token ids are sent to the stages at this interval. A resumed request has to recompute the tokens that
# were generated after the last update.
TRANSCRIPT_INTERVAL_S: Final = 0.25
# A slow response waits for this many tokens, because each update wakes every stage. A CPU recomputes so few tokens in
# about the time of one.
_MIN_TRANSCRIPT_TOKENS: Final = 4


class HopCaches:
    """Looks up a prompt in the prefix caches of a route's stages.

    It also sends the stages the request's token ids (the transcript), which they use as the cache key for its KV state.
    """

    def __init__(self, steps: StepBuilder, replicas: Replicas, request: GenerationRequest, now: float) -> None:
        self.lookup: PrefixLookup | None = None  # This is set while the hops' caches are being queried.
        self.cached = 0  # This many tokens were cached on every hop of the first route.
        self.lost = ""  # This is the reason that a hop gave for a cache miss (see `Opened`).
        self._steps = steps
        self._replicas = replicas
        self._may_reuse = request.sticky and not steps.scoring
        self._warm: frozenset[HopAddress] = frozenset()  # These hops started with ``cached`` tokens in their caches.
        # The prefill began at this position, and each stage had yet to compute so many tokens before it.
        self._start, self._misses = 0, dict[LayerRange, int]()
        self._has_failed_over = False
        self._transcribed: dict[NodeId, int] = {}  # This counts the token ids sent to each node.
        # A request for prompt logprobs is prefilled in chunks of a different size, which may change floating-point
        # rounding. Its KV state must not be reused, so the stages are never sent the token ids that they need to cache
        # it.
        self._transcribe_at = math.inf if request.score_prompt else now + TRANSCRIPT_INTERVAL_S
        self._transcribe_at_tokens = 0

    # --- the lookup ---------------------------------------------------------------------------------------------------

    def begin_lookup(self, route: Route, row_s: float, now: float) -> bool:
        """Start a prefix cache lookup on ``route``, or return False if a lookup is not worthwhile.

        ``row_s`` is the route's prefill time per token. A short chat consists mostly of the chat template's prefix, but
        only a single-node route can reuse less than one cache block.
        """
        steps = self._steps
        prompt_s = row_s * len(steps.ids)
        is_long = len(steps.ids) >= thresholds.ASK_TOKENS or bool(steps.answers)
        is_slow_chat = steps.chat and prompt_s >= thresholds.ASK_S
        if self._may_reuse and (is_long or (is_slow_chat and len(route) == 1)):
            self.lookup = PrefixLookup(route, now, prompt_s)
        return self.lookup is not None

    def ask(self, hops: Iterable[Hop], attempt: int) -> list[Send]:
        """Return the messages that ask each of ``hops`` how much of the prompt it has cached."""
        sends = []
        for hop in hops:
            with_answer = self._replicas.copies(hop.node_id)
            sends.append(Send(hop.node_id, self._steps.open(attempt, hop, with_answer=with_answer)))
            self._transcribed[hop.node_id] = len(self._steps.ids) if with_answer else self._steps.prompt_len
        return sends

    def fetches(self, place: HopAddress, now: float) -> bool:
        """Extend the cache lookup's deadline because the stage at ``place`` is still fetching KV state.

        Returns False if that stage is not part of a running lookup.
        """
        if self.lookup is None or place not in self.lookup.places:
            return False
        self.lookup.prolong(now)
        return True

    def opened(self, opened: Opened, source: NodeId) -> PrefixLookup | None:
        """Record a stage's reply to the prefix cache lookup, and return the lookup once all stages have replied."""
        if (lookup := self.lookup) is None:
            return None
        if opened.foreign is not None:
            lookup.inexact.append(Swap(opened.layers, opened.foreign, source, "reset", exact=False))
        self.lost = self.lost or opened.lost
        kept_tokens = min(opened.have, len(self._steps.ids) - 1)
        return lookup if lookup.heard((source, opened.layers), kept_tokens) else None

    def reuse(self, lookup: PrefixLookup, most_ahead: int) -> tuple[int, int]:
        """Apply the result of a cache lookup.

        Returns the token position at which prefill starts, and the number of tokens before it that at least one stage
        still has to compute.
        """
        steps = self._steps
        everywhere = cut_before(steps.spans, lookup.cached_tokens)
        start = everywhere if steps.begun else cut_before(steps.spans, lookup.start(most_ahead))
        self.cached = min(everywhere, steps.prompt_len)
        self._warm = frozenset(lookup.places)
        self._start, self._misses = start, lookup.misses(start)
        return start, start - everywhere

    def misses(self, layers: LayerRange, attempt: Attempt) -> int:
        """Return how many tokens ``attempt`` has to fill in at ``layers`` only because the prefix cache lacked them."""
        is_first_chunk = attempt.first_position == self._start
        return max((n for part, n in self._misses.items() if is_first_chunk and part.overlaps(layers)), default=0)

    def has_chat_on(self, hop: Hop) -> bool:
        """Return whether ``hop`` had this chat's earlier turns cached, and they are worth waiting for.

        A full node has no memory to export them, so another replica might recompute the whole chat. A first turn shares
        only prefixes that other replicas tend to have too.
        """
        is_later_turn = bool(self._steps.answers) and not self._steps.begun
        return is_later_turn and self.cached >= thresholds.WAIT_TOKENS and (hop.node_id, hop.layers) in self._warm

    def attempt_begins(self) -> None:
        """End the cache lookup, because an attempt is starting.

        If no lookup was running, the attempt is treated as a failover, and the token ids will be sent again because any
        stage may have lost them.
        """
        self._has_failed_over = self.lookup is None
        if self._has_failed_over:
            self._transcribed.clear()
        self.lookup = None

    def with_cached(self, hops: Iterable[HopReport]) -> tuple[HopReport, ...]:
        """Return the reports of ``hops`` with the tokens that each took from its cache."""
        return tuple(
            replace(hop, cached_tokens=self.cached) if (hop.node_id, hop.layers) in self._warm else hop for hop in hops
        )

    # --- transcripts --------------------------------------------------------------------------------------------------

    def introduce(self, new: Iterable[NodeId], attempt: int) -> list[Send]:
        """Return the messages that send the request's token ids to the nodes that are ``new`` on its route.

        The nodes use the ids to find the prompt's KV state from an earlier session, and to index it for later sessions.
        The ids are sent only if part of the prompt was cached, the prompt has cache breakpoints, or a failover followed
        the cache lookup.
        """
        if not (self.cached or self._steps.marks or (self._warm and self._has_failed_over)):
            return []
        return [
            Send(node, Transcribe(self._steps.session, attempt, self._steps.transcript(0)))
            for node in sorted(new)
            if self._replicas.copies(node) and self._replicas.follows_turns(node)
        ]

    def is_transcript_due(self, current: Attempt, now: float) -> bool:
        has_tokens = len(self._steps.ids) >= self._transcribe_at_tokens
        return has_tokens and now >= self._transcribe_at and _is_settled(current)

    def transcribe(self, nodes: Iterable[NodeId], attempt: int, now: float) -> list[Send]:
        """Return the messages that send newly generated token ids to those of ``nodes`` that replicate their KV state."""
        self._transcribe_at = now + TRANSCRIPT_INTERVAL_S
        self._transcribe_at_tokens = len(self._steps.ids) + _MIN_TRANSCRIPT_TOKENS
        keeping = filter(self._replicas.copies, nodes)
        if self._steps.answers:
            keeping = filter(self._replicas.follows_turns, keeping)
        return self._send_transcripts(keeping, attempt)

    def finish_chat(self, current: Attempt) -> list[Send]:
        """Send a chat's last tokens to its hops, so that they can cache the response."""
        if not (self._steps.chat and self._steps.begun and _is_settled(current)):
            return []
        return self._send_transcripts(filter(self._replicas.follows_turns, current.nodes), current.number)

    def _send_transcripts(self, nodes: Iterable[NodeId], attempt: int) -> list[Send]:
        sends = []
        for node in sorted(nodes):
            tokens = self._steps.transcript(self._transcribed.get(node, 0))
            sends.append(Send(node, Transcribe(self._steps.session, attempt, tokens)))
            self._transcribed[node] = tokens.end
        return sends


def _is_settled(attempt: Attempt) -> bool:
    """Return whether the attempt is still running and all of its stages helped to compute the last token."""
    return not (attempt.swaps or attempt.dead)
