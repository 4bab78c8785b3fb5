"""The synthetic test model as a `Stage`.

Hidden states are lists of digests. This module does no I/O, and adds up simulated compute time instead of sleeping.

In the recurrent variant, three out of four layers keep only their latest digest, like the recurrent layers of a hybrid
model. Such a session can roll back only to a checkpoint or a draft token, and replicating it needs snapshots.

With ``state_bytes``, every layer has both a row per token and a snapshot of that size, like a layer of DeepSeek V4. If
a restored snapshot does not match the restored rows, all later tokens change. All variants generate the same tokens.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from meshd.errors import NeedRows, RangeNotHeld
from meshd.inference.breakpoints import Marks, marks_up_to, with_marks
from meshd.inference.engine import Sampling
from meshd.inference.hash_engine.arithmetic import ROW_BYTES, VOCABULARY, HashArithmetic
from meshd.inference.prefix import BLOCK_TOKENS
from meshd.inference.worker.copying_stage import StateRows
from meshd.inference.worker.stage import Item
from meshd.models.sizes.kv_budget import token_bytes
from meshd.vocabulary import LayerRange, ModelSpec

# A session keeps at most this many checkpoints of its recurrent state, plus those at cache breakpoints.
MAX_CHECKPOINTS: Final = 8
_ATTENTION_INTERVAL: Final = 4  # In the recurrent variant, every fourth layer is an attention layer.
# Passing this range to `rows_in` decodes the input as hidden states instead of token ids. Any range after layer 0 would
# do.
_AFTER_IDS: Final = LayerRange(1, 2)


class HashState:
    """One session's state in ``layers`` of the synthetic test model.

    ``checkpoints`` maps earlier positions to their saved recurrent states, in order. ``undoable`` holds the same for
    each draft token and the token before the draft, so that a rejected draft token can be rolled back.
    """

    def __init__(self, stage: HashStage, layers: LayerRange) -> None:
        self.layers = layers
        self.digests = stage.model.fresh(layers)
        self.checkpoints: dict[int, list[bytes]] = {}
        self.undoable: dict[int, list[bytes]] = {}
        self._marks: Marks = ()
        self._stage = stage
        self._recurrent = stage.recurrent_layers(layers)

    @property
    def have(self) -> int:
        return len(self.digests.log)

    @property
    def nbytes(self) -> int:
        return self.bytes_for(self.have)

    def bytes_for(self, tokens: int) -> int:
        return tokens * token_bytes(self._stage.spec, self.layers)

    def reserve(self, tokens: int) -> None:
        """Do nothing, because the buffers grow on demand."""

    def reach(self, end: int) -> int:
        """Return the last position up to ``end`` that the session can roll back to."""
        if end >= self.have or not self._stage.checkpoints:
            return min(end, self.have)
        return max((position for position in (*self.checkpoints, *self.undoable) if position <= end), default=0)

    def truncate(self, n: int) -> None:
        if n >= self.have:
            return
        n = self.reach(n)
        del self.digests.log[n:]
        for kv in self.digests.kv:
            del kv[n * ROW_BYTES :]
        if n and self._stage.checkpoints:
            self.resume(self.undoable.get(n) or self.checkpoints[n])
        self.undoable = {position: kept for position, kept in self.undoable.items() if position <= n}
        self.checkpoints = {position: kept for position, kept in self.checkpoints.items() if position <= n}
        self._marks = marks_up_to(self._marks, n)

    def copy_from(self, source: HashState, tokens: int) -> None:
        self.digests.kv, self.digests.log = [kv.copy() for kv in source.digests.kv], source.digests.log.copy()
        self.checkpoints = source.checkpoints.copy()
        self.undoable = source.undoable.copy()
        self._marks = source._marks
        self.truncate(tokens)

    def snapshots(self) -> list[bytes]:
        """Return the current state of each recurrent layer, and empty bytes for the other layers."""
        pairs = zip(self.digests.kv, self._recurrent, strict=True)
        return [bytes(kv[-ROW_BYTES:]) if recurrent else b"" for kv, recurrent in pairs]

    def resume(self, snapshots: Sequence[bytes]) -> None:
        """Replace the state of each recurrent layer by its snapshot."""
        for kv, recurrent, snapshot in zip(self.digests.kv, self._recurrent, snapshots, strict=True):
            if recurrent:
                kv[:] = snapshot

    def checkpoint(self) -> None:
        """Save the present state as a checkpoint, and evict the oldest one if there are too many."""
        self.checkpoints[self.have] = self.snapshots()
        unmarked = [position for position in self.checkpoints if position not in self._marks]
        if len(unmarked) > MAX_CHECKPOINTS:
            del self.checkpoints[unmarked[0]]

    def mark(self, _evict: Callable[[], bool] = bool, /) -> None:
        if self._stage.checkpoints:
            self._marks = with_marks(self._marks, self.have)
            self.checkpoint()


class HashStage:
    """The layers of the synthetic test model, as a `CopyingStage` and a `RecurrentStage`.

    ``step_ms`` is the time of a pass through the whole model, regardless of batch size. With ``disk_bytes_per_s``, a
    pass also simulates reading its layers' weights, whose sizes come from the spec.
    """

    hidden_size = log_bytes = ROW_BYTES
    vocab_size = VOCABULARY
    arith = "hash"
    block_rows = BLOCK_TOKENS
    runs_ahead = False

    def __init__(
        self,
        spec: ModelSpec,
        layers: LayerRange,
        *,
        seed: int = 0,
        step_ms: float = 0.0,
        recurrent: bool = False,
        state_bytes: int = 0,
        disk_bytes_per_s: float = 0.0,
    ) -> None:
        if layers.end > spec.num_layers:
            raise RangeNotHeld(f"{spec.name} has {spec.num_layers} layers, not {layers}")
        self.model = HashArithmetic(spec.num_layers, seed)
        self.spec, self.layers, self.num_layers, self.dtype = spec, layers, spec.num_layers, spec.dtype
        self.checkpoints = recurrent or state_bytes > 0
        self.packs = self.splits_blocks = not self.checkpoints
        self._state_bytes = state_bytes
        self.layout = f"hash state {state_bytes}" if state_bytes else "hash recurrent 1" if recurrent else "hash 1"
        self.step_ms = step_ms
        self._disk_bytes_per_s = disk_bytes_per_s
        self.owed_s = 0.0  # This accumulates simulated compute time until the worker has slept for it.
        self.passes = self.items = 0

    def recurrent_layers(self, layers: LayerRange) -> list[bool]:
        """Return whether each of ``layers`` is recurrent."""
        is_hybrid = self.checkpoints and not self._state_bytes
        return [is_hybrid and (layer + 1) % _ATTENTION_INTERVAL > 0 for layer in range(layers.start, layers.end)]

    def state(self, layers: LayerRange) -> HashState:
        if not self.layers.covers(layers):
            raise RangeNotHeld(f"layers {layers} are not held here, {self.layers} are", held=self.layers)
        return HashState(self, layers)

    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> list[list[bytes]]:  # noqa: ARG002  # `HashSampler` needs no logits.
        for item in items:
            item.state.truncate(item.start)
            if item.state.have < item.start:
                raise NeedRows(item.state.have)
        self._spend(layers, len(items))
        return [self._extend(item) for item in items]

    def _extend(self, item: Item) -> list[bytes]:
        state: HashState = item.state
        if self.checkpoints:
            still_undoable = range(item.final - 1, item.start) if item.has_draft_tokens else range(0)
            state.undoable = {at: kept for at, kept in state.undoable.items() if at in still_undoable}
            for position, row in enumerate(item.rows, item.start):
                if item.has_draft_tokens and position >= item.final - 1:
                    state.undoable[position] = state.snapshots()
                if position and (position == item.prompt_len or position % self.block_rows == 0):
                    state.checkpoint()
                self.model.extend(state.digests, state.layers, [row])
            state.resume(state.snapshots())
        else:
            self.model.extend(state.digests, state.layers, item.rows)
        return state.digests.log[state.have - item.emit :]

    def pass_ms(self, layers: LayerRange) -> float:
        """Return the simulated milliseconds of one pass through ``layers``."""
        reading_s = self.spec.weight_bytes(layers) / self._disk_bytes_per_s if self._disk_bytes_per_s else 0.0
        return self.step_ms * len(layers) / self.num_layers + 1e3 * reading_s

    @property
    def takes_time(self) -> bool:
        return bool(self.step_ms or self._disk_bytes_per_s)

    def _spend(self, layers: LayerRange, items: int) -> None:
        self.owed_s += self.pass_ms(layers) / 1e3
        self.passes += 1
        self.items += items

    def boundary(self, state: Any, start: int, end: int) -> list[bytes]:
        if end > state.have:
            raise NeedRows(state.have)
        rows: list[bytes] = state.digests.log[start:end]
        # These positions were restored from a replicated KV cache that did not include their output hidden states.
        if not all(rows):
            raise NeedRows(start)
        return rows

    def embed(self, ids: list[bytes]) -> list[bytes]:
        """Return the input unchanged, because `HashCodec` already embedded the token ids when it decoded them."""
        return ids

    def forward(self, layers: LayerRange, rows: list[bytes]) -> list[bytes]:
        digests = self.model.fresh(layers)
        self.model.extend(digests, layers, rows)
        self._spend(layers, 1)
        return digests.log

    def lm_head(self, rows: list[bytes]) -> list[bytes]:
        """Return the logits for the hidden states ``rows``.

        Only the greedy token gets a non-zero logit. That is enough for a caller to find the best token and its margin.
        """
        choices = (self.model.choice(row, 0, Sampling()) for row in rows)
        return [
            (bytes(4 * each.argmax) + struct.pack("<f", each.logit)).ljust(4 * VOCABULARY, b"\0") for each in choices
        ]

    # --- KV replication -----------------------------------------------------------------------------------------------

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        if self._state_bytes:
            return [(ROW_BYTES, self._state_bytes)] * len(layers)
        return [(0, ROW_BYTES) if recurrent else (ROW_BYTES, 0) for recurrent in self.recurrent_layers(layers)]

    def windows(self, _layers: LayerRange, /) -> dict[int, int]:
        return {}

    def is_finite(self, _rows: StateRows, /) -> bool:
        return True

    def read_rows(self, state: HashState, part: LayerRange, start: int, end: int) -> StateRows:
        layers = zip(state.digests.kv[part.start - state.layers.start :], self.sizes(part), strict=False)
        planes = [memoryview(kv[start * width : end * width]) for kv, (width, _) in layers]
        log = state.digests.log[start:end]
        logged = part.end == state.layers.end and all(log)
        return StateRows(start, end - start, planes, memoryview(b"".join(log if logged else ())))

    def write_rows(self, state: HashState, parts: Iterable[StateRows], end: int) -> None:
        for rows in parts:
            for kv, plane in zip(state.digests.kv, rows.planes, strict=True):
                kv.extend(plane)
            state.digests.log += [bytes(rows.log[row * ROW_BYTES :][:ROW_BYTES]) for row in range(rows.n)]
            state.resume(rows.snapshots)
            if self._state_bytes and state.have == end:
                for kv, given, expected in zip(
                    state.digests.kv, rows.snapshots, self.snapshots(state, end), strict=True
                ):
                    if given != expected:
                        kv[-ROW_BYTES:] = bytes(ROW_BYTES)
        if self.checkpoints:
            state.checkpoint()

    def snapshots(self, state: HashState, position: int) -> list[bytes]:
        if size := self._state_bytes:
            digests = (bytes(kv[(position - 1) * ROW_BYTES : position * ROW_BYTES]) for kv in state.digests.kv)
            return [(digest * (size // ROW_BYTES + 1))[:size] for digest in digests]
        return state.undoable.get(position) or state.checkpoints.get(position) or state.snapshots()

    def reach(self, state: HashState, end: int) -> int:
        return state.reach(end)

    # --- no-ops: this stage has no KV pool and no threads -------------------------------------------------------------

    def resize_kv(self, kv_bytes: int) -> None: ...
    def use_threads(self, threads: int) -> None: ...

    def rest(self) -> bool:
        return False


class HashCodec:
    """The `RowCodec` of the synthetic test model, which embeds token ids as it decodes them."""

    def __init__(self, model: HashArithmetic) -> None:
        self._model = model

    def ids_untrusted(self, body: bytes, n: int) -> list[bytes]:
        return self._model.rows_in(LayerRange(0, 1), body, n)

    def residual_untrusted(self, body: bytes, n: int) -> list[bytes]:
        return self._model.rows_in(_AFTER_IDS, body, n)

    def to_bytes(self, rows: list[bytes]) -> bytes:
        return b"".join(rows)

    def size_bytes(self, rows: list[bytes]) -> int:
        return sum(map(len, rows))
