"""What entries and hops tell each other about one session. Plain data; `codec` puts it on a link.

A hop's address is (node, layers): one node may serve two ranges of one session. ``attempt`` counts the routes that the entry
has tried and ``seq`` its steps; both only grow, and (attempt, seq) orders everything a hop is asked to do. Positions are
absolute; a step's rows are the positions ``[start, start + n)``.

Who sends what:

* entry -> hop 0 -> ... -> exit: `Step`, its route shortened by one at each hop;
* a hop whose state ends before a step's start -> whoever sent the step: `Need`; the answer is `Fill`: rows to compute, to keep
  and not to pass on;
* the exit -> the entry: `Reply`; a hop that lost its next, or cannot serve -> the entry: `Lost`;
* when progress is missing, the entry -> every hop: `Ask`; the answer is `Progress`;
* the entry -> every hop before the first step of a long prompt: `Open`; the answer is `Opened`;
* the entry -> every hop: `End`.

Durations are milliseconds.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Any, Final

import msgpack

from meshd.errors import BadFrame
from meshd.inference.engine import Choice, Sampling
from meshd.links.fields import (
    finite_untrusted,
    integer_untrusted,
    layers_untrusted,
    list_untrusted,
    node_untrusted,
    range_untrusted,
    text_untrusted,
    whole_untrusted,
    word_untrusted,
)
from meshd.links.interface import Message
from meshd.vocabulary import Hop, LayerRange, NodeId, Route, SessionId, is_node_id

# --- plans ------------------------------------------------------------------------------------------------------------
# What the steps of an attempt share (route, sampling, model), and how it travels: as one value of bytes. Pure.
#
# It is the same in every step of a token, so both ends remember the last few: a plan what follows from it, the reader its plans
# by their bytes, and a token's step costs neither of them the making or the checking of it again. No end relies on what the
# other remembers. The only error is BadFrame.

MAX_HOPS: Final = 32
MAX_POSITION: Final = 1 << 24
MAX_TOP: Final = 20
MAX_PLAN_BYTES: Final = 8 << 10
PLANS_KEPT: Final = 128  # of twice as many sessions as a node has by default; 2 kB each
MAX_COUNT: Final = 1 << 40
MAX_DIGEST: Final = 128


@dataclass(frozen=True)  # no slots: what follows from it is kept beside the fields
class Plan:
    """What the steps of an attempt share on their way to one hop. ``route`` begins with the receiver; ``origin`` is the range of
    the sending hop (None: the entry)."""

    session: SessionId
    attempt: int
    prompt_len: int
    digest: str
    num_layers: int
    route: Route
    origin: LayerRange | None
    entry: NodeId
    sampling: Sampling

    @cached_property
    def onward(self) -> Plan:
        """The receiver's plan for its next hop."""
        return replace(self, route=self.route[1:], origin=self.route[0].layers)

    @cached_property
    def packed(self) -> bytes:
        """As it travels."""
        fields = {
            "session": self.session,
            "attempt": self.attempt,
            "prompt_len": self.prompt_len,
            "digest": self.digest,
            "num_layers": self.num_layers,
            "route": [hop_out(hop) for hop in self.route],
            "origin": self.origin.json() if self.origin else None,
            "entry": self.entry,
            "sampling": _sampling_out(self.sampling),
        }
        raw: bytes = msgpack.packb(fields)
        return raw


def hop_out(hop: Hop) -> list[Any]:
    """A hop as plain data."""
    return [hop.node_id, *hop.layers.json(), hop.generation]


def _sampling_out(s: Sampling) -> list[Any]:
    penalties = [s.presence_penalty, s.frequency_penalty, s.repetition_penalty]
    return [s.temperature, s.top_p, s.top_k, s.min_p, s.seed, *penalties, s.logprobs]


