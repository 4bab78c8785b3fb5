"""The table of engines. Each computes layers in a worker process, and the model's dtype selects one.

A new engine is a row here, rows in `meshd/dtypes.py` for what it computes, and a module that hands a stage (`worker.stage.Stage`)
to `worker.process.serve`. (The rehearsal model computes in the daemon itself and has no row.)
"""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from meshd.dtypes import DTYPES


@functools.cache
def _is_there(package: str) -> bool:
    return importlib.util.find_spec(package) is not None


@dataclass(frozen=True, slots=True)
class EngineKind:
    """One row of the engine table.

    ``worker`` is the module of its process. ``stages`` is the module whose `float32_stages` computes a model for its qspec.
    ``runtime_mb`` is what the process takes before any weight (measured). ``packages`` must be importable; pip's extra ``extra``
    brings them. ``gpus`` is the module that prints the GPUs that it can use; None for an engine that uses none.
    """

    worker: str
    stages: str
    runtime_mb: int
    packages: tuple[str, ...]
    extra: str
    gpus: str | None = None
    spins: int = 0  # OpenMP spin count before a waiting thread sleeps

    @property
    def installed(self) -> bool:
        """True when this device can run it. Nothing is imported."""
        return all(map(_is_there, self.packages))

    def missing(self, dtype: str) -> str:
        """Return the error message for a device without this engine."""
        return (
            f"layers in {dtype} are computed by {self.packages[0]}, which is not installed here: "
            f"pip install '.[{self.extra}]' in the checkout"
        )


ENGINES: Final[Mapping[str, EngineKind]] = {
    "torch": EngineKind(
        worker="meshd.inference.torch_engine",
        stages="meshd.inference.torch_engine.arrays",
        runtime_mb=330,
        packages=("torch", "transformers"),
        extra="engine",
    ),
    "llama": EngineKind(
        worker="meshd.inference.llama_engine",
        stages="meshd.inference.llama_engine.stage",
        runtime_mb=100,
        packages=("llama_cpp",),
        extra="gguf",
        # Threads sync after every operator. 5000 is no faster, and takes three times as long beside a busy program.
        spins=1000,
        gpus="meshd.inference.llama_engine.devices",
    ),
}


def engine_of(dtype: str) -> EngineKind:
    """The engine for a model of that dtype."""
    return ENGINES[DTYPES[dtype].engine]
