"""Device placement: whether this node's layers run on its processor or on a GPU, and how much memory they may take there.

That depends on the engine, so it is final only once the model is known. Errors: UsageError for a ``--device`` that is not there.
"""

from __future__ import annotations

import json
import logging
import platform
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import trio

from meshd import device
from meshd.config import Config
from meshd.election.capacity import RUNTIME_MB, capacity_for, measured_capacity_mb
from meshd.election.settings import ElectionSettings
from meshd.errors import UsageError
from meshd.inference.engines import ENGINES, engine_of
from meshd.models.store import LocalModel
from meshd.system.python import module_command
from meshd.vocabulary import MB, ModelSpec

_DRIVER_S: Final = 60.0
_LOG: Final = logging.getLogger("meshd")
_first_listed: Final[dict[str, list[device.Gpu]]] = {}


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


def choose(config: Config, processor: Placement, gpus: Sequence[device.Gpu], needed_mb: int = 0) -> Placement | None:
    """The GPU with the most free memory among those that ``--device`` allows, a dedicated one first; None if there is none.

    ``auto`` passes over a GPU that holds less of ``needed_mb`` than the processor does: the room might then lack layers.
    """
    allowed = [gpu for gpu in gpus if config.device in ("auto", "gpu", gpu.backend)]
    if config.device == "auto" and platform.machine() == "x86_64":  # Metal on Intel Macs is known for wrong results
        allowed = [gpu for gpu in allowed if gpu.backend != "mps"]
    best = max(allowed, key=lambda gpu: (not gpu.integrated, gpu.free_bytes), default=None)
    if best is None:
        return None
    capacity_mb = measured_capacity_mb(best.free_bytes / MB)
    if best.integrated:
        capacity_mb = min(capacity_mb, processor.capacity_mb)
    if config.device == "auto" and capacity_mb < min(needed_mb, processor.capacity_mb):
        _LOG.warning(
            "%s has room for %d of %d MB, so the processor computes; --device gpu takes the layers that fit",
            best.name,
            capacity_mb,
            needed_mb,
        )
        return None
    if config.capacity_mb is not None:
        capacity_mb = min(capacity_mb, config.capacity_mb) if config.device == "auto" else config.capacity_mb
    return Placement(capacity_mb, best.backend, best.name) if capacity_mb or config.device != "auto" else None


async def place(config: Config, served: LocalModel, processor: Placement) -> Placement:
    """Where the layers of ``served`` run."""
    if config.device == "cpu":
        return processor
    kind = engine_of(served.spec.dtype) if served.folder is not None else None
    if kind is None or kind.gpus is None:
        cause = f"{served.spec.name} is computed on the CPU only"
    elif not kind.installed:
        cause = kind.missing(served.spec.dtype)
    elif config.device == "auto" and (config.capacity_mb == 0 or not kind.may_have_gpus()):
        return processor
    elif found := choose(config, processor, await _before_loading(kind.gpus), _needed_mb(config, served.spec)):
        return found
    else:
        cure = "it needs a driver, and a build with its backend (docs/gpus.md)"
        cause = f"{kind.packages[0]} finds no such GPU: {cure}"
    if config.device == "auto":
        return processor
    raise UsageError(f"--device {config.device}: {cause}")


def _needed_mb(config: Config, spec: ModelSpec) -> int:
    """The capacity for the pinned layers, else for the whole model."""
    layers = config.layers if config.layers and spec.whole.covers(config.layers) else spec.whole
    return capacity_for(spec.weight_bytes(layers), ElectionSettings(kv_reserve=config.kv_reserve))


async def _before_loading(module: str) -> list[device.Gpu]:
    """The GPUs as first found. Later their free memory lacks this node's own models, which can make room for another."""
    if not _first_listed.get(module):
        _first_listed[module] = await listed_by(module)
    return _first_listed[module]


async def listed_by(module: str) -> list[device.Gpu]:
    """The GPUs that ``module`` prints. A driver that fails or hangs counts as no GPU."""
    try:
        with trio.fail_after(_DRIVER_S):
            command = module_command(module)
            done = await trio.run_process(command, capture_stdout=True, capture_stderr=True)
        gpus = [device.Gpu(**fields) for fields in json.loads(done.stdout.rpartition(b"\n")[2])]
    except (OSError, ValueError, subprocess.CalledProcessError, trio.TooSlowError) as error:
        _LOG.warning("GPUs cannot be listed: %s", str(error) or "the driver does not answer")
        return []
    if not gpus and (said := " ".join(done.stderr.decode(errors="replace").split())):
        _LOG.warning("no GPU is usable: %.500s", said)
    return gpus
