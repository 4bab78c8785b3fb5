"""The prefix cache service, which makes cached KV state available to local pipeline stages and to peers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

import trio
from msgspec import structs

from meshd.chain.prefix_cache.disk_cache import DiskCache, Unsaved
from meshd.chain.prefix_cache.kv_space import KvLoad, KvSpace
from meshd.chain.prefix_cache.locations import holders, route_over, states_of
from meshd.chain.prefix_cache.lookup import REPLY_TIMEOUT_S, StateLookup
from meshd.chain.prefix_cache.messages import MAX_REPORTED_RANGES, FetchState, Locate, Located
from meshd.chain.recovery import merged
from meshd.chain.relay.hop import HopSession
from meshd.chain.relay.hops import CachedPrefix, KvHolder
from meshd.chain.relay.relay import RoomState
from meshd.chain.replication.catalog import CopyRecord
from meshd.chain.replication.service import CopyService
from meshd.chain.service import ChainService
from meshd.chain.steps import RESERVE_TOKENS
from meshd.chain.transcript import BLOCK_TOKENS, Transcript
from meshd.directory import Roster
from meshd.eventlog import EventLog
from meshd.inference.engine import Engine, Opening, Restore
from meshd.inference.served import ServedModel
from meshd.links.codec import MAX_POSITION
from meshd.links.interface import Links, Message, Stream
from meshd.vocabulary import LayerRange, ModelSpec, NodeId, Route, SessionId


class ReuseService:
    """Distributed prefix caching for one model. It implements `chain.relay.relay.StateSource`.

    Transfers use the KV replication format, so a node without replication uses only its engine's prefix cache.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        served: ServedModel,
        chain: ChainService,
        copies: CopyService,
        disk: DiskCache | None = None,
    ) -> None:
        self._roster = roster
        self._served = served
        self._chain = chain
        self._copies = copies
        self._disk = disk
        self._lookup = StateLookup(
            roster,
            log,
            links,
            served=served,
            hops=chain.hops,
            standby=copies.standby,
            disk=disk,
            limit=copies.sender.limit,
            settings=copies.settings,
            counters=copies.counters,
        )
        if served.copies:
            chain.use(self)
            chain.hops.ended.subscribe(self._note_prompt)
            chain.hops.ended.subscribe(self._save)
            roster.changed.subscribe(lambda directory: self._lookup.prompts.expire(trio.current_time(), directory))

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Handle a peer's cache lookup, KV fetch or KV replication stream.

        All three use message kinds that start with ``copy.``, for compatibility with older releases.
        """
        if message.kind == Locate.KIND:
            async with self._copies.serving(peer, stream):
                await stream.send(self._located(Locate.read_untrusted(message)).message())
        elif message.kind == FetchState.KIND:
            async with self._copies.serving(peer, stream):
                fetch = FetchState.read_untrusted(message)
                engine, _ = self._copies.exchanging(peer, fetch.part)
                await self._lookup.serve(engine, fetch, stream)
        else:
            await self._copies.serve(peer, message, stream)

    def _located(self, ask: Locate) -> Located:
        """Return this node's cached positions of a transcript by layer range, and its KV memory usage.

        Engines that cannot export state are included, because the chat's next turn can be routed to them.
        """
        answers = [self._lookup.places(engine, ask) for engine in self._served.engines]
        places = [place for answer in answers for place in answer.places]
        copied = [part for answer in answers for part in answer.copied]
        load = None
        if (engine := self._served.engine) is not None:
            health = engine.health()
            load = KvLoad(health.kv_kept_bytes, health.kv_total_bytes, min(engine.info.kv_tokens, MAX_POSITION))
        return Located(list(dict.fromkeys(places))[:MAX_REPORTED_RANGES], copied[:MAX_REPORTED_RANGES], load)

    # --- for the chain --------------------------------------------------------------------------------------------------

    @property
    def reuses_prompts(self) -> bool:
        return self._copies.settings.keep_s > 0

    def copied(self, session: SessionId, layers: LayerRange) -> int:
        return max(self._in_own_copy(session, layers), self._prompt_to_find(session, layers).end)

    def _in_own_copy(self, session: SessionId, layers: LayerRange) -> int:
        holding = self._copies.standby.catalog.get(session)
        return holding.have(layers) if holding else 0

    def _prompt_to_find(self, session: SessionId, layers: LayerRange) -> Transcript:
        """Return the prompt to look up for a hop that has no KV state, or an empty transcript if it is unknown.

        Generated tokens are left out, because with them the lookup would also match state with different numerics.
        """
        hop = self._chain.hops.hop(session, layers)
        engine = self._served.engine_for(hop.stage.generation) if hop else None
        if hop is None or hop.have or engine is None or not self._served.layout_of(engine):
            return Transcript()
        known = hop.transcript
        return structs.replace(known, ids=known.ids[: 4 * known.prompt_len])

    async def take_over(self, engine: Engine, ask: Restore) -> CachedPrefix:
        hop, holding = self._chain.hops.hop(ask.session, ask.layers), self._copies.standby.catalog.get(ask.source)
        # The session may use up the replicated cache. With its token ids, a hedge that loses leaves its state cached.
        if hop is not None and holding is not None:
            hop.transcript.extend(holding.transcript)
        prompt = self._prompt_to_find(ask.session, ask.layers)
        self._interrupt_background_work(engine, prompt)
        if hop is not None:
            await self._copies.gather(engine, hop, ask.end)
        if self._in_own_copy(ask.session, ask.layers) >= min(ask.end, prompt.end):
            restored = await self._restore_copy(engine, ask, CachedPrefix(0))
            if restored.have or not prompt.end:
                return restored
        opening = prompt.opening(ask.session, ask.layers, ask.reserve_tokens)
        found = await self._lookup.open(engine, opening, prompt, lambda: None)
        return await self._restore_copy(engine, ask, CachedPrefix(min(found.have, ask.end), found.foreign))

    async def _restore_copy(self, engine: Engine, ask: Restore, found: CachedPrefix) -> CachedPrefix:
        """Continue the prefix that was ``found`` with the session's replicated KV cache, as far as the engine has it."""
        holding = self._copies.standby.catalog.get(ask.source)
        if holding is None:
            return found
        foreign = holding.foreign(engine.info.arith)
        rest = structs.replace(ask, start=max(ask.start, found.have), foreign=foreign is not None)
        return CachedPrefix(await engine.restore(rest) or found.have, foreign or found.foreign)

    def is_swappable(self, hop: KvHolder) -> bool:
        return self._copies.is_swappable(hop)

    async def swap_out(self, hops: Iterable[KvHolder]) -> None:
        await self._copies.swap_out(hops)

    async def open(
        self, engine: Engine, opening: Opening, wanted: Transcript, alive: Callable[[], None]
    ) -> CachedPrefix:
        self._interrupt_background_work(engine, wanted)
        return await self._lookup.open(engine, opening, wanted, alive)

    def _interrupt_background_work(self, engine: Engine, wanted: Transcript) -> None:
        self._copies.sender.interrupt(wanted)
        if self._disk is not None:
            self._disk.interrupt(engine)

    async def route_to(self, spec: ModelSpec, wanted: Transcript, preferred: Route) -> RoomState:
        directory, ask = self._roster.directory, Locate(spec.digest, wanted)
        answers = await self._lookup.locate(holders(directory, spec.digest, spec.whole), ask, REPLY_TIMEOUT_S)
        answers[directory.self_id] = self._located(ask)
        loads = {node: answer.load for node, answer in answers.items() if answer.load}
        found = states_of(answers)
        stages = {(hop.node_id, hop.layers) for hop in preferred if len(preferred) > 1}
        found.sort(key=lambda place: (place.node, place.layers) not in stages)
        route, have = route_over(self._roster.directory, spec.digest, found, spec.whole)
        if not have or (not wanted.answered and any(hop.from_disk for hop in route)):
            return RoomState((), 0, loads)
        # Merge consecutive stages that run on the same node. Merging briefly needs extra KV memory, so it is skipped on
        # nodes that have none free.
        full = KvSpace(directory, spec, loads, wanted.end + RESERVE_TOKENS).full_nodes()
        return RoomState(merged(route, {hop.node_id for hop in route} - full), have, loads)

    def _note_prompt(self, hop: HopSession) -> None:
        if hop.transcript.chat or hop.reusable >= BLOCK_TOKENS:
            until = trio.current_time() + self._copies.settings.keep_s
            holding = self._lookup.prompts.setdefault(hop.session, CopyRecord(hop.session, hop.transcript, until=until))
            holding.parts[hop.layers] = hop.reusable

    def _save(self, hop: HopSession) -> None:
        engine = self._served.engine
        if self._disk is not None and engine is not None and self._served.layout and not hop.stage.from_disk:
            reopen = partial(self._lookup.reopen, engine, hop.layers, hop.transcript)
            unsaved = Unsaved(engine, hop.layers, hop.transcript, reopen, self._served.background, self._chain)
            self._disk.note(unsaved, hop.reusable)
