"""The registry of engines. Each engine runs layers in a worker process, and a model's dtype selects the engine.

To add an engine, add an entry here, list its dtypes in `meshd/models/dtypes.py`, and write a module that passes a
`worker.stage.Stage` to `worker.process.serve`. The synthetic test model runs inside the daemon and has no entry.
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

from meshd.inference.llama_engine import architecture_probe
from meshd.inference.llama_engine.devices import llama_may_have_gpus
from meshd.inference.llama_engine.location import chosen_folder, library_folder, unfinished_mark
from meshd.models.dtypes import DTYPES
from meshd.models.gguf.architectures import ARCHITECTURES
from meshd.vocabulary import MB, ModelSpec

# Each engine's base memory use (`EngineKind.runtime_mb`) was measured with a vocabulary of this size.
_BASELINE_VOCAB_SIZE: Final = 49_152
# Each vocabulary entry adds this many bytes of memory use. The measured value covers two copies of the tokenizer, the
# grammar mask table and a few rows of logits.
_BYTES_PER_ID: Final = 1100

# This maps each backend in torch's version.py to its drivers' device files on Linux. WSL uses ``dxg``, and a Jetson
# uses ``nvmap``.
_DRIVER_FILES: Final = {"cuda": ("nvidia*", "nvmap", "dxg"), "hip": ("kfd", "dxg"), "xpu": ("dri/renderD*", "dxg")}


@functools.cache
def _is_installed(package: str) -> bool:
    found = importlib.util.find_spec(package)
    if found is None or found.origin is None:  # A package without an origin is a folder that pip left behind.
        return False
    if os.path.exists(unfinished_mark(package)):  # noqa: PTH110  # Unlike Path.exists, this never raises.
        return False
    # The Python bindings may be installed without the shared library.
    return package != "llama_cpp" or library_folder() is not None


def torch_may_have_gpus(dev: Path = Path("/dev")) -> bool:
    """Return False if torch was not built for any GPU whose driver is installed.

    This reads one file, because importing torch takes seconds.
    """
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
    """Clear the cache of installed engine packages, because `meshd install` can add them while a node runs."""
    importlib.invalidate_caches()
    _is_installed.cache_clear()


@dataclass(frozen=True, slots=True)
class EngineKind:
    """A description of one inference engine.

    - ``worker`` is the main module of its worker process.
    - ``stages`` is the module whose `float32_stages` runs a model to record its qspec.
    - ``runtime_mb`` is the measured memory use of the process before it loads weights.
    - ``packages`` must be importable, and the pip extra named ``extra`` installs them.
    - ``gpus`` is the module that lists the usable GPUs, or None for a CPU-only engine.
    - ``may_have_gpus`` quickly checks whether ``--device auto`` needs to run that module.
    - ``gpu_trial`` is the module that tests and times one device, or None if ``gpus`` already tests each device.
    """

    worker: str
    stages: str
    runtime_mb: int
    packages: tuple[str, ...]
    extra: str
    gpus: str | None = None
    may_have_gpus: Callable[[], bool] = lambda: True
    gpu_trial: str | None = None
    offloads: bool = False  # If set, the engine can spread a stage over several GPUs and RAM (`sizes.offload`).
    # If set, the engine verifies the weights while loading. Otherwise the node verifies them first.
    checks_weights: bool = False
    spins: int = 0  # A waiting OpenMP thread spins this many times before it sleeps.
    # A worker that streams its weights from disk needs this much working memory while it is active. 0 means that the
    # engine cannot run from disk.
    disk_working_mb: int = 0

    @property
    def installed(self) -> bool:
        """Whether the engine's packages are installed. The check does not import them."""
        return all(map(_is_installed, self.packages))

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
        # Threads wait for each other after every operator, so spinning briefly pays off. Raising the count to 5000
        # gains nothing, and makes inference three times slower when another program competes for the CPU.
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
    """Return the engine that runs models of this dtype."""
    return ENGINES[DTYPES[dtype].engine]


def missing_architecture(architecture: str, needs_llama: str = "") -> str:
    """Return the error message if this device's llama.cpp lacks a GGUF's architecture, or else "". This call blocks."""
    # In the usual case of the pin and a model that was pulled for it, a start does not wait for a child process.
    is_usual = not needs_llama and chosen_folder() is None
    if is_usual and (architecture in ARCHITECTURES or architecture_probe.is_mentioned(architecture)):
        return ""
    if not architecture or not architecture_probe.is_unknown(architecture):
        return ""
    command = f"meshd install gguf --llama {needs_llama or 'RELEASE'}"
    return f"its llama.cpp lacks the architecture {architecture!r}: run `{command}` there"


def why_not_from_disk(spec: ModelSpec) -> str:
    """Return the reason why a model's layers cannot run from disk, or an empty string if they can."""
    kind = ENGINES.get(DTYPES[spec.dtype].engine)
    if kind is None or kind.disk_working_mb:
        return ""
    return f"only GGUF models run from the disk, and {spec.name} is computed by {kind.packages[0]}"


def disk_working_bytes(spec: ModelSpec) -> int:
    """Return the working memory of a model's engine when it runs from the disk."""
    kind = ENGINES.get(DTYPES[spec.dtype].engine)
    return kind.disk_working_mb * MB if kind else 0


def runtime_mb_of(spec: ModelSpec) -> int:
    """Return a model's memory overhead in MB, excluding weights and KV. It grows with the vocabulary."""
    return engine_of(spec.dtype).runtime_mb + max(0, spec.vocab_size - _BASELINE_VOCAB_SIZE) * _BYTES_PER_ID // MB
