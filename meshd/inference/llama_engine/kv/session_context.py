"""A llama.cpp context that holds one session at a time, for `swapping_pool.py`. The module is single-threaded."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kv.inferred_format import WantedRows, WholeFormat
from meshd.inference.llama_engine.kv.state_map import copy_tensors, untouched_memory
from meshd.inference.llama_engine.library import Context

ONLY_SEQUENCE: Final = 0  # The context's session always has this sequence id.


class SessionContext:
    """Loads, saves and rolls back the only session of ``context``.

    ``has_ring`` is true if the model keeps a sliding window in a ring buffer.
    """

    def __init__(self, context: Context, *, has_ring: bool) -> None:
        self.context = context
        self._has_ring = has_ring
        # This counts the tokens appended since the sliding window was last moved to the start of its ring buffer.
        self._appended = 0
        # This maps `WantedRows.key` to the address of each tensor that holds the session from its first row.
        self._tensors: dict[int, int] = {}

    @property
    def length(self) -> int:
        """The number of tokens in the session, which includes those of a running pass."""
        return self.context.length_of(ONLY_SEQUENCE)

    def load(self, state: Array | None) -> None:
        """Replace the session with the serialised ``state``, or with an empty session."""
        self._tensors = {}
        self._appended = 0
        self.context.forget(ONLY_SEQUENCE)
        if state is not None:
            self._restore(state, partly=False)

    def save(self, *, partly: bool = False) -> Array:
        """Return the serialised session, or with ``partly`` only what cannot be truncated by position."""
        return self.context.read_sequence(ONLY_SEQUENCE, partly=partly)

    def roll_back(self, checkpoint: Array, tokens: int) -> None:
        """Return to the partial state ``checkpoint``, which was saved when the session had ``tokens`` tokens."""
        self._restore(checkpoint, partly=True)
        self.context.forget(ONLY_SEQUENCE, tokens)

    def before_pass(self, rows: int) -> None:
        """Prepare to append ``rows`` tokens."""
        if self._has_ring and self._appended + rows > self.context.rows:
            # The ring buffer must never wrap around, because attention sums in storage order and would then round
            # differently. Saving and restoring the window moves it back to the start.
            self._restore(self.save(partly=True), partly=True)
        self._appended += rows

    def read_rows(self, form: WholeFormat, wanted: Sequence[WantedRows]) -> Array:
        """Return the serialised session. Any bytes but the ``wanted`` ones may be missing.

        llama.cpp visits every cell to save a state, which takes as long as decoding a token. That is therefore done
        only once after `load`, to locate the tensors. Later rows follow the earlier ones, and are copied directly.
        """
        tokens = self.length
        wanted = [rows for rows in wanted if rows.part.start < rows.part.stop]
        with self.context.watching():
            if all(rows.key in self._tensors for rows in wanted):
                data = untouched_memory(form.size(tokens))
                copy_tensors(data, [self._copy_of(rows) for rows in wanted])
                return data
            state = self.context.map_sequence(ONLY_SEQUENCE, form.size(tokens))
            form.check_state(state.data, tokens)
            leading = state.leading_ranges()
            for rows in wanted:
                if tensor := leading.get((rows.whole.start, rows.whole.stop)):
                    self._tensors[rows.key] = tensor
            return state.fill(rows.part for rows in wanted)

    def _copy_of(self, rows: WantedRows) -> tuple[int, int, int, int]:
        start = rows.part.start
        return self._tensors[rows.key], start - rows.whole.start, rows.part.stop - start, start

    def _restore(self, state: Array, *, partly: bool) -> None:
        if not self.context.write_sequence(ONLY_SEQUENCE, state.data, partly=partly):
            raise EngineFailed("the session is lost: llama.cpp does not read back what it wrote")
        self._appended = 0
