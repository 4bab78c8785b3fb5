"""The wire messages between a session's entry node and its hops (pipeline stages).

A hop is addressed by (node, layers), because one node may serve two ranges of a session. ``attempt`` numbers the routes
that the entry node has tried, and ``seq`` its steps. Both only grow, so (attempt, seq) orders all of a hop's work.
Positions are absolute, and a step has one row for each token position in ``[start, start + n)``.

Message flow:

* `Step` travels from the entry node through all hops, each of which removes itself from the route.
* A hop that lacks earlier rows sends `Need` upstream and receives `Fill`, whose rows it computes but does not forward.
* The exit stage sends `Reply` to the entry node. A hop that cannot continue or reach the next hop sends it `Lost`.
* When progress stalls, the entry node sends `Ask` to every hop and receives `Progress`.
* Before a long prompt, the entry node sends `Open` to every hop and receives `Opened`.
* After a rejected draft, the entry node sends `Void` to every hop. A hop that cannot run a speculative step reports
  `Skipped`.
* Finally, the entry node sends `End` to every hop.

Durations are in milliseconds.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Annotated, Any, Final, get_args

from msgspec import Meta, Struct, field, structs

from meshd.chain.guide import Guide, split_history_untrusted
from meshd.chain.transcript import Transcript
from meshd.errors import BadFrame
from meshd.inference.breakpoints import Marks
from meshd.inference.engine import MAX_DRAFTS, Choice, DraftCount, DraftIds, Sampling
from meshd.inference.images import Spans
from meshd.inference.schedule import Answers
from meshd.links.codec import (
    Amount,
    Count,
    Finite,
    HexNodeId,
    HexSessionId,
    Packed,
    Payload,
    Position,
    TokenId,
    convert_untrusted,
    pack,
    unpack_untrusted,
)
from meshd.links.frame import clip
from meshd.links.interface import Message
from meshd.vocabulary import Hop, LayerRange, Route, SessionId

# A route has at most this many pipeline stages.
MAX_HOPS: Final = 32
# A stage reports at most this many nodes that hold its replicated KV cache.
MAX_STANDBYS: Final = 8
MAX_ROWS: Final = 4096  # One message carries at most this many token positions.
# One reply carries at most this many sampled or scored tokens.
MAX_CHOICES: Final = 64
MAX_DRAFTS_IN_FLIGHT: Final = 32  # A request has at most this many draft tokens in flight.
# The error description in a `Lost` message is truncated to this length.
MAX_DETAIL_CHARS: Final = 200
# This limits the encoded size of a `Plan`, which holds a step's route and request settings.
MAX_PLAN_BYTES: Final = 8 << 10
# This many decoded `Plan` objects (2 kB each) are cached, which is twice a node's default session limit.
PLAN_CACHE_SIZE: Final = 128

_Name = Annotated[str, Meta(max_length=128)]
_DraftTokens = Annotated[tuple[TokenId, ...], Meta(max_length=MAX_DRAFTS_IN_FLIGHT)]
_Rank = Annotated[int, Meta(ge=0, lt=1 << 62)]
_FlatHop = tuple[HexNodeId, int, int, Count]  # The items are the node, first layer, end layer and engine generation.
_FlatRoute = Annotated[list[Any], Meta(min_length=1, max_length=MAX_HOPS)]


class Plan(Struct, frozen=True, dict=True):
    """The fields shared by all steps of an attempt to one hop, such as the session and the route.

    ``route`` starts with the receiver, and ``origin`` is the sender's layer range, or None for the entry node. Every
    step carries its plan as one byte string. The sender caches the encoded form, and the receiver the decoded one.

    ``rank`` is the queue priority when a hop is full (`request_limit.py`), or 0 if an older release created or
    forwarded the plan. ``queues`` asks a hop that is out of memory to queue the step, because no other replica is
    available. ``answers`` locates earlier responses in the prompt (`inference/schedule.py`); older releases neither
    read nor forward it.
    """

    session: HexSessionId
    attempt: Count
    prompt_len: Position
    digest: _Name
    num_layers: int
    route: Route
    origin: LayerRange | None
    entry: HexNodeId
    sampling: Sampling
    rank: _Rank = 0
    queues: bool = False
    answers: Answers = ()
    spans: Spans = ()  # These are the token ranges of the prompt's images.
    # The prompt and the response have at most this many tokens. It is 0 after an older release.
    max_length: Count = 0

    @cached_property
    def onward(self) -> Plan:
        """The plan that the receiving hop forwards to the next, with itself removed from the route."""
        return structs.replace(self, route=self.route[1:], origin=self.route[0].layers)

    @cached_property
    def packed(self) -> bytes:
        """The encoded plan, without the fields that have their defaults."""
        fields = {
            name: value
            for name, value in structs.asdict(self).items()
            if value or name not in ("rank", "queues", "answers", "spans", "max_length")
        }
        # Send the penalty window as a separate field, because the first release of meshd accepts only nine sampling
        # parameters.
        *fields["sampling"], window = structs.astuple(self.sampling)
        if window:
            fields["penalty_window"] = window
        return pack({**fields, "route": [_flat(hop) for hop in self.route]})


@lru_cache(PLAN_CACHE_SIZE)
def plan_untrusted(raw: bytes) -> Plan:
    """Decode a `Plan`, and check that its route covers every layer after the sender's without a gap."""
    fields = unpack_untrusted(raw, dict[str, Any])
    route = [_hop_untrusted(hop) for hop in convert_untrusted(fields.get("route"), _FlatRoute)]
    if "penalty_window" in fields:
        fields["sampling"] = [*convert_untrusted(fields.get("sampling"), list[Any]), fields["penalty_window"]]
    plan = convert_untrusted({**fields, "route": route}, Plan)
    ends = [plan.origin.end if plan.origin else 0, *(hop.layers.end for hop in route)]
    if ends != [*(hop.layers.start for hop in route), plan.num_layers]:
        raise BadFrame("route: its layers do not follow each other to the end of the model")
    return plan


