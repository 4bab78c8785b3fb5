"""Calibrates a stage at start-up: measures its speed, chooses its decode batch size and collects warnings."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np

from meshd.inference.llama_engine.devices import unused_features
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kv.cell_pool import PASS_ROWS
from meshd.inference.llama_engine.kv.states import LlamaState
from meshd.inference.llama_engine.library import describe
from meshd.inference.llama_engine.stage import DECODE_BATCH_SIZES, LlamaStage
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.worker.calls.messages import no_copies
from meshd.inference.worker.stage import Item
from meshd.system import device
from meshd.vocabulary import MB, LayerRange

# Only this many layers are timed, because timing all of them would take half of the start-up time.
_TIMED_LAYERS: Final = 2
_TIMED_BLOCKS: Final = 3  # Prefill is timed on this many blocks, or on fewer if `_TIMING_BUDGET_MS` runs out first.
_TIMING_BUDGET_MS: Final = 300.0
# Decode speed is measured on this many single-token steps.
_TIMED_ROWS: Final = 5
# Decode from disk is timed this many times, because another process's I/O may distort one measurement.
_DISK_TIMINGS: Final = 2
# A measurement of decode speed from disk stops at the first token that ends after this many seconds.
_DISK_TIMING_S: Final = 1.0
# A GPU's prefill speed for long prompts is measured on a batch of this many tokens.
_BULK_ROWS: Final = 512
# If one prefill block takes longer than this, the large batch is not timed, because that could take half a minute.
_SLOW_BLOCK_MS: Final = 3000.0


@dataclass(frozen=True, slots=True)
class Calibration:
    """A stage's measured milliseconds per layer for batches of 1 and 64 tokens, and the warnings for the operator."""

    layer_ms_1: float
    layer_ms_64: float
    warnings: list[str]


def calibrate(
    stage: LlamaStage, passed: PassedChecks | None = None, digest: str = "", missed_share: float = 1.0
) -> Calibration:
    """Measure the stage's speed and set its decode batch size, `LlamaStage.answer_rows`.

    ``passed`` caches the batch size under the model's ``digest``. For a stage that runs from disk, ``missed_share`` is
    the fraction of the weights that will not be cached in memory.
    """
    rows = _random_input(stage)
    speed = _measure_speed(stage, rows)
    if stage.gpu_model:
        # Measure again, because the first measurement included compiling the GPU kernels.
        row_ms, block_ms = _measure_speed(stage, rows)
        speed = row_ms, _measure_long_prefill_ms(stage, rows, block_ms)
        inexact = f"on a GPU ({stage.gpu_model}) rounding depends on the batch: a failover may change tokens"
        return Calibration(*speed, [inexact, *_fallbacks(stage)])
    if stage.disk:
        speed = min(_measure_disk_decode_ms(stage, rows, missed_share) for _ in range(_DISK_TIMINGS)), speed[1]
    _choose_batch(stage, rows, passed, digest)
    warnings = _fallbacks(stage) + unused_features(describe(), device.cpu_features())
    over_bytes = stage.plan.state_bytes - stage.memory.kv_bytes * 3 // 4
    if over_bytes >= MB:
        warnings.append(f"the states of recurrent layers take {over_bytes // MB} MB beyond this node's --capacity-mb")
    return Calibration(*speed, warnings)


def _random_input(stage: LlamaStage) -> Array:
    """Return reproducible random input: hidden states, or token ids for a model that cannot be sharded."""
    rng = np.random.default_rng(1)
    count = PASS_ROWS + _TIMED_ROWS
    if stage.plan.uncut:
        return rng.integers(stage.vocab_size, size=count)
    return rng.standard_normal((count, stage.hidden_size), dtype=np.float32)


def cpu_clock(quota_cores: float) -> Callable[[], float]:
    """Return the clock, in seconds, for timing a short computation on the CPU.

    Under a CPU quota of less than one core, a pass may fit between two throttling periods or compete with the starting
    daemon. Wall-clock timings of identical devices could then differ by a factor of two, so CPU time is used.
    """
    return time.perf_counter if quota_cores >= 1 else lambda: time.process_time() / quota_cores


def _measure_speed(stage: LlamaStage, rows: Array) -> tuple[float, float]:
    """Measure the milliseconds per layer for decoding one token and for prefilling one block of tokens."""
    layers = stage.memory.segments.first.layers
    if stage.gpus:  # The layers may be on different devices, so all are timed.
        layers = stage.layers
    elif stage.packs or stage.plan.skips_layers:
        # Time only the first layers. This saves time only for stages whose forward pass can skip the other layers.
        layers = LayerRange(layers.start, min(stage.plan.pieces[:_TIMED_LAYERS][-1].end, layers.end))
    clock = time.perf_counter if stage.gpu_model or stage.disk else cpu_clock(device.quota_cores())

    def layer_ms(state: LlamaState, n: int) -> float:
        at = state.have
        began = clock()
        stage.step(layers, [Item(state, at, n, n, PASS_ROWS, rows[at : at + n])], logits=False)
        return (clock() - began) * 1e3 / len(layers)

    # The minimum time is used, because other start-up work disturbs the measurement.
    blocks_ms: list[float] = []
    while len(blocks_ms) < _TIMED_BLOCKS and sum(blocks_ms) * len(layers) < _TIMING_BUDGET_MS:
        state = stage.state(layers)
        blocks_ms.append(layer_ms(state, PASS_ROWS))
    row_ms = min(layer_ms(state, 1) for _ in range(_TIMED_ROWS))
    return row_ms, min(blocks_ms)


