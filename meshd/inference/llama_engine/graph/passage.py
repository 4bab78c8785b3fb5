"""Finds the graph nodes where hidden states enter and leave one shard of a model.

`models/gguf/division.py` describes those hidden states. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import accumulate

from meshd.models.gguf.architectures import BlockLayout, Survey
from meshd.models.gguf.division import Division, HiddenStream
from meshd.vocabulary import LayerRange


@dataclass(frozen=True, slots=True)
class Port:
    """A graph node at which hidden states enter or leave a shard.

    Shards exchange one vector per token, which may concatenate several tensors. Its columns ``[column, column +
    width)`` correspond to the output of the last graph node named ``node``.
    """

    node: str
    column: int
    width: int

    @property
    def columns(self) -> slice:
        return slice(self.column, self.column + self.width)


@dataclass(frozen=True, slots=True)
class RangePorts:
    """The input and output nodes of one pass through ``blocks`` of a sharded model.

    The pass returns its input rows with the columns of the ``exits`` replaced. ``factors`` lists, in block order, the
    names of graph inputs and the scale factors to apply to them.
    """

    entries: tuple[Port, ...]
    exits: tuple[Port, ...]
    blocks: range
    factors: tuple[tuple[str, float], ...]


class RangePortFinder:
    """Finds the graph nodes at which hidden states enter and leave any subrange of the loaded ``layers``.

    ``layout`` maps those layers to llama.cpp's block numbers. ``table_width`` is the width of the token embedding
    table.
    """

    def __init__(
        self, survey: Survey, division: Division, layers: LayerRange, layout: BlockLayout, table_width: int
    ) -> None:
        self._survey = survey
        self._division = division
        self._layers = layers
        self._layout = layout
        self._table_width = table_width
        columns = accumulate(division.column_widths, initial=0)
        self._streams = [(stream, next(columns)) for stream in division.streams]
        self._kept = {boundary: next(columns) for boundary in division.kept}
        self._looked_up = {each: next(columns) for each in division.looked_up}
        self._factors = tuple(
            (each.name, each.value) for layer in layout.blocks for each in division.factors if each.layer == layer
        )

    def between(self, start: int, end: int) -> RangePorts:
        """Return the input and output graph nodes of the layers ``[start, end)``. An empty range runs only the output head."""
        blocks = range(self._block(start), self._block(end))
        return RangePorts(tuple(self._entries(start, end)), tuple(self._exits(start, end)), blocks, self._factors)

    def _entries(self, start: int, end: int) -> list[Port]:
        if not start:
            return [Port(self._survey.lookup, 0, self._table_width)]
        ports = [self._stream_at(start, stream, column) for stream, column in self._streams]
        ports += [self._kept_at(boundary) for boundary in self._kept if boundary < start]
        for each, column in self._looked_up.items():
            if start <= each.layer < end:
                ports.append(_port(each.stream, self._block(each.layer), column))
        return ports

    def _exits(self, start: int, end: int) -> list[Port]:
        ports = [self._stream_at(end, stream, column) for stream, column in self._streams]
        ports += [self._kept_at(boundary) for boundary in self._kept if start <= boundary < end]
        if not start:
            # The first shard looks up the per-layer embeddings that later shards need. To make llama.cpp build those
            # lookups, the shard has a trailing placeholder block for each later layer that reads one.
            readers = [self._block(each.layer) for each in self._looked_up if each.layer in self._layers]
            count = len(self._layout.blocks)
            readers += range(count - len(self._looked_up) + len(readers), count)
            ports += [
                _port(each.stream, block, column)
                for (each, column), block in zip(self._looked_up.items(), readers, strict=True)
            ]
        return ports

    def _kept_at(self, boundary: int) -> Port:
        return self._stream_at(boundary, self._division.streams[0], self._kept[boundary])

    def _stream_at(self, boundary: int, stream: HiddenStream, column: int) -> Port:
        block = self._block(boundary) - 1
        is_first_stream = stream == self._division.streams[0]
        if is_first_stream and block < 0:
            return Port(self._survey.embedding, column, stream.width)
        if is_first_stream and self._division.last and block == len(self._layout.blocks) - 1:
            return Port(self._division.last, column, stream.width)
        if is_first_stream and self._division.numbered_by_reader:
            return _port(stream, block + 1, column)
        return _port(stream, block, column)

    def _block(self, layer: int) -> int:
        return self._layout.real.start + layer - self._layers.start


def _port(stream: HiddenStream, block: int, column: int) -> Port:
    return Port(f"{stream.name}-{block}", column, stream.width)


def upstream(roots: Iterable[int], sources_of: Callable[[int], Iterable[int]], stops: Collection[int] = ()) -> set[int]:
    """Return ``roots`` and all graph nodes that they depend on, without searching past ``stops``."""
    found = set(roots)
    waiting = list(found)
    while waiting:
        if (address := waiting.pop()) not in stops:
            fresh = set(sources_of(address)) - found
            found |= fresh
            waiting += fresh
    return found


def by_node(ports: Iterable[Port]) -> dict[bytes, list[Port]]:
    """Group the input or output ``ports`` by the name of their graph node."""
    found: dict[bytes, list[Port]] = {}
    for port in ports:
        found.setdefault(port.node.encode(), []).append(port)
    return found
