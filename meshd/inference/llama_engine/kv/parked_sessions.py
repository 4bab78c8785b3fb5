"""Keeps the cached chats of a model that swaps its sessions (`swapping_pool.py`) in meshd's blocks.

llama.cpp can load such a session only whole. In blocks, it can be trimmed or extended without being loaded. The module
is single-threaded.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kv.inferred_format import WholeFormat, ids_in_planes
from meshd.inference.llama_engine.kv.sequence_tables import SequenceTables
from meshd.inference.worker.copying_stage import Bytes
from meshd.inference.worker.kv.block_pool import BlockPool

# Sessions move to and from their blocks in chunks of this many tokens, which bounds the memory for the move.
CHUNK_TOKENS: Final = 1024


@dataclass(frozen=True, slots=True)
class ParkedSession:
    """What a parked session has beside its blocks, which hold ``tokens`` tokens.

    ``snapshots`` has the state after them, by llama.cpp's block number. If ``checkpoint`` is set, the session must roll
    back to that partial state when it is loaded.
    """

    tokens: int
    snapshots: Mapping[int, Bytes]
    checkpoint: Array | None = None


class ParkedSessions:
    """The parked ``sessions`` of a segment, whose keys and values are in ``tables``.

    ``layers`` maps llama.cpp's block numbers to the model's layers.
    """

    def __init__(self, pool: BlockPool, layers: Mapping[int, int], form: WholeFormat) -> None:
        self.tables = SequenceTables(pool)
        self.sessions: dict[int, ParkedSession] = {}
        self._layers = layers
        self._form = form

    def read(self, sequence: int, start: int, end: int) -> dict[int, Bytes]:
        """Return the planes of the positions ``[start, end)``, by llama.cpp's block number."""
        return {block: self.tables[sequence].read(layer, start, end) for block, layer in self._layers.items()}

    def write(self, sequence: int, start: int, end: int, planes: Mapping[int, Bytes]) -> None:
        """Store the planes that `read` returns. Raises Busy."""
        own = {layer: memoryview(planes[block]) for block, layer in self._layers.items()}
        self.tables[sequence].write(start, end, own)

    def share(self, source: int, sequence: int) -> None:
        self.sessions[sequence] = self.sessions[source]
        self.tables.share(source, sequence, self.sessions[source].tokens)

    def forget(self, sequence: int) -> None:
        self.sessions.pop(sequence, None)
        self.tables.forget(sequence, 0)

    def roll_back(self, sequence: int, checkpoint: Array, tokens: int) -> None:
        """Trim a session to the partial state ``checkpoint``, which was saved when it had ``tokens`` tokens.

        The blocks keep a few more, because a row of a compressed cache is spread over the positions that follow it.
        """
        session = self.sessions[sequence]
        if (kept := tokens + self._form.largest_ratio) < session.tokens:
            session = ParkedSession(kept, {})
        self.sessions[sequence] = replace(session, checkpoint=checkpoint)
        self.tables.forget(sequence, session.tokens)

    def assemble(self, sequence: int, session: ParkedSession) -> tuple[Array, list[int]]:
        """Return the state that llama.cpp can load for a sequence's blocks, and its token ids. Raises BadTensor."""
        form, tokens = self._form, session.tokens
        state = form.blank(0, tokens)
        ids: list[int] = []
        for start in range(0, tokens, CHUNK_TOKENS):
            end = min(tokens, start + CHUNK_TOKENS)
            planes = self.read(sequence, start, end)
            form.put_planes(state, tokens, start, end, planes)
            ids += ids_in_planes(planes.values(), end - start)
        form.put_ids(state, ids)
        form.put_snapshots(state, tokens, session.snapshots)
        return state, ids
