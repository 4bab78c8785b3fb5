"""The torch stage on a GPU.

Weights and the KV cache are on the GPU. Inputs and outputs are host tensors, and the boundary log stays on the host.
The stage is first built and checked on the CPU, and the GPU must then reproduce the CPU's result.

GPU libraries choose kernels, and hence the summation order, by input shape. In deterministic mode, shapes are therefore
fixed by padding: prefill runs in passes of `PREFILL_ROWS`, and decode and the output head in passes of `DECODE_ROWS`.
`determinism.trial` tests at each start whether that is enough on this GPU.

In addition to the errors of `TorchStage`, the constructor raises DoesNotFit, and later calls raise the errors of
`devices.guarded`.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from meshd.errors import DoesNotFit, ModelRefused
from meshd.inference.torch_engine import determinism, devices, fused, graphs, linears
from meshd.inference.torch_engine.stage import TorchStage
from meshd.inference.worker.stage import Item, in_passes
from meshd.models.dtypes import CHUNK_ROWS
from meshd.vocabulary import LayerRange

# In deterministic mode, every prefill pass is padded to this many tokens.
PREFILL_ROWS: Final = CHUNK_ROWS
# In deterministic mode, every decode pass is padded to this many tokens, which is one tile of a GPU's matrix unit.
DECODE_ROWS: Final = 16
# In non-deterministic mode, CUDA graphs are captured for these batch sizes.
_CUDA_GRAPH_BATCH_SIZES: Final = (1, 4, 16, 32)
# The best of this many decode steps is used to decide whether a CUDA graph is faster than eager execution.
_TIMED_STEPS: Final = 3


class GpuStage(TorchStage):
    """A `TorchStage` that runs on a GPU. ``gpu`` is a torch device name, such as "cuda:0"."""

    def __init__(self, folder: Path, layers: LayerRange, gpu: str, **options: Any) -> None:
        self._fixed = False  # If true, passes are padded to fixed shapes.
        try:
            self.device = devices.select(gpu)
            super().__init__(folder, layers, **options)
            if self._fused is not None and graphs.supported(self.device):
                self._record_graphs(self._fused)
        except RuntimeError as error:
            if devices.is_full(error):
                raise DoesNotFit(
                    f"{gpu} has no memory for layers {layers}; close other programs on it or lower --capacity-mb"
                ) from None
            raise ModelRefused(
                f"layers {layers} do not run on {gpu}: {devices.first_line(error)}; use --device cpu"
            ) from None
        torch.get_device_module(self.device).empty_cache()

    def lm_head(self, rows: torch.Tensor) -> torch.Tensor:
        return linears.in_blocks(super().lm_head, rows, DECODE_ROWS, 1)

    def _fused_logits(self, layers: fused.FusedLayers, rows: torch.Tensor, n: int) -> torch.Tensor:
        rows = rows.to(self.device)
        return (linears.in_blocks(layers.logits, rows, DECODE_ROWS) if self._fixed else layers.logits(rows))[:n].cpu()

    def _run(self, layers: LayerRange, items: Sequence[Item], head: bool) -> list[torch.Tensor]:
        if not self._fixed:
            return super()._run(layers, items, head)
        made: dict[int, list[torch.Tensor]] = {id(item.state): [] for item in items}
        prompts, answers = zip(*(item.split() for item in items), strict=True)
        for together in (*in_passes(prompts, PREFILL_ROWS), *in_passes(answers, DECODE_ROWS)):
            for item, rows in zip(together, self._run_packed(layers, together, head), strict=True):
                made[id(item.state)].append(rows)
        return [torch.cat(rows) for rows in made.values()]

    def _pass_rows(self, first: Item, rows: int) -> int:
        if self._fixed:
            return PREFILL_ROWS if first.start < first.prompt_len else DECODE_ROWS
        recorded = () if self._fused is None else self._fused.graphs
        return min((size for size in recorded if size >= rows), default=rows)

    # --- start --------------------------------------------------------------------------------------------------------

    def _swap_linears(self, _prepack: str, _budget_bytes: int | None) -> str:
        """Move the weights to the GPU one linear layer at a time, so that the GPU never holds two copies of a weight."""
        skeleton, int8 = self._skeleton, self.dtype == "int8"
        matches = determinism.comparison(self._passes, self._chunks)
        self._passes.focus(self.layers)
        make = partial(linears.on_gpu, device=self.device, int8=int8)
        if self.packs and fused.fits(skeleton):
            self._fused = fused.FusedLayers(skeleton, make, self.device)
            self._fused.release(skeleton)
        else:
            if int8:
                linears.swap(skeleton.model, make)
            devices.move(skeleton.model, self.device)
            self._passes.device = self.device
        try:
            if not matches():
                raise RuntimeError("its results differ from the CPU's")
        except (TypeError, AttributeError) as error:
            # Either a module read a freed weight, or the GPU does not support a dtype.
            if int8:
                raise ModelRefused(f"{skeleton.config.model_type} does not run with int8 weights; use bf16") from None
            raise RuntimeError(error) from None
        return f"{'plain' if self._fused is None else fused.ARITHMETIC} in {PREFILL_ROWS} and {DECODE_ROWS}"

    def _count_private(self) -> int:
        skeleton = self._skeleton
        on_host = (tensor for tensor in skeleton.model.parameters() if tensor.is_cpu)
        return sum(tensor.nbytes for tensor in on_host if not skeleton.checkpoint.holds(tensor))

    def _steady(self) -> str | None:
        model, unpadded = self._skeleton.model, self._computed_rows
        if self._skeleton.last and self._fused is None:
            head = model.get_output_embeddings()
            head.forward = partial(_in_decode_blocks, head.forward)
        self._fixed, self._computed_rows = True, lambda rows: rows + -rows % DECODE_ROWS
        if problem := determinism.trial(self, self._skeleton, self.device):
            self._fixed, self._computed_rows = False, unpadded
        return problem

    @torch.inference_mode()
    def _record_graphs(self, layers: fused.FusedLayers) -> None:
        """Capture CUDA graphs, and keep only those that are faster than eager execution and give bit-identical results.

        The graphs therefore do not affect the node's arithmetic fingerprint (``arith``).
        """
        for size in (DECODE_ROWS,) if self._fixed else _CUDA_GRAPH_BATCH_SIZES:
            eager_s, expected = self._timed(size)
            try:
                layers.graphs[size] = graphs.LayerGraphs(layers.layers, expected.to(self.device)).run
                replayed_s, got = self._timed(size)
                if not torch.equal(got, expected):
                    raise RuntimeError("they change the result")
            except RuntimeError as error:
                layers.graphs.clear()
                self.warnings.append(f"CUDA graphs are off: {devices.first_line(error)}")
                return
            if replayed_s > eager_s:
                del layers.graphs[size]

    def _timed(self, size: int) -> tuple[float, torch.Tensor]:
        """Return the best time in seconds for a decode step of ``size`` rows, and that step's output."""
        item = Item(self.state(), 0, size, size, 0, determinism.sample_rows(self._skeleton, size))
        times = []
        for _ in range(_TIMED_STEPS):
            began = time.perf_counter()
            (residual,) = self.step(self.layers, [item], logits=False)
            times.append(time.perf_counter() - began)
        return min(times), residual


def _in_decode_blocks(head: Any, hidden: torch.Tensor) -> torch.Tensor:
    return linears.in_blocks(head, hidden[0], DECODE_ROWS)[None]
