"""Chooses which GPUs this node's layers may use in addition to the CPU, and how much memory they may take.

The choice depends on the engine, so it is final only once the model is known. A GPU is used only after it passes a test
computation. Memory bandwidths are measured for the planner. The engine then decides which weights go on which device
(`sizes.offload`). A ``--device`` that is missing or broken raises UsageError.
"""

from __future__ import annotations

import logging
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from meshd.config import Config
from meshd.errors import EngineFailed, UsageError
from meshd.inference.engines import ENGINES, EngineKind, engine_of, runtime_mb_of
from meshd.inference.gpu_trial import BUSY, TRIAL_S, cause_in, gpus_in
from meshd.inference.passed_checks import VALID_S, PassedChecks
from meshd.models.sizes.experts import experts_of
from meshd.models.sizes.offload import PROCESSOR, WORKING_MB, GpuLimit
from meshd.models.storage.store import LocalModel
from meshd.planning.capacity import capacity_for, measured_capacity_mb
from meshd.planning.settings import ElectionSettings
from meshd.system import device
from meshd.system.head_start import HEAD_START
from meshd.system.jobs import run_job
from meshd.system.memory_offer import MemoryOffer, memory_offer
from meshd.system.python import module_command
from meshd.vocabulary import MB, Capability, GpuMemory, ModelSpec

# An integrated GPU must beat the CPU by this factor to justify losing bit-exact output.
MIN_INTEGRATED_GPU_SPEEDUP: Final = 1.5
# An integrated GPU is used even if it is no faster than the CPU, provided that it adds more than this much memory that
# the CPU cannot use.
_LARGE_INTEGRATED_GPU_MB: Final = 8192
# Efficiency cores are used only if they speed up the benchmark by this factor. The margin is needed because a real
# model's threads synchronise more often than the benchmark's.
_MIN_ALL_CORES_SPEEDUP: Final = 1.25
_MIN_GPU_FRACTION: Final = 0.75  # Layers may use at least this fraction of a GPU's free memory.
# A CPU-only node is benchmarked only for models of at least this size. For a smaller model, better partitioning would
# not repay the benchmark's start-up time.
_MIN_BENCHMARKED_MODEL_BYTES: Final = 256 * MB
# A measured memory bandwidth is capped at this value.
_MAX_MB_PER_S: Final = 1 << 30
# A speed measured while other programs were busy is reused for this long, since they are probably still running.
_BUSY_VALID_S: Final = 600.0
_DRIVER_TIMEOUT_S: Final = 60.0
_LOG: Final = logging.getLogger("meshd")
_first_listed: Final[dict[str, list[device.Gpu]]] = {}
# This caches benchmark results by module, device and thread count.
_passed: Final[dict[tuple[str, str, int], int]] = {}


