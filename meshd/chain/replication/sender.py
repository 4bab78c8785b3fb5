"""The sending side of KV replication: one task per hop streams new positions to the hop's standbys.

Only committed positions are sent, never draft tokens. They are identical whichever attempt or replica computed them, so
late or duplicate pieces are harmless. Each peer gets one piece at a time; under load, pieces become larger and less
frequent. State that does not grow, such as recurrent state, is sent periodically (`snapshots.py`).

A preempted hop's state is swapped out to this node's own replicated caches, and is sent from there while the request waits.
A finished hop's state stays in the prefix cache. One more task keeps the most recent of these conversations fully
replicated, including to standbys that join later.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio
from msgspec import structs

from meshd.chain.relay.hop import HopSession
from meshd.chain.relay.hops import HopTable, KvHolder
from meshd.chain.replication.catalog import Catalog
from meshd.chain.replication.channel import PREFILL_PIECE_BYTES, PeerChannel, RateLimit
from meshd.chain.replication.messages import CopyOffer, Fragment
from meshd.chain.replication.placement import standbys
from meshd.chain.replication.settings import CopySettings
from meshd.chain.replication.snapshots import (
    SNAPSHOT_PIECE_BYTES,
    SnapshotSpacing,
    export_in_prefill,
    export_snapshot,
    snapshot_position,
)
from meshd.chain.transcript import BLOCK_TOKENS, Transcript
from meshd.directory import Directory, Roster
from meshd.errors import BadFrame, Busy, MeshdError, NeedRows, PeerError
from meshd.inference.breakpoints import TURN_BREAKPOINT_TOLERANCE, Marks, marks_up_to, turn_breakpoint
from meshd.inference.engine import Engine, Export, Exported, ExportSnapshot, Opening, Ran, Run
from meshd.inference.served import ServedModel
from meshd.links.codec import MAX_POSITION
from meshd.links.frame import clip
from meshd.links.interface import Links, Stream
from meshd.memory_ledger import ledger
from meshd.models.sizes.experts import has_experts
from meshd.status.coverage import format_ranges, missing
from meshd.ticks import Rounds
from meshd.vocabulary import MB, Hop, NodeId, SessionId

# The retry delay for a failed standby starts at the first value and doubles up to the second.
RETRY_BACKOFF_S: Final = (1.0, 30.0)
# The KV cache is exported in chunks called pieces. These are the lower and upper limits on their target size.
PIECE_BYTES: Final = (128 << 10, 4 * MB)
# A chunk of KV cache is sized to take this long to transmit, within the limits of `PIECE_BYTES`.
_PIECE_TRANSFER_S: Final = 0.25
# During prefill, the engine exports only between steps. To keep up, a chunk may then take as long to transmit as this
# many steps.
_PREFILL_PIECE_STEPS: Final = 2
# Exported chunks of KV cache are limited to this size unless replication is far behind. An export blocks the engine,
# and large buffers need fresh allocations at every step of the transfer.
_SMALL_PIECE_BYTES: Final = 384 << 10
# When replication is far behind, each chunk may grow to the size of the backlog divided by this number.
_BACKLOG_PIECES: Final = 6
# Replication waits this long, so that the inference step gets the CPU and the link first.
_POST_STEP_DELAY_S: Final = 0.003
# This delay lets a client's immediate follow-up request arrive before background replication starts.
_FOLLOW_UP_DELAY_S: Final = 0.05
_CAUGHT_UP_LAG_TOKENS: Final = 128  # A standby that lags by at most this many positions counts as caught up.
PROTECTED_LAG_TOKENS: Final = 256  # A response counts as unprotected if a failover would recompute more tokens.
# A slow stage sends its new tokens in groups of at least this size. A CPU recomputes so few in about the time of one.
_MIN_PIECE_TOKENS: Final = 4
# This many new tokens are always sent, however large the batch or busy the standby.
_MAX_UNSENT_TOKENS: Final = 64
# The replication queue holds the KV state of at most this many pipeline stages whose requests have finished.
_MAX_ENDED_HOPS: Final = 64
_MAX_CACHED_CONVERSATIONS: Final = 8  # A standby that joins later receives this many recent conversations.
# A cached conversation is sent to a standby at most this many times, because the standby may be out of memory.
_MAX_SEND_ATTEMPTS: Final = 3
# The sender checks whether any cached conversation still needs to be replicated at the first interval after a change,
# and otherwise at the second.
_IDLE_POLL_S: Final = 2.0
_RESYNC_S: Final = 30.0

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _StandbyStream:
    """The replication stream to one standby, and how much state the standby has received."""

    stream: Stream | None = None
    have: int = 0
    transcript_sent: int = 0
    snapshot_at: int = 0
    row_bytes: int = 0
    lacking: Marks = ()  # The standby still needs snapshots of the recurrent state at these prompt cache breakpoints.
    is_low_on_memory: bool = False  # The standby has reported this in its latest acknowledgement.
    # Tokens that had left the sliding window were not sent, so the standby cannot resume at these positions.
    incomplete_windows: range = range(0)

    @property
    def restorable(self) -> int:
        """The number of tokens that the standby could restore, if the model needs no snapshots."""
        return self.incomplete_windows.start if self.have in self.incomplete_windows else self.have

    @property
    def prefill_piece_bytes(self) -> int:
        """The largest piece that the standby has the memory for during prefill."""
        return PIECE_BYTES[1] if self.is_low_on_memory else PREFILL_PIECE_BYTES


@dataclass(slots=True)
class _ReplicatedHop:
    """The replication state of one running hop.

    ``new_rows`` counts the tokens committed since the last transfer. ``owed_ms`` and ``owed_rows`` are their compute
    time and count, divided by the batch size. ``unread_rows`` counts the prompt tokens left to prefill.
    """

    hop: HopSession
    feeds: dict[Hop, _StandbyStream] = field(default_factory=dict)
    # This maps each failed standby to its next retry time and its current backoff in seconds.
    failed: dict[NodeId, tuple[float, float]] = field(default_factory=dict)
    last_failure: str = ""  # This names the standby that has failed last, and the cause.
    preferred: frozenset[NodeId] = frozenset()  # These nodes were the conversation's most recent standbys.
    # The standbys are selected again only if the members, the excluded nodes or the length differ from this value.
    placed: object = None
    counted: int = 0  # The positions before this one have been added to `new_rows`.
    new_rows: int = 0
    owed_ms: float = 0.0
    owed_rows: float = 0.0
    slack: float = 1.0
    unread_rows: int = 0
    step_rows: int = 0  # The latest step had this many tokens, and took `step_s` to compute.
    step_s: float = 0.0
    hurried: bool = False
    source: SessionId | None = None  # `Export.source` has this value while the hop is swapped out.
    spacing: SnapshotSpacing = field(default_factory=SnapshotSpacing)
    due: trio.Event = field(default_factory=trio.Event)

    @property
    def owes_breakpoints(self) -> bool:
        """Whether a standby lacks the snapshot for a cache breakpoint that the stage has passed."""
        return any(marks_up_to(feed.lacking, self.hop.final) for feed in self.feeds.values())

    def is_snapshot_due(self, engine: Engine) -> bool:
        """Return whether to send the standbys a snapshot of the stage's latest state now."""
        feeds = self.feeds.values()
        if not (engine.info.snapshot_bytes and feeds and all(feed.stream is not None for feed in feeds)):
            return False
        behind = self.hop.final - min(feed.snapshot_at for feed in feeds)
        if self.hurried:
            return behind > 0
        if self.owes_breakpoints:
            return False
        if self.unread_rows:
            return self.spacing.is_due_in_prefill(behind, self.unread_rows, engine.info.snapshot_bytes, self.step_rows)
        if has_experts(engine.info.spec) and any(standby.from_disk for standby in self.feeds):
            return self.spacing.due_for_experts_on_disk(behind)
        return self.spacing.due(behind)

    def serves_breakpoint(self, position: int, mark: int) -> bool:
        """Return whether a snapshot at ``position`` satisfies a standby that asked for one at ``mark``."""
        known = self.hop.transcript
        is_for_next_turn = mark == turn_breakpoint(known.prompt_len) and mark not in known.marks
        return 0 <= mark - position <= (TURN_BREAKPOINT_TOLERANCE if is_for_next_turn else 0)


