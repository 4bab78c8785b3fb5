"""Segments, which are runs of consecutive GGUF layers loaded as one llama.cpp model.

A segment combines weights (`weights/interface.py`) with a KV cache (`kv/interface.py`), and uses only their interfaces.
The module is single-threaded.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import pairwise
from typing import Final, TypeAlias

import numpy as np

from meshd.errors import Busy
from meshd.inference.llama_engine.ggml import Array, GgmlTensor
from meshd.inference.llama_engine.graph.blocks import SegmentBlocks
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.graph.matmul import Matrix
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.kv.cell_pool import CellPool
from meshd.inference.llama_engine.kv.interface import SegmentKv
from meshd.inference.llama_engine.library import Model
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.weights.interface import SegmentWeights
from meshd.inference.llama_engine.weights.slices import is_stored
from meshd.models.gguf.division import ID_UNIT
from meshd.models.storage.store import remove_slices
from meshd.vocabulary import LayerRange

# A stage's layers are not split into further llama.cpp models (segments) once there are this many, because each adds
# overhead to a forward pass.
MAX_SEGMENTS: Final = 4
# An idle stage checks at this interval whether weights in RAM can move back to a GPU.
GPU_RECHECK_INTERVAL_S: Final = 10.0
# This pattern splits a GGUF tensor name into its layer number and the rest.
_BLOCK: Final = re.compile(r"blk\.(\d+)\.(.+)")
# The output head uses one of these tensors, the second if it is tied to the token embeddings.
_HEADS: Final = ("output.weight", "token_embd.weight")


class Segment:
    """A range of layers that is loaded as one llama.cpp model, with its weights and KV cache.

    If meshd's kernels are used, ``coverage`` says which operators and weight types they leave to llama.cpp.
    """

    def __init__(self, blocks: SegmentBlocks, weights: SegmentWeights, kv: SegmentKv) -> None:
        self.layers = blocks.layers
        self.blocks = blocks
        self.weights = weights
        self.kv = kv
        self.coverage = weights.finish_loading(kv.pool.context)
        self._padding = blocks.padding(self.model.vocabulary)

    @property
    def model(self) -> Model:
        """The segment's currently loaded llama.cpp model."""
        return self.kv.pool.context.model

    def fit_pass(self, layers: LayerRange, rows: int, wanted: list[bool] | None) -> None:
        """Enlarge the batch size, if necessary, for a `run` with this many rows. Raises Busy."""
        self.kv.fit_pass(rows, sum(self._outputs(layers, rows, wanted)))

    def _outputs(self, layers: LayerRange, rows: int, wanted: list[bool] | None) -> list[bool]:
        """Return the flags of the rows for which llama.cpp must compute the segment's last layer."""
        return [layers.end >= self.layers.end] * rows if wanted is None else wanted

    def run(
        self,
        what: Pass,
        layers: LayerRange,
        rows: Array,
        wanted: list[bool] | None,
        *,
        head_only: bool = False,
        hidden: bool = False,
    ) -> Array:
        """Run one forward pass through this segment's part of ``layers``, after `fit_pass`. Raises Busy.

        Returns the hidden states, or, if ``wanted`` is given, the logits of the rows that it flags. If ``head_only`` is
        true, ``rows`` is already the last layer's output. If ``hidden`` is true, each row's final hidden state is
        appended to its logits.
        """
        end = min(layers.end, self.layers.end)
        start = end if head_only else max(layers.start, self.layers.start)
        if self.blocks.reads_ids:
            ids = np.clip(np.rint(rows[:, -1] / ID_UNIT), 0, self.model.vocabulary - 1)
            what = replace(what, tokens=ids.astype(int).tolist())
        logits = wanted is not None
        outputs = self._outputs(layers, len(rows), wanted)
        stops = self.weights.can_stop_at(end)
        part = self.blocks.part(start, end, skips=self.kv.skips_layers, stops=stops, logits=logits, hidden=hidden)
        out = self.kv.run(what, part, rows, outputs)
        if logits and self._padding:
            out = np.delete(out, self._padding, axis=1)
        # Some graphs, such as CogVLM's, return logits for every row.
        return out[outputs] if logits and len(out) > sum(outputs) else out

    @cached_property
    def matrices(self) -> list[list[Matrix]]:
        """Return the segment's weight matrices, grouped by the input that they multiply, in the order of their use."""
        groups: dict[int, list[Matrix]] = {}
        for node in self.kv.pool.context.nodes:
            if is_known_as(node, "MUL_MAT") and (matrix := self._matrix(node)):
                groups.setdefault(node.src[1], []).append(matrix)
        return list(groups.values())

    def _matrix(self, product: GgmlTensor) -> Matrix | None:
        """Return a matmul's weights, named as in the full model, or None for a placeholder block."""
        name = product.source(0).name.decode()
        real = self.blocks.layout.real
        if (block := _BLOCK.fullmatch(name)) and int(block[1]) in real:
            layer = self.layers.start + real.index(int(block[1]))
            return self.weights.matrix(product, f"blk.{layer}.{block[2]}", layer)
        if self.blocks.ends_model and name in _HEADS:
            return self.weights.matrix(product, "output.weight", self.layers.end - 1)
        # The head's small matrices, such as those of hyper-connections, must be batch-invariant too. They belong to no
        # layer, so a tensor-parallel partner is never asked for them.
        if self.blocks.ends_model and name.startswith("output_"):
            return self.weights.matrix(product, name, self.layers.end)
        return None

    def regain_gpus(self) -> None:
        """Move weights from RAM back to the GPUs if they fit again. Raises Busy."""
        pool = self.kv.pool
        if isinstance(pool, CellPool) and self.weights.would_return(pool.fitted_cells):
            pool.tighten()

    def close(self) -> None:
        """Free the memory. The segment is unusable afterwards."""
        self.kv.close()
        self.weights.close()
        vars(self).pop("matrices", None)