def _flat(hop: Hop) -> _FlatHop:
    return hop.node_id, hop.layers.start, hop.layers.end, hop.generation


def _hop_untrusted(value: object) -> Hop:
    node, start, end, generation = convert_untrusted(value, _FlatHop)
    return Hop(node, convert_untrusted((start, end), LayerRange), generation)


class Trace(Struct, frozen=True, array_like=True):
    """One hop's timing of a step. ``hold_ms`` runs from arrival to departure, and includes ``compute_ms``.

    ``filled`` counts replayed tokens. ``windows`` is True if the hop's results are batch-invariant, so that drafts may
    be sent. ``others`` counts the node's other sessions.
    """

    compute_ms: Finite
    hold_ms: Finite
    filled: Position
    windows: bool
    copied: Position = 0  # This many positions were restored from a replicated KV cache.
    # This lists the nodes that hold the stage's replicated KV cache. It is sent only when the list changes.
    standbys: Annotated[tuple[tuple[HexNodeId, LayerRange], ...], Meta(max_length=MAX_STANDBYS)] = ()
    others: Count = 0
    replicated: Position = 0  # The stage's standbys could restore this many positions of all its layers.


_Trail = Annotated[tuple[Trace, ...], Meta(max_length=MAX_HOPS)]


def _short(trail: _Trail) -> list[object]:
    """Return the traces for the wire, without their optional fields where those are empty."""
    return [fields if any(fields[4:]) else fields[:4] for fields in map(structs.astuple, trail)]


class _StepExtras(Struct):
    plan: Annotated[bytes, Meta(max_length=MAX_PLAN_BYTES)]
    history: Position