@lru_cache(PLANS_KEPT)
def plan_untrusted(raw: bytes) -> Plan:
    """What a peer sent."""
    if len(raw) > MAX_PLAN_BYTES:
        raise BadFrame(f"plan: more than {MAX_PLAN_BYTES} bytes")
    try:
        head = msgpack.unpackb(raw)
    except (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException) as error:
        raise BadFrame(f"plan: not msgpack: {error}") from error
    if not isinstance(head, dict):
        raise BadFrame("plan: not a map")
    num_layers = integer_untrusted(head, "num_layers", 1, 1 << 16)
    origin = origin_untrusted(head)
    route = _route(head, num_layers)
    if (origin.end if origin else 0) != route[0].layers.start:
        raise BadFrame("route: does not start where the sender's layers end")
    return Plan(
        session=session_untrusted(head),
        attempt=integer_untrusted(head, "attempt", 0, MAX_COUNT),
        prompt_len=integer_untrusted(head, "prompt_len", 0, MAX_POSITION),
        digest=text_untrusted(head, "digest", MAX_DIGEST),
        num_layers=num_layers,
        route=route,
        origin=origin,
        entry=node_untrusted(head.get("entry"), "entry"),
        sampling=_sampling(head),
    )


def origin_untrusted(head: Mapping[str, Any]) -> LayerRange | None:
    """The layers that rows come from; None for ids."""
    value = head.get("origin")
    return None if value is None else range_untrusted(value, "origin")


def _route(head: Mapping[str, Any], num_layers: int) -> Route:
    hops: list[Hop] = []
    for item in list_untrusted(head, "route", MAX_HOPS):
        hop = hop_untrusted(item, "route")
        if hops and hops[-1].layers.end != hop.layers.start:
            raise BadFrame("route: a hop does not start where the one before ends")
        hops.append(hop)
    if not hops or hops[-1].layers.end != num_layers:
        raise BadFrame("route: does not end where the model does")
    return tuple(hops)


def session_untrusted(head: Mapping[str, Any]) -> SessionId:
    """The session that a message is about."""
    value = head.get("session")
    if not isinstance(value, str) or not is_node_id(value):  # the same form: 32 hex characters
        raise BadFrame("session: not an id")
    return SessionId(value)


def hop_untrusted(item: object, name: str) -> Hop:
    """The inverse of `hop_out`."""
    if not isinstance(item, list | tuple) or len(item) != 4:
        raise BadFrame(f"{name}: not hops")
    return Hop(
        node_untrusted(item[0], name), range_untrusted(item[1:3], name), whole_untrusted(item[3], name, 0, MAX_COUNT)
    )


def _sampling(head: Mapping[str, Any]) -> Sampling:
    values = list_untrusted(head, "sampling", 9)
    if len(values) != 9:
        raise BadFrame("sampling: not nine values")
    logprobs = values[8]
    return Sampling(
        temperature=finite_untrusted(values[0], "temperature"),
        top_p=finite_untrusted(values[1], "top_p"),
        top_k=whole_untrusted(values[2], "top_k", 0, 1 << 30),
        min_p=finite_untrusted(values[3], "min_p"),
        seed=whole_untrusted(values[4], "seed", -(1 << 63), (1 << 64) - 1),
        presence_penalty=finite_untrusted(values[5], "presence_penalty"),
        frequency_penalty=finite_untrusted(values[6], "frequency_penalty"),
        repetition_penalty=finite_untrusted(values[7], "repetition_penalty"),
        logprobs=None if logprobs is None else whole_untrusted(logprobs, "logprobs", 0, MAX_TOP),
    )


# --- messages ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Trace:
    """What one hop did for a step: ``hold_ms`` from arrival to departure, of it ``compute_ms``; ``filled`` replayed rows.

    ``windows``: rows computed together equal rows computed one by one, so guesses may be sent.
    """

    compute_ms: float
    hold_ms: float
    filled: int
    windows: bool = False


