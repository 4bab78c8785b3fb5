"""Builds and tracks the steps of a request, including chunked prefill. This module does no I/O.

An `Attempt` records one route and what was sent over it. A prompt is chunked on a fixed grid and pipelined to keep all
stages busy. A later attempt resends from the exit stage's last acknowledgement. Positions are absolute.
"""

from __future__ import annotations

import hashlib
import struct
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from meshd.chain.guide import Guide
from meshd.chain.messages import (
    MAX_CHOICES,
    MAX_DRAFTS_IN_FLIGHT,
    Fill,
    Need,
    Open,
    Phase,
    Plan,
    Progress,
    Reply,
    Step,
    Trace,
)
from meshd.chain.recovery import Swap
from meshd.chain.relay.hop import fill_pieces
from meshd.chain.request import GenerationRequest
from meshd.chain.transcript import Transcript
from meshd.inference.engine import Choice, Constraint
from meshd.models.dtypes import CHUNK_ROWS
from meshd.models.sizes.offload import GPU_PASS_ROWS
from meshd.vocabulary import MB, Hop, LayerRange, NodeId, Route, SessionId

LOCAL_USER: Final = "user "  # This prefix marks the tenant of a client without an API key.
WINDOW_ROWS: Final = 16 * CHUNK_ROWS  # At most this many prefill tokens are sent but not yet acknowledged.
RESERVE_TOKENS: Final = 256  # A session's KV reservation grows by this many tokens at a time.
# When one node runs the whole model, a prefill chunk combines at most this many of the engine's token blocks.
_MAX_CHUNK_BLOCKS: Final = 4
# Prefill chunks are enlarged only while they take at most this long on a CPU. This must stay well below
# `reuse.prefix_lookup.MAX_LOOKUP_TIMEOUT_S`.
_MAX_CHUNK_S: Final = 6.0
# On a GPU, a prefill chunk is sized to take at most this long. Only a software-emulated GPU reaches this limit.
_MAX_GPU_CHUNK_S: Final = 60.0
_CHUNK_BYTES: Final = 16 * MB  # This caps the hidden states that one chunk sends between two stages.
# This caps the hidden states in flight, which may all queue up before the slowest stage or link.
_WINDOW_BYTES: Final = 8 * _CHUNK_BYTES
# The stages keep their outputs for at least this many acknowledged tokens, during prefill and during decode. A standby
# may have to restore an older snapshot than its latest, and these are the longest replays that this causes.
_PREFILL_REPLAY_TOKENS: Final = 2048
_DECODE_REPLAY_TOKENS: Final = 256


