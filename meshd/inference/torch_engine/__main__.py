"""The torch engine's process: ``python -m meshd.inference.torch_engine FD`` (see `worker/process.py`).

The thread count and wait policy are set in the environment before torch is imported.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from meshd import system
from meshd.inference.worker import pages
from meshd.inference.worker.calls import messages
from meshd.inference.worker.process import serve
from meshd.system.imports import lasting_imports

if TYPE_CHECKING:
    from meshd.inference.torch_engine.arrays import ArrayStage

# To save memory, oneDNN caches only this many compiled kernels (0.6 MB each) instead of its default 1024.
_PRIMITIVE_CACHE_SIZE = 48


def load(config: messages.WorkerConfig, progress: Callable[[float], None]) -> tuple[ArrayStage, messages.Loaded]:
    """Load the configured layers with torch, and return the stage and the `Loaded` message that describes it."""
    with lasting_imports():
        import torch  # noqa: PLC0415  # This takes seconds, so heartbeats must already be running.

        from meshd.inference.torch_engine.arrays import ArrayStage  # noqa: PLC0415  # This imports torch too.
        from meshd.inference.torch_engine.gpu_stage import GpuStage  # noqa: PLC0415  # This imports torch too.
        from meshd.inference.torch_engine.stage import TorchStage  # noqa: PLC0415  # This imports torch too.

    make = partial(GpuStage, gpu=config.gpu) if config.gpu else TorchStage
    stage = make(
        Path(config.folder),
        config.layers,
        dtype=config.dtype,
        threads=config.threads,
        deterministic=config.deterministic,
        prepack=config.prepack,
        budget_bytes=config.private_budget_bytes,
        progress=progress,
    )
    layer_ms_1, layer_ms_64 = stage.measure()
    # Loaded objects live as long as the process, so the garbage collector can skip them.
    gc.collect()
    gc.freeze()
    system.trim_heap()
    pages.collapse()
    arrays = ArrayStage(stage)
    return arrays, messages.Loaded(
        layout=arrays.layout,
        dtype=stage.dtype,
        arith=stage.arith,
        deterministic=stage.deterministic,
        hidden_size=stage.hidden_size,
        vocab_size=stage.vocab_size,
        layer_ms_1=layer_ms_1,
        layer_ms_64=layer_ms_64,
        private_bytes=stage.private_bytes,
        warnings=(
            *stage.warnings,
            *(() if arrays.layout else (messages.no_copies("torch keeps no plain keys and values"),)),
        ),
        version=str(torch.__version__),
        build=config.gpu or torch.backends.cpu.get_cpu_capability(),
    )


if __name__ == "__main__":
    # This must be set before torch is imported.
    os.environ.setdefault("ONEDNN_PRIMITIVE_CACHE_CAPACITY", str(_PRIMITIVE_CACHE_SIZE))
    serve(sys.argv[1:], load)
