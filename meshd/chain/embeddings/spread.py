"""Distributes one request's inputs over the replicas of an embedding model.

The inputs are split into small batches, and each replica gets the next one when it has capacity. Replicas are
stateless, so a failed batch is simply retried on another. An idle replica also duplicates a batch that is overdue
elsewhere, and the first result wins (a *hedged request*, Dean and Barroso, 2013). This module is pure, and times are
monotonic seconds.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from meshd.inference.pooling import MAX_BATCH_INPUTS
from meshd.vocabulary import NodeId

# A batch holds at most this many tokens, unless a single input is longer.
BATCH_TOKENS: Final = 1024
# A request keeps this many batches in flight per replica, so that the next is ready when one finishes.
BATCHES_PER_REPLICA: Final = 2
# A slow batch runs for at least this long before it is also sent to a second replica.
MIN_HEDGE_DELAY_S: Final = 0.5
FAILURE_BACKOFF_S: Final = 0.5  # A replica gets no work for this long after a failed call.
# A batch is overdue after this multiple of the fastest replica's expected time, including queueing.
_HEDGE_FACTOR: Final = 3.0
# A request is split into about this many batches or more where possible, so that small requests also use several
# replicas.
_MIN_BATCHES: Final = 8
_MIN_BATCH_TOKENS: Final = 64


@dataclass(frozen=True, slots=True)
class PoolReplica:
    """A replica that can take batches. ``queued_tokens`` counts this node's outstanding tokens there, over all requests."""

    node: NodeId
    token_s: float
    longest: int  # This is the longest input that the replica accepts, in tokens.
    queued_tokens: int = 0
    last_resort: bool = False


@dataclass(frozen=True, slots=True)
class InputBatch:
    """A batch that consists of the request's inputs with indices ``[start, end)``."""

    start: int
    end: int
    tokens: int
    longest: int


Call = tuple[InputBatch, NodeId]


def batches_of(lengths: Sequence[int]) -> list[InputBatch]:
    """Group consecutive inputs into batches, given the length of each input in tokens."""
    most = min(BATCH_TOKENS, max(_MIN_BATCH_TOKENS, sum(lengths) // _MIN_BATCHES))
    found, start, tokens = [], 0, 0
    for end, length in enumerate(lengths, 1):
        tokens += length
        if end == len(lengths) or tokens + lengths[end] > most or end - start == MAX_BATCH_INPUTS:
            found.append(InputBatch(start, end, tokens, max(lengths[start:end])))
            start, tokens = end, 0
    return found


class BatchScheduler:
    """Assigns the batches of one request to replicas.

    ``calls`` maps each running call to its due time. The caller must cancel calls that are removed from it.
    """

    def __init__(self, lengths: Sequence[int]) -> None:
        self._waiting = deque(batches_of(lengths))
        self.calls: dict[Call, float] = {}
        self._paused: dict[NodeId, float] = {}

    @property
    def done(self) -> bool:
        return not self._waiting and not self.calls

    def assign(self, replicas: Sequence[PoolReplica], now: float) -> list[Call]:
        """Assign batches to the replicas that have capacity, and return the (batch, node) pairs to start now."""
        held = Counter(node for _, node in self.calls)
        ready = [replica for replica in replicas if self._paused.get(replica.node, -math.inf) <= now]
        ready = [replica for replica in ready if not replica.last_resort] or ready
        ready.sort(key=lambda replica: (replica.queued_tokens + _MIN_BATCH_TOKENS) * replica.token_s)
        started = []
        for depth in range(BATCHES_PER_REPLICA):
            for replica in ready:
                if held[replica.node] == depth and (batch := self._next_for(replica, now, idle=not depth)):
                    usual_s = (replica.queued_tokens + batch.tokens) * min(each.token_s for each in ready)
                    self.calls[batch, replica.node] = now + max(MIN_HEDGE_DELAY_S, _HEDGE_FACTOR * usual_s)
                    held[replica.node] += 1
                    started.append((batch, replica.node))
        return started

    def answered(self, batch: InputBatch) -> None:
        """Record that a batch's results have arrived, and remove all outstanding calls for that batch."""
        self.calls = {call: due for call, due in self.calls.items() if call[0] != batch}

    def failed(self, call: Call, now: float) -> None:
        """Handle a failed call by briefly giving its replica no work.

        The batch is queued again unless another replica is already computing it.
        """
        batch, node = call
        self._paused[node] = now + FAILURE_BACKOFF_S
        if self.calls.pop(call, None) is not None and not any(other == batch for other, _ in self.calls):
            self._waiting.appendleft(batch)

    def _next_for(self, replica: PoolReplica, now: float, *, idle: bool) -> InputBatch | None:
        for batch in self._waiting:
            if batch.longest <= replica.longest:
                self._waiting.remove(batch)
                return batch
        if not idle:
            return None
        # If a batch is running on several replicas, the most recently started call determines when it is overdue.
        newest = {batch: due for (batch, _), due in self.calls.items()}
        # Allow more time before hedging if this replica is busy too.
        since = now - _HEDGE_FACTOR * replica.queued_tokens * replica.token_s
        return next((batch for batch, due in newest.items() if due <= since and batch.longest <= replica.longest), None)