@dataclass(frozen=True, slots=True)
class Step:
    """Rows to run.

    ``emit`` trailing positions are drawn at the exit. ``n`` 0 prepares: the receiver fills itself up to ``start``, then asks
    the same of its next; the running session is not touched by it. ``trail`` is what the hops before the receiver did.
    ``guess`` are the ids of the last rows, as far as they are drafts: nobody may count on those rows. ``recent`` are the final
    ids before ``start``, as many as somebody may hold guesses of (`holding`).
    """

    plan: Plan
    seq: int
    start: int
    n: int
    emit: int
    remaining_ms: int
    reserve_tokens: int
    history: tuple[int, ...] = ()
    trail: tuple[Trace, ...] = ()
    rows: bytes = b""
    guess: tuple[int, ...] = ()
    recent: tuple[int, ...] = ()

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
    def layers(self) -> LayerRange:
        """The receiver's range."""
        return self.plan.route[0].layers


@dataclass(frozen=True, slots=True)
class Need:
    """The sending hop ``layers`` has ``have`` positions and wants those up to ``upto`` from the hop ``origin`` (None: entry)."""

    session: SessionId
    attempt: int
    seq: int
    layers: LayerRange
    origin: LayerRange | None
    have: int
    upto: int


@dataclass(frozen=True, slots=True)
class Fill:
    """Rows ``[start, start + n)`` for the hop ``layers``, in answer to its `Need`."""

    session: SessionId
    attempt: int
    seq: int
    layers: LayerRange
    start: int
    n: int
    rows: bytes = b""

    @property
    def end(self) -> int:
        return self.start + self.n


@dataclass(frozen=True, slots=True)
class Reply:
    """The exit computed everything up to ``end``; ``choices`` are what the step asked to draw. ``prepared``: n was 0.

    ``guess`` as in the step: a choice counts only if every guess before its position came true.
    """

    session: SessionId
    attempt: int
    seq: int
    end: int
    choices: tuple[Choice, ...] = ()
    trail: tuple[Trace, ...] = ()
    prepared: bool = False
    guess: tuple[int, ...] = ()


class LossReason(StrEnum):
    """What happened to a hop. RESET, REFUSED, SILENT and ROWS speak of another node, the rest of the sender itself."""

    RESET = "reset"
    REFUSED = "refused"
    SILENT = "silent"
    FULL = "full"
    STALE = "stale"  # another range, model or engine generation than the step names
    ENGINE = "engine"
    ROWS = "rows"  # it sent rows that no honest stage makes


@dataclass(frozen=True, slots=True)
class Lost:
    """The hop ``layers`` at ``node`` cannot go on with ``attempt``."""

    session: SessionId
    attempt: int
    node: NodeId
    layers: LayerRange
    why: LossReason
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Ask:
    """Where is the step (attempt, seq)?"""

    session: SessionId
    attempt: int
    seq: int


class Phase(StrEnum):
    """Where a step is at one hop."""

    UNSEEN = "unseen"
    QUEUED = "queued"
    COMPUTING = "computing"
    NEEDING = "needing"
    SENT = "sent"


@dataclass(frozen=True, slots=True)
class Progress:
    """The answer to `Ask` by the hop ``layers``; ``have`` is how many positions it holds. ``tick`` changes while its engine
    computes, for this session or another (0: not known)."""

    session: SessionId
    attempt: int
    seq: int
    layers: LayerRange
    phase: Phase
    have: int
    tick: int = 0


@dataclass(frozen=True, slots=True)
class End:
    """Forget the session, unless a later attempt than ``attempt`` has reached you."""

    session: SessionId
    attempt: int


@dataclass(frozen=True, slots=True)
class Open:
    """The prompt of a session that begins, for the hop ``hop``: what of it does it hold already?

    The ids travel to every hop, and not keys of them: a hop that counted on keys it was told would give one tenant's rows to
    another for a wrong key. Whoever sees a residual could read the ids from it anyway.
    """

    session: SessionId
    attempt: int
    hop: Hop
    digest: str
    tenant: str
    reserve_tokens: int
    ids: bytes = b""


@dataclass(frozen=True, slots=True)
class Opened:
    """The hop ``layers`` has the session's first ``have`` positions."""

    session: SessionId
    attempt: int
    layers: LayerRange
    have: int


