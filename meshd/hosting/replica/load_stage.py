"""Loads a stage by fetching the weights of its layer range and starting its engine.

The synthetic test model runs in this process, and real models run in a worker process. The worker is limited to this
model's part of the node's memory. A range that does not fit is rejected before any allocation.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.election.service import taking_part
from meshd.errors import (
    DoesNotFit,
    EngineFailed,
    LocalError,
    MeshdError,
    ModelRefused,
    StateError,
    StoreFull,
    WeightsDamaged,
)
from meshd.eventlog import EventLog
from meshd.hosting.replica.placement import Placement
from meshd.hosting.spares.disk_speed import disk_bytes_per_s
from meshd.hosting.stored.integrity import IntegrityService
from meshd.inference.engine import Engine
from meshd.inference.engines import engine_of, why_not_from_disk
from meshd.inference.model_kv import ModelKv
from meshd.inference.worker.calls.messages import no_draft_head
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.memory_ledger import MemoryNeed, ledger
from meshd.models.catalog import head_repository
from meshd.models.files import disk_errors
from meshd.models.formats.manifest import SidecarRecord, read_manifest
from meshd.models.formats.sidecars import DRAFT_HEAD, Sidecar
from meshd.models.formats.spec import tensors_of
from meshd.models.hash_model import HashModel
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sizes.kv_budget import kv_type_of
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import LOAD_WAITING, MB, LayerRange, Loading, stored_name

# --- weights ----------------------------------------------------------------------------------------------------------
# Weights come from the local disk, then from peers, then from the model's source (unless ``--offline`` is set).
# Unavailable weights are reported by file and layer. Failures raise ModelRefused, StoreFull or StateError.

Pull = Callable[[str, LayerRange], Awaitable[None]]


class Weights:
    """Fetches missing weights. ``pull`` downloads layers from the model's source; None if that is not allowed."""

    def __init__(self, fetcher: Fetcher, pull: Pull | None) -> None:
        self._fetcher = fetcher
        self._pull = pull

    async def lack(self, served: LocalModel, layers: LayerRange) -> bool:
        """Return whether any weights of ``layers`` are missing from the local disk."""
        return served.folder is not None and await trio.to_thread.run_sync(_lacking, served.folder, layers) is not None

    async def ensure(self, served: LocalModel, layers: LayerRange, progress: Callable[[float], None]) -> None:
        """Fetch into the model's folder any weights of ``layers`` that it lacks."""
        folder = served.folder
        if folder is None:
            return
        lacking = await trio.to_thread.run_sync(_lacking, folder, layers)
        if lacking is None:
            return
        try:
            await self._fetcher.fetch(served.spec.digest, layers, progress)
        except (StoreFull, StateError):
            raise
        except MeshdError as error:
            await self._from_source(served, layers, lacking, error)

    async def later_sidecar(self, served: LocalModel, sidecar: Sidecar) -> SidecarRecord | None:
        """Look for an auxiliary file, such as a draft head, that was added to the model after it was stored.

        Returns the file's record from the local manifest or from a peer, or None.
        """
        folder = served.folder
        if folder is None:
            return None
        with disk_errors(folder):
            record = sidecar.record_in(await trio.to_thread.run_sync(read_manifest, folder))
        return record or await self._fetcher.adopt_sidecar(sidecar, served.spec.digest, folder)

    async def ensure_sidecar(
        self, served: LocalModel, sidecar: Sidecar, record: SidecarRecord, progress: Callable[[float], None]
    ) -> None:
        """Fetch a sidecar file, such as a projector, unless the model's folder has it undamaged."""
        folder = served.folder
        if folder is None or await trio.to_thread.run_sync(sidecar.is_in, folder, record):
            return
        try:
            await self._fetcher.sidecar(sidecar, served.spec.digest, folder, progress)
        except MeshdError as error:
            if self._pull is None or isinstance(error, StoreFull | StateError):
                raise
            with suppress(LocalError):
                await self._pull(stored_name(served.spec.name), sidecar.layer_of(served.spec))
            if not await trio.to_thread.run_sync(sidecar.is_in, folder, record):
                raise

    async def _from_source(
        self, served: LocalModel, layers: LayerRange, lacking: ModelRefused, why_not: MeshdError
    ) -> None:
        if self._pull is None or served.folder is None:
            raise ModelRefused(f"{lacking.message}; peers: {why_not.message}")
        try:
            await self._pull(stored_name(served.spec.name), layers)
        except LocalError as error:
            raise ModelRefused(f"{lacking.message}; peers: {why_not.message}; source: {error.message}") from error
        still = await trio.to_thread.run_sync(_lacking, served.folder, layers)
        if still is not None:
            raise still