class Step(Payload, frozen=True):
    """The message that asks a hop to run ``n`` token positions (rows) through its layers.

    The exit stage samples the last ``emit`` positions. A step with ``n`` = 0 only prepares a route: each hop in turn
    builds its state up to ``start``, without disturbing the running session. ``trail`` holds the timings of the
    upstream hops. ``guess`` holds the unverified draft tokens, which end with the step's last row, and begin before
    ``start`` if earlier drafts are still in flight. ``recent`` holds the ids before `final`, as far back as a hop may
    hold drafts (`hop.HeldSteps`).
    """

    KIND = "chain.step"
    BODY = "rows"
    SPARSE = ("guess", "recent", "guide", "drafts", "draft_width", "idle_drafts", "replay_from")

    plan: Plan
    seq: Count
    start: Position
    n: Annotated[int, Meta(ge=0, le=MAX_ROWS)]
    emit: Annotated[int, Meta(ge=0, le=MAX_CHOICES)]
    remaining_ms: Annotated[int, Meta(ge=0, le=1 << 32)]
    reserve_tokens: Position = field(name="reserve")
    history: tuple[TokenId, ...] = ()
    trail: _Trail = ()
    rows: bytes = b""
    guess: _DraftTokens = ()
    recent: _DraftTokens = ()
    guide: Guide | None = None
    drafts: DraftCount = 0  # The exit stage's MTP head is asked for this many draft tokens.
    # The MTP head returns its draft tokens in groups of this size (see `first_drafts`).
    draft_width: Annotated[int, Meta(ge=0, le=MAX_DRAFTS + 1)] = 0
    idle_drafts: DraftCount = 0  # While the exit stage has no step to compute, the head drafts up to this many tokens.
    # The route's KV caches are replicated beyond this position, so the stages may drop their earlier outputs.
    replay_from: Position = 0

    def __post_init__(self) -> None:
        if self.emit > self.n or (self.guess and not self.n) or len(self.recent) > self.final:
            raise ValueError("emit, guess or recent: more than there are positions")

    def to_wire(self) -> object:
        """Return the step in the form in which it is sent.

        The history is too long for the header, which holds only its length. Its ids follow the rows as int32.
        """
        tail = struct.pack(f"<{len(self.history)}i", *self.history) if self.history else b""
        if self.guide is not None:
            tail = self.guide.as_history(tail)
        return structs.replace(
            self,
            plan=self.plan.packed,
            history=len(tail) // 4,
            trail=_short(self.trail),
            rows=self.rows + tail,
            guide=None,
        )

    @classmethod
    def from_wire_untrusted(cls, fields: dict[str, Any]) -> dict[str, Any]:
        extras, body = convert_untrusted(fields, _StepExtras), fields["rows"]
        split = len(body) - 4 * extras.history
        if split < 0:
            raise BadFrame("history: longer than the body")
        ids, guide = split_history_untrusted(body[split:])
        history = struct.unpack(f"<{len(ids) // 4}i", ids) if ids else ()
        fields.update(plan=plan_untrusted(extras.plan), history=history, rows=body[:split], guide=guide)
        return fields

    @property
    def session(self) -> SessionId:
        return self.plan.session

    @property
    def attempt(self) -> int:
        return self.plan.attempt

    @property
    def key(self) -> tuple[int, int]:
        return (self.plan.attempt, self.seq)

    @property
    def end(self) -> int:
        return self.start + self.n

    @property
    def final(self) -> int:
        """The number of positions before ``start`` that hold committed tokens rather than unverified drafts."""
        return min(self.start, self.end - len(self.guess))

    @property
    def speculative(self) -> bool:
        """Whether the step consists only of draft tokens. Such steps go only to nodes that advertise `Offer.pipelines`."""
        return 0 < self.n <= len(self.guess)

    @property
    def first_drafts(self) -> int:
        """The number of MTP draft tokens that the last stage returns together with the sampled token.

        The sampled token and these drafts make up one step of ``draft_width`` tokens. The remaining drafts are sent
        after the reply, in groups of ``draft_width``. Older releases drop that field, in which case the reply is
        delayed until all drafts are computed.
        """
        return min(self.drafts, self.draft_width - 1) if self.draft_width else self.drafts

    @property
    def layers(self) -> LayerRange:
        """The layer range of the receiving hop."""
        return self.plan.route[0].layers


class _OfAttempt(Payload, frozen=True):
    session: HexSessionId
    attempt: Count


class Need(_OfAttempt, frozen=True):
    """A stage's request for inputs (token ids or hidden states) that it is missing.

    The stage that runs ``layers`` has computed ``have`` tokens, and needs the inputs up to position ``upto``.
    ``origin`` is the layer range of the stage that should supply them, or None for the entry node.
    """

    KIND = "chain.need"

    seq: Count
    layers: LayerRange
    have: Position
    origin: LayerRange | None
    upto: Position

    def __post_init__(self) -> None:
        if self.upto <= self.have:
            raise ValueError("upto: must be greater than have")


