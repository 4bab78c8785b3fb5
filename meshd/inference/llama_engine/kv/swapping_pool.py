"""The KV pool for models whose cache llama.cpp cannot partly share, such as DeepSeek V4 (`Survey.own_caches`).

The context holds one session at a time. The others are kept as serialised states and swapped in for their passes. A
checkpoint is llama.cpp's *partial* state, which covers everything that cannot be truncated by position. The module is
single-threaded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from meshd.errors import Busy, EngineFailed
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kv.inferred_format import WantedRows, WholeFormat
from meshd.inference.llama_engine.kv.pool import Pool, PoolShape
from meshd.inference.llama_engine.kv.state_map import copy_tensors, untouched_memory
from meshd.inference.llama_engine.library import Context

_ONLY_SEQUENCE: Final = 0  # The llama.cpp context holds one session at a time, always under this sequence id.


class SwappingPool(Pool):
    """A pool whose context holds one session at a time.

    As with a `RecurrentState`, sessions can roll back only to checkpoints. The pool is sized for the tokens of all
    sessions, so that swapped-out sessions also count against the budget.
    """

    shares_cells = False

    def __init__(self, new_context: Callable[[int], Context], shape: PoolShape, most_cells: int, folder: Path) -> None:
        super().__init__(new_context, shape, most_cells, folder)
        # These three dicts map a sequence id to its token count, its serialised state and its checkpoint data.
        self._tokens: dict[int, int] = {}
        self._saved: dict[int, Array] = {}
        self._partial: dict[int, Array] = {}
        self._present: int | None = None
        # This counts the tokens appended since the sliding window was last moved to the start of its ring buffer.
        self._appended = 0
        # This maps `WantedRows.key` to the address of each tensor that holds the swapped-in sequence from its first row.
        self._tensors: dict[int, int] = {}

    @property
    def live(self) -> int:
        return sum(self._tokens.values())

    def select(self, sequences: list[int]) -> list[int]:
        """Swap in the pass's only sequence, and return each row's sequence id within the context."""
        (sequence,) = set(sequences)
        self._swap_in(sequence)
        if self._shape.attention_span and self._appended + len(sequences) > self.context.rows:
            # The ring buffer must never wrap around, because attention sums in storage order and would then round
            # differently. Saving and restoring the window moves it back to the start.
            self._restore(self.context.read_sequence(_ONLY_SEQUENCE, partly=True), partly=True)
        return [_ONLY_SEQUENCE] * len(sequences)

    def added(self, sequences: Sequence[int]) -> None:
        sequence = sequences[0]
        self._tokens[sequence] = self._tokens.get(sequence, 0) + len(sequences)
        self._saved.pop(sequence, None)
        self._appended += len(sequences)
        self.used += len(sequences)

    def share(self, source: int, sequence: int, tokens: int) -> None:  # noqa: ARG002  # `resume` truncates afterwards.
        if source in self._tokens:
            self._save_present()
            self._saved[sequence] = self._saved[source]
            self._tokens[sequence] = self._tokens[source]
            self.used += self._tokens[source]

    def checkpoint(self, source: int, sequence: int) -> None:
        if source in self._tokens:
            self._swap_in(source)
            self._partial[sequence] = self.context.read_sequence(_ONLY_SEQUENCE, partly=True)

    def resume(self, checkpoint: int, sequence: int) -> None:
        if sequence in self._tokens:
            self._swap_in(sequence)
            self._saved.pop(sequence, None)
            self._restore(self._partial[checkpoint], partly=True)
            self.context.forget(_ONLY_SEQUENCE, self._tokens[sequence])

    def forget(self, sequence: int, start: int = 0) -> None:
        """Remove a sequence's tokens from position ``start`` onwards. Unless ``start`` is 0, call `resume` next."""
        if start and sequence in self._tokens:
            self._tokens[sequence] = start
            return
        for table in (self._tokens, self._saved, self._partial):
            table.pop(sequence, None)
        if sequence == self._present:
            self._present = None

    def length_of(self, sequence: int) -> int:
        """Return the number of tokens in the state that `read_rows` returns, which includes those of a running pass."""
        return self._tokens[sequence] if sequence in self._saved else self.context.length_of(_ONLY_SEQUENCE)

    def read_rows(self, sequence: int, form: WholeFormat, wanted: Sequence[WantedRows]) -> Array:
        """Return a sequence's serialised state without swapping. Any bytes but the ``wanted`` ones may be missing.

        llama.cpp visits every cell to save a state, which takes as long as decoding a token. That is therefore done
        only once after a swap, to locate the tensors. Later rows follow the earlier ones, and are copied directly.
        """
        tokens = self.length_of(sequence)
        if sequence in self._saved:
            form.check_state(self._saved[sequence], tokens)
            return self._saved[sequence]
        wanted = [rows for rows in wanted if rows.part.start < rows.part.stop]
        with self.context.watching():
            if all(rows.key in self._tensors for rows in wanted):
                data = untouched_memory(form.size(tokens))
                copy_tensors(data, [self._copy_of(rows) for rows in wanted])
                return data
            state = self.context.map_sequence(_ONLY_SEQUENCE, form.size(tokens))
            form.check_state(state.data, tokens)
            leading = state.leading_ranges()
            for rows in wanted:
                if tensor := leading.get((rows.whole.start, rows.whole.stop)):
                    self._tensors[rows.key] = tensor
            return state.fill(rows.part for rows in wanted)

    def _copy_of(self, rows: WantedRows) -> tuple[int, int, int, int]:
        start = rows.part.start
        return self._tensors[rows.key], start - rows.whole.start, rows.part.stop - start, start

    def partial_state(self, sequence: int) -> Array | None:
        """Return the partial state of a checkpoint or session, or None if `read_rows` returns its complete state."""
        if sequence in self._partial or sequence in self._saved:
            return self._partial.get(sequence)
        return self.context.read_sequence(_ONLY_SEQUENCE, partly=True)

    def put(self, sequence: int, state: Array, tokens: int) -> None:
        """Replace a sequence with the serialised ``state``, which has ``tokens`` tokens. Raises Busy."""
        more = tokens - self._tokens.get(sequence, 0)
        if self.used + more > self.cells:
            self.make_space(more)
        if tokens > self.cells:
            raise Busy("full: no memory for a replicated KV cache")
        self.forget(sequence)
        self._saved[sequence] = state
        self._tokens[sequence] = tokens
        self.used += more

    def _compact(self) -> None:
        self.used = self.live

    def _move_to(self, cells: int) -> None:
        before = self.cells
        self.cells = max([cells, *self._tokens.values()])
        self._shape.before_growth()
        self._compact()
        self._save_present()
        self._present = None
        self._replace_context(before)

    def _swap_in(self, sequence: int) -> None:
        if sequence == self._present:
            return
        self._save_present()
        self._present = sequence
        self._tensors = {}
        self._appended = 0
        self.context.forget(_ONLY_SEQUENCE)
        if sequence in self._saved:
            self._restore(self._saved[sequence], partly=False)

    def _save_present(self) -> None:
        if self._present in self._tokens and self._present not in self._saved:
            self._saved[self._present] = self.context.read_sequence(_ONLY_SEQUENCE)

    def _restore(self, state: Array, *, partly: bool) -> None:
        if not self.context.write_sequence(_ONLY_SEQUENCE, state.data, partly=partly):
            raise EngineFailed("the session is lost: llama.cpp does not read back what it wrote")
        self._appended = 0