def window_rows_of(row_bytes: int) -> int:
    """Return how many prefill tokens may be in flight at once.

    ``row_bytes`` is the size of one token's hidden state, which can reach 250 kB in a model with several residual
    streams.
    """
    return min(WINDOW_ROWS, max(_WINDOW_BYTES // row_bytes, 1))


def shared_prefill_window_tokens(chunk_rows: int, stages: int) -> int:
    """Return the limit on in-flight tokens for a prefill whose prefix other requests may share.

    It keeps all stages busy, but is small enough that the prefill can still pause where a newly arrived prompt
    diverges.
    """
    return 2 * (stages + 1) * chunk_rows


class HeadOrder(NamedTuple):
    """What a step asks of the exit stage's MTP head: `Step.drafts`, `Step.draft_width` and `Step.idle_drafts`."""

    drafts: int = 0
    width: int = 0
    idle_drafts: int = 0


NO_HEAD_DRAFTS: Final = HeadOrder()


def gpu_chunk_rows(block_rows: int, *, gpu_s: float, processor_s: float, row_bytes: int) -> int:
    """Return the prefill chunk size, in tokens, for a route that includes a GPU.

    Large chunks are preferred, because weights in RAM are copied to the GPU once per chunk. A block of ``block_rows``
    tokens takes ``gpu_s`` on the slowest GPU stage, and ``processor_s`` on the slowest CPU stage.
    """
    rows = GPU_PASS_ROWS
    while rows > block_rows:
        blocks = rows / block_rows
        is_in_time = blocks * gpu_s <= _MAX_GPU_CHUNK_S and blocks * processor_s <= _MAX_CHUNK_S
        if is_in_time and rows * row_bytes <= _CHUNK_BYTES:
            break
        rows //= 2
    return rows


def single_node_chunk_tokens(block_rows: int, block_s: float) -> int:
    """Return the prefill chunk size, in tokens, for a model's only node, which takes ``block_s`` per block.

    No other stage or standby is waiting, so a chunk can hold several blocks. A MoE model then reads its weights only
    once for all of them.
    """
    blocks = int(_MAX_CHUNK_S / block_s) if block_s > 0.0 else 1
    return block_rows * min(max(blocks, 1), _MAX_CHUNK_BLOCKS)


@dataclass(slots=True)
class SentStep:
    """A record of a step of ``rows`` tokens that was sent at the time ``at``.

    The step is complete once the last stage has acknowledged position ``end``. Draft tokens after the step's first
    token do not count towards ``end``. ``overlapped`` is True if the step is speculative or is directly followed by a
    speculative step.
    """

    seq: int
    end: int
    rows: int
    at: float
    overlapped: bool = False


@dataclass(slots=True)
class Attempt:
    """One try of a request over one route.

    ``unacked`` holds the steps in flight, and ``swaps`` the node replacements since the last token. ``sent`` counts
    only committed tokens. The in-flight draft tokens (``guesses``) follow them, with their acceptance rates in
    ``acceptance_rates``. ``windows`` is True if every hop reported that drafts do not change its results, and ``pipelines`` if
    all accept speculative steps.
    """

    number: int
    route: Route
    sent: int
    began: float
    swaps: tuple[Swap, ...] = ()
    replayed: int = 0  # A replacement hop must first recompute this many tokens.
    first_position: int = 0  # The attempt's first step began here.
    dead: bool = False
    windows: bool = False
    pipelines: bool = False
    skipped: bool = False  # After a hop skips a speculative step, no more are sent until the next committed token.
    guesses: list[int] = field(default_factory=list)
    acceptance_rates: list[float] = field(default_factory=list)
    unacked: list[SentStep] = field(default_factory=list)
    answered: SentStep | None = None  # This is the most recently acknowledged step.
    # The per-stage statistics of the first reply that carried a token are kept, to report how many tokens each stage
    # recomputed in a failover.
    first_trail: tuple[Trace, ...] = ()
    reports: dict[tuple[NodeId, LayerRange], Progress] = field(default_factory=dict)

    @property
    def nodes(self) -> set[NodeId]:
        return {hop.node_id for hop in self.route}

    def record(self, step: Step, now: float) -> None:
        """Record that ``step`` has been sent and awaits acknowledgement."""
        end = step.start + 1 if step.speculative else step.end - len(step.guess)
        self.unacked.append(SentStep(step.seq, end, step.n, now))
        if not step.speculative:
            self.sent = end
            return
        for sent in self.unacked[-2:]:
            sent.overlapped = True

    def acknowledge(self, end: int) -> None:
        """Record that the exit stage has computed all positions up to ``end``."""
        while self.unacked and self.unacked[0].end <= end:
            self.answered = self.unacked.pop(0)
            self.reports.clear()

    def commit_drafts(self, count: int) -> None:
        """Commit the first ``count`` draft tokens, which were accepted."""
        self.sent += count
        del self.guesses[:count], self.acceptance_rates[:count]

    def roll_back_to(self, position: int) -> int | None:
        """Roll the attempt back so that tokens from ``position`` onwards count as unsent.

        Returns the sequence number of the last step that this cancels, or None if no step is cancelled.
        """
        self.sent = min(self.sent, position)
        del self.guesses[position - self.sent :], self.acceptance_rates[position - self.sent :]
        last = self.unacked[-1] if self.unacked else None
        self.unacked = [sent for sent in self.unacked if sent.end <= position]
        return last.seq if last and last.end > position else None

    def skip(self, seq: int) -> None:
        """Roll back a speculative step that a hop dropped, along with all later steps."""
        for sent in self.unacked:
            if sent.seq == seq and sent.overlapped:
                self.roll_back_to(sent.end - 1)
                self.skipped = True
                return

    def oldest(self) -> int | None:
        """Return the sequence number of the oldest unacknowledged step, or None."""
        return self.unacked[0].seq if self.unacked else None

    def phase(self, hop: Hop) -> Phase | None:
        """Return how far ``hop`` has got with the oldest unacknowledged step, or None if its node has not reported."""
        report = self.reports.get((hop.node_id, hop.layers))
        if report is None:
            silent = not any(node == hop.node_id for node, _ in self.reports)
            return None if silent else Phase.UNSEEN
        return report.phase

    def stalled_hop(self) -> tuple[Hop | None, Hop | None]:
        """Return the first hop that has not forwarded the oldest step, and its predecessor."""
        before: Hop | None = None
        for hop in self.route:
            if self.phase(hop) is not Phase.SENT:
                return hop, before
            before = hop
        return None, before


class StepBuilder:
    """Holds one request's tokens, and builds the messages that send them through the pipeline."""

    def __init__(
        self, session: SessionId, entry: NodeId, request: GenerationRequest, digest: str, num_layers: int
    ) -> None:
        self.session = session
        self.entry = entry
        self.digest = digest
        self.num_layers = num_layers
        self.ids = [*request.prompt, *request.forced]  # These are the tokens of the prompt and the response so far.
        self.prompt_len = len(request.prompt)
        self.answers = request.answers or ()  # These ranges locate earlier responses in the prompt.
        self.marks = request.marks
        self._replay_from = 0
        self._instructions = request.instructions
        # In a chat, the hops may cache the response for the next turn.
        self.chat = request.answers is not None and request.sticky
        self.spans = request.pictures.spans  # These are the token ranges of the prompt's images.
        self._images = request.pictures
        self._max_tokens = request.max_tokens
        self.eos_ids = request.eos_ids
        self._sampling = request.sampling
        self._tenant = tenant_key(request.tenant)
        self._constraint = (request.constraint or Constraint()) if request.guided else None
        # This is True if the client wants the prompt's logprobs.
        self.scoring = request.score_prompt and not request.forced
        self.scores: tuple[Choice, ...] = ()  # The prompt's logprobs start at position 1.
        # For a last stage that has already received the sampling constraint, this holds the number of response tokens
        # that it knows.
        self.guided: dict[Hop, int] = {}
        # If this is True, later attempts ask stages that are out of memory to queue their steps (`Plan.queues`).
        self.queues = False
        self.context_limits: set[int] = set()  # The nodes that were left at each failover held this many tokens.
        # This priority decides which request waits or is preempted when a stage runs out of memory.
        self._rank = request.rank
        self._seq = 0  # This is the sequence number of the latest step.
        # The route and settings that all steps of an attempt share (their `Plan`) are cached here.
        self._planned: Plan | None = None
        self._drafted = range(0)  # This range spans all positions that were ever sent as draft tokens.

    @property
    def left(self) -> int:
        """The number of tokens that may still be generated."""
        return self.prompt_len + self._max_tokens - len(self.ids)

    @property
    def begun(self) -> bool:
        """Whether at least one token has been generated."""
        return len(self.ids) > self.prompt_len

    @property
    def finished(self) -> str:
        """The finish reason, "stop" or "length", or "" while the response is incomplete."""
        if self.begun and self.ids[-1] in self.eos_ids:
            return "stop"
        return "" if self.left > 0 else "length"

    @property
    def reserved(self) -> int:
        """The number of KV cache tokens that the next step reserves."""
        return self._reserve(len(self.ids))

    def open(self, attempt: int, hop: Hop, *, with_answer: bool) -> Open:
        """Build the message that asks ``hop`` how much it has cached of the prompt and any resumed response."""
        end = len(self.ids) if with_answer else self.prompt_len
        ids = pack_ids(self.ids[:end])
        answered = end - self.prompt_len
        return Open(
            self.session,
            attempt,
            hop,
            self.digest,
            self._tenant,
            self._reserve(end),
            ids,
            answered,
            self._rank,
            self.answers,
            self.marks,
            self._instructions,
        )

    def transcript(self, start: int) -> Transcript:
        """Return the transcript of the committed tokens from ``start`` on."""
        return Transcript(
            self._tenant,
            self.prompt_len,
            pack_ids(self.ids[start:]),
            start,
            answers=self.answers,
            chat=self.chat,
            marks=self.marks,
            instructions=self._instructions,
        )

    def fill(self, need: Need) -> list[Fill]:
        """Build the `Fill` messages with the token ids that the first hop lacks."""
        return [
            Fill(
                need.session,
                need.attempt,
                need.seq,
                need.layers,
                start,
                n,
                self._rows(self.ids[start : start + n], start),
            )
            for start, n in fill_pieces(need, self.spans)
        ]

    def score(self, reply: Reply) -> bool:
        """Store the reply's prompt logprobs. Return False if earlier ones are missing, so the reply must be ignored."""
        for choice in reply.choices:
            if choice.position == len(self.scores) + 1 < self.prompt_len:
                self.scores += (choice,)
        return len(self.scores) >= min(reply.end, self.prompt_len - 1)

    def take(self, reply: Reply) -> list[Choice]:
        """Append and return the reply's tokens that continue the response.

        A token is valid if all drafts before it match the committed tokens.
        """
        drawn = {choice.position: choice for choice in reply.choices}
        taken = []
        while not self.finished and self._verified(reply) >= min(len(self.ids), reply.end):
            choice = drawn.get(len(self.ids))
            if choice is None:
                break
            self.ids.append(choice.token)
            taken.append(choice)
        return taken

    def confirmed(self, reply: Reply) -> int:
        """Return how many of the positions that the last stage has computed hold committed tokens.

        The newest token is never counted, because the token after it is still needed. That matters if the reply with
        that next token was lost and a later reply arrived.
        """
        return min(self._verified(reply), len(self.ids) - 1)

    def _verified(self, reply: Reply) -> int:
        first = reply.end - len(reply.guess)
        for draft, token in zip(reply.guess, self.ids[first:], strict=False):
            if draft != token:
                break
            first += 1
        return first

    def step(
        self,
        attempt: int,
        route: Route,
        start: int,
        n: int,
        remaining_s: float,
        *,
        guess: tuple[int, ...] = (),
        head: HeadOrder = NO_HEAD_DRAFTS,
    ) -> Step:
        """Build the next step, with the committed tokens ``[start, start + n)`` followed by draft tokens.

        The last stage samples at the last committed token and at every draft token. ``guess`` holds all draft tokens
        that follow the committed ones. For a speculative step, ``n`` is 0 and ``start`` lies within those drafts.
        """
        self._seq += 1
        final = min(start, len(self.ids))
        ids = [*self.ids[start : start + n], *guess[start - final :]]
        emit = min(len(ids), 1 + len(guess)) if start + n >= len(self.ids) else 0
        # A speculative step is valid only if the draft tokens up to and including its first one are accepted.
        assumed = () if n else guess[: start - final + 1]
        if guess:
            self._drafted = range(self._drafted.start or len(self.ids), max(self._drafted.stop, start + len(ids)))
        doubted = max(self._drafted.start, final - MAX_DRAFTS_IN_FLIGHT)
        targets = tuple(self.ids[start + 1 : min(start + n + 1, self.prompt_len)]) if self.scoring else ()
        emit += len(targets)
        guide = None
        if emit and self._constraint:
            guide = Guide(None, doubted - self.prompt_len, ()) if assumed else self._guide(route[-1], targets)
        needs_history = emit and self._sampling.needs_history
        return Step(
            plan=self._plan(attempt, route),
            seq=self._seq,
            start=start,
            n=len(ids),
            emit=emit,
            remaining_ms=max(1, int(remaining_s * 1000.0)),
            reserve_tokens=self._reserve(start + len(ids)),
            history=self._history(assumed) if needs_history else (),
            rows=self._rows(ids, start),
            guess=guess,
            recent=tuple(self.ids[doubted:final]) if doubted < self._drafted.stop else (),
            guide=guide,
            drafts=head.drafts,
            draft_width=head.width,
            idle_drafts=head.idle_drafts,
            replay_from=self._replay_from,
        )

    def record_replication(self, reply: Reply) -> None:
        """Record how far the KV caches are replicated, so that the next steps let the stages drop older outputs.

        The first stage does not count, because its replacement is fed with token ids.
        """
        replicated = min((trace.replicated for trace in reply.trail[1:]), default=0)
        margin = _PREFILL_REPLAY_TOKENS if reply.end < self.prompt_len else _DECODE_REPLAY_TOKENS
        self._replay_from = max(0, min(replicated, reply.end - margin))

    def _history(self, assumed: tuple[int, ...]) -> tuple[int, ...]:
        """Return the tokens to which sampling penalties apply.

        With constrained sampling, the response is omitted because the step's `Guide` already carries it. The penalty
        window is applied here, so that it also works on older releases.
        """
        start = self._sampling.history_start(self.prompt_len, len(self.ids))
        return tuple(self.ids[start : self.prompt_len]) if self._constraint else (*self.ids[start:], *assumed)

    def _rows(self, ids: list[int], start: int) -> bytes:
        """Return the first hop's input for ``ids`` at position ``start``: the packed ids, then any image embeddings."""
        return pack_ids(ids) + self._images.rows(start, start + len(ids)) if self._images else pack_ids(ids)

    def _guide(self, exit_hop: Hop, targets: tuple[int, ...]) -> Guide:
        known = self.guided.get(exit_hop, 0)
        constraint = None if exit_hop in self.guided else self._constraint
        return Guide(constraint, known, tuple(self.ids[self.prompt_len + known :]), targets)

    def _plan(self, attempt: int, route: Route) -> Plan:
        """Return the `Plan` of an attempt. An attempt has one route, so its steps share one plan."""
        if self._planned is None or self._planned.attempt != attempt:
            self._planned = Plan(
                session=self.session,
                attempt=attempt,
                prompt_len=self.prompt_len,
                digest=self.digest,
                num_layers=self.num_layers,
                route=route,
                origin=None,
                entry=self.entry,
                sampling=self._sampling,
                rank=self._rank,
                queues=self.queues,
                max_length=self.prompt_len + self._max_tokens,
                answers=self.answers,
                spans=self.spans,
            )
        return self._planned

    def _reserve(self, end: int) -> int:
        """Return the number of KV cache tokens to reserve.

        This is the current length plus up to a few hundred tokens, but never more than the request can use. After a
        failover, the headroom ends at the survivors' context, which would otherwise refuse a chat that still fits.
        """
        length = max(end, len(self.ids))
        grown = max(1, -(-(length - self.prompt_len) // RESERVE_TOKENS)) * RESERVE_TOKENS
        fitting = [limit for limit in self.context_limits if limit >= length]
        return min([self.prompt_len + min(self._max_tokens, grown), *fitting])


def scored_rows(alternatives: int | None) -> int:
    """Return the prefill chunk size, in tokens, for a request that asks for prompt logprobs.

    A chunk's logprobs, with ``alternatives`` top tokens each, must fit in the header of one reply.
    """
    return MAX_CHOICES if (alternatives or 0) <= 10 else MAX_CHOICES // 2


def tenant_key(tenant: str) -> str:
    """Return the hash that identifies a tenant to the pipeline stages.

    A local user without an API key keeps the prefix `LOCAL_USER`.
    """
    return LOCAL_USER * tenant.startswith(LOCAL_USER) + hashlib.sha256(tenant.encode()).hexdigest()


def pack_ids(ids: list[int]) -> bytes:
    """Pack token ids as int32 values, which is the input format of the first pipeline stage."""
    return struct.pack(f"<{len(ids)}i", *ids)