@dataclass(slots=True, eq=False)
class _CachedHop:
    """A finished pipeline stage whose first ``end`` tokens may stay in the prefix cache until the time ``until``."""

    replicated: _ReplicatedHop
    end: int
    until: float
    # This maps each standby and its epoch (which changes on a restart) to the number of transfer attempts left. The
    # number is set to 0 once the standby has all the state.
    tries_left: dict[tuple[Hop, int], int]
    received_by: set[tuple[Hop, int]]  # These standbys have all the state. Others may have run out of attempts.
    is_urgent: bool = True  # Replication that is not urgent waits until the node is idle.

    def is_continued_by(self, later: Transcript) -> bool:
        """Whether ``later`` is this conversation's next turn, or repeats its request."""
        known = self.replicated.hop.transcript
        return known.shared(later) > max(0, known.prompt_len - BLOCK_TOKENS)


class CopySender:
    """Replicates the KV state of this node's hops to their standbys. Call `stepped` for every step of this node's engine.

    ``stored`` lists this node's replicated KV caches, which include those of its swapped-out sessions.
    """

    def __init__(
        self,
        roster: Roster,
        links: Links,
        *,
        served: ServedModel,
        hops: HopTable,
        stored: Catalog,
        settings: CopySettings,
        counters: Counter[str],
    ) -> None:
        self.limit = RateLimit(settings.mbit)
        self._roster, self._links, self._served, self._hops = roster, links, served, hops
        self._stored = stored
        self._settings = settings
        self._replicated: dict[HopSession, _ReplicatedHop] = {}
        self._cached: deque[_CachedHop] = deque(maxlen=_MAX_ENDED_HOPS)  # The oldest entry comes first.
        self._rounds = Rounds(_RESYNC_S, inputs=self._placement_inputs, is_busy=self._has_retries)
        # While the cached KV state of a finished stage is being exported through a temporary engine session, this
        # refers to that stage.
        self._reopened: HopSession | None = None
        self._channels = defaultdict[NodeId, PeerChannel](partial(PeerChannel, self.limit, counters))
        self._nursery: trio.Nursery | None = None
        hops.ended.subscribe(self._ended)
        roster.changed.subscribe(self._room_changed)

    @property
    def behind(self) -> int:
        """The replication lag, in token positions, summed over all running and swapped-out sessions."""
        fed = (one for one in self._replicated.values() if one.feeds)
        return sum(self._behind(one) for one in fed if self._runs(one.hop) or self._is_swapped_out(one.hop))

    @property
    def unsent_prefixes(self) -> int:
        """The cached tokens that sessions rely on before their first step, and that no standby is known to have."""
        return sum(self._unsent_prefix(each) for each in self._hops.holders() if each not in self._replicated)

    def _unsent_prefix(self, holder: KvHolder) -> int:
        turns = [each for each in self._cached if each.is_continued_by(holder.transcript)]
        preferred = turns[-1].replicated.preferred if turns else ()
        chosen = standbys(self._roster.directory, holder.session, holder.layers, current=preferred, avoid=())
        sent = (each.end for each in turns if each.received_by.issuperset(map(self._with_epoch, chosen)))
        swapped_out = self._stored.get(holder.session)
        have = max(holder.final, swapped_out.have(holder.layers) if swapped_out else 0)
        return max(0, have - max(sent, default=0)) if chosen else 0

    def why_unprotected(self, hop: HopSession) -> str:
        """Return why a failure of this node would cost a running hop its KV cache, or "" if it would not."""
        if (one := self._replicated.get(hop)) is None:
            return ""
        if gaps := missing([standby.layers for standby in one.feeds], hop.layers):
            is_backing_off = any(trio.current_time() < until for until, _ in one.failed.values())
            return one.last_failure if is_backing_off else f"no other node can take over layers {format_ranges(gaps)}"
        if not one.unread_rows and self._behind(one) > PROTECTED_LAG_TOKENS:
            return one.last_failure or "the network or the standby's disk does not keep up with the replication"
        return ""

    def _behind(self, one: _ReplicatedHop) -> int:
        engine = self._engine_of(one.hop)
        recurrent = engine is not None and engine.info.snapshot_bytes > 0
        restorable = min(feed.snapshot_at if recurrent else feed.restorable for feed in one.feeds.values())
        return max(0, one.hop.final - restorable)

    def _restorable(self, one: _ReplicatedHop) -> int:
        """Return how many positions the standbys could restore, which is 0 unless every layer has a standby."""
        is_covered = sum(len(standby.layers) for standby in one.feeds) == len(one.hop.layers)
        return one.hop.final - self._behind(one) if is_covered else 0

    def _engine_of(self, hop: HopSession) -> Engine | None:
        return self._served.engine_for(hop.stage.generation)

    async def run(self) -> None:
        """Replicate KV state to the standbys until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await self._replicate_cached_conversations()
            finally:
                self._nursery = None

    def stepped(self, run: Run, ran: Ran | MeshdError) -> None:
        """Record the cost of a forward pass, and wake the stage's KV replication task if a transfer is due."""
        if isinstance(ran, Busy):
            self._close_export_session()
        hop = self._hops.hop(run.session, run.layers)
        if hop is None or self._nursery is None or isinstance(ran, MeshdError):
            return
        one = self._replicated.get(hop)
        if one is None:
            self._close_ended()
            one = _ReplicatedHop(hop, preferred=self._earlier_standbys(hop), counted=run.start, owed_rows=run.start)
            self._replicated[hop] = one
            self._place(one)
            self._nursery.start_soon(self._replicate, one)
        one.owed_ms += ran.compute_ms / max(1, ran.batch)
        one.spacing.owed_ms += ran.compute_ms / max(1, ran.batch)
        committed = max(0, hop.final - one.counted)
        one.counted = hop.final
        one.owed_rows += committed / max(1, ran.batch)
        one.new_rows += committed
        one.step_rows = run.n
        one.step_s = ran.compute_ms / 1e3
        one.unread_rows = max(0, run.prompt_len - run.start - run.n)
        if one.feeds and self._is_due(one, run, is_batched=ran.batch > 1):
            one.due.set()

    def _earlier_standbys(self, hop: HopSession) -> frozenset[NodeId]:
        """Return the standbys that have KV state for this conversation's previous turn, or for most of its prompt."""
        earlier = (each.replicated.preferred for each in reversed(self._cached) if each.is_continued_by(hop.transcript))
        most = max(_CAUGHT_UP_LAG_TOKENS, hop.transcript.prompt_len // 2)
        alike = (
            each.preferred for other, each in self._replicated.items() if hop.transcript.shared(other.transcript) > most
        )
        return next(earlier, None) or next(alike, frozenset())

    def _is_due(self, one: _ReplicatedHop, run: Run, *, is_batched: bool) -> bool:
        """Return whether a stage's newly computed KV cache entries should be replicated now.

        Nothing is sent after a prompt that fits in one step, so that its first token is not delayed. Compute time is
        ignored if all standbys run their layers from disk, because they can recompute missing tokens while waiting for
        the disk. A long compute time alone does not trigger the transfer of a few tokens. Those tokens are cheap to
        recompute as a batch, and sending each one would cost a slow device up to a fifth of its time.
        """
        if not (run.start or one.unread_rows):
            return False
        has_rows = one.owed_rows >= one.slack * self._settings.lag_rows or one.new_rows >= _MAX_UNSENT_TOKENS
        if all(standby.from_disk for standby in one.feeds):
            in_short_prompt = run.start < run.prompt_len <= _CAUGHT_UP_LAG_TOKENS
            return has_rows and not in_short_prompt
        took_long = one.owed_ms >= one.slack * self._settings.lag_ms
        is_worth_a_piece = one.new_rows >= (self._settings.lag_rows if is_batched else _MIN_PIECE_TOKENS)
        return has_rows or (took_long and is_worth_a_piece)

    def _awaits_full_piece(self, one: _ReplicatedHop) -> bool:
        """Return whether a decoding stage skips the periodic transfer, and waits until it has ``lag_rows`` tokens.

        Spares recompute that many in one pass over their disks, unless each token needs other experts.
        """
        engine = self._engine_of(one.hop)
        feeds_only_spares = all(standby.from_disk and feed.have for standby, feed in one.feeds.items())
        return bool(one.feeds) and feeds_only_spares and engine is not None and not has_experts(engine.info.spec)

    def replicate_now(self) -> None:
        """Make every pipeline stage on this node send its unreplicated KV cache to its standbys now."""
        for one in self._replicated.values():
            one.hurried = True
            one.due.set()

    def _ended(self, hop: HopSession) -> None:
        one = self._replicated.get(hop)
        if one and (hop.transcript.chat or any(feed.have < hop.reusable for feed in one.feeds.values())):
            one.due.set()

    def _close_ended(self) -> None:
        """Wake the tasks of finished hops, so that they close their streams.

        A standby can replace an earlier session's state only after that session's stream has closed.
        """
        for one in self._replicated.values():
            if not self._runs(one.hop):
                one.due.set()

    def _room_changed(self, _directory: Directory) -> None:
        """Wake the replication tasks of the stages that run from disk and have no standby.

        A node that can act as their standby may just have joined, and the next step of such a slow stage can be a long
        time away.
        """
        for one in self._replicated.values():
            if one.hop.stage.from_disk and not one.feeds:
                one.due.set()

    def _runs(self, hop: HopSession) -> bool:
        return self._hops.hop(hop.session, hop.layers) is hop

    def _is_swapped_out(self, hop: HopSession) -> bool:
        """Return whether an ended hop's session waits on this node to be restored from its swapped-out KV cache."""
        record = self._stored.get(hop.session)
        if record is None or not record.have(hop.layers) or hop.session not in self._hops.sessions:
            return False
        return not any(
            each.session == hop.session and each.layers.overlaps(hop.layers) and each.have for each in self._hops
        )

    async def _replicate(self, one: _ReplicatedHop) -> None:
        try:
            while True:
                counted = one.counted
                with trio.move_on_after(self._settings.lag_s * min(one.slack, 5.0)):
                    await one.due.wait()
                    await trio.sleep(_POST_STEP_DELAY_S)
                if not self._runs(one.hop):
                    if not self._is_swapped_out(one.hop):
                        one.source = None
                        self._note_cached(one)
                        return
                    one.source, one.unread_rows, one.hurried = one.hop.session, 0, True
                self._place(one)
                is_advancing = one.counted > counted
                if is_advancing and not one.due.is_set() and self._awaits_full_piece(one):
                    continue
                one.due = trio.Event()
                one.new_rows = 0
                one.owed_ms = 0.0
                one.owed_rows = 0.0
                if (engine := self._engine_of(one.hop)) is not None:
                    await self._catch_up(engine, one)
                one.hop.replicated = self._restorable(one)
                if one.hop.stage.from_disk and one.feeds and self._behind(one) <= _CAUGHT_UP_LAG_TOKENS:
                    one.hop.standbys = tuple(one.feeds)
        finally:
            del self._replicated[one.hop]
            for standby in list(one.feeds):
                _close(one, standby)
            for node in self._channels.keys() - self._roster.directory.members.keys():
                del self._channels[node]

    def _place(self, one: _ReplicatedHop) -> None:
        """Reselect the standbys if the room has changed, and allow more replication lag while they are busy."""
        directory, hop, now = self._roster.directory, one.hop, trio.current_time()
        avoid = {node for node, (until, _) in one.failed.items() if now < until}
        # A node that yields to other programs is left alone, unless the room is so busy that this stage runs on one too.
        yielding = {node for node, member in directory.members.items() if member.health.yielding}
        if directory.self_id not in yielding:
            avoid |= yielding
        tokens = max(hop.reserved, hop.transcript.prompt_len)
        if one.placed != (directory.version, avoid, tokens):
            one.placed = directory.version, avoid, tokens
            current = {standby.node_id for standby in one.feeds} or one.preferred
            chosen = standbys(
                directory, hop.session, hop.layers, current=current, avoid=avoid, route=hop.neighbours, tokens=tokens
            )
            for standby in [standby for standby in one.feeds if standby not in chosen]:
                _close(one, standby)
            one.feeds = {standby: one.feeds.get(standby) or _StandbyStream() for standby in chosen}
            one.preferred = frozenset(standby.node_id for standby in chosen) or one.preferred
            # The entry node moves a stage that runs from disk to its standby as soon as the standby is reported. A new
            # standby has no KV state yet, so leave it out for now.
            if hop.stage.from_disk:
                hop.standbys = tuple(standby for standby in hop.standbys if standby in chosen)
            else:
                # If no standby is available now, keep reporting the previous ones.
                hop.standbys = chosen or hop.standbys
        healths = [member.health for standby in one.feeds if (member := directory.get(standby.node_id))]
        load = max((health.jammed + min(health.queue_depth, 8) / 4 for health in healths), default=0.0)
        one.slack = 1.0 + load

    async def _catch_up(self, engine: Engine, one: _ReplicatedHop) -> None:
        """Send each of a hop's standbys the state that it is missing.

        Later layers go first. The hidden states at the boundary between two standbys are not logged, so the downstream
        standby must never be the one that lags.
        """
        if one.unread_rows and not one.hurried and one.is_snapshot_due(engine):
            await self._send_snapshot(engine, one)
            return
        end = one.hop.final
        # A standby cannot use the tokens after its latest snapshot, so they are sent in fewer and larger chunks.
        may_wait = engine.info.snapshot_bytes and not (one.owes_breakpoints or one.is_snapshot_due(engine))
        for standby, feed in list(one.feeds.items())[::-1]:
            if end - feed.have >= (_MAX_UNSENT_TOKENS if may_wait and feed.snapshot_at else 1):
                with self._failures(one, standby):
                    await self._advance(engine, one, standby, feed, end)
                    if feed.have < end:
                        one.due.set()
        if engine.info.snapshot_bytes:
            await self._send_breakpoint_snapshots(engine, one)
            if all(feed.have >= end for feed in one.feeds.values()) and one.is_snapshot_due(engine):
                await self._send_snapshot(engine, one)

    # --- cached conversations -------------------------------------------------------------------------------------------

    def interrupt(self, wanted: Transcript) -> None:
        """Interrupt the replication of cached conversations, because a new session is about to open.

        The new session may need the temporary session's memory, or the state that is being exported.
        """
        self._close_export_session()
        for cached in self._cached:
            if cached.is_continued_by(wanted):
                cached.is_urgent = False

    def _note_cached(self, one: _ReplicatedHop) -> None:
        """Record a finished stage whose KV state stays in the prefix cache.

        The record replaces the one for the previous turn of the same conversation.
        """
        hop = one.hop
        known = hop.transcript
        is_reused = known.chat or known.prompt_len >= BLOCK_TOKENS
        if known.foreign or not is_reused or hop.reusable < known.prompt_len:
            return
        for earlier in list(self._cached):
            if earlier.replicated.hop.layers == hop.layers and earlier.is_continued_by(known):
                self._cached.remove(earlier)
        whole = [
            self._with_epoch(standby) for standby, feed in one.feeds.items() if self._is_fully_replicated(one, feed)
        ]
        until = trio.current_time() + self._settings.keep_s
        cached = _CachedHop(one, hop.reusable, until, dict.fromkeys(whole, 0), set(whole))
        cached.is_urgent = not any(known.shared(other.transcript) >= cached.end for other in self._hops)
        self._cached.append(cached)
        self._rounds.wake()

    def _is_fully_replicated(self, one: _ReplicatedHop, feed: _StandbyStream) -> bool:
        """Return whether a standby has received enough of a finished stage's state for replication to stop.

        Recurrent state is large, so it may lag as it does during decode. No lag is allowed if the stage ran only some
        of its engine's layers: after a failure, the surviving node must merge the layer ranges, which works only if
        they end at the same token position.
        """
        engine = self._engine_of(one.hop)
        if engine is not None and engine.info.snapshot_bytes:
            lag = BLOCK_TOKENS // 2 - 1 if one.hop.layers == engine.info.layers else 0
            is_recent = one.hop.reusable - lag <= feed.snapshot_at <= feed.transcript_sent
            return is_recent and not feed.lacking
        return min(feed.have, feed.transcript_sent) >= one.hop.reusable

    def _with_epoch(self, standby: Hop) -> tuple[Hop, int]:
        member = self._roster.directory.get(standby.node_id)
        return standby, member.advert.epoch if member else 0

    async def _replicate_cached_conversations(self) -> None:
        """Finish replicating cached conversations, oldest first to preserve their eviction order."""
        while True:
            await self._rounds.wait(_IDLE_POLL_S)
            await trio.sleep(_FOLLOW_UP_DELAY_S)
            for cached in list(self._cached):
                if cached in self._cached:
                    await self._protect(cached)
            for cached in list(self._cached)[:-_MAX_CACHED_CONVERSATIONS]:
                if not cached.is_urgent:
                    self._cached.remove(cached)

    def _placement_inputs(self) -> object:
        directory = self._roster.directory
        return directory.announced, [member.health.yielding for member in directory.members.values()], bool(self._hops)

    def _has_retries(self) -> bool:
        return any(each.is_urgent or each.replicated.failed or any(each.tries_left.values()) for each in self._cached)

    async def _protect(self, cached: _CachedHop) -> None:
        one = cached.replicated
        engine = self._engine_of(one.hop)
        may_sleep = one.hop.stage.from_disk and not cached.is_urgent
        if engine is None or may_sleep or trio.current_time() >= cached.until or self._hops.entry_of(one.hop.session):
            self._cached.remove(cached)
            return
        if self._hops and not cached.is_urgent:
            return
        one.placed = None
        self._place(one)
        runs = [self._with_epoch(standby) for standby in one.feeds]
        lacking = {run: left for run in runs if (left := cached.tries_left.get(run, _MAX_SEND_ATTEMPTS))}
        try:
            if lacking:
                self._reopened = one.hop
                whole = await self._send_cached(engine, one, cached.end)
                if self._reopened is not one.hop:  # The transfer was interrupted by a request.
                    return
                cached.tries_left |= {run: 0 if run[0] in whole else left - 1 for run, left in lacking.items()}
                cached.received_by |= {run for run in lacking if run[0] in whole}
            cached.is_urgent = False
        finally:
            self._close_export_session()
            for standby in list(one.feeds):
                _close(one, standby)

    async def _send_cached(self, engine: Engine, one: _ReplicatedHop, end: int) -> list[Hop]:
        """Replicate up to ``end`` tokens of KV state from the prefix cache, using a temporary engine session.

        Returns the standbys that have received all of that state.
        """
        hop = one.hop
        known = hop.transcript
        # The engine always recomputes a prompt's last token. Append a dummy token, so that all the real ones come from
        # the cache.
        ids = known.ids[: 4 * end] + bytes(4)
        answers = (*known.answers, (known.prompt_len, end))
        try:
            end, _ = await engine.open(Opening(hop.session, hop.layers, known.tenant, ids, 0, answers))
        except MeshdError:
            return []
        for standby, feed in list(one.feeds.items())[::-1]:
            with self._failures(one, standby):
                while feed.have < end and self._reopened is hop:
                    await self._advance(engine, one, standby, feed, end)
        if end and engine.info.snapshot_bytes and self._reopened is hop:
            await self._send_breakpoint_snapshots(engine, one)
            await self._send_snapshot(engine, one)
        return [standby for standby, feed in one.feeds.items() if 0 < end <= feed.have]

    def _close_export_session(self) -> None:
        hop = self._reopened
        self._reopened = None
        if hop and not self._hops.entry_of(hop.session) and (engine := self._engine_of(hop)):
            engine.drop(hop.session)

    # --- sending --------------------------------------------------------------------------------------------------------

    def _follows_turns(self, standby: Hop) -> bool:
        member = self._roster.directory.get(standby.node_id)
        return member is not None and member.advert.offer.follows_turns

    async def _send_breakpoint_snapshots(self, engine: Engine, one: _ReplicatedHop) -> None:
        """Send each standby the snapshots of recurrent state that it lacks for cache breakpoints.

        Only breakpoints within the standby's replicated tokens are sent. They go before later snapshots, so after a
        failover the standby either has a breakpoint's state or computes it.
        """
        for standby, feed in list(one.feeds.items())[::-1]:
            with self._failures(one, standby):
                for mark in marks_up_to(feed.lacking, feed.have):
                    position = await snapshot_position(engine, one.hop.session, one.hop.layers, mark)
                    if one.serves_breakpoint(position, mark):
                        sent_at = await self._export_snapshot(engine, one, standby, feed, position)
                        feed.snapshot_at = max(feed.snapshot_at, sent_at)
                    feed.lacking = tuple(each for each in feed.lacking if each != mark)

    async def _export_snapshot(
        self, engine: Engine, one: _ReplicatedHop, standby: Hop, feed: _StandbyStream, position: int
    ) -> int:
        """Send a standby the latest snapshot of recurrent state at or before ``position``, and return its position."""
        hop = one.hop
        channel = self._channels[standby.node_id]

        async def put(piece: bytes, at: int) -> None:
            await self._send_piece(one, standby, feed, piece, feed.have, snapshot_at=at)

        async with channel.turn:
            if not one.unread_rows or engine.info.from_disk:
                size = partial(_piece_bytes, feed, channel, SNAPSHOT_PIECE_BYTES)
                return await export_snapshot(
                    engine,
                    hop.session,
                    hop.layers,
                    standby.layers,
                    put,
                    position=position,
                    most_bytes=size,
                    source=one.source,
                )
            source = hop.session, hop.layers, standby.layers
            ask = ExportSnapshot(*source, position, standby.layers.start, SNAPSHOT_PIECE_BYTES)
            with ledger().kv_chunk(feed.prefill_piece_bytes) as rows_bytes:
                rows = Export(*source, feed.have, min(position, hop.transcript.prompt_len), rows_bytes)
                position, made = await export_in_prefill(engine, ask, rows, put)
                if made is not None:
                    await self._send_rows(one, standby, feed, made)
            return position

    async def _send_snapshot(self, engine: Engine, one: _ReplicatedHop) -> None:
        """Send all standbys of a hop a snapshot from the same position, and the KV cache up to there."""
        feeds = one.feeds.values()
        # If the engine passes a cache breakpoint before it exports, one snapshot from there serves both purposes.
        breakpoints = [mark for feed in feeds for mark in feed.lacking if mark > one.hop.final and not one.hurried]
        position = min(breakpoints, default=MAX_POSITION)
        one.hurried = False
        is_first = not all(feed.snapshot_at for feed in feeds)
        one.spacing = SnapshotSpacing(fresh=is_first, passed_prefill_rows=one.spacing.passed_prefill_rows)
        for standby, feed in list(one.feeds.items())[::-1]:
            with self._failures(one, standby):
                position = await self._export_snapshot(engine, one, standby, feed, position)
                while feed.have < position:
                    await self._advance(engine, one, standby, feed, position)
                feed.snapshot_at = position
                feed.lacking = tuple(mark for mark in feed.lacking if not one.serves_breakpoint(position, mark))
        one.spacing.sent(position, one.hop.final, one.hop.transcript.prompt_len)

    @contextmanager
    def _failures(self, one: _ReplicatedHop, standby: Hop) -> Iterator[None]:
        """Catch a failure to send to a standby, and back off from that standby exponentially."""
        try:
            yield
        except NeedRows:
            pass  # The local state was evicted or closed. It is recomputed if the request continues.
        except (MeshdError, trio.TooSlowError) as error:
            _log.debug("cannot replicate the KV cache of %s to %s: %r", one.hop.session[:8], standby.node_id[:8], error)
            pause_s = min(
                RETRY_BACKOFF_S[1], max(RETRY_BACKOFF_S[0], 2 * one.failed.get(standby.node_id, (0.0, 0.0))[1])
            )
            one.failed[standby.node_id] = trio.current_time() + pause_s, pause_s
            cause = clip(error.message) if isinstance(error, MeshdError) else "it does not respond"
            one.last_failure = f"replication to {self._roster.directory.label(standby.node_id)} has failed: {cause}"
            one.placed = None
            _close(one, standby)
            one.due.set()

    async def _advance(self, engine: Engine, one: _ReplicatedHop, standby: Hop, feed: _StandbyStream, end: int) -> None:
        """Open the stream to a standby or, if it is open, send the next piece of KV state."""
        hop = one.hop
        channel = self._channels[standby.node_id]
        if feed.stream is None:
            link = await self._links.get(standby.node_id)
            feed.transcript_sent = hop.transcript.end
            feed.stream = await link.open(
                CopyOffer(hop.session, standby.layers, self._transcript(hop, standby)).message(), bulk=True
            )
            ack = await channel.await_first_ack(feed.stream)
            feed.have = ack.have
            feed.lacking = ack.lacking
            feed.is_low_on_memory = ack.is_low_on_memory
            return
        async with channel.turn:
            with ledger().kv_chunk(_next_piece_bytes(engine, one, standby, channel, end)) as size:
                rows = Export(hop.session, hop.layers, standby.layers, feed.have, end, size, one.source)
                await self._send_rows(one, standby, feed, await engine.export(rows))

    async def _send_rows(self, one: _ReplicatedHop, standby: Hop, feed: _StandbyStream, made: Exported) -> None:
        """Send a standby the exported KV cache of its next tokens."""
        # The chunk omits tokens that have left the sliding attention window, which an older release would reject as
        # corrupt.
        if made.windowless and not self._follows_turns(standby):
            raise PeerError("a standby with an older meshd needs the tokens that have left the sliding window")
        if made.windowless:
            feed.incomplete_windows = range(feed.restorable, one.hop.final)
        await self._send_piece(one, standby, feed, made.piece, made.end)
        feed.row_bytes = len(made.piece) // max(1, made.end - feed.have)
        feed.have = made.end

    async def _send_piece(
        self, one: _ReplicatedHop, standby: Hop, feed: _StandbyStream, piece: bytes, end: int, *, snapshot_at: int = 0
    ) -> None:
        """Send a chunk of KV cache to a standby, and wait for it to confirm that it has stored ``end`` tokens."""
        if feed.stream is None:
            raise PeerError("the standby has no stream")

        def finish(rest: bytes) -> Fragment:
            tokens = self._transcript(one.hop, standby).since(feed.transcript_sent)
            feed.transcript_sent = one.hop.transcript.end
            return Fragment(rest, tokens, snapshot_at)

        ack = await self._channels[standby.node_id].send(feed.stream, piece, finish)
        feed.is_low_on_memory = ack.is_low_on_memory
        if ack.have != end:
            raise BadFrame("the standby acknowledged another position")

    def _transcript(self, hop: HopSession, standby: Hop) -> Transcript:
        """Return the stage's token history (its transcript), adapted to the release that ``standby`` runs.

        An older release does not know that generated tokens are computed differently from prompt tokens. If the prompt
        contains earlier responses, the KV state is therefore flagged as not bit-exact for such a standby.
        """
        if not hop.transcript.answers or self._follows_turns(standby):
            return hop.transcript
        return structs.replace(hop.transcript, foreign=self._roster.self_id)


def _next_piece_bytes(engine: Engine, one: _ReplicatedHop, standby: Hop, channel: PeerChannel, end: int) -> int:
    """Return the size of the next chunk for a standby that is to have the positions before ``end``."""
    feed = one.feeds[standby]
    # An engine handles one chunk between two forward passes, so the chunks must be large while the passes on either side
    # are long. An engine that runs from disk also exports during its passes.
    own_pass_s = one.step_s if one.unread_rows and not engine.info.from_disk else 0.0
    if own_pass_s or channel.delay_s > _PIECE_TRANSFER_S:
        most = feed.prefill_piece_bytes
        # A chunk in transit is in memory several times, and nodes with spares are short of memory.
        if standby.from_disk:
            most = min(most, one.step_rows * feed.row_bytes + PIECE_BYTES[1])
        return _piece_bytes(feed, channel, most, max(_PREFILL_PIECE_STEPS * own_pass_s, channel.delay_s))
    size = _piece_bytes(feed, channel, PIECE_BYTES[1])
    # A snapshot, or a migration from disk to memory, cannot proceed until all tokens are replicated. A standby that runs
    # from disk has a fixed cost for every chunk that it receives.
    if one.unread_rows or engine.info.snapshot_bytes or engine.info.from_disk or standby.from_disk:
        return size
    return min(size, max(_SMALL_PIECE_BYTES, (end - feed.have) * feed.row_bytes // _BACKLOG_PIECES))


def _piece_bytes(feed: _StandbyStream, channel: PeerChannel, most: int, transfer_s: float = 0.0) -> int:
    """Return the size of a chunk that takes ``transfer_s`` to transmit, or `_PIECE_TRANSFER_S` if that is longer."""
    bytes_per_s = channel.bytes_per_s(feed.stream) if feed.stream else 0.0
    return int(min(most, max(PIECE_BYTES[0], bytes_per_s * max(transfer_s, _PIECE_TRANSFER_S))))


def _close(one: _ReplicatedHop, standby: Hop) -> None:
    stream = one.feeds.pop(standby).stream
    if stream is not None:
        stream.cancel()
