"""Computes tensor sizes for the GPU offload planner (`sizes.offload`), and converts its plan to llama.cpp options.

This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from meshd.inference.llama_engine.kv.value_types import KvType
from meshd.models.gguf.architectures import BlockLayout, Metadata, cached_values, state_bytes
from meshd.models.gguf.writer import Part
from meshd.models.sizes.offload import PROCESSOR, RAM, LayerBytes, LayerPlace

# This pattern captures the layer number and the tensor's role from a GGUF tensor name.
_BLOCK: Final = re.compile(r"blk\.(\d+)\.([^.]+)")
_EXPERTS: Final = [f"ffn_{name}_{kind}" for name in ("gate_up", "up", "gate", "down") for kind in ("exps", "chexps")]
"""The names of the expert tensors, in the order in which a layer uses them."""
_FLOAT_BYTES: Final = 4
# One entry of the attention mask takes this many bytes.
_MASK_BYTES: Final = 2
_LIVE_RESULTS: Final = 4  # The buffer estimate assumes that this many of the widest activations are live at once.


@dataclass(frozen=True, slots=True)
class GpuSplit:
    """The placement of a slice's weights on GPUs and in RAM.

    ``blocks`` gives the number of blocks on each of the ``gpus``. The model's last blocks are offloaded, and the output
    head counts as one. If ``blocks`` is None, a single GPU gets everything. ``overrides`` pairs a tensor name pattern
    with a device, for tensors that are not on the same device as their block.
    """

    gpus: tuple[str, ...] = ()
    blocks: tuple[int, ...] | None = None
    overrides: tuple[tuple[str, str], ...] = ()

    @classmethod
    def whole(cls, gpu: str) -> GpuSplit:
        """Return the placement that puts all weights on ``gpu``, or on the CPU if ``gpu`` is empty."""
        return cls((gpu,) if gpu else ())

    @property
    def gpu_blocks(self) -> int:
        """The number of blocks on GPUs, as llama.cpp's ``n_gpu_layers``."""
        if self.blocks is not None:
            return sum(self.blocks)
        return -1 if self.gpus else 0


