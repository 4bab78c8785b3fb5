"""Finds the tensors that cross layer boundaries in a full model's graph, and proposes a `Division` from them.

Each layer's output is traced back to the nodes of earlier layers. A tensor with one row per token can be sent between
stages. Any other dependency, such as a cache or a selection of KV cells, forces both layers into the same shard. The
survey then verifies the proposal.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from math import prod
from typing import Final

from meshd.inference.llama_engine.ggml import F32, factor_of, operator
from meshd.inference.llama_engine.graph.nodes import block_of
from meshd.inference.llama_engine.graph.passage import upstream
from meshd.inference.llama_engine.graph.passes import LOGITS
from meshd.inference.llama_engine.survey.trace import GraphTrace
from meshd.models.gguf.division import TABLE, Division, Factor, HiddenStream, LookedUp

# llama.cpp names a layer's output with one of these prefixes.
_OUTPUTS: Final = ("l_out", "l_last")
_LAST: Final = "h_nextn"  # llama.cpp gives the last layer's output this name if a draft head may read it.
# This pattern matches the name of a graph node that belongs to a layer, such as ``l_out-3``.
_NUMBERED: Final = re.compile(r"(\w+)-(\d+)")
# This pattern matches a graph node's name if it has no layer number and was not generated automatically.
_PLAIN: Final = re.compile(r"(?!node_)[\w.]+")
# llama.cpp gives this name to the graph input that holds the token ids.
_IDS: Final = b"inp_tokens"
_INDEXER_WEIGHT: Final = re.compile(rb"blk\.\d+\.indexer\.")


class Crossings:
    """Finds the tensors that pass from one layer of a model's compute ``graph`` to another.

    ``count`` is the number of layers, and ``lookup`` is the name of the graph node that looks up the token embeddings.
    """

    def __init__(self, graph: GraphTrace, count: int, lookup: str) -> None:
        self._graph = graph
        self._count = count
        self._lookup = graph.last_named[lookup]
        numbered = {at: _NUMBERED.fullmatch(node.name.decode()) for at, node in graph.nodes.items()}
        self._numbered = {at: (match[1], int(match[2])) for at, match in numbered.items() if match}
        self.output = next((name for name in _OUTPUTS if f"{name}-0" in graph.last_named), "")
        # If each layer renames its input, the embedding lookup has that name too, and the outputs lose theirs.
        self._numbered_by_reader = not self.output and self._lookup in self._numbered
        if self._numbered_by_reader:
            self.output = self._numbered[self._lookup][0]
        self.output = self.output or graph.layer_output(count, self._width(self._lookup))
        names = [f"{self.output}-{layer + self._numbered_by_reader}" for layer in range(count)]
        self._last = "" if names[-1] in graph.last_named else _LAST
        self._outputs = [graph.last_named.get(name, 0) for name in (*names[:-1], self._last or names[-1])]
        self.embedding = self._embedding() if all(self._outputs) else ""

    def division(self) -> Division | None:
        """Propose a way to shard the model, or return None if its layer outputs cannot be sent between stages."""
        if not self.embedding or not (width := self._width(self._outputs[0])):
            return None
        boundaries = {at: layer for layer, at in enumerate([self._graph.last_named[self.embedding], *self._outputs])}
        reads = [self._read_by(layer, boundaries) for layer in range(self._count + 1)]
        streams = self._further_streams(reads)
        kept = {boundaries[at] for layer, read in enumerate(reads) for at in read if boundaries.get(at, layer) < layer}
        table_layers = [layer for layer in range(self._count) if self._has_table(reads[layer])]
        looked_up = [found for layer in table_layers[1:] if (found := self._looked_up(layer, reads[layer]))]
        at_table = sorted(set(table_layers) - {each.layer for each in looked_up})
        tied = set(range(1, max(at_table, default=0) + 1))
        for layer, read in enumerate(reads):
            others = read - boundaries.keys() - {self._stream_node(stream.name, layer - 1) for stream in streams}
            tied.update(range(min((self._layer_of(at, layer) for at in others), default=layer) + 1, layer + 1))
        id_layers = [layer for layer in range(self._count) if layer in at_table or self._has_ids(reads[layer])]
        return Division(
            cuts=tuple(layer for layer in range(1, self._count) if layer not in tied),
            streams=(HiddenStream(self.output, width), *streams),
            last=self._last,
            kept=tuple(sorted(kept)),
            looked_up=tuple(looked_up),
            id_layers=tuple(id_layers),
            lead=self._count if kept else int(bool(streams)),
            numbered_by_reader=self._numbered_by_reader,
        )

    def factors(self) -> tuple[Factor, ...]:
        """Return the factors by which layers scale the graph's inputs."""
        graph = self._graph
        reads = [self._read_by(layer, self._outputs) for layer in range(self._count)]
        return tuple(
            Factor(layer, node.source(0).name.decode(), factor_of(node).value)
            for at, node in graph.nodes.items()
            if node.op == operator("SCALE") and node.src[0] in graph.leaves
            for layer, read in enumerate(reads)
            if at in read
        )

    def indexer_layers(self) -> tuple[int, ...]:
        """Return the layers that run a sparse-attention indexer. A file may also have unused indexer weights."""
        weights = (leaf for leaf in self._graph.leaves.values() if _INDEXER_WEIGHT.match(leaf.name))
        return tuple(sorted({block_of(weight, 0) for weight in weights}))

    def _embedding(self) -> str:
        """Return the name of the graph node that feeds the token embeddings into the first layer, or "".

        This is the last node that depends on the embedding lookup but on no layer, and has the shape of a layer's
        output.
        """
        if self._numbered_by_reader:
            return f"{self.output}-0"
        graph = self._graph
        form = graph.nodes[self._outputs[0]].ne[:]
        for name, at in reversed(graph.last_named.items()):
            if _PLAIN.fullmatch(name) and graph.nodes[at].ne[:] == form:
                made_of = upstream([at], graph.sources)
                if self._lookup in made_of and not self._has_blocks(made_of):
                    return name
        return ""

    def _read_by(self, layer: int, boundaries: Collection[int]) -> set[int]:
        """Return the addresses of a layer's own graph nodes and of their inputs.

        The output head counts as one extra layer after the last.
        """
        graph = self._graph
        result = self._outputs[layer] if layer < self._count else graph.last_named[LOGITS]
        earlier = {at for at, (_, number) in self._numbered.items() if number < layer}
        stops = earlier | set(boundaries) - {result}
        return upstream([result, *graph.cache_writes(range(layer, layer + 1))], graph.sources, stops) - {result}

    def _further_streams(self, reads: list[set[int]]) -> list[HiddenStream]:
        """Return the extra hidden states that every layer reads from the one before, in addition to its main output."""
        names = sorted({self._numbered[at][0] for at in reads[1] if at in self._numbered} - {self.output})
        return [
            HiddenStream(name, width)
            for name in names
            if all(self._stream_node(name, layer) in read for layer, read in enumerate(reads[1:]))
            and (width := self._width(self._stream_node(name, 0)))
        ]

    def _looked_up(self, layer: int, read: set[int]) -> LookedUp | None:
        for at in read & self._numbered.keys():
            name, number = self._numbered[at]
            if number == layer and (width := self._width(at)):
                made_of = upstream([at], self._graph.sources)
                if self._has_table(made_of) and not self._has_blocks(made_of):
                    return LookedUp(layer, HiddenStream(name, width))
        return None

    def _stream_node(self, name: str, layer: int) -> int:
        return self._graph.last_named.get(f"{name}-{layer}", 0)

    def _layer_of(self, address: int, default: int) -> int:
        if address in self._graph.leaves:
            return block_of(self._graph.leaves[address], default)
        return self._numbered[address][1] if address in self._numbered else default

    def _width(self, address: int) -> int:
        """Return a node's number of values per token, or 0 unless it holds one contiguous float32 row per token."""
        node = self._graph.nodes[address]
        sizes = [size for size in node.ne if size != 1]
        is_contiguous = node.nb[3] * node.ne[3] == 4 * prod(node.ne)
        return prod(sizes[:-1]) if node.type == F32 and is_contiguous and sizes[-1:] == [self._graph.rows] else 0

    def _leaf_names(self, addresses: set[int]) -> list[bytes]:
        return [self._graph.leaves[at].name for at in addresses & self._graph.leaves.keys()]

    def _has_blocks(self, addresses: set[int]) -> bool:
        return any(name.startswith(b"blk.") for name in self._leaf_names(addresses))

    def _has_table(self, addresses: set[int]) -> bool:
        return f"{TABLE}.weight".encode() in self._leaf_names(addresses)

    def _has_ids(self, addresses: set[int]) -> bool:
        return _IDS in self._leaf_names(addresses)
