"""Extracts caches, named nodes and fingerprints from a slice's llama.cpp graph, without running it.

A node's *fingerprint* is a Merkle hash of its operator, parameters, shape and operands. Weights and caches are hashed
by their names in the full model, and inputs by their contents. Nodes with equal fingerprints give bit-identical
results. Fingerprints are comparable only within one process. Failures raise ModelRefused.
"""

from __future__ import annotations

import contextlib
import ctypes
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from meshd.errors import ModelRefused
from meshd.inference.llama_engine.ggml import COMPUTE, F16, F32, CpuBackend, GgmlTensor, function, operator
from meshd.inference.llama_engine.graph.nodes import BLOCK_NUMBER, block_of, cache_written, with_factors
from meshd.inference.llama_engine.graph.passage import RangePorts, upstream
from meshd.inference.llama_engine.graph.passes import LOGITS
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.library_log import logged
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.gguf.architectures import Survey

# llama.cpp gives this name to the output of the final norm, which feeds the output head.
_FINAL_NORM: Final = "result_norm"
# By default, graphs are traced in a context with this many KV cells and sequences.
_CELLS, _SEQUENCES = 256, 2
_INPUT: Final = 1  # This is ggml's tensor flag for a graph input.
# ggml reports this ``ggml_backend_buffer_usage`` for buffers that hold neither weights nor activations, which
# identifies the caches.
_CACHE: Final = 0
# This pattern extracts the layer numbers from llama.cpp's log of creating its sliding-window cache.
_WINDOWED: Final = re.compile(r"llama_kv_cache: layer +(\d+): dev")


@contextlib.contextmanager
def traced(
    piece: GgufSlice, tokens: Sequence[int], *, own_caches: bool = False, cells: int = _CELLS
) -> Iterator[GraphTrace]:
    """Load the layers in ``piece``, and yield their compute graph for one forward pass of ``tokens``.

    Set ``own_caches`` for a model whose sequences cannot share a cache in llama.cpp.
    """
    sessions = 1 if own_caches else _SEQUENCES
    with contextlib.closing(Model(piece)) as model, contextlib.closing(CpuBackend(1)) as backend:
        if fault := model.unsupported_reason:
            raise ModelRefused(fault)
        with logged() as lines:
            context = Context(
                model, cells=cells, sessions=sessions, rows=len(tokens), threads=1, kv_type=F16, backend=backend
            )
        # Only llama.cpp's log says which layers are in its cache for sliding windows.
        windowed = _WINDOWED.findall("".join(re.split(r"creating +SWA", "\n".join(lines))[1:]))
        with contextlib.closing(context):
            yield GraphTrace(context.record(tokens), len(tokens), set(map(int, windowed)), model.span)
            if not own_caches:
                # Test that sequences can share part of a cache, which prefix caching needs. If they cannot, llama.cpp
                # aborts here instead of during a request.
                context.share(0, 1, 1, 2)


