"""Device placement: whether this node's layers run on its processor or on a GPU, and how much memory they may take there.

That depends on the engine, so it is final only once the model is known. Errors: UsageError for a ``--device`` that is not there.
"""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import trio

from meshd import device
from meshd.config import Config
from meshd.election.capacity import RUNTIME_MB, measured_capacity_mb
from meshd.errors import UsageError
from meshd.inference.engines import ENGINES, engine_of
from meshd.models.store import LocalModel
from meshd.vocabulary import MB

_DRIVER_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Placement:
    """``capacity_mb`` is for weights and KV. ``device`` is what peers see, ``gpu`` the name in the engine's library."""

    capacity_mb: int
    device: str = "cpu"
    gpu: str = ""


def on_processor(config: Config) -> Placement:
    """CPU placement: the configured capacity, else free memory minus the runtime and a reserve."""
    if config.capacity_mb is not None:
        return Placement(config.capacity_mb)
    runtime_mb = max((kind.runtime_mb for kind in ENGINES.values() if kind.installed), default=RUNTIME_MB)
    return Placement(measured_capacity_mb(device.memory().free / MB, runtime_mb))


def choose(config: Config, processor: Placement, gpus: Sequence[device.Gpu]) -> Placement | None:
    """The GPU with the most free memory among those that ``--device`` allows, a dedicated one first; None if there is none."""
    allowed = [gpu for gpu in gpus if config.device in ("auto", "gpu", gpu.backend)]
    best = max(allowed, key=lambda gpu: (not gpu.integrated, gpu.free_bytes), default=None)
    if best is None:
        return None
    capacity_mb = measured_capacity_mb(best.free_bytes / MB)
    if best.integrated:
        capacity_mb = min(capacity_mb, processor.capacity_mb)
    if config.capacity_mb is not None:
        capacity_mb = config.capacity_mb
    return Placement(capacity_mb, best.backend, best.name) if capacity_mb or config.device != "auto" else None


async def place(config: Config, served: LocalModel, processor: Placement) -> Placement:
    """Where the layers of ``served`` run."""
    kind = engine_of(served.spec.dtype) if served.folder is not None else None
    lister = kind.gpus if kind is not None and kind.installed and config.device != "cpu" else None
    found = choose(config, processor, await _listed_by(lister)) if lister else None
    if found is not None or config.device in ("auto", "cpu"):
        return found or processor
    cause = (
        "llama.cpp finds no such GPU: it needs a driver, and a build with its backend (docs/models.md, GPUs)"
        if lister
        else f"{served.spec.name} is computed on the CPU only; GPUs compute GGUF models, with the gguf extra"
    )
    raise UsageError(f"--device {config.device}: {cause}")


async def _listed_by(module: str) -> list[device.Gpu]:
    """A driver that fails or hangs counts as no GPU."""
    try:
        with trio.fail_after(_DRIVER_S):
            done = await trio.run_process([sys.executable, "-m", module], capture_stdout=True, capture_stderr=True)
        return [device.Gpu(**fields) for fields in json.loads(done.stdout.rpartition(b"\n")[2])]
    except (OSError, ValueError, subprocess.CalledProcessError, trio.TooSlowError) as error:
        logging.getLogger("meshd").warning("GPUs cannot be listed: %s", str(error) or "the driver does not answer")
        return []