class Fill(_OfAttempt, frozen=True):
    """The reply to a `Need`: the inputs at positions ``[start, start + n)`` for the hop that runs ``layers``."""

    KIND = "chain.fill"
    BODY = "rows"

    seq: Count
    layers: LayerRange
    start: Position
    n: Annotated[int, Meta(ge=1, le=MAX_ROWS)]
    rows: bytes = b""

    @property
    def end(self) -> int:
        return self.start + self.n


class Reply(_OfAttempt, frozen=True):
    """The exit stage's reply to a step, confirming that all positions up to ``end`` are computed.

    ``choices`` are the sampled tokens, and ``prepared`` marks the reply to an empty step. ``guess`` echoes the step's
    draft tokens; a choice is valid only if all drafts before it were accepted. See `Ran` for ``drafts`` and
    ``draft_ms``. ``drafts_follow`` is True if the exit stage received and supports ``draft_width``.
    """

    KIND = "chain.reply"
    SPARSE = ("guess", "drafts", "draft_ms", "drafts_follow")

    seq: Count
    end: Position
    prepared: bool = False
    choices: Annotated[tuple[Choice, ...], Meta(max_length=MAX_CHOICES)] = ()
    trail: _Trail = ()
    guess: _DraftTokens = ()
    drafts: DraftIds = ()
    draft_ms: Amount = 0.0
    drafts_follow: bool = False

    @property
    def is_draft_only(self) -> bool:
        """Whether this is a follow-up to the step's reply, carrying only an extended list of draft tokens."""
        return bool(self.drafts) and not self.choices

    def to_wire(self) -> object:
        return structs.replace(self, trail=_short(self.trail))


def drafts_accepted(guess: tuple[int, ...], choices: tuple[Choice, ...]) -> bool:
    """Return whether all of a step's draft tokens match the tokens that were sampled for their positions."""
    return all(choice.token == token for choice, token in zip(reversed(choices[:-1]), reversed(guess), strict=False))


class Void(_OfAttempt, frozen=True):
    """Cancels the speculative steps up to (attempt, seq), after a wrong draft token."""

    KIND = "chain.void"

    seq: Count


class Skipped(_OfAttempt, frozen=True):
    """Reports that a stage has dropped a speculative step, because it has not computed the preceding tokens."""

    KIND = "chain.skipped"

    seq: Count


class LossReason(StrEnum):
    """The reason why a pipeline stage failed.

    RESET, REFUSED, SILENT and ROWS describe a node other than the one that reports the failure. The other values
    describe the reporting node itself.
    """

    RESET = "reset"
    REFUSED = "refused"
    SILENT = "silent"
    FULL = "full"
    STALE = "stale"  # The node's layer range, model or engine generation differs from the step's.
    ENGINE = "engine"
    ROWS = "rows"  # The node sent hidden states that a correct stage could not produce.
    GRAMMAR = "grammar"  # The request's grammar is at fault, so it would fail on any exit stage.


class Lost(_OfAttempt, frozen=True):
    """Reports that the hop for ``layers`` on ``node`` cannot continue with ``attempt``.

    ``passing`` marks a temporary condition. With FULL, other sessions or a draft model will free memory, and the
    request may wait indefinitely. With RESET, the sender has reconnected to ``node``, and only messages were lost. With
    STALE, the node is restarting its engine. A full node is ``ahead`` if, for one of the session's hops, it keeps much more
    of the KV cache than any standby has, and so is worth waiting for.
    """

    KIND = "chain.lost"
    SPARSE = ("passing", "ahead")

    node: HexNodeId
    layers: LayerRange
    why: LossReason
    detail: Annotated[str, Meta(max_length=MAX_DETAIL_CHARS)] = ""
    passing: bool = False
    ahead: bool = False

    def to_wire(self) -> object:
        return structs.replace(self, detail=clip(self.detail[:MAX_DETAIL_CHARS]))


class Ask(_OfAttempt, frozen=True):
    """A message that asks a stage for its progress on the step identified by ``attempt`` and ``seq``."""

    KIND = "chain.ask"

    seq: Count


class Phase(StrEnum):
    """The processing state of a step at one pipeline stage, from not yet received to forwarded."""

    UNSEEN = "unseen"
    QUEUED = "queued"
    COMPUTING = "computing"
    NEEDING = "needing"
    SENT = "sent"


