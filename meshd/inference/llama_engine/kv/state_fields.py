"""Infers the fields of llama.cpp's saved state by comparing two samples, with no knowledge of the architecture.

The samples differ both in their number of tokens and in their last position. A tensor's size then shows whether it is
fixed, has a row for each token, or has a row for every few positions. The 32-bit numbers between the tensors are
classified in the same way. A sample that fits none of these patterns raises EngineFailed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final, TypeAlias

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array, GgmlTensor
from meshd.inference.llama_engine.graph.nodes import block_of
from meshd.inference.llama_engine.kv.state_format import UNKNOWN_FORM
from meshd.inference.llama_engine.kv.state_map import StateMap

# The two sample sequences hold these positions. They fit the smallest KV pool, and both get a row in a cache that
# compresses 128 tokens into one.
SAMPLE_POSITIONS: Final = (range(126, 128), range(253, 256))
# All tokens of a sample have the respective id, if the layers read token ids.
SAMPLE_IDS: Final = (3, 4)
# More numbers than this between two tensors of a sample must be tensor data that `StateMap` has missed.
_MAX_NUMBERS: Final = 256

_COUNTS: Final = tuple(len(positions) for positions in SAMPLE_POSITIONS)
_FIRSTS: Final = tuple(positions[0] for positions in SAMPLE_POSITIONS)
_LASTS: Final = tuple(positions[-1] for positions in SAMPLE_POSITIONS)


@dataclass(frozen=True, slots=True)
class Number:
    """A 32-bit number whose value is ``end // ratio + offset`` in a sequence that ends at position ``end``."""

    ratio: int
    offset: int = 0


@dataclass(frozen=True, slots=True)
class Cells:
    """The cell count of an attention cache, followed by one record of 32-bit numbers for each cell.

    The columns ``positions`` of a record hold the token's position, and ``ids`` hold its id. The others are as in
    ``record``. If ``window`` is set, only that many of the latest tokens have a cell.
    """

    record: Sequence[int]
    positions: Sequence[int]
    ids: Sequence[int]
    window: int = 0

    def rows(self, tokens: int) -> int:
        return min(tokens, self.window or tokens)


