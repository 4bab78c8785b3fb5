"""Reads the weights for all segments of a stage that streams from disk.

llama.cpp is given zeros in place of the matmul weights, and `products.py` computes those matmuls. The few other
tensors, such as norms, are read into memory. Every byte is verified as it is read. Corruption found during a pass
terminates the process, because later passes would need the same tensor.

The exception is the per-layer embedding table, which can exceed 100 GB. A token needs dozens of its short rows, and a
checked read of each would cost a whole chunk. It is verified once and then memory-mapped, as in a resident stage.

The module raises ModelRefused, DoesNotFit or StateError.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from msgspec import Struct, field

from meshd.errors import DoesNotFit
from meshd.inference.llama_engine.ggml import Array, CpuBackend
from meshd.inference.llama_engine.kernels.native import Kernels
from meshd.inference.llama_engine.weights.from_disk.cache import WeightCache
from meshd.inference.llama_engine.weights.from_disk.products import DiskMatmuls, PieceMultiplier, StreamedTensor
from meshd.inference.llama_engine.weights.from_disk.tensors import CheckedTensors, Checksums, Stripe, fatal_errors
from meshd.inference.llama_engine.weights.from_disk.usage import MatmulUse, must_be_resident, streamable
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

    For each segment, ``streamed`` maps the name of every streamed tensor to its use.
    """

    checksums: Checksums = field(default_factory=dict)
    streamed: dict[str, dict[str, MatmulUse]] = field(default_factory=dict)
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
        self._progress = progress
        self._held: set[TensorInfo] = set()
        self._packed: dict[TensorInfo, Part] = {}
        self.cache = WeightCache(self._load, self._tensors.largest_bytes)
        self.held_bytes = 0  # The tensors that stay in memory, instead of being streamed, take this many bytes.

    def take_over(
        self, piece: GgufSlice, layers: LayerRange, backend: CpuBackend, threads: int
    ) -> tuple[GgufSlice, Callable[..., DiskMatmuls]]:
        """Set up streaming from disk for the layers in ``piece``.

        Returns a copy of ``piece`` without the streamed weights, for llama.cpp to load, and a factory for the graph
        rule that multiplies by those weights.
        """
        if str(layers) not in self.notes.streamed:
            self.notes.streamed[str(layers)] = streamable(
                piece, backend, own_kernels=self._kernels is not None, reads_tokens=self._reads_tokens
            )
        uses = self.notes.streamed[str(layers)]
        stored = {part.name: self._stored[part.place] for part in piece.parts if part.place}
        self._held |= {stored[part.name] for part in piece.parts if must_be_resident(part, uses)}
        self._count_held(layers)
        # The tensors outside the layers are added, because `rows` reads the embedding table, which slices may lack.
        matrices = {tensor: 1 for tensor in self._stored.values() if not tensor.name.startswith("blk.")}
        matrices |= {tensor: uses[name].experts if name in uses else 1 for name, tensor in stored.items()}
        self._tensors.prove(matrices, self._progress)
        streamed = {}
        parts = []
        for part in piece.parts:
            if use := uses.get(part.name):
                streamed[part.name] = StreamedTensor(self._tensors.stripes[stored[part.name]], use.packed)
                self._packed |= {stored[part.name]: part} if use.packed else {}
                parts.append(replace(part, pieces=None, place=None))
            elif must_be_resident(part, uses):
                parts.append(replace(part, pieces=partial(self._tensors.whole, stored[part.name]), place=None))
            else:
                parts.append(part)
        multiplier = PieceMultiplier(backend, self._kernels, threads)
        return replace(piece, parts=parts), partial(DiskMatmuls, streamed, self.cache, multiplier, self._progressed)

    def use_system_cache(self) -> None:
        """Allow reads from the OS page cache. Until this is called, checks and timings reflect the disk itself."""
        self._tensors.uses_cache = True

    def rows(self, table: TensorInfo, ids: Array) -> bytes:
        """Read the embedding table's rows for ``ids`` from disk."""
        with fatal_errors():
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

    def _load(self, stripe: Stripe, matrix: int, buffer: Array) -> None:
        with fatal_errors():
            data = np.frombuffer(self._tensors.piece(stripe, matrix), np.uint8)
        part = self._packed.get(stripe.tensor)
        if part is None or self._kernels is None:
            buffer[: len(data)] = data
        else:
            self._kernels.pack(
                part.kind, part.shape[-1], stripe.rows, data.ctypes.data, 0, stripe.rows, buffer.ctypes.data
            )
