"""Hashes what a library computes and stores for one model: ``python -m …conformance.signature [FOLDER KV_TYPE]``.

llama.cpp builds the whole model's graphs without its weights, so every shard gets the same result. Unlike the hashes
in `survey/trace.py`, these identify operators by name, and can be compared between libraries and devices. Without
arguments, the model is the conformance check's tiny Llama.
"""

from __future__ import annotations

import ctypes
import hashlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import numpy as np

from meshd.errors import MeshdError
from meshd.inference.llama_engine.arithmetic import name_of
from meshd.inference.llama_engine.conformance.child import report
from meshd.inference.llama_engine.conformance.probe_model import probe_model
from meshd.inference.llama_engine.ggml import COMPUTE, F16, INPUT, Array, CpuBackend, GgmlTensor, function, operator
from meshd.inference.llama_engine.graph.nodes import cache_buffers
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.kernels import operators
from meshd.inference.llama_engine.kv.cell_pool import PASS_ROWS
from meshd.inference.llama_engine.kv.value_types import KV_BY_NAME
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.weights.slices import GgufSlice, whole_outline
from meshd.models.formats.manifest import read_facts

_CELLS: Final = 256
# llama.cpp builds different graphs for a prefill block, for a few tokens and for a single token.
_BATCH_SIZES: Final = (PASS_ROWS, 2, 1)
# The saved sample ends at position 128, so that it has a row in a cache that compresses 128 tokens into one.
_SAVED_POSITIONS: Final = [126, 127]
# Each cache is filled with a random pattern of this many bytes. A prime makes all rows differ.
_PATTERN_BYTES: Final = 4093
_NO_PART: Final = GraphPart(entry="", leave="", earlier=False, later=False, hidden=False, passage=None)


def signature_of(piece: GgufSlice, kv_type: int, sessions: int) -> str:
    """Return a hash of the model's graphs, followed by a hash of the way in which its caches are saved."""
    with ExitStack() as held:
        model = held.enter_context(closing(Model(piece)))
        backend = held.enter_context(closing(CpuBackend(1)))
        context = Context(
            model,
            cells=_CELLS,
            sessions=sessions,
            rows=PASS_ROWS,
            outputs=2,
            threads=1,
            kv_type=kv_type,
            backend=backend,
        )
        held.callback(context.close)
        graphs = [_graph_hash(context.record([1] * rows, first_output=rows - 1)) for rows in _BATCH_SIZES]
        return name_of(model.span, *graphs) + name_of(*_saved_states(context))


def probe_signature() -> str:
    """Return the signature of the conformance check's tiny Llama.

    It is the same on all little-endian platforms, because no node is computed and no parameter depends on rounding.
    """
    return signature_of(probe_model(Path()), F16, 2)


def _graph_hash(nodes: Mapping[int, GgmlTensor]) -> str:
    """Return a Merkle hash of the computed nodes, which does not depend on their names or addresses."""
    hashes = {address: _leaf_hash(leaf) for address, leaf in _leaves(nodes).items()}
    families = (operator("UNARY"), operator("GLU"))
    for address, node in nodes.items():
        # The first parameter of these operators is the number of a function, which its name replaces.
        parameters = node.op_params[1:] if node.op in families else node.op_params[:]
        operands = [hashes.get(source) for source in node.src]
        hashes[address] = name_of(operators.name_of(node), parameters, _form(node), operands)
    return name_of(*(hashes[address] for address, node in nodes.items() if node.flags & COMPUTE))


def _leaves(nodes: Mapping[int, GgmlTensor]) -> dict[int, GgmlTensor]:
    sources = {source for node in nodes.values() for source in node.src if source}
    return {address: GgmlTensor.from_address(address) for address in sources - nodes.keys()}


def _leaf_hash(leaf: GgmlTensor) -> str:
    """Return a hash of a weight's or cache's name, or of the contents of a tensor that llama.cpp fills itself."""
    is_generated = leaf.flags & INPUT or (leaf.name.startswith(b"cache_") and b"_rot" in leaf.name)
    if is_generated and leaf.data:
        return name_of(_form(leaf), hashlib.sha256(ctypes.string_at(leaf.data, _size(leaf))).digest())
    return name_of(_form(leaf), leaf.name)


def _form(tensor: GgmlTensor) -> tuple[object, ...]:
    return tensor.type, tensor.ne[:], tensor.nb[:], tensor.view_offs


def _size(tensor: GgmlTensor) -> int:
    return int(tensor.nb[3] * tensor.ne[3])


def _saved_states(context: Context) -> Iterator[bytes]:
    """Yield hashes of a sequence's full and partial state, saved from caches with known contents.

    The contents reveal a change that keeps all sizes, such as values that are saved before the keys.
    """
    nodes = context.record([1])
    buffers = cache_buffers(nodes.values())
    caches = [leaf for leaf in _leaves(nodes).values() if leaf.buffer in buffers]
    what = Pass(sequences=[0, 0], positions=_SAVED_POSITIONS, tokens=[1, 2], dry=True, maps_state=True)
    context.run(what, _NO_PART, None, [False, True])
    put = function("backend_tensor_set", None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t)
    for cache in caches:
        pattern = np.frombuffer(hashlib.shake_128(cache.name).digest(_PATTERN_BYTES), np.uint8)
        contents: Array = np.resize(pattern, _size(cache))
        put(ctypes.addressof(cache), contents.ctypes.data, 0, len(contents))
    for partly in (False, True):
        yield hashlib.sha256(context.read_sequence(0, partly=partly)).digest()


def main(folder: Path, kv_type: str) -> None:
    """Report the signature of the model in ``folder``, or exit with the reason why the library cannot build it."""
    try:
        survey = read_facts(folder).survey
        sessions = 1 if survey and survey.own_caches else 2
        signature = signature_of(whole_outline(folder), KV_BY_NAME[kv_type].ggml_type, sessions)
    except MeshdError as error:
        sys.exit(error.message)
    report("signature", signature)


if __name__ == "__main__":
    if sys.argv[1:]:
        main(Path(sys.argv[1]), sys.argv[2])
    else:
        report("signature", probe_signature())