SegmentLoader: TypeAlias = Callable[[LayerRange, SegmentSettings], Segment]


class Segments:
    """The ordered list of a stage's segments, which are ranges of layers loaded as separate llama.cpp models.

    ``edges`` lists the layer numbers of their boundaries. A segment is split if sessions start to enter it in the
    middle, which happens when another node's layer range changes.
    """

    def __init__(self, load: SegmentLoader, edges: Sequence[int], settings: SegmentSettings) -> None:
        self.folder = settings.folder
        self._load = load
        self._settings = settings
        remove_slices(settings.folder)
        parts = [LayerRange(start, end) for start, end in pairwise(edges)]
        if settings.gpus:
            settings.gpus.segments = dict.fromkeys(parts)
        self._next_check = 0.0
        self._all = [load(layers, settings) for layers in parts]
        self._tried = set(edges)
        # This records the layer at which a session last started in the middle of the stage, as a candidate for `cut`.
        self.entered = edges[0]

    def __iter__(self) -> Iterator[Segment]:
        return iter(self._all)

    @property
    def first(self) -> Segment:
        return self._all[0]

    def of(self, layers: LayerRange) -> list[Segment]:
        """Return the segments that overlap ``layers``."""
        return [segment for segment in self._all if segment.layers.overlaps(layers)]

    def pools(self, layers: LayerRange | None = None) -> list[CellPool]:
        """Return the pools of llama.cpp's KV cells in all segments, or in those of ``layers``. A paged cache has none."""
        pools = (segment.kv.pool for segment in (self._all if layers is None else self.of(layers)))
        return [pool for pool in pools if isinstance(pool, CellPool)]

    def forget(self, sequence: int, start: int = 0) -> None:
        """Remove a sequence's tokens from position ``start`` onwards, in every segment."""
        for segment in self._all:
            segment.kv.forget(sequence, start)

    def limit(self, most_cells: int) -> None:
        """Set the maximum size of every KV pool."""
        self._settings = replace(self._settings, most_cells=most_cells)
        for pool in self.pools():
            pool.most_cells = most_cells

    def regain_gpus(self) -> None:
        """Move weights back to the GPUs, at most once per `GPU_RECHECK_INTERVAL_S`. The stage must be idle."""
        if self._settings.gpus and time.monotonic() >= self._next_check:
            for segment in self._all:
                with suppress(Busy):  # The move is retried at the next check.
                    segment.regain_gpus()
            self._settings.gpus.describe()
            self._next_check = time.monotonic() + GPU_RECHECK_INTERVAL_S

    def cut(self, layer: int) -> bool:
        """Split a segment at ``layer`` by reloading it as two segments.

        Returns True if it was split, in which case every session's KV cache is lost.
        """
        if layer in self._tried or len(self._all) >= MAX_SEGMENTS:
            return False
        self._tried.add(layer)
        index, old = next((index, each.layers) for index, each in enumerate(self._all) if layer in each.layers)
        if not is_stored(self._settings.folder, old):
            return False
        self._all.pop(index).close()  # Close the old segment first, so that no weights are in memory twice.
        halves = LayerRange(old.start, layer), LayerRange(layer, old.end)
        if gpus := self._settings.gpus:
            del gpus.segments[old]
            gpus.segments |= dict.fromkeys(halves)
        self._all[index:index] = [self._load(half, self._settings) for half in halves]
        return True