def _lacking(folder: Path, layers: LayerRange) -> ModelRefused | None:
    """Return an error that names the missing weights of ``layers``, or None if all are stored.

    The error is raised instead if the model's manifest itself lists missing files, because no fetch can fix that.
    """
    with disk_errors(folder):
        try:
            tensors_of(folder, layers)
        except ModelRefused as error:
            if read_manifest(folder).missing_files:
                raise
            return error
    return None


# --- the loader -------------------------------------------------------------------------------------------------------

# A route may start or stop in the middle of an engine's layer range. The engine is prepared for at most this many such
# boundaries.
MAX_INNER_BOUNDARIES: Final = 3
# Layer ranges of at least this size start loading while they are still downloading. A smaller range is stored in one
# piece and loads too quickly to gain from the overlap.
MIN_LOAD_AHEAD_BYTES: Final = 1024 * MB
# The progress of a load is logged at this interval.
PROGRESS_S: Final = 5.0
# The model's MTP draft head is loaded only if it leaves KV memory for this many tokens, or for ``--context`` tokens if
# that is set.
MIN_CONTEXT_WITH_DRAFT_HEAD: Final = 32_768
_NOT_ON_THE_GPU: Final = "layers that run from the disk are computed by the CPU, and not by this node's GPU"


class LoadingLog:
    """Logs a `loading` event every few seconds while a load advances. A quick load logs none."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._due: float | None = None

    def note(self, loading: Loading | None, now: float) -> None:
        if loading is None:
            self._due = None
        elif self._due is None:
            self._due = now + PROGRESS_S
        elif now >= self._due:
            self._due = now + PROGRESS_S
            text = f"layers {loading.layers}: {loading.stage}, {100 * loading.progress:.0f} %"
            self._log.emit(
                "loading", text=text, layers=loading.layers.json(), stage=loading.stage, progress=loading.progress
            )


def log_worker_line(line: str) -> None:
    """Log a line from the stderr of a worker process."""
    logging.getLogger("meshd.daemon").info("worker: %s", line)


def inner_boundaries(directory: Directory, digest: str, layers: LayerRange) -> tuple[int, ...]:
    """Return the boundaries of other nodes' ranges within ``layers``, where routes may enter and leave.

    Only the most frequent are kept, since each slows an engine that splits its layers.
    """
    adverts = [member.advert for member in taking_part(directory) if member.advert.offer.digest == digest]
    ranges = [
        held
        for advert in adverts
        for held in (advert.offer.layers, advert.offer.loading and advert.offer.loading.layers)
        if held
    ]
    edges = Counter(edge for held in ranges for edge in (held.start, held.end) if layers.start < edge < layers.end)
    return tuple(sorted(edge for edge, _ in edges.most_common(MAX_INNER_BOUNDARIES)))


class StageLoader:
    """Starts the engines of one served model.

    ``nursery`` holds the workers' tasks; ``kv_bytes`` gives the size of the next engine's KV cache.
    """

    def __init__(
        self,
        config: Config,
        local: LocalModel,
        placement: Placement,
        nursery: trio.Nursery,
        *,
        weights: Weights,
        integrity: IntegrityService,
        roster: Roster,
        kv_bytes: Callable[[Callable[[str, float], None]], Awaitable[int]],
        kv: ModelKv,
    ) -> None:
        self._config, self._local, self._placement = config, local, placement
        self._nursery, self._weights, self._integrity, self._roster = nursery, weights, integrity, roster
        self._kv_bytes = kv_bytes
        self._kv = kv

    async def __call__(self, layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
        served = self._local
        if served.rehearsal is not None:
            return self._synthetic_engine(
                served.rehearsal, layers, generation, self._options(layers, await self._kv_bytes(progress))
            )
        await self._integrity.check_small_files()
        spawn = partial(self._spawn, layers, generation, progress=progress)
        prepare = partial(self._prepare, layers, progress)
        with suppress(WeightsDamaged):
            if await self._loads_while_fetching(layers):
                return await spawn(await self._memory_options(layers, progress), fetch=prepare)
            return await spawn(await prepare())
        # The engine reported only the first damage that it found, so check all layers.
        await self._integrity.check_layers(layers, partial(progress, "checking"))
        return await spawn(await prepare())

    async def from_disk(self, layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
        """Start an engine whose weights stay on disk. It computes on the CPU and shares the model's KV cache memory.

        This method is a `Loader`. The worker verifies every piece that it reads, and records damage in the repair log.
        """
        served = self._local
        if why_not := why_not_from_disk(served.spec):
            raise ModelRefused(why_not)
        engine: Engine
        if served.rehearsal is not None:
            engine = self._synthetic_engine(served.rehearsal, layers, generation, await self._disk_options(layers))
        else:
            await self._integrity.check_small_files()
            await self._weights.ensure(served, layers, partial(progress, "fetching"))
            await self._integrity.leave_to_engine(layers)
            engine = await self._spawn(layers, generation, await self._disk_options(layers), progress)
        self._nursery.start_soon(self._kv.share_with, engine)
        return engine

    async def _loads_while_fetching(self, layers: LayerRange) -> bool:
        """Return whether the worker should start before the download ends, and repack each layer's weights on arrival."""
        served = self._local
        packs = engine_of(served.spec.dtype).checks_weights and not (self._placement.gpus or served.embedder)
        is_large = served.spec.stored_bytes(layers) >= MIN_LOAD_AHEAD_BYTES
        return packs and is_large and await self._weights.lack(served, layers)

    async def _prepare(self, layers: LayerRange, progress: Callable[[str, float], None]) -> WorkerOptions:
        """Fetch all files that ``layers`` need, repair what is known to be damaged, and return the worker's options."""
        await self._weights.ensure(self._local, layers, partial(progress, "fetching"))
        if engine_of(self._local.spec.dtype).checks_weights:
            await self._integrity.leave_to_engine(layers)
        else:
            await self._integrity.check_layers(layers, partial(progress, "checking"))
        draft_head_leaves, warnings = await self._draft_head(layers, partial(progress, "fetching"))
        options = await self._memory_options(layers, progress)
        return replace(options, draft_head_leaves=draft_head_leaves, warnings=(*options.warnings, *warnings))

    async def _memory_options(self, layers: LayerRange, progress: Callable[[str, float], None]) -> WorkerOptions:
        placement = self._placement
        return replace(
            self._options(layers, await self._kv_bytes(progress)),
            memory_bytes=(placement.capacity_mb + engine_of(self._local.spec.dtype).runtime_mb) * MB,
            gpus=placement.gpus,
            warnings=(placement.warning,) if placement.warning else (),
        )

    def _options(self, layers: LayerRange, kv_bytes: int) -> WorkerOptions:
        config, spec = self._config, self._local.spec
        return WorkerOptions(
            # Use the dtype that the model's digest implies, whatever the node's settings or the model's config say.
            dtype=spec.dtype,
            threads=config.threads or 0,
            cores=self._placement.cores,
            deterministic=config.deterministic,
            kernels=config.kernels,
            offline=not config.may_install,
            kv_type=kv_type_of(spec),
            kv_bytes=kv_bytes,
            max_batch=config.batch,
            prefix_bytes=None if config.prefix_cache_mb is None else config.prefix_cache_mb * MB,
            prefix_ttl_s=config.prefix_cache_ttl,
            yields=bool(config.yield_),
            cuts=inner_boundaries(self._roster.directory, spec.digest, layers),
            embeds=self._local.embedder is not None,
            state_folder=config.state,
        )

    async def _disk_options(self, layers: LayerRange) -> WorkerOptions:
        speed = await disk_bytes_per_s(self._local)
        if not speed:
            raise ModelRefused(f"{self._local.spec.name} cannot be run from this node's disk")
        warnings = (_NOT_ON_THE_GPU,) if self._placement.gpu else ()
        options = self._options(layers, self._kv.kv_bytes_from_disk(layers))
        return replace(options, disk_bytes_per_s=speed, missed_share=self._kv.missed_share(layers), warnings=warnings)

    def _synthetic_engine(
        self, model: HashModel, layers: LayerRange, generation: int, options: WorkerOptions
    ) -> Engine:
        from meshd.inference.hash_engine.engine import HashEngine  # noqa: PLC0415 - It loads the whole worker loop.

        return HashEngine(
            self._local.spec,
            layers,
            seed=model.seed,
            step_ms=model.step_ms,
            recurrent=model.recurrent,
            state_bytes=model.state_bytes,
            generation=generation,
            kv_bytes=options.kv_bytes,
            max_batch=options.max_batch,
            prefix_bytes=options.prefix_bytes,
            prefix_ttl_s=options.prefix_ttl_s,
            disk_bytes_per_s=options.disk_bytes_per_s,
        )

    async def _spawn(
        self,
        layers: LayerRange,
        generation: int,
        options: WorkerOptions,
        progress: Callable[[str, float], None],
        fetch: Callable[[], Awaitable[WorkerOptions]] | None = None,
    ) -> WorkerEngine:
        if (folder := self._local.folder) is None:
            raise ModelRefused(f"{self._local.spec.name} has no folder in the store")
        if not options.disk_bytes_per_s:
            await self._await_memory(layers, progress)
        try:
            return await WorkerEngine.spawn(
                self._nursery,
                folder,
                self._local.spec,
                layers,
                generation=generation,
                log=log_worker_line,
                options=options,
                progress=lambda share: progress("loading", share),
                fetch=fetch,
            )
        except (ModelRefused, DoesNotFit) as error:
            # EngineFailed makes `gpu_fallback` try another device.
            if options.gpus and not isinstance(error, WeightsDamaged):
                raise EngineFailed(error.message) from None
            raise

    async def _await_memory(self, layers: LayerRange, progress: Callable[[str, float], None]) -> None:
        """Wait until the weights fit into the RAM that is free now, if the capacity is only a measurement. Raises Busy."""
        if self._placement.offer is None or self._placement.gpus:
            return
        spec = self._local.spec
        weights = MemoryNeed(f"loading layers {layers} of {spec.name}", spec.weight_bytes(layers))
        if not ledger().fits(weights):
            progress(LOAD_WAITING, 0.0)
            await ledger().wait_for(weights)

    async def _draft_head(self, layers: LayerRange, progress: Callable[[float], None]) -> tuple[int, tuple[str, ...]]:
        """Fetch the model's MTP draft head if the stage with ``layers`` would use it.

        Returns the context length in tokens for which the head must leave memory (0 if the head is not used), and any
        warnings.
        """
        served, spec = self._local, self._local.spec
        is_published = bool(served.quantisation and head_repository(spec.name))
        if not (served.draft_head or is_published) or layers.end < spec.num_layers or self._config.draft != "auto":
            return 0, ()
        try:
            record = served.draft_head or await self._weights.later_sidecar(served, DRAFT_HEAD)
            if record is None:
                remedy = f"`meshd stop {spec.name} --room` and then `meshd run {spec.name}` fetch it"
                return 0, (no_draft_head(f"no device has it; {remedy}"),)
            await self._weights.ensure_sidecar(served, DRAFT_HEAD, record, progress)
            # Only a surveyed head has its own embedding table. The model's is stored with the first layer.
            if not (spec.tied or record.surveyed):
                await self._weights.ensure(served, LayerRange(0, 1), progress)
        except MeshdError as error:
            return 0, (no_draft_head(f"this node lacks it ({error.message})"),)
        return min(spec.context, self._config.context or MIN_CONTEXT_WITH_DRAFT_HEAD), ()