ForEntry = Reply | Lost | Progress | Opened
"""What hops tell the entry. A name of its own, because a union in the line is made again for every message."""

ChainMessage = Open | Opened | Step | Need | Fill | Reply | Lost | Ask | Progress | End


# --- encoding ---------------------------------------------------------------------------------------------------------
# Chain messages on a link: heads of plain msgpack data, rows as the body. Pure.
#
# `to_wire` and `from_wire_untrusted` are inverses. Everything that comes in is checked field by field before anything is built
# from it; the only error is BadFrame, which names the field. A step's body is its rows, then its history as int32 (too long for
# a head).
#
# What is the same in every step of an attempt travels as one value of bytes, its ``plan`` (`plan`).

PREFIX: Final = "chain."
MAX_ROWS: Final = 4096  # in one message
MAX_CHOICES: Final = 64
MAX_GUESS: Final = 32  # more than anybody sends
MAX_DETAIL: Final = 200
_LISTS: Final = (list, tuple)  # made once: a union in the line is made for every message


# --- out --------------------------------------------------------------------------------------------------------------


def to_wire(message: ChainMessage) -> Message:
    """The link message for ``message``."""
    head: dict[str, Any]
    body = b""
    match message:
        case Step():
            kind, head = "step", _step_head(message)
            body = message.rows + struct.pack(f"<{len(message.history)}i", *message.history)
        case Fill():
            kind, body = "fill", message.rows
            head = {**_key(message), "layers": message.layers.json(), "start": message.start, "n": message.n}
        case Need():
            kind, head = "need", {**_key(message), "layers": message.layers.json(), "have": message.have}
            head |= {"origin": message.origin.json() if message.origin else None, "upto": message.upto}
        case Reply():
            kind, head = "reply", {**_key(message), "end": message.end, "prepared": message.prepared}
            head |= {"choices": [_choice_out(choice) for choice in message.choices], "trail": _trail_out(message.trail)}
            head |= _ids_out("guess", message.guess)
        case Lost():
            kind, head = "lost", {"session": message.session, "attempt": message.attempt, "node": message.node}
            head |= {"layers": message.layers.json(), "why": str(message.why), "detail": message.detail[:MAX_DETAIL]}
        case Ask():
            kind, head = "ask", _key(message)
        case Progress():
            kind, head = "progress", {**_key(message), "layers": message.layers.json()}
            head |= {"phase": str(message.phase), "have": message.have, "tick": message.tick}
        case Open():
            kind, body = "open", message.ids
            head = {"session": message.session, "attempt": message.attempt, "hop": hop_out(message.hop)}
            head |= {"digest": message.digest, "tenant": message.tenant, "reserve": message.reserve_tokens}
        case Opened():
            kind, head = "opened", {"session": message.session, "attempt": message.attempt}
            head |= {"layers": message.layers.json(), "have": message.have}
        case End():
            kind, head = "end", {"session": message.session, "attempt": message.attempt}
    return Message(PREFIX + kind, head, body)


def _key(message: Fill | Need | Reply | Ask | Progress) -> dict[str, Any]:
    return {"session": message.session, "attempt": message.attempt, "seq": message.seq}


def _step_head(step: Step) -> dict[str, Any]:
    return {
        "plan": step.plan.packed,
        "seq": step.seq,
        "start": step.start,
        "n": step.n,
        "emit": step.emit,
        "remaining_ms": step.remaining_ms,
        "reserve": step.reserve_tokens,
        "history": len(step.history),
        "trail": _trail_out(step.trail),
        **_ids_out("guess", step.guess),
        **_ids_out("recent", step.recent),
    }


def _trail_out(trail: tuple[Trace, ...]) -> list[list[float]]:
    return [[t.compute_ms, t.hold_ms, t.filled, t.windows] for t in trail]


def _ids_out(name: str, ids: tuple[int, ...]) -> dict[str, list[int]]:
    """Nothing for none: most steps have none."""
    return {name: list(ids)} if ids else {}


