"""Generation requests and their events, which form the interface between `api` and `chain`.

This interface deals only in token ids; the API handles text, chat templates and stop strings. A request's event stream
consists of `Started`, any number of `Tokens`, and then either one `Finished` or an exception from `meshd.errors`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Protocol

from msgspec import Struct

from meshd.inference.breakpoints import Marks
from meshd.inference.engine import Choice, Constraint, Sampling
from meshd.inference.images import PromptImages
from meshd.inference.schedule import Answers
from meshd.signals import Signal
from meshd.vocabulary import LayerRange, ModelSpec, NodeId, Route, SessionId


@dataclass(frozen=True, slots=True)
class GenerationRequest:
    """A request to generate tokens.

    ``forced`` holds the tokens that a resuming client already has. They count as generated and towards ``max_tokens``,
    but are not sent again. ``pinned`` lists the route's nodes in order. A request with ``deadline_s`` has no other time
    limit. Otherwise it times out after ``stall_s`` without prefill or decode progress. Any of ``eos_ids`` ends the
    response.
    """

    prompt: tuple[int, ...]
    max_tokens: int
    sampling: Sampling = field(default_factory=Sampling)
    eos_ids: frozenset[int] = frozenset()
    forced: tuple[int, ...] = ()
    pinned: tuple[NodeId, ...] = ()
    sticky: bool = True  # If False, each token runs as a new session on a newly chosen route.
    deadline_s: float | None = None
    stall_s: float = 60.0
    tenant: str = ""
    drafts: bool = True  # This enables speculative decoding, which affects speed but never the output.
    constraint: Constraint | None = None
    score_prompt: bool = False  # This requests the logprobs of the prompt's tokens (`Tokens.prompt`).
    rank: int = 0  # The entry node sets this queue priority (`request_limit.py`).
    # These ranges locate earlier responses in the prompt (`TurnMarks.answers`). None means that this is not a chat, so
    # the response is not cached.
    answers: Answers | None = None
    pictures: PromptImages = field(default_factory=PromptImages)
    marks: Marks = ()
    # For a coding agent started by ``meshd launch``, this is the token count of its system prompt, whose KV state is
    # cached on disk.
    instructions: int = 0
    # This context length was announced when the request arrived, and applies to all of it. 0 means the present one.
    context: int = 0

    @property
    def guided(self) -> bool:
        """Whether the request uses constrained sampling or prompt logprobs, which its last stage must support."""
        return self.constraint is not None or self.score_prompt

    @property
    def over(self) -> bool:
        """Whether a resumed request has nothing left to generate, given the tokens that its client already has."""
        return len(self.forced) >= self.max_tokens or (bool(self.forced) and self.forced[-1] in self.eos_ids)


@dataclass(frozen=True, slots=True)
class HopReport:
    """One hop's mean times per token. ``wire_ms`` is all time other than compute."""

    node_id: NodeId
    layers: LayerRange
    compute_ms: float = 0.0
    wire_ms: float = 0.0
    cached_tokens: int = 0
    from_disk: bool = False


@dataclass(frozen=True, slots=True)
class Recovery:
    """The report of one stage's replacement during a request.

    ``exact`` is True if the replacement has the same numerics. ``reason`` is "reset", "silent", "slow", "drain", "full"
    or "memory". The last means that the layers moved from disk back to an in-memory replica.
    """

    layers: LayerRange
    from_node: NodeId
    to_node: NodeId
    reason: str
    stall_ms: float
    replayed_tokens: int
    exact: bool
    copied_tokens: int = 0
    from_disk: bool = False  # This is True if the replacement node runs the layers from disk.


@dataclass(frozen=True, slots=True)
class RouteUse:
    """How a request's route was chosen. ``mode`` is cold, scout, exploit, pinned or greedy-fallback."""

    mode: str
    signature: str


@dataclass(frozen=True, slots=True)
class Timings:
    """The latency and speed of a request.

    ``ttft_ms`` is measured from the request's arrival. ``tokens_per_s`` excludes the first token, unless that is the
    only token.
    """

    ttft_ms: float
    total_ms: float
    tokens_per_s: float
    drafted_tokens: int = 0
    accepted_tokens: int = 0
    draft_source: str = "none"  # This names the source that proposed the most draft tokens.


@dataclass(frozen=True, slots=True)
class Started:
    """The first event of an accepted request, with the route that it begins on (recoveries may change it)."""

    session: SessionId
    route: Route = ()
    routing: RouteUse | None = None

    def report(self, reason: str, cached_tokens: int = 0) -> Finished:
        """Return a substitute `Finished` event without timings, for a response that ended without one."""
        hops = tuple(
            HopReport(hop.node_id, hop.layers, cached_tokens=cached_tokens, from_disk=hop.from_disk)
            for hop in self.route
        )
        return Finished(reason, hops, self.routing or RouteUse("cold", ""), (), Timings(0.0, 0.0, 0.0), cached_tokens)


class Tokens(Struct, frozen=True, omit_defaults=True):
    """An event with newly generated tokens, in order.

    It includes any end-of-sequence token, which the API omits from the text.
    """

    choices: tuple[Choice, ...]
    prompt: tuple[Choice, ...] = ()  # With ``score_prompt``, this has the logprobs of all prompt tokens but the first.
    # The number of cached prompt tokens is sent with each event, because the final `Finished` event never arrives if
    # the entry node fails.
    cached_tokens: int = 0


@dataclass(frozen=True, slots=True)
class Finished:
    """A request's final event. ``reason`` is "stop" or "length", and ``cached_tokens`` is reported in the usage."""

    reason: str
    route: tuple[HopReport, ...]
    routing: RouteUse
    recoveries: tuple[Recovery, ...]
    timings: Timings
    cached_tokens: int = 0


Event = Started | Tokens | Finished


@dataclass(frozen=True, slots=True)
class Closed:
    """The event that tells a request's observers that it has ended; no other follows.

    ``outcome`` is finished, cancelled or an error code.
    """

    outcome: str


@dataclass(frozen=True, slots=True)
class Prefilled:
    """A prefill progress event. ``read`` counts the processed tokens, including the ``cached`` ones.

    It is first emitted without a ``route`` when the request is accepted, and then repeatedly until the first token.
    """

    session: SessionId
    read: int = 0
    cached: int = 0
    route: Route = ()
    lost: str = ""  # This is the reason that a stage gave for a cache miss (see `Reuse`).


Observation = Event | Prefilled | Closed
Observed = Signal[[Observation]]
"""A signal that emits a request's progress, and each event as the client consumes it."""


class Events(Protocol):
    """The event stream of one request."""

    def __aiter__(self) -> AsyncIterator[Event]: ...

    async def __anext__(self) -> Event: ...

    def stop(self) -> None:
        """End the response early, as for a stop string. `Finished` follows with reason ``stop``. This never blocks or fails."""
        ...


NextTurn = Callable[[], Awaitable[GenerationRequest | None]]
"""A function that builds the request to prefill a chat's next turn, or returns None if that is not worthwhile."""


class Chain(Protocol):
    """The interface that the API uses to generate tokens.

    Exiting the context manager that `generate` returns cancels the request on all nodes.
    """

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[Events]: ...

    def prewarm(self, next_turn: NextTurn) -> None:
        """Prefill a chat's next turn if the room is idle (`prewarm.py`). This never blocks or fails."""
        ...

    def context_length(self, spec: ModelSpec) -> int:
        """Return the maximum number of tokens in a prompt and its response together (`context.py`)."""
        ...
