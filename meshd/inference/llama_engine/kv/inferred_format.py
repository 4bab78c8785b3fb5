"""Converts any saved llama.cpp state to and from the KV replication format, given its fields (`state_fields.py`).

A tensor that grows with the sequence goes into its layer's *plane*, which has a fixed number of bytes per position, so
each row is sent once. Everything else goes into the layer's *snapshot*. Only tensor values and token ids come from a
peer; all counts, types and positions are written here.

A compressed cache has one row for every r tokens. A row is complete only after its last token, so the r positions that
follow it each carry a part of it, and the snapshot carries the latest row. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from meshd.errors import BadTensor, EngineFailed
from meshd.inference.llama_engine.ggml import F16, F32, Array
from meshd.inference.llama_engine.kv.state_fields import Cells, Field, Number, SavedTensor, locate, require
from meshd.inference.llama_engine.kv.value_types import KvType
from meshd.inference.worker.copying_stage import Bytes, all_finite

# A token id takes this many bytes in a plane.
_ID_BYTES: Final = 4
# A token id is stored as two 16-bit digits in this base. They are small enough to pass as finite float16 values.
_ID_BASE: Final = 1 << 14
_FLOAT_NAMES: Final = {F16: "fp16", F32: "fp32"}


@dataclass(frozen=True, slots=True)
class WantedRows:
    """The bytes ``part`` that an export reads of the tensor ``key``, whose data is at ``whole`` in the saved state."""

    key: int
    whole: slice
    part: slice


def _plane_bytes(tensor: SavedTensor) -> int:
    """Return the bytes per position that a tensor adds to its layer's plane. Parts of rows are padded to 32 bits."""
    if tensor.window or not tensor.ratio:
        return 0
    return tensor.row_bytes if tensor.ratio == 1 else 4 * -(-tensor.row_bytes // (4 * tensor.ratio))


def _snapshot_bytes(tensor: SavedTensor) -> int:
    """Return the bytes that a tensor adds to its layer's snapshot."""
    return tensor.row_bytes * (tensor.window if tensor.ratio == 1 else 1)


def _carried_rows(tensor: SavedTensor, start: int, end: int) -> slice:
    """Return the rows of a tensor that the positions ``[start, end)`` of its plane carry, wholly or in part."""
    if tensor.ratio == 1:
        return slice(start, end)
    return slice(max(0, start // tensor.ratio - 1), (end - 1) // tensor.ratio)


def _latest_row(tensor: SavedTensor, end: int) -> slice:
    """Return the last complete row of a compressed cache at position ``end``. The slice is empty if there is none."""
    return slice(max(0, tensor.rows(end) - 1), tensor.rows(end))


def _spread(tensor: SavedTensor, rows: Array, start: int, end: int) -> tuple[Array, Array]:
    """Copy the `_carried_rows` of a compressed cache, and return two views of the copy: by row and by position."""
    width = _plane_bytes(tensor)
    blank = int(start < tensor.ratio)  # The positions before the first complete row carry zeros.
    padded: Array = np.zeros((blank + len(rows), tensor.ratio * width), np.uint8)
    by_row = padded[blank:, : tensor.row_bytes]
    by_row[:] = rows
    return by_row, padded.reshape(-1, width)[start % tensor.ratio :][: end - start]


def _records(cells: Cells, data: Array) -> Array:
    return data[4:].view("<i4").reshape(-1, len(cells.record))


def _as_bytes(rows: Array) -> Array:
    return np.ascontiguousarray(rows).view(np.uint8)


class InferredFormat:
    """The planes and snapshots of a state with these ``fields``. Raises EngineFailed if it cannot be replicated.

    The planes of ``id_blocks`` begin with the token id. ``widths`` and ``snapshot_bytes`` give the sizes by block.
    """

    def __init__(self, fields: Sequence[Field], kv_type: KvType, id_blocks: Iterable[int] = ()) -> None:
        self._fields = fields
        self.widths = Counter(dict.fromkeys(id_blocks, _ID_BYTES))
        self.snapshot_bytes = Counter[int]()
        # These two map a tensor's key to its byte range within one position of its plane, and within its snapshot.
        self._in_plane: dict[int, slice] = {}
        self._in_snapshot: dict[int, slice] = {}
        for tensor in (field for field in fields if isinstance(field, SavedTensor)):
            block = tensor.block
            if size := _plane_bytes(tensor):
                require(tensor.ggml_type == kv_type.ggml_type)
                self._in_plane[tensor.key] = slice(self.widths[block], self.widths[block] + size)
                self.widths[block] += size
            if size := _snapshot_bytes(tensor):
                require(tensor.ggml_type in _FLOAT_NAMES and size % 4 == 0)
                self._in_snapshot[tensor.key] = slice(self.snapshot_bytes[block], self.snapshot_bytes[block] + size)
                self.snapshot_bytes[block] += size

    def size(self, tokens: int) -> int:
        """Return the size in bytes of a state of ``tokens`` tokens."""
        return int(locate(self._fields, tokens)[-1][1].stop)

    def blank(self, start: int, end: int) -> Array:
        """Return a state for the positions ``[start, end)`` in which all tensor values are zero."""
        data: Array = np.zeros(self.size(end - start), np.uint8)
        for field, span in locate(self._fields, end - start):
            if isinstance(field, bytes):
                data[span] = np.frombuffer(field, np.uint8)
            elif isinstance(field, Number):
                data[span].view("<i4")[0] = end // field.ratio + field.offset
            elif isinstance(field, Cells):
                records = _records(field, data[span])
                data[span].view("<i4")[0] = len(records)
                records[:] = field.record
                records[:, field.positions] = np.arange(end - len(records), end)[:, None]
        return data

    def planes(self, data: Array, tokens: int, start: int, end: int) -> dict[int, Array]:
        """Return each block's plane for the tokens ``[start, end)`` of ``data``, a state of ``tokens`` tokens."""
        planes: dict[int, Array] = {
            block: np.zeros((end - start, width), np.uint8) for block, width in self.widths.items()
        }
        for tensor, span in self._tensors(tokens, self._in_plane):
            values = _as_bytes(tensor.view(data[span])[_carried_rows(tensor, start, end)])
            if tensor.ratio > 1:
                _, values = _spread(tensor, values, start, end)
            planes[tensor.block][:, self._in_plane[tensor.key]] = values
        return planes

    def put_planes(self, data: Array, tokens: int, start: int, end: int, planes: Mapping[int, Bytes]) -> None:
        """Write planes into ``data``, reversing `planes`. Blocks without a plane are left unchanged."""
        for tensor, span in self._tensors(tokens, self._in_plane):
            if plane := planes.get(tensor.block):
                values = np.frombuffer(plane, np.uint8).reshape(end - start, -1)[:, self._in_plane[tensor.key]]
                rows = tensor.view(data[span])[_carried_rows(tensor, start, end)]
                if tensor.ratio > 1:
                    by_row, by_position = _spread(tensor, rows, start, end)
                    by_position[:] = values
                    values = by_row
                rows[:] = _as_bytes(values).view(rows.dtype)

    def put_snapshots(self, data: Array, tokens: int, snapshots: Mapping[int, Bytes]) -> None:
        """Write the blocks' snapshots into ``data``, a state of ``tokens`` tokens. Raises BadTensor."""
        for tensor, span in self._tensors(tokens, self._in_snapshot):
            if snapshot := snapshots.get(tensor.block):
                values = memoryview(snapshot)[self._in_snapshot[tensor.key]]
                # The snapshot was checked as float32 when it arrived, which misses some float16 values.
                if tensor.ggml_type != F32 and not all_finite([values], _FLOAT_NAMES[tensor.ggml_type]):
                    raise BadTensor("a snapshot with values that are not finite")
                rows = tensor.view(data[span])
                if tensor.ratio > 1:
                    rows = rows[_latest_row(tensor, tokens)]
                rows[:] = np.frombuffer(values, rows.dtype)[: rows.size].reshape(rows.shape)

    def _snapshots_of(self, tensors: Iterable[tuple[SavedTensor, Array]]) -> dict[int, Bytes]:
        """Assemble the blocks' snapshots from the rows of their tensors. Missing rows are zero."""
        snapshots: dict[int, Array] = {block: np.zeros(size, np.uint8) for block, size in self.snapshot_bytes.items()}
        for tensor, rows in tensors:
            snapshots[tensor.block][self._in_snapshot[tensor.key]][: rows.nbytes] = _as_bytes(rows).ravel()
        return {block: snapshot.data for block, snapshot in snapshots.items()}

    def _tensors(self, tokens: int, keys: Mapping[int, slice]) -> list[tuple[SavedTensor, slice]]:
        located = locate(self._fields, tokens)
        return [(field, span) for field, span in located if isinstance(field, SavedTensor) and field.key in keys]

    def _cells(self, tokens: int) -> list[tuple[Cells, slice]]:
        return [(field, span) for field, span in locate(self._fields, tokens) if isinstance(field, Cells)]


def _check_order(records: Array, start: int) -> None:
    if not np.array_equal(records[:, 0], np.arange(start, start + len(records))):
        raise EngineFailed("the cells of a session are not in the order of its positions")


class RangeFormat(InferredFormat):
    """The format of a cache that can save any range of positions. `SequenceFormat` documents the methods."""

    def __init__(self, fields: Sequence[Field], kv_type: KvType) -> None:
        super().__init__(fields, kv_type)
        # The cells and the recurrent state are saved separately, so they are located from opposite ends.
        ratios = [
            1 if isinstance(each, Cells) else each.ratio for each in fields if isinstance(each, Cells | SavedTensor)
        ]
        require(set(ratios) <= {0, 1} and ratios == sorted(ratios, reverse=True))

    def split(self, data: Array, start: int, n: int) -> dict[int, Array] | None:
        for cells, span in self._cells(n):
            if data[span][:4].view("<i4")[0] != n:
                return None
            _check_order(_records(cells, data[span]), start)
        return self.planes(data, n, 0, n)

    def snapshots(self, data: Array) -> dict[int, Bytes]:
        shift = len(data) - self.size(0)
        tensors = self._tensors(0, self._in_snapshot)
        return self._snapshots_of((tensor, data[span.start + shift : span.stop + shift]) for tensor, span in tensors)

    def join(self, start: int, n: int, planes: Mapping[int, Bytes], snapshots: Mapping[int, bytes]) -> Bytes:
        data = self.blank(start, start + n)
        self.put_planes(data, n, 0, n, planes)
        self.put_snapshots(data, n, snapshots)
        return memoryview(data)


class WholeFormat(InferredFormat):
    """The format of a cache that llama.cpp saves and restores only whole (`SwappingPool`).

    ``partial`` has the fields of a checkpoint, whose attention caches keep a sliding window of ``window`` tokens. Some
    of these models look up n-grams by the token ids in their cells, so the planes of all ``blocks`` carry the ids.
    """

    def __init__(
        self,
        fields: Sequence[Field],
        partial: Sequence[Field],
        kv_type: KvType,
        *,
        window: int,
        blocks: int,
        vocabulary: int,
    ) -> None:
        keys = {field.key for field in partial if isinstance(field, SavedTensor)}
        super().__init__(_with_windows(fields, keys, window), kv_type, range(blocks))
        require(keys == self._in_snapshot.keys() - self._in_plane.keys())
        self._partial = _with_windows(partial, keys, window)
        self._vocabulary = vocabulary
        # No row of a compressed cache covers more than this many tokens.
        self.largest_ratio = max(field.ratio for field in fields if isinstance(field, SavedTensor))

    def check_state(self, data: Array, tokens: int) -> None:
        """Raise EngineFailed unless ``data`` has the size and the cell order of a state of ``tokens`` tokens."""
        _check_state(locate(self._fields, tokens), data, tokens)

    def set_end(self, checkpoint: Array, tokens: int) -> None:
        """Label a partial state that has no sliding window as that of a session of ``tokens`` tokens."""
        for field, span in locate(self._partial, tokens):
            if isinstance(field, Number):
                checkpoint[span].view("<i4")[0] = tokens // field.ratio + field.offset

    def plane_rows(self, tokens: int, start: int, end: int) -> list[WantedRows]:
        """Return the tensor data that `planes` reads."""
        tensors = self._tensors(tokens, self._in_plane)
        return [_wanted(tensor, span, _carried_rows(tensor, start, end)) for tensor, span in tensors]

    def put_ids(self, data: Array, ids: Sequence[int]) -> None:
        """Write the ids of all its tokens into the cells of the state ``data``, if they store ids. Raises BadTensor."""
        for cells, span in self._cells(len(ids)):
            if not cells.ids:
                continue
            if max(ids) >= self._vocabulary:
                raise BadTensor("a replicated KV cache with token ids outside the vocabulary")
            _records(cells, data[span])[:, cells.ids] = np.array(ids)[-cells.rows(len(ids)) :, None]

    def snapshot_rows(self, tokens: int, position: int) -> list[WantedRows]:
        """Return the tensor data that `snapshots` reads from the whole state if it is given a checkpoint."""
        tensors = self._tensors(tokens, self._in_snapshot)
        return [_wanted(tensor, span, _latest_row(tensor, position)) for tensor, span in tensors if tensor.ratio > 1]

    def snapshots(self, data: Array, tokens: int, position: int, checkpoint: Array | None) -> dict[int, Bytes]:
        """Return each block's snapshot at ``position``. ``data`` is the whole state, which has ``tokens`` tokens.

        ``checkpoint`` is the partial state for that position, or None to use the one within the whole state.
        """
        found = [
            (tensor, tensor.view(data[span])[_latest_row(tensor, position)])
            for tensor, span in self._tensors(tokens, self._in_snapshot)
            if tensor.ratio > 1
        ]
        source = data if checkpoint is None else checkpoint
        end = tokens if checkpoint is None else position
        located = locate(self._fields if checkpoint is None else self._partial, end)
        _check_state(located, source, end)
        for field, span in located:
            if isinstance(field, SavedTensor) and field.key not in self._in_plane:
                found.append((field, field.view(source[span])))
        return self._snapshots_of(found)


def ids_to_planes(ids: Sequence[int], planes: Iterable[Array]) -> None:
    """Write each position's token id into the planes of a `WholeFormat`."""
    digits = np.stack(np.divmod(ids, _ID_BASE), axis=1).astype("<u2")
    for plane in planes:
        plane[:, :_ID_BYTES] = digits.view(np.uint8)


def ids_in_planes(planes: Iterable[Bytes], n: int) -> list[int]:
    """Return the token ids in planes of ``n`` positions. Layers whose sender did not know the ids have zeros."""
    digits = np.array([np.frombuffer(plane, "<u2").reshape(n, -1)[:, :2] for plane in planes], np.int64)
    return list((digits[..., 0] * _ID_BASE + digits[..., 1]).max(axis=0).tolist())


def _check_state(located: Sequence[tuple[Field, slice]], data: Array, tokens: int) -> None:
    require(located[-1][1].stop == len(data))
    for field, span in located:
        if isinstance(field, Cells):
            _check_order(_records(field, data[span]), tokens - field.rows(tokens))


def _wanted(tensor: SavedTensor, span: slice, rows: slice) -> WantedRows:
    """Locate some ``rows`` of a tensor whose data is at ``span``. A transposed tensor is read whole."""
    part = slice(span.start + rows.start * tensor.row_bytes, span.start + rows.stop * tensor.row_bytes)
    return WantedRows(tensor.key, span, span if tensor.transposed_bytes else part)


def _with_windows(fields: Sequence[Field], keys: set[int], window: int) -> list[Field]:
    """Return ``fields`` with a sliding window on the per-token tensors among ``keys``, and on the cells before them."""
    marked = list(fields)
    is_windowed = False
    for index, field in reversed(list(enumerate(fields))):
        if isinstance(field, SavedTensor):
            is_windowed = field.key in keys and field.ratio == 1
        if is_windowed and isinstance(field, Cells | SavedTensor):
            marked[index] = replace(field, window=window)
            is_windowed = isinstance(field, SavedTensor)
    return marked
