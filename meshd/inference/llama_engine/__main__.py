"""The llama.cpp engine's process: ``python -m meshd.inference.llama_engine FD`` (see `worker/process.py`)."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import msgpack

from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.comparison import ModelComparison
from meshd.inference.llama_engine.conformance.identity import library_name
from meshd.inference.llama_engine.conformance.verdict import own_verdict, require_feature
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.worker.calls import messages
from meshd.inference.worker.process import serve
from meshd.models.formats.manifest import read_facts
from meshd.models.gguf.architectures import quirks_of
from meshd.models.gguf.embedder import embedder_in
from meshd.system import device
from meshd.system.imports import lasting_imports

if TYPE_CHECKING:
    from meshd.inference.llama_engine.embedder import LlamaEmbedder
    from meshd.inference.llama_engine.ggml import Array
    from meshd.inference.llama_engine.kernels.native import Kernels
    from meshd.inference.llama_engine.stage import LlamaStage
    from meshd.inference.llama_engine.weights.from_disk.streamer import WeightStreamer

_SLOW_IMPORTS: Final = (
    "meshd.inference.llama_engine.calibration",
    "meshd.inference.worker.decoding.sampling",
    "numpy.random",
)
# Reading the weights counts for this fraction of the load progress, and calibration for the rest.
_READ_PROGRESS_FRACTION: Final = 0.95
# A stage that streams from disk may keep this many bytes of weights in memory, however small its budget is.
_MIN_RESIDENT_BUDGET_BYTES: Final = 16 << 20
# The warning about missing kernels uses these words after an earlier engine has exited with `ExactnessLost`.
_LATE_FALLBACK: Final = "operators at some context lengths or batch sizes"

# This holds the weights that `load_ahead` has repacked until `load` uses them. The key is the kernel set's name.
_packed_ahead: dict[str, dict[str, Array]] = {}


def load_ahead(config: messages.WorkerConfig) -> Iterator[float]:
    """Repack the weights for meshd's kernels while they download. Half of the threads are left free for the transfer."""
    from meshd.inference.llama_engine.kernels.choice import choose_kernels  # noqa: PLC0415  # numpy is slow to import.
    from meshd.inference.llama_engine.weights.ahead import pack_arriving  # noqa: PLC0415  # numpy is slow to import.

    if kernels := choose_kernels(config.kernels, config.gpu).kernels:
        threads = max(1, config.threads // 2)
        packed = _packed_ahead[kernels.name] = {}
        yield from pack_arriving(Path(config.folder), config.layers, kernels, threads, packed)


def load(
    config: messages.WorkerConfig, progress: Callable[[float], None]
) -> tuple[LlamaStage | LlamaEmbedder, messages.Loaded]:
    """Load the configured model, as an embedder if it is an embedding model and otherwise as a pipeline stage."""
    own_verdict()  # A refused library must be reported before the bindings fail on it.
    if (spec := embedder_in(Path(config.folder))) is None:
        return _load_stage(config, progress)
    from meshd.inference.llama_engine.embedder import LlamaEmbedder  # noqa: PLC0415  # numpy is slow to import.

    embedder = LlamaEmbedder(Path(config.folder), spec, threads=config.threads, gpu=config.gpu, progress=progress)
    return embedder, embedder.loaded()


def _load_stage(config: messages.WorkerConfig, progress: Callable[[float], None]) -> tuple[LlamaStage, messages.Loaded]:
    with lasting_imports():  # These modules import numpy, which is slow to load.
        from meshd.inference.llama_engine.calibration import Calibration, calibrate  # noqa: PLC0415  # numpy is slow to import.
        from meshd.inference.llama_engine.kernels.choice import choose_kernels  # noqa: PLC0415  # numpy is slow to import.
        from meshd.inference.llama_engine.kernels.on_demand import KernelCompiler  # noqa: PLC0415  # numpy is slow to import.
        from meshd.inference.llama_engine.kv.value_types import KV_BY_NAME  # noqa: PLC0415  # numpy is slow to import.
        from meshd.inference.llama_engine.library import engine_version, filter_warnings  # noqa: PLC0415  # numpy is slow to import.
        from meshd.inference.llama_engine.stage import LlamaStage  # noqa: PLC0415  # numpy is slow to import.

    def reading(part: float) -> None:
        progress(_READ_PROGRESS_FRACTION * part)

    facts = read_facts(Path(config.folder))
    checks = PassedChecks(Path(config.folder).parent)
    comparison = ModelComparison(Path(config.folder), config.digest, checks, progress)
    deviation = comparison.deviation(config.kv_type)
    comparison.confirm_sharding(facts.survey, deviation)
    choice = choose_kernels(
        config.kernels, config.gpu, KernelCompiler(sys.stderr.write, progress, offline=config.offline)
    )
    packed = _packed_ahead.get(choice.name)
    _packed_ahead.clear()
    disk = _disk_weights(config, choice.kernels, reading) if config.from_disk else None
    fallback = "fallback", config.digest, config.kv_type, choice.name, engine_version()
    stage = LlamaStage(
        Path(config.folder),
        config.layers,
        threads=config.threads,
        kv_bytes=config.kv_budget_bytes,
        kv_type=KV_BY_NAME[config.kv_type],
        cuts=config.cuts,
        gpus=config.gpus,
        context=config.context,
        exact=config.deterministic,
        draft_head=bool(config.draft_head_leaves),
        kernels=choice.kernels,
        known_inexact=[_LATE_FALLBACK] if checks.has(*fallback) else [],
        deviation=deviation,
        packing_threads=device.cores() if config.adapts else config.threads,
        packed=packed,
        disk=disk,
        progress=reading,
    )
    stage.on_exactness_lost = partial(checks.add, *fallback)
    # Skip calibration if an earlier load of this stage has already chosen the decode batch size.
    if disk and disk.notes.answer_rows:
        stage.answer_rows = disk.notes.answer_rows
        calibration = Calibration(0.0, 0.0, [])
    else:
        calibration = calibrate(stage, checks, config.digest, config.missed_share)
    if disk:
        disk.use_system_cache()
    warnings = [*own_verdict().warnings, *deviation.warnings, *calibration.warnings, *stage.loading_warnings]
    warnings += filter_warnings() if config.gpus else choice.warnings(stage.inexact)
    is_inexact = quirks_of(facts.values).inexact
    if is_inexact:
        warnings.append(f"the rounding of {facts.architecture} depends on the batch: a failover may change tokens")
    return stage, messages.Loaded(
        dtype=stage.dtype,
        arith=stage.arith,
        deterministic=stage.deterministic and not is_inexact,
        hidden_size=stage.hidden_size,
        vocab_size=stage.vocab_size,
        layer_ms_1=calibration.layer_ms_1,
        layer_ms_64=calibration.layer_ms_64,
        private_bytes=disk.held_bytes if disk else 0,
        layout=stage.layout,
        snapshot_bytes=sum(size for _, size in stage.sizes(stage.layers)) if stage.layout else 0,
        sheddable_bytes=stage.sheddable_bytes,
        kv_cost=stage.memory.pool_cost,
        # A spare's passes displace its cached weights, and a GPU's have their own budget.
        workspace_bytes=0 if disk or config.gpus else stage.workspace.size_bytes,
        pairs=stage.pairs,
        warnings=tuple(warnings),
        version=engine_version(),
        library=library_name(),
        build=stage.build,
        kernels=choice.name,
        kv_type=config.kv_type,
        bulk_rows=stage.bulk_rows,
        row_exact=stage.splits_blocks and not is_inexact,
        placement=stage.gpus.placement if stage.gpus else (),
    )


def _disk_weights(
    config: messages.WorkerConfig, kernels: Kernels | None, progress: Callable[[float], None]
) -> WeightStreamer:
    from meshd.inference.llama_engine.weights.from_disk.streamer import DiskNotes, WeightStreamer  # noqa: PLC0415  # numpy is slow to import.

    require_feature(Feature.STREAMING)
    notes = msgpack.decode(config.notes, type=DiskNotes) if config.notes else DiskNotes()
    most_held_bytes = max(config.private_budget_bytes or 0, _MIN_RESIDENT_BUDGET_BYTES)
    return WeightStreamer(
        Path(config.folder), config.layers, notes, kernels=kernels, most_held_bytes=most_held_bytes, progress=progress
    )


if __name__ == "__main__":
    # numpy's BLAS threads would busy-wait on import and are never used.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    serve(sys.argv[1:], load, _SLOW_IMPORTS, load_ahead)
