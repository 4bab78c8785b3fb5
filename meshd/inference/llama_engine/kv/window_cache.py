"""meshd's replacement for llama.cpp's KV cache in sliding-window layers.

llama.cpp's cache for these layers is either full size, or a ring buffer whose size is fixed by the number of sequences.
meshd therefore loads the model with a one-token window and redirects the graph to this cache.

Each position's keys and values occupy one *slot*, in head-major layout. Sessions with a common prefix share slots.
Attention receives the session's slots in position order, as it would from llama.cpp, so results do not depend on slot
placement or on which tokens were dropped. The lowest free slot is allocated first, and memory is resident only up to
the highest slot used. The module is single-threaded.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import F16, VIEW_OPERATORS, Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.cell_lists import I32, LIST, MASK, MASKED, mask_of, point_at
from meshd.inference.llama_engine.graph.known_nodes import is_known, is_known_as, require_known
from meshd.inference.llama_engine.kernels.native import lazy_zeros
from meshd.inference.llama_engine.kv.value_types import KvType
from meshd.inference.marks import Marks, marks_up_to, with_marks
from meshd.inference.worker.copying_stage import Bytes
from meshd.models.sizes.kv_budget import REWIND_TOKENS

# The cache starts with space for this many tokens, and never shrinks below that.
_INITIAL_SLOTS: Final = 2048
# This slot number marks a token that has left the sliding window and been freed. The attention kernel skips it.
_DROPPED: Final = -1
# This pattern matches the name of a llama.cpp K or V cache tensor, and captures its layer number.
_CACHE: Final = re.compile(rb"cache_[kv]_l(\d+)")

Masks = dict[int, tuple[GgmlTensor, GgmlTensor]]
"""Maps the address of each llama.cpp attention mask to a node that reads it and to its replacement mask."""


class WindowCache:
    """A KV cache for sliding windows of ``span`` tokens.

    Call `take_over` before any other method. ``before_growth`` is called whenever `resident` increases.
    """

    def __init__(self, span: int, kv_type: KvType, before_growth: Callable[[], None]) -> None:
        self.span, self._before_growth = span, before_growth
        self._kv_type = kv_type
        self.resident = 0  # This many slots are backed by physical memory.
        # This counts reallocations of the cache. Each one invalidates the graph nodes that `rewrite` has returned.
        self.generation = 0
        self._values: dict[bytes, Array] = {}  # This maps llama.cpp's tensor names to [heads, slots, bytes] arrays.
        self._blocks: dict[int, list[bytes]] = {}  # This maps each block to the names of its K and V tensors.
        self._slots: dict[int, Array] = {}  # Slot numbers are indexed by sequence, then position.
        self._marks: dict[int, Marks] = {}  # This maps each sequence to its cache breakpoints.
        self._users: Array = np.zeros(_INITIAL_SLOTS, np.int16)  # This is the reference count of each slot.
        self._writes, self._attends = operator("SET_ROWS"), operator("FLASH_ATTN_EXT")
        self._targets, self._list = GgmlTensor(type=I32), GgmlTensor(type=I32)
        self._wanted: Sequence[bool] = ()
        # The current pass has one (sequence, first position, row count) entry per sequence.
        self._runs: list[tuple[int, int, int]] = []

    def take_over(self, nodes: Sequence[GgmlTensor], blocks: Collection[int], *, prunes: bool) -> bool:
        """Replace llama.cpp's KV caches of ``blocks`` with this cache, and return whether that succeeded.

        It succeeds only if plain flash attention is their only reader and its mask is not shared with other layers. If
        ``prunes`` is true, the graph may have a second mask for layers that compute only the output rows.
        """
        names = {name for node in nodes if node.op == self._writes and _block_of(name := _base(node)) in blocks}
        views, shapes = {self._writes, *map(operator, VIEW_OPERATORS)}, dict[bytes, tuple[int, int, int]]()
        masks: dict[bool, set[int]] = {False: set(), True: set()}
        for node in (node for node in nodes if node.op not in views or not is_known(node)):
            used = [node.source(at) for at, source in enumerate(node.src) if source and _base(node.source(at)) in names]
            if used and not (is_known_as(node, "FLASH_ATTN_EXT") and len(used) == 2 and _is_plain(node, self._kv_type)):
                return False
            if node.op == self._attends:
                masks[bool(used)].add(node.src[MASK])
            shapes |= {
                _base(cache): (cache.ne[2], _INITIAL_SLOTS, self._kv_type.bytes_of(cache.ne[0])) for cache in used
            }
        self._values = {name: _lazy_zeros(shape) for name, shape in shapes.items()}
        self._blocks = {block: sorted(name for name in shapes if _block_of(name) == block) for block in blocks}
        whole = all(len(pair) == 2 for pair in self._blocks.values())
        return whole and len(masks[True]) <= 1 + prunes and masks[True].isdisjoint(masks[False])

    # --- sequences ----------------------------------------------------------------------------------------------------

    def holds(self, sequence: int, position: int) -> bool:
        """Whether a sequence still has all keys and values that the token at ``position`` attends to."""
        slots = self._slots_of(sequence)
        return len(slots) >= position and _DROPPED not in slots[max(0, position - self.span + 1) : position]

    def share(self, source: int, sequence: int, tokens: int) -> None:
        """Start ``sequence`` by sharing the cache slots that ``source`` still holds for its first ``tokens`` tokens."""
        slots = self._slots[sequence] = self._slots_of(source)[:tokens].copy()
        self._users[slots[slots != _DROPPED]] += 1
        self._marks[sequence] = marks_up_to(self.marks_of(source), tokens)

    def forget(self, sequence: int, start: int = 0) -> None:
        """Remove a sequence's tokens from position ``start`` onwards."""
        slots = self._slots_of(sequence)
        self._slots.pop(sequence, None)
        self._release(slots[start:])
        if marks := self._marks.pop(sequence, ()):
            self._marks[sequence] = marks_up_to(marks, start)
        if start:
            self._slots[sequence] = slots[:start]

    def mark(self, sequence: int, position: int) -> None:
        """Keep the sliding window at ``position``, so that later prompts can resume there (a cache breakpoint).

        Sequences that are forked from this one inherit the breakpoint.
        """
        self._marks[sequence] = with_marks(self.marks_of(sequence), position)

    def marks_of(self, sequence: int) -> Marks:
        return self._marks.get(sequence, ())

    def slide(self, sequence: int, checkpoints: Iterable[int] = ()) -> None:
        """Free the KV entries that have left a sequence's sliding window.

        The windows at its cache breakpoints and ``checkpoints`` are kept too. Each window keeps `REWIND_TOKENS` extra
        tokens, to allow a short rollback.
        """
        slots, start = self._slots_of(sequence), 0
        for end in sorted({*checkpoints, *self.marks_of(sequence), len(slots)}):
            self._release(slots[start : max(0, end - self.span - REWIND_TOKENS)])
            start = end

    def drop_checkpoints(self) -> None:
        """Free the checkpoint windows, keeping only those at each sequence's end and cache breakpoints."""
        for sequence in self._slots:
            self.slide(sequence)

    def drop_marks(self) -> None:
        """Drop all but the last cache breakpoint of each sequence. If no sequence has several, drop them all."""
        has_several = any(len(marks) > 1 for marks in self._marks.values())
        self._marks = {sequence: marks[-1:] for sequence, marks in self._marks.items() if has_several}
        self.drop_checkpoints()

    def slots_before(self, latest: int) -> int:
        """Count the occupied slots that are not among the most recent ``latest`` tokens of any sequence."""
        earlier = self._users > 0
        for slots in self._slots.values():
            window = slots[-latest:]
            earlier[window[window != _DROPPED]] = False
        return int(np.count_nonzero(earlier))

    def _slots_of(self, sequence: int) -> Array:
        return self._slots[sequence] if sequence in self._slots else np.empty(0, np.int32)

    def _release(self, slots: Array) -> None:
        self._users[slots[slots != _DROPPED]] -= 1
        slots[:] = _DROPPED

    def _append(self, sequence: int, start: int, n: int) -> Array:
        """Allocate cache slots for ``n`` tokens of a sequence from position ``start``, and return the slot numbers."""
        self.forget(sequence, start)
        if self.live + n > len(self._users):
            self.compact(n)
        taken: Array = np.flatnonzero(self._users == 0)[:n].astype(np.int32)
        own = self._slots_of(sequence)
        self._users[taken] = 1
        self._slots[sequence] = np.concatenate([own, np.full(start - len(own), _DROPPED, np.int32), taken])
        if n and taken[-1] >= self.resident:
            self.resident = int(taken[-1]) + 1
            self._before_growth()
        return taken

    # --- memory -------------------------------------------------------------------------------------------------------

    @property
    def live(self) -> int:
        """The number of cache slots in use."""
        return int(np.count_nonzero(self._users))

    def compact(self, more: int = 0) -> None:
        """Copy the used slots into a new allocation, one tensor at a time, to release the memory of free slots."""
        kept = np.flatnonzero(self._users)
        count = max(_INITIAL_SLOTS, 2 * (len(kept) + more))
        for name in self._values:
            old = self._values[name]
            fresh = _lazy_zeros((old.shape[0], count, old.shape[2]))
            fresh[:, : len(kept)] = old[:, kept]
            self._values[name] = fresh
        for slots in self._slots.values():
            slots[:] = np.where(slots == _DROPPED, _DROPPED, np.searchsorted(kept, slots))
        self._users = np.pad(self._users[kept], (0, count - len(kept)))
        self.resident, self.generation = len(kept), self.generation + 1

    # --- passes -------------------------------------------------------------------------------------------------------

    def begin(self, sequences: Sequence[int], positions: Sequence[int], wanted: Sequence[bool]) -> None:
        """Allocate slots for the rows of a pass. Each sequence's rows must be consecutive."""
        # Compact before allocating, because compaction renumbers the slots.
        if self.live + len(sequences) > len(self._users):
            self.compact(len(sequences))
        self._runs, self._wanted, row = [], wanted, 0
        for sequence, rows in groupby(sequences):
            self._runs.append((sequence, positions[row], n := len(list(rows))))
            row += n
        point_at(self._targets, np.concatenate([self._append(*run) for run in self._runs]).reshape(1, 1, 1, -1))

    def masks_for(self, nodes: Iterable[GgmlTensor]) -> Masks:
        """Create replacement attention masks for the graph nodes that read this cache.

        `rewrite` attaches the masks to the nodes, and `gather` fills in their values.
        """
        return {
            node.src[MASK]: (node, GgmlTensor(type=F16))
            for node in nodes
            if node.op == self._attends and self.uses(node)
        }

    def uses(self, node: GgmlTensor) -> bool:
        """Whether a graph node reads or writes one of llama.cpp's KV caches that this cache replaces."""
        if node.op == self._attends:
            return _base(node.source(1)) in self._values
        return node.op == self._writes and _base(node) in self._values

    def rewrite(self, node: GgmlTensor, masks: Masks) -> GgmlTensor:
        """Return a copy of a graph node that reads or writes this cache in place of llama.cpp's."""
        require_known(node)
        if node.op == self._attends:
            caches = {index: self._tensor(node.source(index)) for index in (1, 2)}
            return node.with_sources({**caches, MASK: masks[node.src[MASK]][1], LIST: self._list})
        cache, given = self._tensor(node), node.source(0)
        (width, _, heads, _), (value, row, *_) = cache.ne, given.nb
        split = given.reshaped((width, given.ne[1], heads, 1), (value, row, value * width, 0))
        written = node.with_sources({0: split, 1: self._targets})
        written.ne[:], written.nb[:], written.data = cache.ne, cache.nb, cache.data
        return written

    def gather(self, masks: Masks, *, joined: bool) -> None:
        """Build the cell lists and attention masks for the current pass.

        As in llama.cpp, there is either one list per sequence or one for all. If ``joined`` is true, bidirectional
        attention between the rows is copied from llama.cpp's mask.
        """
        (attention, own), *pruned = masks.values()
        _, rows, _, lists = attention.source(0).ne
        seen = [self._slots[sequence][max(0, start - self.span + 1) :] for sequence, start, _ in self._runs]
        columns = max(map(len, seen)) if lists > 1 else sum(map(len, seen))
        listed, mask = np.full((lists, columns), _DROPPED, np.int32), np.full((lists, rows, columns), MASKED, np.uint16)
        row = column = 0
        for run, (slots, (_, _, n)) in enumerate(zip(seen, self._runs, strict=True)):
            age = np.arange(len(slots) - n, len(slots))[:, None] - np.arange(len(slots))
            visible = (age >= 0) & (age < self.span)
            if joined:
                visible[:, -n:] |= mask_of(attention)[0, 0, :n, :n] != MASKED
            listed[run % lists, column : column + len(slots)] = slots
            mask[run % lists, row : row + n, column : column + len(slots)][visible] = 0
            if lists == 1:
                row, column = row + n, column + len(slots)
        point_at(self._list, listed[None, None])
        point_at(own, mask[:, None])
        # Some layers compute only the rows whose output is wanted. Their mask puts those rows first, and the results of
        # the other rows are ignored.
        for reader, fewer in pruned:
            order = np.argsort(np.logical_not(self._wanted).reshape(lists, rows), axis=1, kind="stable")
            point_at(fewer, np.take_along_axis(mask, order[:, : reader.source(0).ne[1], None], axis=1)[:, None])

    def _tensor(self, view: GgmlTensor) -> GgmlTensor:
        values = self._values[_base(view)]
        heads, slots, head_bytes = values.shape
        block_bytes = self._kv_type.bytes_of(1)
        tensor = GgmlTensor(type=self._kv_type.ggml_type, data=values.ctypes.data)
        tensor.ne[:] = head_bytes // block_bytes * self._kv_type.block_values, slots, heads, 1
        tensor.nb[:] = block_bytes, head_bytes, slots * head_bytes, values.nbytes
        return tensor

    # --- KV replication ---

    @property
    def widths(self) -> dict[int, int]:
        """The bytes of keys and values per token, by block."""
        return {block: sum(self._values[name][:, 0].nbytes for name in names) for block, names in self._blocks.items()}

    def stretch_end(self, sequence: int, start: int, end: int) -> int:
        """Return the first position after ``start`` at which a sequence's tokens change between cached and freed.

        Returns ``end`` if there is no such change before it.
        """
        dropped = self._slots[sequence][start:end] == _DROPPED
        return start + int(np.argmax(dropped != dropped[0]) or len(dropped))

    def read(self, sequence: int, start: int, end: int) -> dict[int, Array]:
        """Return the KV data of positions ``[start, end)`` by block, in llama.cpp's layout, or {} if any were dropped."""
        slots = self._slots[sequence][start:end]
        if _DROPPED in slots:
            return {}
        return {
            block: np.concatenate(
                [self._values[name].swapaxes(0, 1)[slots].reshape(len(slots), -1) for name in names], axis=1
            )
            for block, names in self._blocks.items()
        }

    def write(self, sequence: int, start: int, n: int, planes: Mapping[int, Bytes]) -> None:
        """Append the KV data in ``planes`` for ``n`` tokens to a sequence.

        If ``planes`` has no data for the sliding-window layers, the tokens are marked as already outside the window.
        """
        given = {block: plane for block, plane in planes.items() if plane and block in self._blocks}
        slots = self._append(sequence, start, n) if given else self._append(sequence, start + n, 0)
        for block, plane in given.items():
            keys, values = (self._values[name] for name in self._blocks[block])
            parts = np.split(np.frombuffer(plane, np.uint8).reshape(n, -1), [keys[:, 0].size], axis=1)
            for cache, part in zip((keys, values), parts, strict=True):
                cache.swapaxes(0, 1)[slots] = part.reshape(n, len(cache), -1)


def _base(tensor: GgmlTensor) -> bytes:
    """Return the name of the underlying tensor if ``tensor`` is a view, and otherwise its own name."""
    return bytes(GgmlTensor.from_address(tensor.view_src).name if tensor.view_src else tensor.name)


def _block_of(name: bytes) -> int:
    return int(found[1]) if (found := _CACHE.fullmatch(name)) else -1


def _is_plain(attention: GgmlTensor, kv_type: KvType) -> bool:
    """Whether an attention node reads full-width keys and values of ``kv_type``, with a mask that adds no bias."""
    caches, mask = [attention.source(index) for index in (1, 2)], attention.source(MASK)
    whole = all(
        cache.view_src
        and cache.type == kv_type.ggml_type
        and cache.ne[0] * cache.ne[2] == GgmlTensor.from_address(cache.view_src).ne[0]
        for cache in caches
    )
    alibi = attention.op_params[1]
    return whole and (mask.type, mask.op) == (F16, operator("NONE")) and not alibi


def _lazy_zeros(shape: tuple[int, int, int]) -> Array:
    """Return an array of zeros that uses physical memory only once written."""
    return lazy_zeros(int(np.prod(shape)), small_pages=True).reshape(shape)