@dataclass(frozen=True, slots=True)
class Placement:
    """The devices on which a node computes a model, and their memory.

    - ``capacity_mb`` covers weights and KV cache, and includes the ``gpus``.
    - ``device`` is the device type advertised to peers.
    - ``warning`` explains why a GPU was skipped, if one was.
    - ``offer`` is the available memory from which an automatic capacity was derived, beside ``runtime_mb``.
    - ``mb_per_s`` maps each benchmarked device's name to its bandwidth for reading weights.
    - ``cores`` is the fastest thread count, or 0 if it was not measured.
    - ``is_undivided`` is true for torch and embedding models on a GPU, whose batch sizes are fixed.
    """

    capacity_mb: int
    device: str = "cpu"
    gpus: tuple[GpuLimit, ...] = ()
    warning: str = ""
    offer: MemoryOffer | None = field(default=None, compare=False)
    runtime_mb: int = field(default=0, compare=False)
    mb_per_s: Mapping[str, int] = field(default_factory=dict, compare=False)
    cores: int = field(default=0, compare=False)
    is_undivided: bool = field(default=False, compare=False)

    @property
    def capability(self) -> Capability:
        """The memory sizes and bandwidths to advertise for planning."""
        gpus = tuple(
            GpuMemory(gpu.size_mb - min(WORKING_MB, gpu.size_mb // 4), self.mb_per_s[gpu.name])
            for gpu in self.gpus
            if gpu.name in self.mb_per_s
        )
        return Capability(self.device, self.capacity_mb, gpus=gpus, ram_mb_per_s=self.mb_per_s.get(PROCESSOR, 0))

    def with_ram(self, ram_bytes: int | None) -> Placement:
        """Return the placement for a machine that now offers this much RAM. Only an automatic capacity changes."""
        if self.offer is None or ram_bytes is None:
            return self
        before_mb, now_mb = (measured_capacity_mb(each / MB, self.runtime_mb) for each in (self.offer.ram, ram_bytes))
        return replace(
            self, capacity_mb=self.capacity_mb + now_mb - before_mb, offer=replace(self.offer, ram=ram_bytes)
        )

    @property
    def gpu(self) -> str:
        """The GPUs' names, or "" for a CPU-only placement."""
        return " and ".join(gpu.name for gpu in self.gpus)


def cpu_placement(config: Config, engine: str = "") -> Placement:
    """Return the CPU placement, with the configured capacity or else the available RAM minus runtime and headroom.

    If ``engine`` is unknown, the smallest runtime is assumed, so that no model is refused because of an engine that it
    does not use.
    """
    if config.capacity_mb is not None:
        return Placement(config.capacity_mb)
    possible = [kind for kind in ENGINES.values() if kind.installed] or list(ENGINES.values())
    runtime_mb = ENGINES[engine].runtime_mb if engine in ENGINES else min(kind.runtime_mb for kind in possible)
    # Processes that were started early to speed up loading count as runtime overhead, so their memory is added back
    # here.
    offer = memory_offer(HEAD_START.held_bytes)
    return Placement(measured_capacity_mb(offer.ram / MB, runtime_mb), offer=offer, runtime_mb=runtime_mb)


def _beside_runtime(cpu: Placement, served: LocalModel) -> Placement:
    """Return the CPU placement with its automatic capacity recomputed for this model's runtime overhead."""
    if cpu.offer is None or served.folder is None:
        return cpu
    runtime_mb = runtime_mb_of(served.spec)
    return replace(cpu, capacity_mb=measured_capacity_mb(cpu.offer.ram / MB, runtime_mb), runtime_mb=runtime_mb)


def _own_mb(gpu: device.Gpu, cpu: Placement) -> int:
    """Return the MB of a GPU's free memory that the CPU capacity does not already include."""
    if not gpu.integrated:
        return gpu.free_bytes // MB
    return cpu.offer.beyond_ram(gpu) // MB if cpu.offer else 0


def _must_be_faster(config: Config, gpu: device.Gpu, cpu: Placement) -> bool:
    """Return whether ``--device auto`` requires this GPU to beat the CPU, as it does for most small integrated GPUs."""
    is_modest = gpu.integrated and gpu.backend != "mps" and _own_mb(gpu, cpu) <= _LARGE_INTEGRATED_GPU_MB
    return config.device == "auto" and is_modest


def gpu_limit_mb(config: Config, gpu: device.Gpu, processor: Placement) -> int:
    """Return the maximum MB of a GPU's memory that layers may use.

    A reserve is left for the driver, but never more than a quarter of the free memory.
    """
    free_mb = gpu.free_bytes / MB
    size_mb = max(measured_capacity_mb(free_mb), int(_MIN_GPU_FRACTION * free_mb))
    if gpu.integrated:
        size_mb = min(size_mb, processor.capacity_mb + _own_mb(gpu, processor))
    if config.gpu_mb is not None:
        size_mb = min(size_mb, config.gpu_mb)
    return size_mb


def offloaded(config: Config, processor: Placement, gpus: Sequence[device.Gpu]) -> Placement:
    """Return a placement that spreads layers over these GPUs and the machine's RAM.

    Memory that a built-in GPU shares with the machine counts once.
    """
    limits = tuple(GpuLimit(gpu.name, gpu_limit_mb(config, gpu, processor)) for gpu in gpus)
    capacity_mb = processor.capacity_mb
    if config.capacity_mb is None:
        capacity_mb += sum(min(gpu_limit_mb(config, gpu, processor), _own_mb(gpu, processor)) for gpu in gpus)
    return Placement(capacity_mb, gpus[0].backend, limits, offer=processor.offer, runtime_mb=processor.runtime_mb)


def undivided(config: Config, processor: Placement, gpu: device.Gpu, needed_mb: int = 0) -> Placement | None:
    """Return a placement entirely on one GPU, for torch and embedding models, or None if the GPU is too small.

    ``--device auto`` skips a GPU that holds less of ``needed_mb`` than the CPU would, because the room might then lack
    layers.
    """
    capacity_mb = min(measured_capacity_mb(gpu.free_bytes / MB), gpu_limit_mb(config, gpu, processor))
    if config.device == "auto" and capacity_mb < min(needed_mb, processor.capacity_mb):
        return None
    if config.capacity_mb is not None:
        capacity_mb = min(capacity_mb, config.capacity_mb) if config.device == "auto" else config.capacity_mb
    if config.gpu_mb is not None:
        capacity_mb = min(capacity_mb, config.gpu_mb)
    if config.device == "auto" and not capacity_mb:
        return None
    return Placement(capacity_mb, gpu.backend, (GpuLimit(gpu.name, capacity_mb),), is_undivided=True)


def ranked(config: Config, gpus: Sequence[device.Gpu]) -> list[device.Gpu]:
    """The GPUs that ``--device`` allows: dedicated ones first, and those with more free memory before the others."""
    allowed = [gpu for gpu in gpus if config.device in ("auto", "gpu", gpu.backend)]
    # Metal on Intel Macs is known to give wrong results.
    if config.device == "auto" and platform.machine() == "x86_64":
        allowed = [gpu for gpu in allowed if gpu.backend != "mps"]
    return sorted(allowed, key=lambda gpu: (gpu.integrated, -gpu.free_bytes))


async def expected_gpu_mb(config: Config, kind: EngineKind) -> int:
    """Return the MB that GPUs will add to the capacity of a node without a model, if they pass their test computation."""
    is_automatic = config.capacity_mb is None and config.device != "cpu"
    if not (is_automatic and kind.may_have_gpus()):
        return 0
    try:
        # Do not cache this list of GPUs, because their free memory may change before the first model arrives.
        listed = await listed_by(str(kind.gpus))
    except EngineFailed:  # `place` reports this error later.
        return 0
    cpu = cpu_placement(config)
    gpus = [gpu for gpu in ranked(config, listed) if not _must_be_faster(config, gpu, cpu)]
    taken = [gpu for gpu in gpus if gpu is gpus[0] or _adds_to(gpus[0], gpu)]
    return offloaded(config, cpu, taken).capacity_mb - cpu.capacity_mb if taken else 0


async def place(
    config: Config, served: LocalModel, processor: Placement, faults: Mapping[str, str] | None = None
) -> Placement:
    """Choose the devices that compute the layers of ``served``, and benchmark them if that is worthwhile.

    ``faults`` maps each GPU that has failed with this model to its error.
    """
    chosen = await _choose(config, served, _beside_runtime(processor, served), faults or {})
    is_large = served.spec.weight_bytes(served.spec.whole) >= _MIN_BENCHMARKED_MODEL_BYTES
    is_worth_timing = chosen.capacity_mb > 0 and (is_large or bool(chosen.gpus))
    ram_mb_per_s = await cpu_read_speed(config, served, remembers=True) if is_worth_timing else 0
    if not ram_mb_per_s:
        return chosen
    trial = str(engine_of(served.spec.dtype).gpu_trial)
    # Each GPU has already been benchmarked, so these results are cached.
    speeds = {gpu.name: await tried(trial, gpu.name, config) for gpu in chosen.gpus}
    return replace(chosen, mb_per_s={PROCESSOR: ram_mb_per_s, **speeds}, cores=await _best_threads(trial, config))


async def cpu_read_speed(config: Config, served: LocalModel, *, remembers: bool = False) -> int:
    """Return the MB/s at which the CPU reads this model's weights, or 0 if measuring would require loading the model.

    If ``remembers`` is true, the result is cached across restarts.
    """
    kind = engine_of(served.spec.dtype) if served.folder is not None and served.embedder is None else None
    if kind is None or kind.gpu_trial is None or not kind.installed:
        return 0
    try:
        return await tried(kind.gpu_trial, PROCESSOR, config, served.folder if remembers else None)
    except EngineFailed as error:
        _LOG.warning("the CPU cannot be timed, so layers are divided by memory alone: %s", error.message)
        return 0


async def _choose(config: Config, served: LocalModel, cpu: Placement, faults: Mapping[str, str]) -> Placement:
    if config.device == "cpu":
        return cpu
    kind = engine_of(served.spec.dtype) if served.folder is not None else None
    if kind is None or kind.gpus is None:
        cause = f"{served.spec.name} is computed on the CPU only"
    elif config.gpu_mb == 0:
        cause = "--gpu-mb 0 leaves it no memory"
    elif not kind.installed:
        cause = kind.missing(served.spec.dtype)
    elif config.device == "auto" and (config.capacity_mb == 0 or not kind.may_have_gpus()):
        return cpu
    else:
        found, objections = await _on_gpus(config, served, cpu, faults)
        if found or config.device == "auto":
            return _explained(found or cpu, served.spec.name, objections)
        remedy = "it needs a driver, and a build with its backend (docs/gpus.md)"
        cause = "; ".join(objections) or f"{kind.packages[0]} finds no such GPU: {remedy}"
        cause += "; --device cpu or auto takes the CPU"
    if config.device == "auto":
        return cpu
    raise UsageError(f"--device {config.device}: {cause}")


def _explained(placement: Placement, model: str, objections: Sequence[str]) -> Placement:
    if not objections:
        return placement
    warning = f"{model} runs on {placement.gpu or 'the CPU'}, because {'; '.join(objections)}"
    _LOG.warning("%s", warning)
    return replace(placement, warning=warning)


async def _on_gpus(
    config: Config, served: LocalModel, cpu: Placement, faults: Mapping[str, str]
) -> tuple[Placement | None, list[str]]:
    """Return the placement on the usable GPUs, or None, and the reasons why other GPUs were rejected."""
    kind = engine_of(served.spec.dtype)
    try:
        gpus = await _before_loading(str(kind.gpus))
    except EngineFailed as error:
        return None, [error.message]
    offloads = kind.offloads and served.embedder is None
    taken: list[device.Gpu] = []
    objections: list[str] = []
    for gpu in ranked(config, gpus):
        if taken and not (offloads and _adds_to(taken[0], gpu)):
            continue
        objection = _too_small(config, served.spec, cpu, gpu, offloads=offloads)
        objection = objection or faults.get(gpu.name) or await _rejection_reason(config, kind, gpu, cpu)
        if objection:
            objections.append(f"{gpu} {objection}")
        else:
            taken.append(gpu)
    if not taken:
        return None, objections
    return offloaded(config, cpu, taken) if offloads else undivided(config, cpu, taken[0]), objections


def _adds_to(first: device.Gpu, other: device.Gpu) -> bool:
    """Return whether ``other`` is worth using in addition to the ``first`` GPU.

    An integrated GPU would slow down a discrete one, and a different backend may list the same card again.
    """
    return not other.integrated and other.backend == first.backend


def _too_small(config: Config, spec: ModelSpec, cpu: Placement, gpu: device.Gpu, *, offloads: bool) -> str:
    """Return a message if a GPU has too little memory for the model, else ""."""
    size_mb = gpu_limit_mb(config, gpu, cpu)
    if offloads:
        needed_mb = _smallest_part_mb(spec)
        if size_mb < needed_mb and config.device == "auto":
            return f"has room for {size_mb} MB, and the model's smallest part takes {needed_mb} MB"
        return ""
    needed_mb = _needed_mb(config, spec)
    if undivided(config, cpu, gpu, needed_mb) is None:
        size_mb = min(size_mb, measured_capacity_mb(gpu.free_bytes / MB))
        return f"has room for {size_mb} of {needed_mb} MB (--device gpu takes the layers that fit)"
    return ""


def _smallest_part_mb(spec: ModelSpec) -> int:
    """Return the MB of the smallest part worth putting on a GPU: the output head and one layer without its MoE experts."""
    sizes = zip(spec.layer_bytes, experts_of(spec).tensor_bytes, strict=True)
    return -(-(spec.head_bytes + min(size - sum(experts) for size, experts in sizes)) // MB)


async def _rejection_reason(config: Config, kind: EngineKind, gpu: device.Gpu, cpu: Placement) -> str:
    """Run a test computation on a GPU. Return the reason if the GPU fails or is too slow, and otherwise ""."""
    must_be_faster = _must_be_faster(config, gpu, cpu)
    override = "(--device gpu takes it anyway)"
    if kind.gpu_trial is None:
        return f"is integrated, and not known to be faster {override}" if must_be_faster else ""
    try:
        mb_per_s = await tried(kind.gpu_trial, gpu.name, config)
        if not must_be_faster:
            return ""
        speedup = mb_per_s / await tried(kind.gpu_trial, PROCESSOR, config)
    except EngineFailed as error:
        return f"does not compute: {error.message}"
    if speedup < MIN_INTEGRATED_GPU_SPEEDUP:
        return f"is integrated, and has only {speedup:.2g} times the CPU's speed {override}"
    return ""


def _needed_mb(config: Config, spec: ModelSpec) -> int:
    """Return the capacity in MB that the pinned layers need, or the whole model if none are pinned."""
    layers = config.layers if config.layers and spec.whole.covers(config.layers) else spec.whole
    return capacity_for(spec.weight_bytes(layers), ElectionSettings.of(config))


async def _before_loading(module: str) -> list[device.Gpu]:
    """Return the GPUs with the free memory that they had before this node loaded any model.

    The first result is cached. A later query would show the memory of this node's own models as used, although those
    models can be evicted.
    """
    if not _first_listed.get(module):
        _first_listed[module] = await listed_by(module)
    return _first_listed[module]


async def listed_by(module: str) -> list[device.Gpu]:
    """Run ``module`` in a child process, and return the GPUs that it lists.

    Raises EngineFailed if a driver fails or hangs, or says why there are none.
    """
    try:
        printed, said = await _run(module_command(module), _DRIVER_TIMEOUT_S)
        gpus = gpus_in(printed)
    except EngineFailed as error:
        raise EngineFailed(f"GPUs cannot be listed: {error}") from None
    if not gpus and said.strip():
        raise EngineFailed(f"no GPU is usable: {cause_in(said, 0)}")
    return gpus


async def tried(module: str, name: str, config: Config, folder: Path | None = None) -> int:
    """Benchmark a GPU or the CPU (`PROCESSOR`), and return the MB of weights that it reads per second.

    A successful benchmark is not repeated, because this node's own models would distort it. If ``folder`` is given, the
    CPU's speed is saved in that model's store for later starts. Raises EngineFailed.
    """
    if name == PROCESSOR:
        return await _timed(module, name, await _best_threads(module, config, folder), config, folder)
    return await _timed(module, name, config.threads or device.cores(), config)


async def _best_threads(module: str, config: Config, folder: Path | None = None) -> int:
    """Return ``--threads`` if set, or else the number of performance cores, or of all cores if that is clearly faster.

    Raises EngineFailed.
    """
    fast = device.cores(efficient=False)
    every = device.cores(efficient=True)
    if config.threads or every == fast:
        return config.threads or fast
    with_every = await _timed(module, PROCESSOR, every, config, folder)
    with_fast = await _timed(module, PROCESSOR, fast, config, folder)
    return every if with_every >= _MIN_ALL_CORES_SPEEDUP * with_fast else fast


async def _timed(module: str, name: str, threads: int, config: Config, folder: Path | None = None) -> int:
    """Return a device's bandwidth, from the in-memory cache, from a result saved for ``folder``, or from a new benchmark."""
    key = module, name, threads
    if key in _passed:
        return _passed[key]
    checks = PassedChecks(folder.parent) if folder else None
    check = key, str(config.state), str(folder), sorted(device.cpu_features())
    speed = await trio.to_thread.run_sync(checks.result_of, check) if checks else None
    if not speed:
        if name == PROCESSOR:
            # Stop the processes that were started early to speed up loading, because they would distort the benchmark.
            await HEAD_START.dismiss()
        limit = [] if name == PROCESSOR or config.gpu_mb is None else [str(config.gpu_mb)]
        printed, _ = await _run(module_command(module, name, str(threads), *limit), TRIAL_S)
        speed = max(round(float(printed.rpartition("mb_per_s=")[2].split()[0])), 1)
        valid_s = VALID_S
        if BUSY in printed.splitlines():
            _LOG.info("the CPU was benchmarked while other programs were busy; a later start measures it again")
            valid_s = _BUSY_VALID_S
        if checks:
            await trio.to_thread.run_sync(partial(checks.add, check, result=speed, valid_s=valid_s))
    _passed[key] = min(speed, _MAX_MB_PER_S)
    return _passed[key]


async def _run(command: list[str], limit_s: float) -> tuple[str, str]:
    """Return the stdout and stderr of a process that loads a GPU's driver. Raises EngineFailed."""
    try:
        done = await run_job(command, limit_s=limit_s)
    except trio.TooSlowError:
        raise EngineFailed(f"the driver does not answer within {limit_s:g} s") from None
    except OSError as error:
        raise EngineFailed(str(error)) from None
    if done.status:
        raise EngineFailed(cause_in(done.said, done.status))
    return done.output.decode(errors="replace"), done.said