def _measure_disk_decode_ms(stage: LlamaStage, rows: Array, missed_share: float) -> float:
    """Measure the milliseconds per layer to decode one token while the weights are streamed from disk.

    The result is the mean over passes through all layers, because read-ahead would hide much of the I/O of a shorter
    pass. Every weight is read from disk during this measurement, but later only the fraction ``missed_share`` will be.
    The result therefore blends the elapsed time, for that fraction, with this thread's CPU time for the rest.
    """
    state = stage.state(stage.layers)
    began = time.perf_counter()
    used_before_s = time.thread_time()
    took_s = 0.0
    while state.have < _TIMED_ROWS and took_s < _DISK_TIMING_S:
        stage.step(stage.layers, [Item(state, state.have, 1, 1, 0, rows[state.have :][:1])], logits=True)
        took_s = time.perf_counter() - began
    computed_s = time.thread_time() - used_before_s
    return (missed_share * took_s + (1 - missed_share) * computed_s) * 1e3 / state.have / len(stage.layers)


def _measure_long_prefill_ms(stage: LlamaStage, rows: Array, block_ms: float) -> float:
    """Return the milliseconds per layer for one prefill block of a long prompt.

    Long prompts are cheaper per block, because the blocks of a pass share the cost of uploading weights to the GPU.
    """
    layers = stage.layers
    prompt_len = _BULK_ROWS + 2 * PASS_ROWS
    has_space = all(pool.cells >= 2 * prompt_len for pool in stage.memory.segments.pools())
    if not (stage.gpus and stage.gpus.uploads_weights and has_space) or block_ms * len(layers) > _SLOW_BLOCK_MS:
        return block_ms
    item = Item(stage.state(layers), 0, _BULK_ROWS, 0, prompt_len, rows[np.arange(_BULK_ROWS) % len(rows)])
    began = time.perf_counter()
    stage.step(layers, [item], logits=False)
    return min(block_ms, (time.perf_counter() - began) * 1e3 / len(layers) * PASS_ROWS / _BULK_ROWS)


def _choose_batch(stage: LlamaStage, rows: Array, passed: PassedChecks | None, digest: str) -> None:
    """Set the decode batch size, from the result of an earlier start if possible and otherwise by testing."""
    trial = "batch", digest, str(stage.layers), stage.arith, stage.build
    known = passed.result_of(*trial) if passed else None
    if known and known in DECODE_BATCH_SIZES:
        stage.answer_rows = known
    elif stage.limits_batches:
        _limit_batch(stage, rows, logits=False)
        # Repeat the batch-invariance test on the logits. That test alone would not be enough, because the output head
        # rounds its input and so hides differences in the layers. It is skipped if meshd itself splits the head's
        # matmul into batch-invariant groups.
        if stage.layers.end == stage.num_layers and not stage.pairs:
            _limit_batch(stage, rows, logits=True)
        if passed is not None:
            passed.add(*trial, result=stage.answer_rows)


def _limit_batch(stage: LlamaStage, rows: Array, *, logits: bool) -> None:
    """Shrink the decode batch until batched and unbatched results are bit-identical.

    All layers are tested, because their quantisation types differ.
    """

    def answer(state: LlamaState, n: int) -> Array:
        return stage.step(stage.layers, [Item(state, state.have, n, n, 0, rows[state.have :][:n])], logits=logits)[0]

    lone = stage.state(stage.layers)
    alone = np.concatenate([answer(lone, 1), answer(lone, 1)])
    while stage.answer_rows > 1:
        batched = answer(stage.state(stage.layers), stage.answer_rows)
        if np.array_equal(batched[:2], alone):
            return
        stage.answer_rows = next(fewer for fewer in DECODE_BATCH_SIZES if fewer < stage.answer_rows)


def _fallbacks(stage: LlamaStage) -> list[str]:
    """Return warnings if an unusual build or model forces a slow path or prevents KV replication."""
    warnings = []
    if stage.answer_rows == 1:
        warnings.append("llama.cpp rounds differently in batches: responses are decoded one row at a time")
    if stage.plan.may_page and stage.memory.segments.pools():
        warnings.append("this model's KV cache cannot be paged, so responses pause while it grows or changes chats")
    if stage.plan.window and not stage.windows(stage.layers):
        warnings.append(
            "this model's sliding windows keep all tokens here, so the context is shorter than `meshd plan` says"
        )
    if stage.state(stage.layers).redoes:
        warnings.append(
            "this model's recurrent state cannot be rolled back here, so speculative decoding is slower:"
            " after a rejected draft token, the accepted ones are computed again"
        )
    if obstacle := stage.copier.obstacle:
        warnings.append(no_copies(obstacle))
    return warnings
