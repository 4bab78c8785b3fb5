"""The KV pool for models whose cache llama.cpp cannot partly share, such as DeepSeek V4 (`Survey.own_caches`).

The main context holds one session at a time. The others are kept as serialised states and swapped in for their passes.
A swap copies the whole session, so each of several sessions that decode concurrently can get a *decode context*
instead, which replaces its serialised state and takes about as much memory. Cached chats are parked in blocks
(`parked_sessions.py`).

A checkpoint is llama.cpp's *partial* state, which covers everything that cannot be truncated by position. The module is
single-threaded.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from meshd.errors import Busy
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kv.cell_pool import KV_CELL_GRANULARITY, CellPool, PoolShape
from meshd.inference.llama_engine.kv.inferred_format import WantedRows, WholeFormat
from meshd.inference.llama_engine.kv.parked_sessions import ParkedSession, ParkedSessions
from meshd.inference.llama_engine.kv.session_context import ONLY_SEQUENCE, SessionContext
from meshd.inference.llama_engine.library import Context

# A session should get a decode context once it has been swapped in this many times.
_CONTENDED_SWAPS: Final = 4
# A new decode context has space for its session to grow by its length divided by this number.
_HEADROOM_DIVISOR: Final = 16

_log = logging.getLogger(__name__)


class SwappingPool(CellPool):
    """A pool whose contexts hold one session each.

    As with a `RecurrentState`, sessions can roll back only to checkpoints. The main context is sized for the longest
    session that is not in ``parked``.
    """

    def __init__(self, new_context: Callable[[int], Context], shape: PoolShape, most_cells: int, folder: Path) -> None:
        super().__init__(new_context, shape, most_cells, folder)
        # These four dicts map a sequence id to its token count, serialised state, checkpoint data and decode context.
        self._tokens: dict[int, int] = {}
        self._saved: dict[int, Array] = {}
        self._partial: dict[int, Array] = {}
        self._decoding: dict[int, SessionContext] = {}
        self._swaps = Counter[int]()  # This counts how often each sequence has been swapped in.
        self.parked: ParkedSessions | None = None
        self._main = self._wrapped(self.context)
        self._present: int | None = None  # The main context holds this sequence.
        self._lacks_memory = False  # If true, a decode context could not be allocated since the last resize.

    @property
    def live(self) -> int:
        return max((tokens for sequence, tokens in self._tokens.items() if not self.parked_as(sequence)), default=0)

    @property
    def cached_lengths(self) -> list[int]:
        present = self._present
        if present is None or present in self._saved or present not in self._shape.cached():
            return []
        return [self._tokens.get(present, 0)]

    @property
    def parked_bytes(self) -> int:
        saved = {id(state): self._tokens[sequence] for sequence, state in self._saved.items()}
        cells = sum(saved.values()) + sum(each.context.cells for each in self._decoding.values())
        blocks = self.parked.tables.blocks if self.parked else ()
        return cells * self._shape.cell_bytes + sum(block.nbytes for block in blocks)

    def tokens_of(self, sequence: int) -> int:
        return self._tokens.get(sequence, 0)

    def parked_as(self, sequence: int) -> ParkedSession | None:
        """Return what a sequence has beside its blocks, or None if it is not parked."""
        return self.parked.sessions.get(sequence) if self.parked else None

    def discard_state(self, sequence: int) -> None:
        """Free the serialised state or the context of a sequence that has just been parked."""
        self._saved.pop(sequence, None)
        self._unload(sequence)

    def unpark(self, sequence: int) -> None:
        """Move a sequence from its blocks into the main context, if it is parked. Raises Busy."""
        if self.parked is None or (session := self.parked_as(sequence)) is None:
            return
        self.expect(session.tokens)
        if session.tokens > self.cells:
            raise Busy("full: no memory to continue a cached chat")
        self._saved[sequence], _ = self.parked.assemble(sequence, session)
        self.parked.forget(sequence)
        holder = self._loaded(sequence)
        del self._saved[sequence]
        if session.checkpoint is not None:
            holder.roll_back(session.checkpoint, self._tokens[sequence])

    def expect(self, rows: int, sequence: int | None = None) -> None:
        needed = rows + (0 if sequence is None else self._tokens.get(sequence, 0))
        if min(needed, self.most_cells) > self.cells:
            self._resize(self._grown_size(needed))

    def prepare_step(self, rows: Mapping[int, int]) -> None:
        for sequence, own_rows in rows.items():
            self.expect(own_rows, sequence)

    def make_space(self, rows: int) -> None:
        self.expect(rows, self._present)

    def select(self, sequences: list[int]) -> list[int]:
        """Swap the pass's only sequence into the main context, and return each row's sequence id within it."""
        (sequence,) = set(sequences)
        if sequence in self._decoding:
            self._swap_out(sequence)
        self._loaded(sequence).before_pass(len(sequences))
        return [ONLY_SEQUENCE] * len(sequences)

    def is_contended(self, sequence: int) -> bool:
        """Whether a sequence has had to take turns with others, and so should decode in a context of its own."""
        return sequence in self._decoding or self._swaps[sequence] >= _CONTENDED_SWAPS

    def provide_decode_context(self, sequence: int, rows: int, new_context: Callable[[int], Context]) -> bool:
        """Give a sequence a decode context with space for ``rows`` more tokens, and return whether that was possible.

        If the sequence has none or has outgrown it, ``new_context`` creates one with a given number of cells.
        """
        self.unpark(sequence)
        needed = self._tokens.get(sequence, 0) + rows
        if needed > self.cells:  # The main context must grow first, so that the sequence can always return to it.
            return False
        if sequence in self._decoding and needed <= self._decoding[sequence].context.cells:
            return True
        if self._lacks_memory:
            return False
        self._swap_out(sequence)
        cells = needed + max(needed // _HEADROOM_DIVISOR, KV_CELL_GRANULARITY)
        try:
            self._decoding[sequence] = self._wrapped(new_context(cells + -cells % KV_CELL_GRANULARITY))
        except MemoryError as error:
            _log.warning("concurrent sessions take turns in one KV cache, which is slower: %s", error)
            self._lacks_memory = True
            return False
        self._decoding[sequence].load(self._saved.pop(sequence, None))
        return True

    def select_decode_context(self, sequence: int, rows: int) -> Context:
        """Return a sequence's decode context, ready for a pass of ``rows`` tokens."""
        self._decoding[sequence].before_pass(rows)
        return self._decoding[sequence].context

    def added(self, sequences: Sequence[int]) -> None:
        for sequence, rows in Counter(sequences).items():
            self._tokens[sequence] = self._tokens.get(sequence, 0) + rows
            self._saved.pop(sequence, None)

    def share(self, source: int, sequence: int, tokens: int) -> None:  # noqa: ARG002  # `resume` truncates afterwards.
        if self.parked and self.parked_as(source):
            self.parked.share(source, sequence)
            self._tokens[sequence] = self._tokens[source]
        elif source in self._tokens:
            self._serialise(source)
            # A decode context already takes the memory that is budgeted for its sequence's serialised state.
            self._saved[sequence] = self._saved.pop(source) if source in self._decoding else self._saved[source]
            self._tokens[sequence] = self._tokens[source]

    def checkpoint(self, source: int, sequence: int) -> None:
        if source in self._tokens:
            self._partial[sequence] = self._loaded(source).save(partly=True)

    def resume(self, checkpoint: int, sequence: int) -> None:
        if self.parked and self.parked_as(sequence):
            self.parked.roll_back(sequence, self._partial[checkpoint], self._tokens[sequence])
        elif sequence in self._tokens:
            holder = self._loaded(sequence)
            self._saved.pop(sequence, None)
            holder.roll_back(self._partial[checkpoint], self._tokens[sequence])

    def forget(self, sequence: int, start: int = 0) -> None:
        """Remove a sequence's tokens from position ``start`` onwards. Unless ``start`` is 0, call `resume` next."""
        if start and sequence in self._tokens:
            self._tokens[sequence] = start
            return
        for table in (self._tokens, self._saved, self._partial, self._swaps):
            table.pop(sequence, None)
        if self.parked:
            self.parked.forget(sequence)
        self._unload(sequence)

    def length_of(self, sequence: int) -> int:
        """Return the number of tokens in the state that `read_rows` returns, which includes those of a running pass."""
        return self._tokens[sequence] if sequence in self._saved else self._holder(sequence).length

    def read_rows(self, sequence: int, form: WholeFormat, wanted: Sequence[WantedRows]) -> Array:
        """Return a sequence's serialised state without swapping. Any bytes but the ``wanted`` ones may be missing."""
        if sequence not in self._saved:
            return self._holder(sequence).read_rows(form, wanted)
        form.check_state(self._saved[sequence], self._tokens[sequence])
        return self._saved[sequence]

    def partial_state(self, sequence: int) -> Array | None:
        """Return the partial state of a checkpoint or session, or None if `read_rows` returns its complete state."""
        if sequence in self._partial or sequence in self._saved:
            return self._partial.get(sequence)
        return self._holder(sequence).save(partly=True)

    def put(self, sequence: int, state: Array, tokens: int) -> None:
        """Replace a sequence with the serialised ``state``, which has ``tokens`` tokens. Raises Busy."""
        if sequence not in self._tokens:  # Its blocks are freed first, because it has nothing to lose.
            self.forget(sequence)
        self.expect(tokens)
        if tokens > self.cells:
            raise Busy("full: no memory for a replicated KV cache")
        self.forget(sequence)
        self._saved[sequence] = state
        self._tokens[sequence] = tokens

    def rest(self) -> None:
        """Swap the cached sessions out of their decode contexts, whose graphs and buffers are outside the KV budget."""
        for sequence in list(self._decoding):
            self._swap_out(sequence)
        self._swaps.clear()

    def close_decode_contexts(self) -> None:
        """Free the decode contexts, and discard their sessions."""
        for sequence in list(self._decoding):
            self.forget(sequence)

    def _move_to(self, cells: int) -> None:
        # Evicting a chat may load it into the main context, so that must happen before the context is replaced.
        before = self.cells
        self.cells = max(cells, self.live)
        if self.cells > before:
            self._shape.before_growth()
        self.used = self._tokens.get(self._present, 0) if self._present is not None else 0
        self._vacate_main()
        self._replace_context(before)
        self._lacks_memory = False
        self._main = self._wrapped(self.context)

    def _wrapped(self, context: Context) -> SessionContext:
        return SessionContext(context, has_ring=bool(self._shape.attention_span))

    def _holder(self, sequence: int) -> SessionContext:
        """Return the context of a sequence that is not swapped out."""
        return self._decoding.get(sequence, self._main)

    def _loaded(self, sequence: int) -> SessionContext:
        """Return the context that holds a sequence, after swapping it into the main one if necessary."""
        self.unpark(sequence)
        if sequence != self._present and sequence not in self._decoding:
            self._vacate_main()
            self._present = sequence
            self._swaps[sequence] += 1
            self._main.load(self._saved.get(sequence))
        return self._holder(sequence)

    def _vacate_main(self) -> None:
        if self._present is not None:
            self._swap_out(self._present)

    def _swap_out(self, sequence: int) -> None:
        self._serialise(sequence)
        self._unload(sequence)

    def _serialise(self, sequence: int) -> None:
        if sequence in self._tokens and sequence not in self._saved:
            self._saved[sequence] = self._holder(sequence).save()

    def _unload(self, sequence: int) -> None:
        if sequence == self._present:
            self._present = None
        if holder := self._decoding.pop(sequence, None):
            holder.context.close()
