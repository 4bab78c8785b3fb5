"""Reads the weights for all segments of a stage that streams from disk.

llama.cpp is given zeros in place of the matmul weights, and `products.py` computes those matmuls. The few other
tensors, such as norms, are read into memory. No file is memory-mapped, so every byte is verified before use. Corruption
found during a pass terminates the process, because later passes would need the same tensor. The module raises
ModelRefused, DoesNotFit or StateError.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from msgspec import Struct, field

from meshd.errors import DoesNotFit, MeshdError
from meshd.inference.llama_engine.ggml import F16, Array, CpuBackend, GgmlTensor
from meshd.inference.llama_engine.kernels.native import Kernels
from meshd.inference.llama_engine.kernels.operators import PRODUCT, kernel_for
from meshd.inference.llama_engine.kernels.packed import PACKED_TYPES
from meshd.inference.llama_engine.kv.pool import KV_CELL_GRANULARITY, PASS_ROWS
from meshd.inference.llama_engine.library import Context, Model
from meshd.inference.llama_engine.weights.from_disk.cache import WeightCache, buffer_bytes
from meshd.inference.llama_engine.weights.from_disk.products import (
    DiskMatmuls,
    PieceMultiplier,
    StreamedTensor,
    is_piecewise_matmul,
    is_unused_lookup,
    weights_in,
)
from meshd.inference.llama_engine.weights.from_disk.tensors import CheckedTensors, Checksums, Stripe
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.manifest import read_facts
from meshd.models.formats.spec import open_folder
from meshd.models.gguf.architectures import architecture_of
from meshd.models.gguf.writer import Part
from meshd.vocabulary import MB, LayerRange


class DiskNotes(Struct):
    """Checksums and other results from a streaming stage's first load, which speed up later loads.

    For each segment, ``streamed`` maps the name of every streamed tensor to whether meshd's kernels multiply it.
    """

    checksums: Checksums = field(default_factory=dict)
    streamed: dict[str, dict[str, bool]] = field(default_factory=dict)
    answer_rows: int = 0  # Calibration chose this decode batch size. The value is 0 before calibration.


class WeightStreamer:
    """Streams ``layers`` of the model in ``folder`` from disk.

    Tensors that cannot be streamed may take at most ``most_held_bytes`` of memory. Missing entries in ``notes`` are
    computed and added. ``progress`` receives values from 0 to 1.
    """

    def __init__(
        self,
        folder: Path,
        layers: LayerRange,
        notes: DiskNotes,
        *,
        kernels: Kernels | None,
        most_held_bytes: int,
        progress: Callable[[float], None] = lambda _part: None,
    ) -> None:
        self.notes = notes
        self.on_progress: Callable[[], None] = lambda: None  # This is called after every chunk of a pass.
        self._kernels = kernels
        self._most_held_bytes = most_held_bytes
        with disk_errors(folder):
            stored = open_folder(folder).tensors_of(layers)
            self._reads_tokens = architecture_of(read_facts(folder).values).uncut
        self._stored = {(folder / tensor.file, tensor.start): tensor for tensor in stored}
        self._tensors = CheckedTensors(folder, stored, notes.checksums)
        self._tensors.prove(progress)
        self._held: set[TensorInfo] = set()
        self._packed: dict[TensorInfo, Part] = {}
        stripes = (stripe for stripes in self._tensors.stripes.values() for stripe in stripes)
        self.cache = WeightCache(self._load, max(map(buffer_bytes, stripes)))
        self.held_bytes = 0  # The tensors that stay in memory, instead of being streamed, take this many bytes.

    def take_over(
        self, piece: GgufSlice, layers: LayerRange, backend: CpuBackend, threads: int
    ) -> tuple[GgufSlice, Callable[..., DiskMatmuls]]:
        """Set up streaming from disk for the layers in ``piece``.

        Returns a copy of ``piece`` without the streamed weights, for llama.cpp to load, and a factory for the graph
        rule that multiplies by those weights.
        """
        if str(layers) not in self.notes.streamed:
            self.notes.streamed[str(layers)] = self._survey(piece, backend)
        is_packed = self.notes.streamed[str(layers)]
        streamed = {}
        parts = []
        for part in piece.parts:
            tensor = self._stored[part.place] if part.place else None
            if tensor is None:
                parts.append(part)
            elif part.name in is_packed:
                streamed[part.name] = StreamedTensor(self._tensors.stripes[tensor], is_packed[part.name])
                self._packed |= {tensor: part} if is_packed[part.name] else {}
                parts.append(replace(part, pieces=None, place=None))
            else:
                self._held.add(tensor)
                parts.append(replace(part, pieces=partial(self._tensors.whole, tensor), place=None))
        self._count_held(layers)
        multiplier = PieceMultiplier(backend, self._kernels, threads)
        return replace(piece, parts=parts), partial(DiskMatmuls, streamed, self.cache, multiplier, self._progressed)

    def use_system_cache(self) -> None:
        """Allow reads from the OS page cache. Until this is called, checks and timings reflect the disk itself."""
        self._tensors.uses_cache = True

    def rows(self, table: TensorInfo, ids: Array) -> bytes:
        """Read the embedding table's rows for ``ids`` from disk."""
        with _fatal():
            return self._tensors.rows(table, ids.tolist())

    def _progressed(self) -> None:
        self.on_progress()

    def _count_held(self, layers: LayerRange) -> None:
        self.held_bytes = sum(tensor.size_bytes for tensor in self._held)
        if self.held_bytes > self._most_held_bytes:
            largest = max(self._held, key=lambda tensor: tensor.size_bytes)
            raise DoesNotFit(
                f"layers {layers} cannot run from the disk here: {self.held_bytes // MB} MB of them, such as {largest.name},"
                f" must be in memory, and there is room for {self._most_held_bytes // MB} MB"
            )

    def _survey(self, piece: GgufSlice, backend: CpuBackend) -> dict[str, bool]:
        """Find the tensors that can be streamed, by having llama.cpp build its graphs without weights.

        A tensor qualifies if only matmuls use it, either all with meshd's kernels or all with llama.cpp's.
        """
        stored = {part.name: part for part in piece.parts if part.place}
        empty = replace(piece, parts=[replace(part, pieces=None, place=None) for part in piece.parts])
        uses: dict[str, set[bool | None]] = {}
        with contextlib.ExitStack() as stack:
            model = stack.enter_context(contextlib.closing(Model(empty)))
            context = Context(
                model, cells=KV_CELL_GRANULARITY, sessions=1, rows=PASS_ROWS, threads=1, kv_type=F16, backend=backend
            )
            stack.callback(context.close)
            # Inspect both batch sizes, because some layers use a different graph for a single token.
            for rows in (2, 1):
                for node in context.record([0] * rows).values():
                    for name, use in self._uses(node, stored):
                        uses.setdefault(name, set()).add(use)
        return {name: found == {True} for name, found in uses.items() if found in ({True}, {False})}

    def _uses(self, node: GgmlTensor, stored: Mapping[str, Part]) -> Iterator[tuple[str, bool | None]]:
        """Yield each stored tensor that ``node`` reads, and whether meshd's kernels multiply it.

        The second value is None if the tensor cannot be streamed.
        """
        if is_unused_lookup(node) and not self._reads_tokens:
            return
        for place, name in weights_in(node):
            if name not in stored:
                continue
            shape = [*reversed(stored[name].shape), 1, 1, 1][:4]
            if place == 0 and is_piecewise_matmul(node) and node.source(0).ne[:] == shape:
                is_covered = stored[name].kind in PACKED_TYPES and kernel_for(node) == PRODUCT
                yield name, self._kernels is not None and is_covered
            else:
                yield name, None

    def _load(self, stripe: Stripe, matrix: int, buffer: Array) -> None:
        with _fatal():
            data = np.frombuffer(self._tensors.piece(stripe, matrix), np.uint8)
        part = self._packed.get(stripe.tensor)
        if part is None or self._kernels is None:
            buffer[: len(data)] = data
        else:
            self._kernels.pack(
                part.kind, part.shape[-1], stripe.rows, data.ctypes.data, 0, stripe.rows, buffer.ctypes.data
            )


@contextlib.contextmanager
def _fatal() -> Iterator[None]:
    try:
        yield
    except MeshdError as error:
        raise SystemExit(error.message) from error
