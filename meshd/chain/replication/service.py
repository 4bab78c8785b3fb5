"""The KV replication service, which connects the sender and the receiver to the pipeline and to peers."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from typing import Final

import trio

from meshd.background_policy import Activity
from meshd.chain.context import context_after_failure
from meshd.chain.effects import IdleStage
from meshd.chain.relay.hop import HopSession
from meshd.chain.relay.hops import KvHolder
from meshd.chain.replication.catalog import CopyRecord
from meshd.chain.replication.messages import CopyOffer
from meshd.chain.replication.placement import compatible
from meshd.chain.replication.sender import PIECE_BYTES, PROTECTED_LAG_TOKENS, CopySender
from meshd.chain.replication.settings import CopySettings
from meshd.chain.replication.snapshots import export_snapshot, replicated_position
from meshd.chain.replication.standby import Standby
from meshd.chain.service import ChainService
from meshd.directory import Directory, Roster
from meshd.errors import BadTensor, DeadlineExceeded, MeshdError, NotReady, RangeNotHeld
from meshd.eventlog import EventLog
from meshd.inference.engine import Engine, Export, Ran, Run, StorePiece
from meshd.inference.served import ServedModel
from meshd.links.codec import MAX_POSITION
from meshd.links.interface import Links, Message, Stream
from meshd.memory_ledger import ledger
from meshd.vocabulary import Hop, LayerRange, NodeId, SessionId

# An engine that is about to close may spend at most this long sending its KV cache to other engines. The other replicas
# have promised to keep their layers loaded for a limited time, and this timeout must be well below that time.
HANDOVER_TIMEOUT_S: Final = 5.0
# When layers move from memory to disk, the old engine stays open this long so that entry nodes learn of the change.
SPARE_ANNOUNCE_S: Final = 1.0
# Before an engine closes, its KV cache counts as transferred once the standbys lag by at most this many tokens per
# session. Some lag is allowed because decoding continues during the transfer.
_HANDOVER_LAG_TOKENS: Final = 4


class CopyService:
    """KV cache replication for one model. Run it in a nursery."""

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        served: ServedModel,
        chain: ChainService,
        settings: CopySettings,
        reclaim: Callable[[int], object] = lambda _tokens: None,
    ) -> None:
        self.counters: Counter[str] = Counter(
            copy_sent_bytes=0, copy_received_bytes=0, copy_pieces_rejected=0, fetched_tokens=0
        )
        self._roster = roster
        self._log = log
        self._served = served
        self._hops = chain.hops
        self.settings = settings
        self.standby = Standby(settings, self.counters, reclaim)
        self.sender = CopySender(
            roster,
            links,
            served=served,
            hops=chain.hops,
            stored=self.standby.catalog,
            settings=settings,
            counters=self.counters,
        )
        self._spare_stepped = trio.Event()
        self._migrations: dict[Stream, CopyOffer] = {}  # These sessions are moving here from a peer's spare.
        self._uncopied: set[SessionId] = set()  # A failed copy between two engines was reported for these sessions.
        self._has_had_peers = bool(roster.directory.peers)
        roster.changed.subscribe(self._note_peers)
        if served.copies:
            chain.steps.subscribe(self.sender.stepped)
            chain.steps.subscribe(self._note_step)
            roster.changed.subscribe(lambda _directory: self._expire())

    @property
    def behind(self) -> int:
        """The replication lag in token positions, reported as ``copies_behind`` in ``/status``."""
        return self.sender.behind + self.sender.unsent_prefixes

    @property
    def warnings(self) -> list[str]:
        """The reasons why this node's running requests would not survive a failure unharmed.

        A node that has never had a peer reports none.
        """
        directory, spec = self._roster.directory, self._served.spec
        hops = [hop for hop in self._hops if hop.have and not self._hops.orphaned(hop.session)]
        if not (hops and spec and self._has_had_peers):
            return []
        if self._served.layout:
            reasons = [reason for hop in hops if (reason := self.sender.why_unprotected(hop))]
        else:
            reasons = ["its KV cache is not replicated" + ("" if self._served.copies else " (--no-copies)")]
        surviving, _ = context_after_failure(directory, spec.digest, spec.num_layers, spec)
        if 0 < surviving < max(max(hop.have, hop.transcript.prompt_len) for hop in hops):
            reasons.append(f"it is longer than the {surviving} tokens that the other nodes could hold")
        return [
            f"a request for {spec.name} is not protected against a node failure: {why}" for why in sorted({*reasons})
        ]

    async def run(self) -> None:
        """Replicate KV state until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sender.run)
            nursery.start_soon(self._copy_into_memory)

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Receive the KV cache that a peer replicates to this node, on a stream that starts with a `CopyOffer`."""
        async with self.serving(peer, stream):
            offer = CopyOffer.read_untrusted(message)
            engine, arith = self.exchanging(peer, offer.layers)
            if self._roster.directory.members[peer].running(offer.layers).from_disk:
                self._migrations[stream] = offer
                self._served.background.report(stream, Activity.MIGRATION)
            try:
                await self.standby.serve(engine, peer, arith, offer, stream)
            finally:
                self._end_migration(stream)

    def _note_peers(self, directory: Directory) -> None:
        self._has_had_peers = self._has_had_peers or bool(directory.peers)

    def _end_migration(self, stream: Stream) -> None:
        if self._migrations.pop(stream, None):
            self._served.background.report(stream, Activity.NONE)

    @contextlib.asynccontextmanager
    async def serving(self, peer: NodeId, stream: Stream) -> AsyncIterator[None]:
        """Handle the errors of a KV transfer stream, and close it on success. Raises NotReady if replication is off."""
        if not self._served.copies:
            raise NotReady("KV replication is off on this node")
        try:
            yield
        except BadTensor as error:
            self._log.emit("bad_copy", level="warning", peer=peer, reason=error.message)
            raise
        except trio.TooSlowError:
            raise DeadlineExceeded("a KV replication stream stalled") from None
        await stream.end()

    def _copying_engines(self) -> list[Engine]:
        return [engine for engine in self._served.engines if self._served.layout_of(engine)]

    def exchanging(self, peer: NodeId, layers: LayerRange) -> tuple[Engine, str]:
        """Check that this node can exchange the KV state of ``layers`` with ``peer``.

        Returns the local engine that holds those layers, and the hash of the peer's floating-point arithmetic. Raises
        NotReady or RangeNotHeld.
        """
        directory = self._roster.directory
        member = directory.get(peer)
        if not (member and directory.me and compatible(directory.me.running(layers), member.running(layers))):
            raise NotReady("KV caches are replicated only between admitted nodes with the same model and layout")
        engine = self._served.engine_with(layers)
        if engine is None:
            raise RangeNotHeld(f"this node does not hold layers {layers}")
        return engine, member.running(layers).advert.offer.arith

    def _expire(self) -> None:
        """Drop the replicated KV caches that have expired or came from a node that has since failed verification.

        The caches of waiting requests are renewed. This runs whenever the member list is published, which is at least
        once a second.
        """
        catalog, now = self.standby.catalog, trio.current_time()
        expired = catalog.expire(now, self._roster.directory, self._hops.sessions)
        for session in (*expired, *catalog.renew(now, self._is_awaited)):
            for engine in self._copying_engines():
                engine.end_copy(session, keep=session in catalog)

    def _is_awaited(self, record: CopyRecord) -> bool:
        """Return whether a session runs on this node, and has yet to restore some layers of its replicated KV cache."""
        running = [hop.layers for hop in self._hops if hop.session == record.session and hop.have]
        return record.session in self._hops.sessions and not all(any(map(p.overlaps, running)) for p in record.parts)

    # --- preemption ---------------------------------------------------------------------------------------------------

    def is_swappable(self, hop: KvHolder) -> bool:
        """Return whether a hop's KV cache can be swapped out, and is too long to be simply recomputed."""
        engine = self._served.engine_for(hop.stage.generation)
        return engine is not None and bool(self._served.layout_of(engine)) and hop.final > PROTECTED_LAG_TOKENS

    async def swap_out(self, hops: Iterable[KvHolder]) -> None:
        """Replicate long hops' KV caches to the engines that run them. There they spill to disk, since memory is short."""
        for hop in filter(self.is_swappable, hops):
            if (engine := self._served.engine_for(hop.stage.generation)) is not None:
                try:
                    await self._copy_part(engine, engine, hop, hop.layers)
                except MeshdError as error:
                    self._log.emit("swap_failed", level="warning", session=hop.session, reason=error.message)

    # --- planned changes ------------------------------------------------------------------------------------------------

    async def hand_over(self, old: Engine, new: Engine | None) -> None:
        """Prepare to close the engine ``old`` without losing its KV cache.

        The standbys are brought up to date, and the engine ``new`` receives the KV state of the layers that it shares
        with ``old``.
        """
        if new is not None and new.info.from_disk:
            await trio.sleep(SPARE_ANNOUNCE_S)
        if not self._served.layout:
            return
        with trio.move_on_after(HANDOVER_TIMEOUT_S):
            await self._copy_across([old, *self._served.spares.values()], new)
            while True:
                self.sender.replicate_now()
                await trio.sleep(0.02)
                if self.sender.behind <= _HANDOVER_LAG_TOKENS * len(self._hops):
                    break
            await self._copy_across([old, *self._served.spares.values()], new)

    async def gather(self, engine: Engine, hop: HopSession, end: int) -> None:
        """Copy a hop's KV cache up to ``end`` from this node's spares into ``engine``, which has loaded their layers.

        This is for a request that has waited for that load, and so has had no steps that would trigger a copy.
        """
        for spare in list(self._served.spares.values()):
            part = spare.info.layers.within(hop.layers)
            if part is None or engine.info.from_disk or spare.info.layout != engine.info.layout:
                continue
            stage = Hop(self._roster.self_id, part, spare.info.generation)
            stages = (each for each in self._hops.holders(hop.session) if each.stage.generation == stage.generation)
            running = next((each for each in stages if each.final and each.layers.covers(part)), None)
            try:
                final = running.final if running else await replicated_position(spare, hop.session, part, end)
                if final and final > await replicated_position(engine, hop.session, part, end):
                    saved = IdleStage(hop.session, part, stage, hop.transcript, final)
                    await self._copy_part(spare, engine, running or saved, part, is_saved=running is None)
            except MeshdError as error:
                self._report_failed_copy(hop, error)

    async def _copy_into_memory(self) -> None:
        """Keep copying KV state from this node's disk-backed spares to its in-memory engine.

        Once the node has loaded layers that it was running from disk, requests can move to them without recomputation.
        """
        while True:
            await self._spare_stepped.wait()
            self._spare_stepped = trio.Event()
            await self._copy_across(list(self._served.spares.values()), self._served.engine)
            await trio.sleep(self.settings.lag_s)

    def _note_step(self, run: Run, ran: Ran | MeshdError) -> None:
        # A migration ends with its first step on this node. Its stream stays open until the request ends.
        for stream, offer in list(self._migrations.items()):
            if isinstance(ran, Ran) and offer.session == run.session and offer.layers.overlaps(run.layers):
                self._end_migration(stream)
        if self._served.spares and (hop := self._hops.hop(run.session, run.layers)) and hop.stage.from_disk:
            self._spare_stepped.set()

    async def _copy_across(self, engines: Collection[Engine], new: Engine | None) -> None:
        if new is None:
            return
        for hop in list(self._hops):
            part = hop.layers.within(new.info.layers)
            old = self._served.engine_for(hop.stage.generation)
            if part is None or old is None or old not in engines or old is new:
                continue
            if not old.info.layout or old.info.layout != new.info.layout:
                continue
            try:
                await self._copy_part(old, new, hop, part)
            except MeshdError as error:
                self._report_failed_copy(hop, error)
                continue
            if hop.stage.from_disk:
                others = (standby for standby in hop.standbys if not standby.layers.overlaps(part))
                hop.standbys = (*others, Hop(self._roster.self_id, part, new.info.generation))

    def _report_failed_copy(self, hop: HopSession, error: MeshdError) -> None:
        """Warn once for each running session whose KV cache cannot be copied to another engine of this node."""
        running = {each.session for each in self._hops}
        if hop.session in running - self._uncopied:
            self._log.emit("copy_failed", level="warning", session=hop.session, reason=error.message)
        self._uncopied = (self._uncopied | {hop.session}) & running

    async def _copy_part(
        self, old: Engine, new: Engine, hop: KvHolder, part: LayerRange, *, is_saved: bool = False
    ) -> None:
        """Replicate part of a hop's KV cache to ``new``. If it ``is_saved``, ``old`` has only a replicated cache of it."""
        offer, final = CopyOffer(hop.session, part, hop.transcript), hop.final
        source = hop.session if is_saved else None
        async with self.standby.writing(new, self._roster.self_id, old.info.arith, offer) as holding:
            if old.info.snapshot_bytes:
                final = await export_snapshot(
                    old,
                    hop.session,
                    hop.layers,
                    part,
                    lambda data, at: new.store(StorePiece(hop.session, part, at, data)),
                    position=final if is_saved else MAX_POSITION,
                    source=source,
                )
            while (have := holding.parts[part]) < final:
                with ledger().kv_chunk(PIECE_BYTES[1]) as size:
                    made = await old.export(Export(hop.session, hop.layers, part, have, final, size, source))
                    holding.parts[part] = await new.store(StorePiece(hop.session, part, have, made.piece))
