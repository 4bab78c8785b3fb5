"""Packs downloaded layers while the rest are still downloading, to shorten the load that follows.

Only the graph shows which tensors are matmul weights, and llama.cpp needs all layers to build it. Every matrix is
therefore packed, and the load takes the ones it needs (`WeightReader.take_packed`). Errors are ignored here, because
the load will hit them again and report them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshd.errors import MeshdError
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kernels.native import Kernels
from meshd.inference.llama_engine.kernels.packed import pack_matrices
from meshd.inference.llama_engine.weights.reader import WeightReader
from meshd.inference.llama_engine.weights.slices import stored_part
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.spec import open_folder
from meshd.vocabulary import LayerRange

# The model's folder is checked for newly downloaded layers at this interval.
_POLL_S: Final = 0.5
# These errors are ignored here, because the real load will report them.
_FAILURES: Final = (MeshdError, OSError, MemoryError)


def pack_arriving(
    folder: Path, layers: LayerRange, kernels: Kernels, threads: int, packed: dict[str, Array]
) -> Iterator[float]:
    """Repack each layer's matrices into ``packed`` as soon as the layer has been downloaded to ``folder``.

    The generator yields the number of seconds that the caller should wait before resuming it.
    """
    left = list(range(layers.start, layers.end))
    while left:
        for layer, tensors in _arrived(folder, left).items():
            left.remove(layer)
            with suppress(*_FAILURES):
                packed |= _packed_layer(folder, layers, tensors, kernels, threads)
            yield 0.0
        yield _POLL_S


def _arrived(folder: Path, layers: list[int]) -> dict[int, Sequence[TensorInfo]]:
    """Return the tensors of each of the ``layers`` that is fully downloaded in ``folder``."""
    try:
        stored = open_folder(folder)
    except _FAILURES:
        return {}
    present = stored.checkpoint.tensors
    names = {layer: stored.anatomy.layers[layer] for layer in layers}
    return {layer: stored.checkpoint.need(own) for layer, own in names.items() if present.keys() >= set(own)}


def _packed_layer(
    folder: Path, layers: LayerRange, tensors: Sequence[TensorInfo], kernels: Kernels, threads: int
) -> dict[str, Array]:
    reader = WeightReader(folder, tensors, load_bytes=read_manifest(folder).spec.weight_bytes(layers))
    facts = read_facts(folder)
    packed = pack_matrices(kernels, [stored_part(facts, folder, tensor, reader) for tensor in tensors], threads)
    reader.finish(threads)
    # If there were warnings, discard the result, so that the load reads the layer again and reports them.
    return {} if reader.warnings else packed