@dataclass(frozen=True, slots=True)
class SavedTensor:
    """The data of one cache tensor of the layer ``block``. ``key`` identifies the tensor within its context.

    It has a row for every ``ratio`` tokens, but at most ``window`` rows if that is set. With a ratio of 0 it is a single
    row. If it is stored transposed, ``transposed_bytes`` is the size of one value.
    """

    key: int
    block: int
    ggml_type: int
    row_bytes: int
    ratio: int
    transposed_bytes: int = 0
    window: int = 0

    def rows(self, tokens: int) -> int:
        return min(tokens, self.window or tokens) // self.ratio if self.ratio else 1

    def view(self, data: Array) -> Array:
        """Return a writable view of the tensor's bytes ``data`` that is indexed by row."""
        if self.transposed_bytes:
            return data.view(f"<u{self.transposed_bytes}").reshape(self.row_bytes // self.transposed_bytes, -1).T
        return data.reshape(-1, self.row_bytes)


Field: TypeAlias = bytes | Number | Cells | SavedTensor


class StateSample:
    """A saved state, split into its tensors and the numbers before, between and after them."""

    def __init__(self, state: StateMap) -> None:
        self.numbers: list[list[int]] = []
        # Each entry has a tensor's address, a copy of its description, and the sizes of its saved byte ranges.
        self.tensors: list[tuple[int, GgmlTensor, list[int]]] = []
        at = 0
        for address, group in groupby(range(len(state.tensors)), lambda entry: int(state.tensors[entry])):
            entries = list(group)
            start = int(state.starts[entries[0]])
            sizes = state.sizes[entries].tolist()
            self._add_numbers(state.data[at:start])
            at = start + sum(sizes)
            require(at == int(state.starts[entries[-1]]) + sizes[-1])
            self.tensors.append((address, GgmlTensor.from_buffer_copy(GgmlTensor.from_address(address).whole()), sizes))
        self._add_numbers(state.data[at:])

    def _add_numbers(self, data: Array) -> None:
        require(len(data) % 4 == 0 and len(data) <= 4 * _MAX_NUMBERS)
        self.numbers.append(data.view("<i4").tolist())


def require(is_understood: bool) -> None:
    """Raise EngineFailed unless an assumption about llama.cpp's saved state holds."""
    if not is_understood:
        raise EngineFailed(UNKNOWN_FORM)


def infer_fields(samples: Sequence[StateSample], blocks: int) -> list[Field]:
    """Return the fields of a state, given its samples at `SAMPLE_POSITIONS` in a model with ``blocks`` layers."""
    short, long = samples
    require([each.name for _, each, _ in short.tensors] == [each.name for _, each, _ in long.tensors])
    fields = list(_number_fields(short.numbers[0], long.numbers[0]))
    for index, (key, tensor, ranges) in enumerate(long.tensors):
        # A model that loops over its layers has more caches than layers. It is never sharded, so any layer can own them.
        block = min(block_of(tensor, -1), blocks - 1)
        require(block >= 0)
        short_bytes = sum(short.tensors[index][2])
        long_bytes = sum(ranges)
        if short_bytes == long_bytes:
            fields.append(SavedTensor(key, block, tensor.type, long_bytes, ratio=0))
        elif short_bytes * _COUNTS[1] == long_bytes * _COUNTS[0]:
            transposed_bytes = tensor.nb[0] if len(ranges) > _COUNTS[1] else 0
            fields.append(SavedTensor(key, block, tensor.type, long_bytes // _COUNTS[1], 1, transposed_bytes))
        else:
            row_bytes = tensor.nb[1]
            ratio = _ratio(short_bytes / row_bytes, long_bytes / row_bytes)
            fields.append(SavedTensor(key, block, tensor.type, row_bytes, ratio))
        fields += _number_fields(short.numbers[index + 1], long.numbers[index + 1])
    return fields


def _ratio(*rows: float) -> int:
    """Return the number of tokens per row of a cache that has these numbers of rows in the samples."""
    ratio = int(SAMPLE_POSITIONS[1].stop // max(1, rows[1]))
    require(ratio > 0 and rows == tuple(positions.stop // ratio for positions in SAMPLE_POSITIONS))
    return ratio


def _number_fields(short: list[int], long: list[int]) -> Iterator[Field]:
    """Yield the fields that explain the numbers between two tensors in both samples."""
    while short and long:
        pairs = list(zip(short, long, strict=False))
        equal = next((index for index, (one, other) in enumerate(pairs) if one != other), len(pairs))
        taken = [equal or 1] * 2
        if equal:
            yield np.array(short[:equal], "<i4").tobytes()
        elif pairs[:2] == [_COUNTS, _FIRSTS]:
            cells = _cells(pairs[1:])
            taken = [1 + count * len(cells.record) for count in _COUNTS]
            yield cells
        else:
            yield Number(1, -1) if pairs[0] == _LASTS else Number(_ratio(*pairs[0]))
        short = short[taken[0] :]
        long = long[taken[1] :]
    require(short == long)


def _cells(pairs: Sequence[tuple[int, ...]]) -> Cells:
    """Describe the cell records at the start of ``pairs``, which holds the numbers of both samples side by side."""
    second = tuple(first + 1 for first in _FIRSTS)
    require(second in pairs)
    record = pairs[: pairs.index(second)]
    require(all(pair in (_FIRSTS, SAMPLE_IDS) or pair[0] == pair[1] for pair in record))
    return Cells(
        record=[pair[0] for pair in record],
        positions=[column for column, pair in enumerate(record) if pair == _FIRSTS],
        ids=[column for column, pair in enumerate(record) if pair == SAMPLE_IDS],
    )


def locate(fields: Sequence[Field], tokens: int) -> list[tuple[Field, slice]]:
    """Return each field with its byte range in a state of ``tokens`` tokens."""
    located = []
    at = 0
    for field in fields:
        if isinstance(field, bytes):
            size = len(field)
        elif isinstance(field, SavedTensor):
            size = field.rows(tokens) * field.row_bytes
        elif isinstance(field, Cells):
            size = 4 + 4 * field.rows(tokens) * len(field.record)
        else:
            size = 4
        located.append((field, slice(at, at + size)))
        at += size
    return located