def _choice_out(c: Choice) -> list[Any]:
    return [c.position, c.token, c.argmax, c.logit, c.logprob, [list(pair) for pair in c.top]]


# --- in ---------------------------------------------------------------------------------------------------------------


def from_wire_untrusted(message: Message) -> ChainMessage:
    """What a peer sent. Raises BadFrame."""
    read = _READERS.get(message.kind)
    if read is None:
        raise BadFrame(f"{message.kind[:40]!r} is not a chain message")
    return read(message.head, message.body)


def _step(head: Mapping[str, Any], body: bytes) -> Step:
    raw = head.get("plan")
    if not isinstance(raw, bytes):
        raise BadFrame("plan: not bytes")
    n, start = integer_untrusted(head, "n", 0, MAX_ROWS), integer_untrusted(head, "start", 0, MAX_POSITION)
    history = integer_untrusted(head, "history", 0, MAX_POSITION)
    if 4 * history > len(body):
        raise BadFrame("history: longer than the body")
    split = len(body) - 4 * history
    return Step(
        plan=plan_untrusted(raw),
        seq=integer_untrusted(head, "seq", 0, MAX_COUNT),
        start=start,
        n=n,
        emit=integer_untrusted(head, "emit", 0, min(n, MAX_CHOICES)),
        remaining_ms=integer_untrusted(head, "remaining_ms", 0, 1 << 32),
        reserve_tokens=integer_untrusted(head, "reserve", 0, MAX_POSITION),
        history=struct.unpack(f"<{history}i", body[split:]),
        trail=_trail(head),
        rows=body[:split],
        guess=_ids(head, "guess", min(n, MAX_GUESS)),
        recent=_ids(head, "recent", min(start, MAX_GUESS)),
    )


def _fill(head: Mapping[str, Any], body: bytes) -> Fill:
    return Fill(
        session=session_untrusted(head),
        attempt=integer_untrusted(head, "attempt", 0, MAX_COUNT),
        seq=integer_untrusted(head, "seq", 0, MAX_COUNT),
        layers=layers_untrusted(head),
        start=integer_untrusted(head, "start", 0, MAX_POSITION),
        n=integer_untrusted(head, "n", 1, MAX_ROWS),
        rows=body,
    )


def _need(head: Mapping[str, Any], _body: bytes) -> Need:
    have = integer_untrusted(head, "have", 0, MAX_POSITION)
    return Need(
        session=session_untrusted(head),
        attempt=integer_untrusted(head, "attempt", 0, MAX_COUNT),
        seq=integer_untrusted(head, "seq", 0, MAX_COUNT),
        layers=layers_untrusted(head),
        origin=origin_untrusted(head),
        have=have,
        upto=integer_untrusted(head, "upto", have + 1, MAX_POSITION),
    )


def _reply(head: Mapping[str, Any], _body: bytes) -> Reply:
    return Reply(
        session=session_untrusted(head),
        attempt=integer_untrusted(head, "attempt", 0, MAX_COUNT),
        seq=integer_untrusted(head, "seq", 0, MAX_COUNT),
        end=integer_untrusted(head, "end", 0, MAX_POSITION),
        choices=tuple(_choice(item) for item in list_untrusted(head, "choices", MAX_CHOICES)),
        trail=_trail(head),
        prepared=head.get("prepared") is True,
        guess=_ids(head, "guess", MAX_GUESS),
    )


def _lost(head: Mapping[str, Any], _body: bytes) -> Lost:
    return Lost(
        session=session_untrusted(head),
        attempt=integer_untrusted(head, "attempt", 0, MAX_COUNT),
        node=node_untrusted(head.get("node"), "node"),
        layers=layers_untrusted(head),
        why=word_untrusted(LossReason, head, "why"),
        detail=text_untrusted(head, "detail", MAX_DETAIL),
    )


def _ask(head: Mapping[str, Any], _body: bytes) -> Ask:
    return Ask(
        session_untrusted(head),
        integer_untrusted(head, "attempt", 0, MAX_COUNT),
        integer_untrusted(head, "seq", 0, MAX_COUNT),
    )