class SliceSizes:
    """The memory sizes of a slice's weights (``parts``), KV cache and compute buffers.

    The context has one recurrent state for each of its ``sequences``, and a KV cache of ``kv_type``. Placeholder blocks
    are zeros that use no physical memory in RAM, so they are never offloaded. Embedding tables also stay in RAM.
    """

    def __init__(
        self, parts: Iterable[Part], metadata: Metadata, layout: BlockLayout, *, sequences: int, kv_type: KvType
    ) -> None:
        self._layout = layout
        self._shared = dict.fromkeys(layout.real, 0)
        self._experts: dict[int, dict[str, int]] = {block: {} for block in layout.real}
        # This names the experts' down projections whose output is wider than the gate and up outputs combined.
        self._widening: set[str] = set()
        self._head_bytes = 0
        self._row_values = 0  # This tracks the peak number of activation values that one token needs in any layer.
        self.largest_bytes = 0  # This is the size of the largest tensor in any layer.
        name = metadata["general.architecture"]
        used = metadata.get(f"{name}.expert_used_count") or 1
        self._used_experts = max(used) if isinstance(used, list) else int(used)
        by_name = {part.name: part for part in parts}
        head = by_name.get("output.weight") or by_name["token_embd.weight"]
        self._vocabulary = head.shape[0]
        for part in by_name.values():
            if found := _BLOCK.match(part.name):
                self._count(part, int(found[1]), found[2])
            elif part is head or "_embd." not in part.name:
                self._head_bytes += part.size_bytes
        self._cell_bytes = [kv_type.bytes_of(cached_values(metadata, [layer])) for layer in layout.blocks]
        self._state_bytes = [state_bytes(metadata, [layer]) * sequences for layer in layout.blocks]

    def _count(self, part: Part, block: int, name: str) -> None:
        if block not in self._layout.real:
            return
        self.largest_bytes = max(self.largest_bytes, part.size_bytes)
        if name in _EXPERTS:
            self._experts[block][name] = self._experts[block].get(name, 0) + part.size_bytes
            is_down_matrix = "_down_" in name and bool(part.shape[2:])
            if is_down_matrix and part.shape[-2] > 2 * part.shape[-1]:
                self._widening.add(name)
        else:
            self._shared[block] += part.size_bytes
        self._row_values = max(self._row_values, self._live_values(name, part.shape))

    def _live_values(self, name: str, shape: Sequence[int]) -> int:
        """Return the peak number of activation values per row in the operation that uses this tensor.

        Each selected expert first holds its gate output, its up output and their product. It later holds its result,
        both before and after weighting.
        """
        if name not in _EXPERTS:
            return _LIVE_RESULTS * max(shape[-2:])
        # Only the down projection is counted, because its shape gives both widths.
        if "_down_" not in name or not shape[2:]:
            return 0
        width, inner = shape[-2:]
        return self._used_experts * max(3 * inner, 2 * width) + _LIVE_RESULTS * width

    @property
    def token_bytes(self) -> int:
        """The size in bytes of one token's keys and values."""
        return sum(self._cell_bytes[self._layout.real.start :])

    def layers(self, cells: int) -> list[LayerBytes]:
        """Return the memory sizes of each layer and then of the output head, with a KV cache of ``cells`` tokens.

        Placeholder layers get no entry. The KV caches of those that follow the real layers are counted with the output
        head.
        """
        real = self._layout.real
        kv = [cells * cell + states for cell, states in zip(self._cell_bytes, self._state_bytes, strict=True)]
        found = []
        for block in real:
            experts = tuple(self._experts[block][name] for name in self._expert_names(block))
            found.append(LayerBytes(self._shared[block], experts, kv[block]))
        return [*found, LayerBytes(self._head_bytes, kv=sum(kv[real.stop :]))]

    def buffer_bytes(self, cells: int, rows: int, outputs: int) -> int:
        """Estimate the GPU compute buffer of a pass, which holds the activations, the attention mask and the logits."""
        results = max(rows * self._row_values, outputs * self._vocabulary)
        return _FLOAT_BYTES * results + _MASK_BYTES * rows * cells

    def split(self, gpus: Sequence[str], places: Sequence[LayerPlace]) -> GpuSplit:
        """Return the llama.cpp offload settings that put each layer on the device given in ``places``.

        Unused GPUs are omitted. If no GPU is used, the first one is still listed.
        """
        later = range(self._layout.real.stop, len(self._layout.blocks))
        homes = [place.device for place in places] + [places[-1].device] * len(later)
        used = sorted({device for place in places for device in (place.device, *place.experts)} - {RAM}) or [0]
        overrides = [
            (rf"^blk\.({'|'.join(map(str, blocks))})\.{name}", PROCESSOR if device == RAM else gpus[device])
            for name, device, blocks in [*self._strays(places), ("", RAM, later)]
            if blocks
        ]
        return GpuSplit(tuple(gpus[gpu] for gpu in used), tuple(map(homes.count, used)), tuple(overrides))

    def _strays(self, places: Sequence[LayerPlace]) -> Iterator[tuple[str, int, Sequence[int]]]:
        """Yield (name pattern, device, blocks) for the expert tensors that are on another device than their block."""
        found: dict[tuple[str, int], list[int]] = {}
        for block, place in zip(self._layout.real, places, strict=False):
            for name, device in zip(self._expert_names(block), place.experts, strict=True):
                if device != place.device:
                    found.setdefault((name, device), []).append(block)
        return ((rf"{name}\.", device, blocks) for (name, device), blocks in found.items())

    def _expert_names(self, block: int) -> list[str]:
        """Return the names of a block's expert tensors, in order of priority for offloading.

        Tensors with a wide output come first, because computing it on the GPU avoids a large transfer.
        """
        names = [name for name in _EXPERTS if name in self._experts[block]]
        return sorted(names, key=lambda name: name not in self._widening)
