"""The distributed prefix cache: a new hop starts from matching KV state on this node or a peer.

A hop searches these sources in order, and each extends the prefix found so far:

1. its engine's prefix cache;
2. its running sessions and the state replicated to it;
3. its disk (`disk_cache.py`);
4. local state with different shard boundaries, as when the other stages of a split route have failed, or in a spare;
5. other replicas of its layers, if computing the rest would take at least `thresholds.FETCH_S` (`fetch.py`). A failover
   also asks their spares, which may have been too small to resume the chat themselves.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import product
from typing import Final, NamedTuple

import trio
from msgspec import structs

from meshd.chain.prefix_cache import thresholds
from meshd.chain.prefix_cache.disk_cache import DiskCache
from meshd.chain.prefix_cache.fetch import GRACE_FRACTION, STALL_S, FetchFailure, Parts, SpanFetch
from meshd.chain.prefix_cache.locations import holders, spares_of, states_of
from meshd.chain.prefix_cache.messages import MAX_REPORTED_RANGES, FetchState, Locate, Located, StatePiece
from meshd.chain.relay.hops import CachedPrefix, HopTable
from meshd.chain.replication.catalog import Catalog, CopyRecord, matches
from meshd.chain.replication.channel import RateLimit
from meshd.chain.replication.placement import KvLocation, compatible, cover
from meshd.chain.replication.settings import CopySettings
from meshd.chain.replication.snapshots import export_snapshot, replicated_position, snapshot_position
from meshd.chain.replication.standby import Standby
from meshd.chain.transcript import BLOCK_TOKENS, Transcript
from meshd.directory import Member, Roster
from meshd.errors import Busy, MeshdError
from meshd.eventlog import EventLog
from meshd.inference.engine import BeginCopy, Computed, Engine, Export, Opening, Reserve, Restore, StorePiece
from meshd.inference.misses import NO_MEMORY
from meshd.inference.schedule import same_ids
from meshd.inference.served import ServedModel
from meshd.links.interface import Links, Stream
from meshd.memory_ledger import ledger
from meshd.vocabulary import MB, LayerRange, NodeId, SessionId

REPLY_TIMEOUT_S: Final = 0.25  # A lookup normally waits this long for the peers' replies.
# Until a peer reports a hit, a lookup waits up to this fraction of the time that recomputing would take.
LOOKUP_WAIT_FRACTION: Final = 0.05
SLOW_PEER_BACKOFF_S: Final = 60.0  # After a fetch that was too slow, new requests skip the peer for this long.
MAX_QUERIED_PEERS: Final = 16
# Up to this many matching local sessions are tried, because the engine may have evicted some of them.
MAX_LOCAL_MATCHES: Final = 4
MAX_CONCURRENT_FETCHES: Final = 4  # This node serves at most this many fetches at once.
# KV state is sent in chunks that double from the first size up to the second. Starting small reveals a slow link early.
_PIECE_BYTES: Final = (128 << 10, 4 * MB)
_SEND_TIMEOUT_S: Final = 20.0
# A new session waits at most this long for the memory to copy a cached prefix. This must be less than the idle timeout
# of a session.
_MAX_MEMORY_WAIT_S: Final = 45.0
# A session that is waiting for memory retries at this interval.
_POLL_S: Final = 0.1

_Send = Callable[[bytes], Awaitable[bool]]
"""A callback that takes a piece of KV state and returns whether more is wanted."""


class _Source(NamedTuple):
    """KV state that ``engine`` can export up to position ``end``. ``session`` and ``running`` are as in `Export`."""

    engine: Engine
    end: int = 0
    session: SessionId | None = None
    running: bool = False


class StateLookup:
    """Finds and fetches cached KV state from peers, and answers their `Locate` and `FetchState` requests."""

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        served: ServedModel,
        hops: HopTable,
        standby: Standby,
        disk: DiskCache | None,
        limit: RateLimit,
        settings: CopySettings,
        counters: Counter[str],
    ) -> None:
        self.prompts = Catalog()  # This indexes finished sessions, which may be in the engine's prefix cache.
        self._roster, self._links, self._hops, self._standby = roster, links, hops, standby
        self._limit, self._settings, self._counters = limit, settings, counters
        self._served = served
        self._log = log
        self._disk = disk
        self._slow_until: dict[NodeId, float] = {}
        self._serving = trio.CapacityLimiter(MAX_CONCURRENT_FETCHES)
        self._rng = random.SystemRandom()

    async def open(
        self, engine: Engine, opening: Opening, wanted: Transcript, alive: Callable[[], None]
    ) -> CachedPrefix:
        """Open a session with the longest cached prefix from memory, disk or peers.

        ``alive`` is called while a fetch makes progress. A failover raises Busy if this node has much of the prompt, but
        no memory for it yet. It then waits here, because another replica may have nothing.
        """
        opening = self._with_partial_block_reuse(engine, opening)
        kept = await self._open_here(engine, opening, wanted, adopt=True)
        if kept.lost == NO_MEMORY and not kept.have and self._awaits_memory(engine, opening, wanted):
            raise Busy("no memory for this chat's cached turns")
        kept = await self._wait_for_memory(engine, opening, wanted, kept, alive)
        kept = await self._load(engine, opening, wanted, kept, alive)
        layers = opening.layers
        row_s = engine.info.prefill_s_per_token(layers)
        has_much_to_read = wanted.prompt_len - kept.have >= thresholds.MIN_BREAKPOINT_TOKENS
        same = self._most_shared(engine, opening.session, wanted) if has_much_to_read else 0

        def is_worth_looking() -> bool:
            return self._reuses(wanted) and (wanted.end - kept.have - BLOCK_TOKENS) * row_s >= thresholds.FETCH_S

        if not is_worth_looking():
            return _with_breakpoint(kept, same)
        found = self._own_parts(engine, layers, wanted)
        tried = cover(found, layers)
        kept = await self._fetch(engine, opening, wanted, tried, kept=kept, alive=alive)
        if is_worth_looking():
            alive()
            found += await self._peers_parts(engine, opening, wanted, kept.have)
            if (parts := cover(found, layers)) != tried:
                kept = await self._fetch(engine, opening, wanted, parts, kept=kept, alive=alive)
            # The node that is being replaced may list the state but be unable to send it, and this node may list that of
            # an engine that it has closed. The standby has it too.
            failed = {*self._slow_until, *(place.node for _, place in tried)}
            others = cover([place for place in found if place.node not in failed], layers)
            if self._is_failover(opening) and others not in (tried, parts):
                kept = await self._fetch(engine, opening, wanted, others, kept=kept, alive=alive)
        return _with_breakpoint(kept, max([same, *(place.have for place in found)]))

    def _is_failover(self, opening: Opening) -> bool:
        hop = self._hops.hop(opening.session, opening.layers)
        return hop is not None and hop.takes_over

    def _awaits_memory(self, engine: Engine, opening: Opening, wanted: Transcript) -> bool:
        """Return whether a failover depends on a long cached prefix, because none of these layers were replicated for it."""
        own = self._standby.catalog.get(opening.session)
        if not self._is_failover(opening) or (own is not None and own.have(opening.layers)):
            return False
        return self._most_shared(engine, opening.session, wanted) >= thresholds.WAIT_TOKENS

    def _most_shared(self, engine: Engine, session: SessionId, wanted: Transcript) -> int:
        """Return the longest prefix that the prompt shares with any known session, even one whose state was evicted."""
        holdings = (*self._running(engine), *self._standby.catalog.values(), *self.prompts.values())
        known = [one.transcript for one in holdings if one.session != session]
        known += self._disk.transcripts(engine) if self._disk else []
        return max((transcript.shared(wanted) for transcript in known), default=0)

    async def _wait_for_memory(
        self, engine: Engine, opening: Opening, wanted: Transcript, kept: CachedPrefix, alive: Callable[[], None]
    ) -> CachedPrefix:
        """Retry opening a session while there is no memory to copy its prefix from a running session.

        The wait lasts at most as long as a prefill would. Without it, the first step would wait for memory anyway and
        then miss the cache.
        """
        wait_s = min(_MAX_MEMORY_WAIT_S, kept.crowded * engine.info.prefill_s_per_token(engine.info.spec.whole))
        until = trio.current_time() + wait_s
        is_new = not (wanted.answered or self._hops.has_begun(opening.session))
        while is_new and kept.crowded >= thresholds.WAIT_TOKENS and trio.current_time() < until:
            alive()
            await trio.sleep(_POLL_S)
            if self._hops.has_begun(opening.session):
                break
            kept = await self._open_here(engine, opening, wanted, adopt=True)
        return kept

    def _reuses(self, wanted: Transcript) -> bool:
        return wanted.answered or self._settings.keep_s > 0

    def _running(self, engine: Engine) -> list[CopyRecord]:
        hops = (hop for hop in self._hops if hop.stage.generation == engine.info.generation)
        return [CopyRecord(hop.session, hop.transcript, {hop.layers: hop.final}) for hop in hops]

    async def _open_here(self, engine: Engine, opening: Opening, wanted: Transcript, *, adopt: bool) -> CachedPrefix:
        ran = set(self._hops)
        kept = await _from_cache(engine, opening)
        layers = opening.layers
        arith = engine.info.arith
        running = [one for one in self._running(engine) if layers in one.parts]
        holdings = [*running, *self._standby.catalog.values()] if self._reuses(wanted) else []
        for have, found in matches(holdings, wanted, layers, arith)[:MAX_LOCAL_MATCHES]:
            same = have
            if found in running and opening.cuts_anywhere:
                same = min(same_ids(found.transcript.ids, wanted.ids), found.have(layers))
            end = min(same, wanted.end - 1)  # The last token must be computed in order to sample the next one.
            if end <= kept.have:
                break
            ask = structs.replace(_restoring(opening, wanted, found.session, kept.have, end), running=found in running)
            # A resumed request takes over the old session's state instead of copying it, if the old entry node has
            # failed or there is no memory for two sessions.
            resumes = adopt and ask.running and end > wanted.prompt_len
            for move in (self._hops.orphaned(found.session), True) if resumes else (False,):
                with contextlib.suppress(Busy):
                    kept = await self._restore(engine, structs.replace(ask, move=move), kept, found.foreign(arith))
                    break
            else:
                if ask.running and not kept.have:
                    kept = CachedPrefix(0, crowded=max(end, kept.crowded))
                elif not kept.have:
                    kept = structs.replace(kept, lost=NO_MEMORY)
        # These stages finished during the lookup, so their KV state has moved into the prefix cache.
        ended = ran.difference(self._hops)
        if ended and not kept.have:
            again = await _from_cache(engine, opening)
            return again if again.have else kept
        missed = (min(hop.reusable, hop.transcript.shared(wanted)) for hop in ended if hop.layers == layers)
        if max(missed, default=0) > kept.have + BLOCK_TOKENS and not self._hops.has_begun(opening.session):
            engine.drop(opening.session, Computed())
            return await _from_cache(engine, opening)
        return kept

    def _with_partial_block_reuse(self, engine: Engine, opening: Opening) -> Opening:
        """Return ``opening`` with ``cuts_anywhere`` set if a cached prefix may end in the middle of a cache block.

        That is allowed only if every node that holds the model's layers gives bit-identical results when it resumes
        there.
        """
        info = engine.info
        stages = self._roster.directory.holders(info.spec.digest)
        is_exact = info.row_exact and all(member.advert.offer.arith == info.arith for member in stages)
        return structs.replace(opening, cuts_anywhere=is_exact)

    async def reopen(self, engine: Engine, layers: LayerRange, wanted: Transcript, session: SessionId) -> int:
        """Open a temporary session from the KV state in this node's memory, and return its length in tokens.

        The caller must drop the session.
        """
        opening = self._with_partial_block_reuse(engine, wanted.opening(session, layers, 0))
        kept = await self._open_here(engine, opening, wanted, adopt=False)
        return 0 if kept.foreign else kept.have

    async def _load(
        self, engine: Engine, opening: Opening, wanted: Transcript, kept: CachedPrefix, alive: Callable[[], None]
    ) -> CachedPrefix:
        async def restore(source: SessionId, end: int) -> int:
            nonlocal kept
            ask = _restoring(opening, wanted, source, kept.have, min(end, wanted.end - 1))
            kept = await self._restore(engine, ask, kept, None)
            return kept.have

        if self._disk is not None and self._reuses(wanted):
            await self._disk.load(engine, opening.layers, wanted, have=kept.have, restore=restore, alive=alive)
        return kept

    async def _restore(self, engine: Engine, ask: Restore, kept: CachedPrefix, foreign: NodeId | None) -> CachedPrefix:
        hop = self._hops.hop(ask.session, ask.layers)
        # It is too late to restore the state, because the entry node has stopped waiting and started the prefill.
        if hop is not None and not hop.takes_over:
            return kept
        if ask.move:
            self._hops.retire(ask.source, ask.layers)
        have = await engine.restore(structs.replace(ask, foreign=foreign is not None))
        return CachedPrefix(have, foreign or kept.foreign, lost=kept.lost) if have else kept

    # --- asking peers ---------------------------------------------------------------------------------------------------

    async def locate(self, members: Iterable[Member], ask: Locate, limit_s: float) -> dict[NodeId, Located]:
        """Ask ``members`` which KV state they have.

        Replies count if they arrive within ``limit_s``, and within `REPLY_TIMEOUT_S` of the first hit.
        """
        found: dict[NodeId, Located] = {}
        message = ask.message()
        asked = [member for member in members if member.advert.offer.follows_turns or not ask.transcript.answers]

        async def one(node: NodeId) -> None:
            with contextlib.suppress(MeshdError):
                stream = await (await self._links.get(node)).open(message)
                try:
                    if answer := await stream.receive():
                        found[node] = Located.read_untrusted(answer)
                        if found[node].places:
                            waiting.deadline = min(waiting.deadline, trio.current_time() + REPLY_TIMEOUT_S)
                finally:
                    stream.cancel()

        with trio.move_on_after(limit_s) as waiting:
            async with trio.open_nursery() as nursery:
                for member in asked[:MAX_QUERIED_PEERS]:
                    nursery.start_soon(one, member.node_id)
        return found

    def _own_parts(self, engine: Engine, layers: LayerRange, wanted: Transcript) -> list[KvLocation]:
        """Return this node's matching KV state that is stored under different shard boundaries, or in a spare."""
        own = self.places(engine, Locate(engine.info.spec.digest, wanted))
        is_spared = any(spare.info.layers.covers(layers) for spare in self._other_spares(engine))
        places = states_of({self._roster.self_id: own})
        return [place for place in places if place.layers != layers or (place.copied and is_spared)]

    def _other_spares(self, engine: Engine) -> list[Engine]:
        """Return the other spares on this node whose replicated KV caches ``engine`` can read."""
        layout = engine.info.layout
        return [spare for spare in self._served.spares.values() if spare is not engine and spare.info.layout == layout]

    async def _peers_parts(self, engine: Engine, opening: Opening, wanted: Transcript, have: int) -> list[KvLocation]:
        """Return the matching KV state on the other replicas of a session's layers, and in a failover on spares too.

        A failover also asks the nodes of its route that this node has yet to probe. The entry node has admitted them, and
        the chat itself may leave them no memory for a probe.
        """
        directory, info, now = self._roster.directory, engine.info, trio.current_time()
        layers = opening.layers
        if hop := self._hops.hop(opening.session, layers):
            directory = directory.presuming_admitted(hop.neighbours)
        stages = holders(directory, info.spec.digest, layers)
        stages += spares_of(directory, info.spec.digest, layers) if hop else []
        self._slow_until = {node: until for node, until in self._slow_until.items() if now < until}
        skipped = () if self._is_failover(opening) else self._slow_until
        peers = {
            member.node_id: member
            for member in stages
            if compatible(directory.me and directory.me.running(layers), member) and member.node_id not in skipped
            if wanted.answered or member.advert.offer.arith == info.arith
        }
        computing_s = info.prefill_s_per_token(layers) * (wanted.end - have)
        limit_s = max(
            min(REPLY_TIMEOUT_S, GRACE_FRACTION * computing_s), min(STALL_S, LOOKUP_WAIT_FRACTION * computing_s)
        )
        return states_of(await self.locate(peers.values(), Locate(info.spec.digest, wanted), limit_s))

    async def _fetch(
        self,
        engine: Engine,
        opening: Opening,
        wanted: Transcript,
        parts: Parts,
        *,
        kept: CachedPrefix,
        alive: Callable[[], None],
    ) -> CachedPrefix:
        """Fetch cached KV state into a session, if that is faster than computing it.

        ``parts`` gives the source node for each layer range. If the fetch fails, the session keeps the state that has
        already arrived. A failover that lacks the memory for a peer's state raises Busy, so that it waits and tries again.
        """
        layers = opening.layers
        me = self._roster.self_id
        alive()
        start = kept.have
        end = min(wanted.end - 1, min((place.have for _, place in parts), default=0))
        if (end - start) * engine.info.prefill_s_per_token(layers) < thresholds.FETCH_S:
            return kept
        is_failover = self._is_failover(opening)
        if is_failover and any(place.node != me for _, place in parts):
            await engine.reserve(Reserve(opening.session, layers, opening.reserve_tokens))
        foreign = next((place.node for _, place in parts if not self._is_exact(engine, place)), None)
        session = SessionId(f"{self._rng.getrandbits(128):032x}")

        async def restore(position: int) -> None:
            nonlocal kept
            kept = await self._restore(engine, _restoring(opening, wanted, session, kept.have, position), kept, foreign)

        async def bring(part: LayerRange, place: KvLocation) -> None:
            ask = FetchState(session, wanted, place.layers, part, start, fetch.end)
            store = engine.store if place.node == me else partial(self._standby.store, engine)

            async def take(piece: bytes) -> bool:
                have = await store(StorePiece(session, part, fetch.have[part], piece))
                alive()
                return await fetch.arrived(part, have)

            await (
                self._export(engine, ask, take, _PIECE_BYTES[1])
                if place.node == me
                else self._pull(place.node, ask, take)
            )

        # Nodes report matches in whole blocks, but can also send the matching part of the next block.
        asked = min(wanted.end - 1, end + BLOCK_TOKENS - 1) if opening.cuts_anywhere else end
        fetch = SpanFetch(engine.info, parts, start, asked, here=me, restore=restore, is_failover=is_failover)
        try:
            await engine.begin_copy(BeginCopy(session, layers, first=start, passing=True))
            self._slow_until |= dict.fromkeys(await fetch.run(bring), trio.current_time() + SLOW_PEER_BACKOFF_S)
        except MeshdError as error:  # The engine is full or has failed, which the first step will detect.
            fetch.failure = FetchFailure(me, error.message)
        finally:
            failure = fetch.explain(end, kept.have)
            engine.drop(session, moved=failure is None)
            engine.end_copy(session, keep=False)
        self._counters["fetched_tokens"] += kept.have - start
        if failure:
            self._log.emit(
                "fetch_failed",
                level="warning" if fetch.failure else "info",  # Evictions are routine and do not merit a warning.
                session=opening.session,
                peer=failure.node,
                tokens=end - kept.have,
                reason=failure.reason,
            )
        return kept

    def _is_exact(self, engine: Engine, place: KvLocation) -> bool:
        """Return whether the KV state at ``place`` has the floating-point arithmetic of ``engine``."""
        member = self._roster.directory.get(place.node)
        arith = member and member.running(place.layers).advert.offer.arith
        return place.node == self._roster.self_id or arith == engine.info.arith

    async def _pull(self, node: NodeId, ask: FetchState, take: _Send) -> None:
        """Request KV state from a peer, and call ``take`` with each chunk that arrives. Raises MeshdError."""
        stream = await (await self._links.get(node)).open(ask.message(), bulk=True)
        try:
            while (message := await stream.receive()) and await take(StatePiece.read_untrusted(message).piece):
                pass
        finally:
            stream.cancel()

    # --- answering peers ------------------------------------------------------------------------------------------------

    def places(self, engine: Engine, ask: Locate) -> Located:
        """Return how many positions of a transcript this node has cached, by layer range.

        State computed with different numerics counts only for a resumed response.
        """
        if ask.digest != engine.info.spec.digest or not self._reuses(ask.transcript):
            return Located([])
        own = self._computed_here(engine, ask.transcript)
        places = (own | _most_positions(self._standby.catalog.values(), engine, ask.transcript)).most_common(
            MAX_REPORTED_RANGES
        )
        return Located(places, [part for part, have in places if have > own[part]])

    def _computed_here(self, engine: Engine, wanted: Transcript) -> Counter[LayerRange]:
        """Return the longest prefix in running sessions, the prefix cache or the disk cache, for each layer range."""
        in_memory = _most_positions((*self._running(engine), *self.prompts.values()), engine, wanted)
        return in_memory | Counter(self._disk.places(engine, wanted) if self._disk else {})

    async def serve(self, engine: Engine, ask: FetchState, stream: Stream) -> None:
        """Send a peer the KV state that it asks this node for."""
        if not self._serving.available_tokens or self._hops.entry_of(ask.session):
            raise Busy("too many fetches run here")

        async def send(piece: bytes) -> bool:
            await trio.sleep_until(self._limit.book(len(piece), trio.current_time()))
            with trio.fail_after(_SEND_TIMEOUT_S):
                await stream.send(StatePiece(piece).message())
            self._counters["copy_sent_bytes"] += len(piece)
            return True

        async with self._serving:
            is_sent = False
            try:
                await self._export(engine, ask, send, int(min(_PIECE_BYTES[1], self._limit.bytes_per_s)))
                is_sent = True
            finally:
                engine.drop(ask.session, moved=is_sent)

    async def _export(self, engine: Engine, ask: FetchState, send: _Send, most_bytes: int) -> None:
        """Pass this node's cached KV state to ``send`` in chunks.

        A replicated KV cache is read in place. Other state is read through a temporary session, which the caller must
        drop. If there is no memory for that, a running session is read in place too. Only state with this node's
        floating-point arithmetic is sent, because the receiver assumes that.
        """
        wanted_end = max(ask.start + 1, min(ask.end, self._computed_here(engine, ask.transcript)[ask.layers]))
        best = _Source(engine)
        for find in (self._longest_replicated, self._in_temporary_session, self._longest_running):
            if best.end < wanted_end and (found := await find(engine, ask)).end > best.end:
                best = found
        await _send_state(ask, best, send, most_bytes)

    async def _longest_replicated(self, engine: Engine, ask: FetchState) -> _Source:
        """Return the replicated KV cache that has the most of the requested state.

        A node that has loaded the layers of its spare still has their earlier replicated caches in that spare.
        """
        best = _Source(engine)
        holders = [engine, *(spare for spare in self._other_spares(engine) if spare.info.layers.covers(ask.part))]
        records = self._exact_matches(engine, self._standby.catalog.values(), ask, ask.part)
        for (have, found), holder in product(records, holders):
            most = min(have, ask.end)
            if (
                most > best.end
                and (held := await replicated_position(holder, found.session, ask.part, most)) > best.end
            ):
                best = _Source(holder, held, found.session)
        return best

    async def _in_temporary_session(self, engine: Engine, ask: FetchState) -> _Source:
        """Open the session ``ask.session`` with as much of the requested state as this node has the memory for."""
        opening = self._with_partial_block_reuse(engine, ask.transcript.opening(ask.session, ask.layers, 0))
        kept = await self._open_here(engine, opening, ask.transcript, adopt=False)
        kept = await self._load(engine, opening, ask.transcript, kept, lambda: None)
        return _Source(engine, 0 if kept.foreign else await _resumable(engine, ask.session, ask, kept.have))

    async def _longest_running(self, engine: Engine, ask: FetchState) -> _Source:
        """Return the running session that has the most of the requested state."""
        running = (one for one in self._running(engine) if ask.layers in one.parts)
        for have, found in self._exact_matches(engine, running, ask, ask.layers)[:1]:
            return _Source(engine, await _resumable(engine, found.session, ask, have), found.session, running=True)
        return _Source(engine)

    def _exact_matches(
        self, engine: Engine, holdings: Iterable[CopyRecord], ask: FetchState, layers: LayerRange
    ) -> list[tuple[int, CopyRecord]]:
        arith = engine.info.arith
        exact = [one for one in holdings if not one.foreign(arith) and self._reuses(ask.transcript)]
        return matches(exact, ask.transcript, layers, arith)[:MAX_LOCAL_MATCHES]


