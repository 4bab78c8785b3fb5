"""The receiving side of KV replication: stores incoming state in the local engine and indexes it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import trio

from meshd.chain.replication.catalog import Catalog, CopyRecord, matches
from meshd.chain.replication.messages import Ack, CopyOffer, Fragment
from meshd.chain.replication.settings import CopySettings
from meshd.chain.steps import RESERVE_TOKENS, WINDOW_ROWS
from meshd.chain.transcript import BLOCK_TOKENS, Transcript
from meshd.errors import BadTensor, Busy
from meshd.inference.breakpoints import Marks
from meshd.inference.engine import FAILOVER_GRACE_S, BeginCopy, Engine, MarkCopy, StorePiece
from meshd.links.interface import Stream
from meshd.memory_ledger import is_low_on_memory
from meshd.models.dtypes import CHUNK_ROWS
from meshd.vocabulary import MB, NodeId, SessionId

STREAM_IDLE_TIMEOUT_S: Final = 120.0
# A standby accepts at most this many concurrent KV replication streams.
MAX_STREAMS: Final = 256
# All streams together may buffer at most this many bytes of partly received KV cache chunks.
MAX_BUFFERED_BYTES: Final = 60 * MB


class Standby:
    """Receives and stores replicas of other nodes' KV state.

    ``reclaim`` is called with a conversation's length in tokens, to request memory for it.
    """

    def __init__(self, settings: CopySettings, counters: Counter[str], reclaim: Callable[[int], object]) -> None:
        self._reclaim = reclaim
        self.catalog = Catalog()
        self._settings, self._counters = settings, counters
        self._buffers: dict[Stream, bytearray | bytes] = {}
        # This counts the open replication streams for each pair of session and engine instance.
        self._writers: Counter[tuple[SessionId, int]] = Counter()

    def longer_than(self, tokens: int) -> set[SessionId]:
        """Return the sessions that are being replicated here, and whose failover would reserve more than ``tokens``."""
        running = (one for one in self.catalog.values() if one.writers)
        return {one.session for one in running if one.transcript.end + RESERVE_TOKENS > tokens}

    async def serve(self, engine: Engine, peer: NodeId, arith: str, offer: CopyOffer, stream: Stream) -> None:
        """Store the KV cache chunks that arrive on a stream until it ends. An incomplete last chunk is dropped."""
        if len(self._buffers) >= MAX_STREAMS:
            raise Busy(f"{MAX_STREAMS} KV caches are already being replicated to this node")
        self._buffers[stream] = bytearray()
        try:
            async with self.writing(engine, peer, arith, offer) as holding:
                have = holding.parts[offer.layers]
                lacking = await _set_breakpoints(engine, offer, holding.transcript)
                ack: Ack | None = Ack(have, lacking, is_low_on_memory())
                while ack is not None:
                    ack = await self._take_fragment(engine, offer, holding, stream, ack)
        finally:
            del self._buffers[stream]

    async def _take_fragment(
        self, engine: Engine, offer: CopyOffer, holding: CopyRecord, stream: Stream, ack: Ack
    ) -> Ack | None:
        """Send ``ack``, process the next fragment, and return its acknowledgement (None if the stream ended).

        This is a separate method so that the fragment's memory is freed on return. There may be hundreds of streams,
        and they are idle most of the time.
        """
        with trio.fail_after(STREAM_IDLE_TIMEOUT_S):
            await stream.send(ack.message())
            message = await stream.receive()
        if message is None or self.catalog.get(offer.session) is not holding:
            return None
        fragment = Fragment.read_untrusted(message)
        have = ack.have
        self._buffers[stream] += fragment.data
        if sum(map(len, self._buffers.values())) > MAX_BUFFERED_BYTES:
            raise Busy("too many KV replication chunks are in flight")
        if fragment.tokens is not None:
            piece = bytes(self._buffers[stream])
            self._buffers[stream] = piece  # This frees the buffer, and the chunk still counts against the limit.
            if fragment.snapshot_at:
                await self.store(engine, StorePiece(offer.session, offer.layers, fragment.snapshot_at, piece))
            elif piece or not fragment.tokens.chat:
                # An older release may end a chat turn with a fragment that has tokens but no data.
                have = await self.store(engine, StorePiece(offer.session, offer.layers, have, piece))
            self._buffers[stream] = bytearray()
            holding.parts[offer.layers] = have
            holding.transcript.extend(fragment.tokens)
            self._reclaim(max(have, holding.transcript.end))
        return Ack(have, is_low_on_memory=is_low_on_memory())

    async def store(self, engine: Engine, piece: StorePiece) -> int:
        """Store a chunk of KV cache in the engine, and update the counter of received bytes or of rejected chunks."""
        try:
            end = await engine.store(piece)
        except BadTensor:
            self._counters["copy_pieces_rejected"] += 1
            raise
        self._counters["copy_received_bytes"] += len(piece.piece)
        return end

    @asynccontextmanager
    async def writing(self, engine: Engine, source: NodeId, arith: str, offer: CopyOffer) -> AsyncIterator[CopyRecord]:
        """Open a session's replicated KV cache for writing.

        It reuses the matching prefix of an earlier session, so each turn of a chat is sent only once.
        """
        holding = self.catalog.setdefault(offer.session, CopyRecord(offer.session))
        holding.transcript.extend(offer.transcript)
        self._reclaim(holding.transcript.end)
        holding.sources[source] = arith
        holding.writers, holding.until = holding.writers + 1, math.inf
        copy = offer.session, engine.info.generation
        self._writers[copy] += 1
        try:
            holding.parts[offer.layers] = await self._begin(engine, holding, arith, offer)
            yield holding
        finally:
            holding.writers -= 1
            if not holding.writers:
                reused = holding.transcript.chat or holding.transcript.prompt_len >= BLOCK_TOKENS
                keep_s = self._settings.keep_s if reused else 0.0
                holding.closed_at = trio.current_time()
                holding.until = holding.closed_at + max(FAILOVER_GRACE_S, keep_s)
            self._writers -= Counter([copy])
            if copy not in self._writers:
                engine.end_copy(offer.session, keep=offer.session in self.catalog)

    async def _begin(self, engine: Engine, holding: CopyRecord, arith: str, offer: CopyOffer) -> int:
        """Initialise the replicated cache from the best match still in the engine, and return its length in positions."""
        earlier = [one for one in reversed(self.catalog.values()) if one is not holding and not one.foreign(arith)]
        for shared, base in matches(earlier, offer.transcript, offer.layers, arith):
            holding.sources = base.sources | holding.sources
            if have := await engine.begin_copy(BeginCopy(offer.session, offer.layers, 0, base.session, shared)):
                if not base.writers and shared > base.transcript.prompt_len - BLOCK_TOKENS:
                    # The new entry supersedes the old one, which can expire early.
                    base.until = min(base.until, trio.current_time() + FAILOVER_GRACE_S)
                return have
        return await engine.begin_copy(BeginCopy(offer.session, offer.layers))


async def _set_breakpoints(engine: Engine, offer: CopyOffer, transcript: Transcript) -> Marks:
    """Tell the engine where a replicated cache must stay resumable, and return the positions that lack a snapshot."""
    if not (transcript.marks or engine.info.snapshot_bytes):
        return ()
    # A failover resumes at the position that the last stage has reached. Earlier stages can be a send window ahead.
    is_last_stage = offer.layers.end == engine.info.spec.num_layers
    lead_tokens = CHUNK_ROWS if is_last_stage else WINDOW_ROWS + CHUNK_ROWS
    ask = MarkCopy(offer.session, offer.layers, transcript.marks, transcript.prompt_len, lead_tokens)
    return await engine.mark_copy(ask)
