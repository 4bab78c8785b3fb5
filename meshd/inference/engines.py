"""The table of engines. Each computes layers in a worker process, and the model's dtype selects one.

A new engine is a row here, rows in `meshd/models/dtypes.py` for what it computes, and a module that hands a stage
(`worker.stage.Stage`) to `worker.process.serve`. (The rehearsal model computes in the daemon itself and has no row.)
"""

from __future__ import annotations

import functools
import importlib.util
import os
import platform
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine.devices import llama_may_have_gpus
from meshd.inference.llama_engine.location import library_folder, unfinished_mark
from meshd.models.dtypes import DTYPES
from meshd.vocabulary import MB, ModelSpec

_USUAL_IDS: Final = 49_152  # the vocabulary with which ``runtime_mb`` was measured
_BYTES_PER_ID: Final = 1100  # the tokenizer twice, the table of grammar masks, and a few rows of logits (measured)

# A backend, as torch's version.py names it -> the device files of its drivers on Linux. ``dxg`` is WSL's, ``nvmap`` a Jetson's.
_DRIVER_FILES: Final = {"cuda": ("nvidia*", "nvmap", "dxg"), "hip": ("kfd", "dxg"), "xpu": ("dri/renderD*", "dxg")}


@functools.cache
def _is_there(package: str) -> bool:
    found = importlib.util.find_spec(package)
    if found is None or found.origin is None:  # the latter is a folder that pip left behind
        return False
    if os.path.exists(unfinished_mark(package)):  # noqa: PTH110 - never raises
        return False
    return package != "llama_cpp" or library_folder() is not None  # the bindings may come without the library


def torch_may_have_gpus(dev: Path = Path("/dev")) -> bool:
    """False if torch was built for no GPU that has a driver here. Reads one file, whereas importing torch takes seconds."""
    if platform.system() == "Darwin":
        return platform.machine() == "arm64"
    package = importlib.util.find_spec("torch")
    try:
        version = Path(str(package and package.origin)).with_name("version.py").read_text(encoding="utf-8")
    except OSError:
        return True
    built = re.findall(r"^(cuda|hip|xpu)\b[^=\n]*= *['\"]", version, re.MULTILINE)
    if platform.system() != "Linux":
        return bool(built)
    return any(any(dev.glob(pattern)) for backend in built for pattern in _DRIVER_FILES[backend])


def forget_installed() -> None:
    """Look for the engines' packages again: `meshd install` adds them while a node runs."""
    importlib.invalidate_caches()
    _is_there.cache_clear()


@dataclass(frozen=True, slots=True)
class EngineKind:
    """One row of the engine table.

    ``worker`` is the module of its process. ``stages`` is the module whose `float32_stages` computes a model for its qspec.
    ``runtime_mb`` is what the process takes before any weight (measured). ``packages`` must be importable; pip's extra ``extra``
    brings them. ``gpus`` is the module that prints the GPUs that it can use; None for an engine that uses none.
    ``may_have_gpus`` is a quick test whether ``--device auto`` needs to run it. ``gpu_trial`` is the module that computes on
    one device and times it; None where ``gpus`` has computed on each already.
    """

    worker: str
    stages: str
    runtime_mb: int
    packages: tuple[str, ...]
    extra: str
    gpus: str | None = None
    may_have_gpus: Callable[[], bool] = lambda: True
    gpu_trial: str | None = None
    offloads: bool = False  # it divides a stage among several GPUs and RAM (`sizes.offload`)
    checks_weights: bool = False  # as it loads them; else the node does before the load
    spins: int = 0  # OpenMP spin count before a waiting thread sleeps
    disk_working_mb: int = 0  # what a worker that runs from the disk takes once it is awake; 0: it cannot do that

    @property
    def installed(self) -> bool:
        """True when this device can run it. Nothing is imported."""
        return all(map(_is_there, self.packages))

    @property
    def choice(self) -> str:
        """The engine's name in `meshd install`."""
        return "torch" if "torch" in self.packages else self.extra

    def missing(self, dtype: str) -> str:
        """Return the error message for a device without this engine."""
        return (
            f"layers in {dtype} are computed by {self.packages[0]}, which is not installed here: "
            f"run `meshd install {self.choice}`, or pip install '.[{self.extra}]' in a checkout"
        )


ENGINES: Final[Mapping[str, EngineKind]] = {
    "torch": EngineKind(
        worker="meshd.inference.torch_engine",
        stages="meshd.inference.torch_engine.arrays",
        runtime_mb=330,
        packages=("torch", "transformers"),
        extra="engine",
        gpus="meshd.inference.torch_engine.devices",
        may_have_gpus=torch_may_have_gpus,
    ),
    "llama": EngineKind(
        worker="meshd.inference.llama_engine",
        stages="meshd.inference.llama_engine.recording",
        runtime_mb=100,
        packages=("llama_cpp",),
        extra="gguf",
        # Threads sync after every operator. 5000 is no faster, and takes three times as long beside a busy program.
        spins=1000,
        disk_working_mb=80,
        gpus="meshd.inference.llama_engine.devices",
        may_have_gpus=llama_may_have_gpus,
        gpu_trial="meshd.inference.llama_engine.gpu.device_trial",
        offloads=True,
        checks_weights=True,
    ),
}


def engine_of(dtype: str) -> EngineKind:
    """The engine for a model of that dtype."""
    return ENGINES[DTYPES[dtype].engine]


def why_not_from_disk(spec: ModelSpec) -> str:
    """Why a model's layers cannot run from the disk; empty if they can."""
    kind = ENGINES.get(DTYPES[spec.dtype].engine)
    if kind is None or kind.disk_working_mb:
        return ""
    return f"only GGUF models run from the disk, and {spec.name} is computed by {kind.packages[0]}"


def disk_working_bytes(spec: ModelSpec) -> int:
    """Return the working memory of a model's engine when it runs from the disk."""
    kind = ENGINES.get(DTYPES[spec.dtype].engine)
    return kind.disk_working_mb * MB if kind else 0


def runtime_mb_of(spec: ModelSpec) -> int:
    """Return the MB that a model's processes take beside weights and KV: the runtime, plus more for a large vocabulary."""
    return engine_of(spec.dtype).runtime_mb + max(0, spec.vocab_size - _USUAL_IDS) * _BYTES_PER_ID // MB