class GraphTrace:
    """The recorded compute graph of a forward pass of ``rows`` tokens.

    ``nodes`` holds the graph nodes in order, keyed by address. The layers in ``windowed`` use a sliding window of
    ``span`` tokens.
    """

    def __init__(self, nodes: Mapping[int, GgmlTensor], rows: int, windowed: Collection[int], span: int) -> None:
        self.span = span
        self.nodes, self.rows, self._windowed = nodes, rows, windowed
        self._sources = {at: [each for each in node.src if each and each != at] for at, node in nodes.items()}
        self.leaves = {
            source: GgmlTensor.from_address(source)
            for sources in self._sources.values()
            for source in sources
            if source not in nodes
        }
        usage = function("backend_buffer_get_usage", ctypes.c_int, ctypes.c_void_p)
        self._caches = {at: leaf for at, leaf in self.leaves.items() if leaf.buffer and usage(leaf.buffer) == _CACHE}
        names = Counter(node.name for node in nodes.values())
        self._named = {node.name.decode(): address for address, node in nodes.items() if names[node.name] == 1}
        self.last_named = {node.name.decode(): address for address, node in nodes.items()}
        # This caches the graph's nodes for each set of scale factors.
        self._with_factors: dict[object, Mapping[int, GgmlTensor]] = {}
        self._order = {address: index for index, address in enumerate(nodes)}
        self._writes = {at: block for at, node in nodes.items() if (block := cache_written(node)) is not None}

    # --- Graph structure ---

    def memory(self, layers: int) -> Survey:
        """Return a `Survey` with the KV cache size and the recurrent state size of each layer.

        If a model loops over its layers, its extra caches are attributed to the last layer.
        """
        if not self._caches:
            raise ModelRefused("it keeps nothing of earlier tokens, so it writes no text")
        cached, states = [0] * layers, [0] * layers
        for cache in self._caches.values():
            layer, size = min(block_of(cache, layers), layers - 1), cache.nb[3] * cache.ne[3]
            if cache.type == F32:
                states[layer] += size // _SEQUENCES
            else:
                cached[layer] += -(-size // (2 * _CELLS))
        windowed = tuple(layer for layer in sorted(self._windowed) if layer < layers)
        return Survey(tuple(cached), tuple(states), windowed, self.span)

    def cache_bytes(self, layers: int) -> list[int]:
        """Return the total size in bytes of each layer's caches."""
        sizes = [0] * layers
        for cache in self._caches.values():
            sizes[min(block_of(cache, layers), layers - 1)] += cache.nb[3] * cache.ne[3]
        return sizes

    def sources(self, address: int) -> list[int]:
        """Return the addresses of a graph node's operands. A leaf tensor has none."""
        return self._sources.get(address, [])

    def cache_writes(self, blocks: range) -> list[int]:
        """Return the addresses of the graph nodes that write to the caches of the layers ``blocks``."""
        return [address for address, block in self._writes.items() if block in blocks]

    def has(self, *names: str) -> bool:
        """Whether each of ``names`` belongs to exactly one graph node."""
        return all(name in self._named for name in names)

    def lookup(self, width: int) -> str:
        """Return the name of the graph node that looks up the token embeddings."""
        for name in self._rows_of(width):
            if self._is_lookup(self.nodes[self._named[name]]):
                return name
        raise ModelRefused("it does not begin with the rows of its token table")

    def head_input(self, width: int, vocabulary: int, last_output: str) -> str:
        """Return the name of the graph node that feeds the output head.

        Raises ModelRefused unless the model outputs one logit per vocabulary entry.
        """
        names = [name for name in (_FINAL_NORM, last_output) if name in self._rows_of(width)]
        if not names or LOGITS not in self._rows_of(vocabulary):
            raise ModelRefused("it does not end with a logit for each of its tokens, so it writes no text")
        return names[0]

    def embedding(self, width: int) -> str:
        """Return the name of the graph node that feeds the first layer, or "".

        This is the last per-token tensor that depends on no layer and has several readers, as the input of a residual
        connection does.
        """
        touched = {at for at, leaf in self.leaves.items() if leaf.name.startswith(b"blk.")} | self._caches.keys()
        for address, sources in self._sources.items():
            if not touched.isdisjoint(sources):
                touched.add(address)
        readers = Counter(source for sources in self._sources.values() for source in sources)
        names = [name for name in self._rows_of(width) if self._named[name] not in touched and not name.endswith("-0")]
        return next((name for name in reversed(names) if readers[self._named[name]] > 1), "")

    def layer_output(self, layers: int, width: int) -> str:
        """Return the name prefix of the graph nodes that hold the layers' outputs, such as ``l_out``, or ""."""
        rows = self._rows_of(width)
        names = [name.removesuffix("-0") for name in rows if name.endswith("-0")][-1:]
        return next((name for name in ("l_out", *names) if all(f"{name}-{n}" in rows for n in range(layers))), "")

    def _rows_of(self, width: int) -> dict[str, None]:
        """Return, in order, the names of the graph nodes that hold ``width`` float32 values per token."""
        form, nodes = (F32, [width, self.rows, 1, 1], 4 * width), self.nodes
        return {
            name: None for name, at in self._named.items() if (nodes[at].type, nodes[at].ne[:], nodes[at].nb[1]) == form
        }

    def _is_lookup(self, node: GgmlTensor) -> bool:
        return bool(node.op == operator("GET_ROWS") and node.source(0).name == b"token_embd.weight")

    # --- fingerprints -------------------------------------------------------------------------------------------------

    def fingerprint_of_all(self) -> int:
        """Return a single fingerprint for the whole graph."""
        found = self._fingerprints({}, {}, (), first=True)
        return hash(tuple(found[address] for address, node in self.nodes.items() if node.flags & COMPUTE))

    def fingerprints(
        self, output: str, blocks: Sequence[int], real: range, entry: str = "", absent: Collection[str] = ()
    ) -> list[int]:
        """Return the fingerprint of each ``real`` block, followed by that of the output head.

        A block's fingerprint covers its output and cache writes as a function of its input. ``blocks`` gives the model
        layer of each block, and ``output`` is the name prefix of their output nodes. The first block's input is the
        node ``entry``, or the token embeddings if that is empty. ``absent`` names the weights that the slice lacks.
        """
        names = {block: f"{output}-{block}" for block in range(max(real.start - 1, 0), real.stop)}
        if not self.has(*names.values(), LOGITS):
            return []
        layers = {block: blocks[block] for block in real}
        given = {self._named[name]: blocks[real.start] + 1 + block - real.start for block, name in names.items()}
        if entry and not real.start:
            given[self._named[entry]] = blocks[0]
        found = self._fingerprints(given, layers, absent, first=not entry)
        writes: dict[int, set[int]] = {block: set() for block in real}
        for address, node in self.nodes.items():
            if node.view_src in self._caches and len(self._sources[address]) > 1:
                writes.get(block_of(self._caches[node.view_src], -1), set()).add(found[address])
        own = [hash((found[self._named[names[block]]], *sorted(writes[block]))) for block in real]
        return [*own, found[self._named[LOGITS]]]

    def fingerprint_of(self, passage: RangePorts, layers: Mapping[int, int], absent: Collection[str]) -> int | None:
        """Return a hash of the subgraph that computes the outputs and cache writes of ``passage`` from its inputs.

        A passage without blocks outputs the logits. ``layers`` maps each real block to its model layer. Returns None if
        an input or output node is missing.
        """
        exits = {port.node: port.column for port in passage.exits} if passage.blocks else {LOGITS: 0}
        if not self.last_named.keys() >= {*exits, *(port.node for port in passage.entries)}:
            return None
        given = {self.last_named[port.node]: hash(("input", port.column)) for port in passage.entries}
        writes = self.cache_writes(passage.blocks)
        used = upstream([*map(self.last_named.__getitem__, exits), *writes], self.sources, given)
        found = {address: self._leaf(address, layers, absent) for address in used & self.leaves.keys()} | given
        if passage.factors not in self._with_factors:
            self._with_factors[passage.factors] = with_factors(self.nodes, passage)
        nodes = self._with_factors[passage.factors]
        for address in sorted(used - found.keys(), key=self._order.__getitem__):
            node = nodes[address]
            sources = self._sources[address]
            # Reshapes are ignored, because a slice's last layer may add one to select its output rows.
            if node.op == operator("RESHAPE") or _selects_rows(node):
                found[address] = found[sources[0]]
            else:
                operands = ((found[source], _form(GgmlTensor.from_address(source))) for source in sources)
                found[address] = hash((node.op, bytes(node.op_params), _form(node), *operands))
        results = [(column, found[self.last_named[name]]) for name, column in exits.items()]
        return hash((*results, *sorted(found[address] for address in writes)))

    def _fingerprints(
        self, given: Mapping[int, int], layers: Mapping[int, int], absent: Collection[str], *, first: bool
    ) -> dict[int, int]:
        """Return the structural hash (fingerprint) of each graph node, keyed by address.

        ``given`` maps some nodes to the layer that they feed. Such a node is hashed as that layer's input, regardless
        of how it was computed. ``layers`` maps each real block to its model layer. ``first`` is true for the model's
        first shard, the only one that receives real token embeddings.
        """
        seen = {address: self._leaf(address, layers, absent) for address in self.leaves}
        found: dict[int, int] = {}
        for address, node in self.nodes.items():
            sources = self._sources[address]
            if self._is_lookup(node):
                found[address] = hash(("lookup", first))
            elif _selects_rows(node):
                found[address] = seen[sources[0]]
            else:
                operands = (seen[source] for source in sources)
                found[address] = hash((node.op, bytes(node.op_params), _form(node), *operands))
            seen[address] = hash(("input", given[address])) if address in given else found[address]
        return found

    def _leaf(self, address: int, layers: Mapping[int, int], absent: Collection[str]) -> int:
        leaf = self.leaves[address]
        name, block = leaf.name.decode(), block_of(leaf, -1)
        if leaf.flags & _INPUT:
            return hash((_form(leaf), _contents(leaf)))
        if block >= 0:
            name = BLOCK_NUMBER.sub(str(layers.get(block, f"stand-in {block}")), name)
        # Only the shape is hashed, because the embedding table may be a placeholder of another type.
        if name == "token_embd.weight" or name.startswith("leaf_"):
            return hash((leaf.ne[0], leaf.ne[1]))
        return hash((name, _form(leaf), name in absent, address in self._caches and block in self._windowed))


def _selects_rows(node: GgmlTensor) -> bool:
    """Whether a node selects the batch's output rows, which happens only in a slice's last layer."""
    return bool(node.op == operator("GET_ROWS") and node.source(1).name == b"out_ids")


def _form(tensor: GgmlTensor) -> tuple[int, bytes, bytes]:
    return tensor.type, bytes(tensor.ne), bytes(tensor.nb)


def _contents(tensor: GgmlTensor) -> bytes:
    return ctypes.string_at(tensor.data, tensor.nb[3] * tensor.ne[3]) if tensor.data else b""