def _progress(head: Mapping[str, Any], _body: bytes) -> Progress:
    return Progress(
        session=session_untrusted(head),
        attempt=integer_untrusted(head, "attempt", 0, MAX_COUNT),
        seq=integer_untrusted(head, "seq", 0, MAX_COUNT),
        layers=layers_untrusted(head),
        phase=word_untrusted(Phase, head, "phase"),
        have=integer_untrusted(head, "have", 0, MAX_POSITION),
        tick=integer_untrusted(head, "tick", 0, MAX_COUNT, default=0),
    )


def _open(head: Mapping[str, Any], body: bytes) -> Open:
    if len(body) % 4 or len(body) > 4 * MAX_POSITION:
        raise BadFrame("ids: half an id, or too many")
    return Open(
        session=session_untrusted(head),
        attempt=integer_untrusted(head, "attempt", 0, MAX_COUNT),
        hop=hop_untrusted(head.get("hop"), "hop"),
        digest=text_untrusted(head, "digest", MAX_DIGEST),
        tenant=text_untrusted(head, "tenant", 128),
        reserve_tokens=integer_untrusted(head, "reserve", 0, MAX_POSITION),
        ids=body,
    )


def _opened(head: Mapping[str, Any], _body: bytes) -> Opened:
    layers = layers_untrusted(head)
    return Opened(
        session_untrusted(head),
        integer_untrusted(head, "attempt", 0, MAX_COUNT),
        layers,
        integer_untrusted(head, "have", 0, MAX_POSITION),
    )


def _end(head: Mapping[str, Any], _body: bytes) -> End:
    return End(session_untrusted(head), integer_untrusted(head, "attempt", 0, MAX_COUNT))


_READERS: Final[Mapping[str, Callable[[Mapping[str, Any], bytes], ChainMessage]]] = {
    "chain.step": _step,
    "chain.fill": _fill,
    "chain.need": _need,
    "chain.reply": _reply,
    "chain.lost": _lost,
    "chain.ask": _ask,
    "chain.progress": _progress,
    "chain.end": _end,
    "chain.open": _open,
    "chain.opened": _opened,
}


def _trail(head: Mapping[str, Any]) -> tuple[Trace, ...]:
    trail = []
    for item in list_untrusted(head, "trail", MAX_HOPS):
        if not isinstance(item, _LISTS) or len(item) < 3:
            raise BadFrame("trail: not traces")
        filled = whole_untrusted(item[2], "trail", 0, MAX_POSITION)
        windows = len(item) > 3 and item[3] is True
        trail.append(Trace(finite_untrusted(item[0], "trail"), finite_untrusted(item[1], "trail"), filled, windows))
    return tuple(trail)


def _ids(head: Mapping[str, Any], name: str, longest: int) -> tuple[int, ...]:
    if name not in head:
        return ()
    return tuple(whole_untrusted(item, name, 0, 1 << 31) for item in list_untrusted(head, name, longest))


def _choice(item: object) -> Choice:
    if not isinstance(item, _LISTS) or len(item) != 6 or not isinstance(item[5], _LISTS):
        raise BadFrame("choices: not a choice")
    if len(item[5]) > MAX_TOP:
        raise BadFrame("choices: too many alternatives")
    top = []
    for pair in item[5]:
        if not isinstance(pair, _LISTS) or len(pair) != 2:
            raise BadFrame("choices: not an alternative")
        top.append((whole_untrusted(pair[0], "choices", 0, 1 << 31), finite_untrusted(pair[1], "choices")))
    return Choice(
        position=whole_untrusted(item[0], "choices", 0, MAX_POSITION),
        token=whole_untrusted(item[1], "choices", 0, 1 << 31),
        argmax=whole_untrusted(item[2], "choices", 0, 1 << 31),
        logit=finite_untrusted(item[3], "choices"),
        logprob=None if item[4] is None else finite_untrusted(item[4], "choices"),
        top=tuple(top),
    )