async def _resumable(engine: Engine, session: SessionId, ask: FetchState, have: int) -> int:
    """Return the last requested position at which a session with ``have`` matching tokens can be resumed elsewhere."""
    end = min(have, ask.end)
    return await snapshot_position(engine, session, ask.layers, end) if end and engine.info.snapshot_bytes else end


async def _send_state(ask: FetchState, source: _Source, send: _Send, most_bytes: int) -> None:
    """Send the requested state, as far as ``source`` has it."""
    engine, at, size = source.engine, ask.start, _PIECE_BYTES[0]
    while at < source.end:
        with ledger().kv_chunk(size) as granted:
            rows = Export(ask.session, ask.layers, ask.part, at, source.end, granted, source.session, source.running)
            made = await engine.export(rows)
            if not await send(made.piece):
                return
        at, size = made.end, min(2 * size, most_bytes)
    if engine.info.snapshot_bytes and ask.start < source.end:
        await export_snapshot(
            engine,
            ask.session,
            ask.layers,
            ask.part,
            lambda piece, _at: send(piece),
            position=source.end,
            most_bytes=lambda: size,
            source=source.session,
            running=source.running,
        )


def _most_positions(holdings: Iterable[CopyRecord], engine: Engine, wanted: Transcript) -> Counter[LayerRange]:
    """Return the longest cached prefix of ``wanted`` among ``holdings``, for each layer range that the engine covers."""
    most: Counter[LayerRange] = Counter()
    for one in holdings:
        usable = one.usable(wanted, engine.info.arith)
        most |= Counter(
            {part: min(usable, have) for part, have in one.parts.items() if engine.info.layers.covers(part)}
        )
    return most


def _with_breakpoint(kept: CachedPrefix, same: int) -> CachedPrefix:
    """Return the lookup result ``kept``, with a suggested cache breakpoint if a known prefix was largely a cache miss.

    The breakpoint is at ``same``, the number of leading tokens that the prompt shares with an earlier one.
    """
    return structs.replace(kept, parted_at=same) if same - kept.have >= thresholds.MIN_BREAKPOINT_TOKENS else kept


async def _from_cache(engine: Engine, opening: Opening) -> CachedPrefix:
    have, lost = await engine.open(opening)
    return CachedPrefix(have, lost=lost)


def _restoring(opening: Opening, wanted: Transcript, source: SessionId, start: int, end: int) -> Restore:
    facts = wanted.prompt_len, opening.reserve_tokens
    return Restore(opening.session, opening.layers, source, start, end, *facts, answers=wanted.answers)