class Progress(_OfAttempt, frozen=True):
    """A hop's reply to `Ask`, reporting that it holds ``have`` positions.

    ``tick`` changes whenever its engine computes for any session, and is 0 if unknown. ``backlog`` counts other
    sessions' prefill tokens on that node. ``frozen`` is `EngineHealth.frozen` of the hop's in-memory engine.
    ``awaits_restore`` means that the hop has the session's replicated KV cache, and waits for the memory to restore it.
    """

    KIND = "chain.progress"
    SPARSE = ("tick", "backlog", "frozen", "awaits_restore")

    seq: Count
    layers: LayerRange
    phase: Phase
    have: Position
    tick: Count = 0
    backlog: Count = 0
    frozen: bool = False
    awaits_restore: bool = False


class End(_OfAttempt, frozen=True):
    """Tells a stage to end the session. It is ignored if the stage has seen an attempt newer than ``attempt``."""

    KIND = "chain.end"


class Open(_OfAttempt, frozen=True):
    """A prefix cache lookup, which asks the stage ``hop`` how much of a new session's prompt it has cached.

    The message carries token ids rather than cache keys, because a wrong key would leak one tenant's cached state to
    another. This reveals nothing new, since a node could recover the ids from the hidden states anyway.
    """

    KIND = "chain.open"
    BODY = "ids"
    SPARSE = ("answered", "rank", "answers", "marks", "instructions")

    hop: Hop
    digest: _Name
    tenant: _Name
    reserve_tokens: Position = field(name="reserve")
    ids: bytes = b""
    # When a response is resumed, this many of the ids at the end are its generated tokens. They are included only for
    # stages that support KV replication.
    answered: Position = 0
    rank: _Rank = 0  # This is the queue priority, as in `Plan`.
    # These token ranges locate earlier responses in the prompt. They are encoded as bytes, because a message header
    # allows only short lists.
    answers: Answers = ()
    marks: Marks = ()
    instructions: Position = 0  # This is the length of the system prompt, as in `Transcript`.

    def __post_init__(self) -> None:
        if len(self.ids) % 4 or 4 * self.answered > len(self.ids):
            raise ValueError("ids: not a whole number of int32, or fewer than were answered")

    def to_wire(self) -> object:
        return structs.replace(self, hop=_flat(self.hop), answers=pack(self.answers) if self.answers else b"")

    @classmethod
    def from_wire_untrusted(cls, fields: dict[str, Any]) -> dict[str, Any]:
        packed = convert_untrusted(fields.get("answers", b""), bytes)
        answers = unpack_untrusted(packed, Answers) if packed else ()
        return {**fields, "hop": _hop_untrusted(fields.get("hop")), "answers": answers}


class Opened(_OfAttempt, frozen=True):
    """The reply to `Open`: the hop for ``layers`` has cached the session's first ``have`` positions."""

    KIND = "chain.opened"
    SPARSE = ("foreign", "lost")

    layers: LayerRange
    have: Position
    foreign: HexNodeId | None = None  # If set, this node computed some of the positions with different numerics.
    lost: _Name = ""  # This is the reason for a cache miss (see `Reuse`). Older releases leave it empty.


class Transcribe(Packed, frozen=True):
    """Sends a hop the session's committed tokens, so that a resume or a later turn can find its KV state.

    A replacement hop also uses them to look up a cached prompt. The message goes only to hops that support KV
    replication or response caching.
    """

    KIND = "chain.transcribe"

    session: HexSessionId
    attempt: Count
    tokens: Transcript


ForEntry = Reply | Lost | Progress | Opened | Skipped
"""The messages that stages send to the entry node.

The union has a name because an inline union would be rebuilt for every message.
"""

ChainMessage = Open | Opened | Step | Need | Fill | Reply | Void | Skipped | Lost | Ask | Progress | End | Transcribe


_BY_KIND: Final[Mapping[str, type[ChainMessage]]] = {shape.KIND: shape for shape in get_args(ChainMessage)}


def read_untrusted(message: Message) -> ChainMessage:
    """Decode any chain message. Raises BadFrame."""
    shape = _BY_KIND.get(message.kind)
    if shape is None:
        raise BadFrame(f"{message.kind[:40]!r} is not a chain message")
    return shape.read_untrusted(message)
