"""Creates the stages that record a GGUF model's qspec (its reference outputs), a few layers at a time.

`worker/record_qspec.py` runs them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_facts
from meshd.models.formats.qspec import MAX_PROMPT_TOKENS, PROMPTS
from meshd.models.gguf.architectures import architecture_of, pieces_of
from meshd.system import device
from meshd.vocabulary import MB, LayerRange, ModelSpec

# A stage that records reference outputs gets this much memory for its KV cache.
_KV_BUDGET_BYTES: Final = 64 * MB
# At most this many bytes of weights are loaded at a time while recording, unless a single layer is larger.
_RECORDED_WEIGHTS_BYTES: Final = 256 * MB
# At most this many layers are loaded at a time while recording.
_MAX_STAGE_LAYERS: Final = 8
# The expected rounding error is measured at this batch size. It must stay below 64, where llama.cpp switches to a more
# accurate attention kernel than the one used for the short prompts with which peers verify a node.
_NOISE_BATCH_ROWS: Final = 56


class _RecordingStage(LlamaStage):
    """A stage that can also batch the reference prompts of a model with recurrent layers.

    llama.cpp batches recurrent sequences only if their lengths are equal, so shorter prompts are padded at the end,
    which cannot affect their earlier positions. The items of a batch must be whole prompts, and cannot be continued.
    """

    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> list[Array]:
        if not (self.plan.recurrent and self.packs) or len(items) == 1:
            return super().step(layers, items, logits=logits)
        outputs: dict[int, Array] = {}
        waiting = sorted(range(len(items)), key=lambda index: -items[index].n)
        while waiting:
            length = items[waiting[0]].n
            batch = waiting[: min(self.answer_rows // length, self.plan.sessions)]
            del waiting[: len(batch)]
            padded = [self._padded(layers, items[index], length) for index in batch]
            outputs.update(zip(batch, super().step(layers, padded, logits=logits), strict=True))
        return [outputs[index][: item.n] for index, item in enumerate(items)]

    def _padded(self, layers: LayerRange, item: Item, length: int) -> Item:
        """Return ``item`` with its last row repeated, in a temporary session whose state the next batch can reuse."""
        rows = np.pad(item.rows, ((0, length - item.n), (0, 0)), mode="edge")
        return replace(item, state=self.state(layers), n=length, emit=length, rows=rows)


def float32_stages(folder: Path, spec: ModelSpec, layers: LayerRange) -> Iterator[LlamaStage]:
    """Yield float32 stages for ``layers``, one after the other."""
    return _few_layers(folder, spec, layers, precise=True)


def quantised_stages(folder: Path, spec: ModelSpec, layers: LayerRange) -> Iterator[LlamaStage]:
    """Yield successive stages for ``layers`` that use llama.cpp's quantised kernels.

    meshd's kernels are as accurate and faster. However, a bug in them would be recorded as normal rounding noise, and
    later verification would then never detect it.
    """
    return _few_layers(folder, spec, layers, precise=False)


def _few_layers(folder: Path, spec: ModelSpec, layers: LayerRange, *, precise: bool) -> Iterator[LlamaStage]:
    """Yield stages of a few layers each, closing each after use.

    Small layers share a stage, because starting a stage takes longer than computing them. Recurrent layers do not,
    because they cannot be run individually within a stage.
    """
    metadata = read_facts(folder).values
    together = not architecture_of(metadata).recurrent and supports(Feature.OWN_GRAPHS)
    count = min(max(_RECORDED_WEIGHTS_BYTES // max(spec.layer_bytes), 1), _MAX_STAGE_LAYERS) if together else 1
    ends = [piece.end for piece in pieces_of(metadata) if layers.covers(piece)]
    start = layers.start
    while start < layers.end:
        later = [end for end in ends if end > start]
        here = LayerRange(start, max((end for end in later if end <= start + count), default=later[0]))
        start = here.end
        stage = _RecordingStage(
            folder, here, threads=device.cores(), kv_bytes=_KV_BUDGET_BYTES, precise=precise, brief=True
        )
        _size_passes(stage)
        yield stage
        stage.close()


def _size_passes(stage: LlamaStage) -> None:
    """Set the batch size for running the reference prompts."""
    plan = stage.plan
    if plan.recurrent and plan.shares_passes and stage.mode.own_graphs and not (plan.single_rows or plan.uncut):
        stage.packs = True
    if not stage.packs:
        return
    if plan.single_rows:
        # This model has a separate graph for single-token decode. Disable batching, except in float32, so that the
        # rounding error is measured on that graph.
        stage.packs = stage.mode.precise
    elif not stage.mode.precise:
        stage.answer_rows = _NOISE_BATCH_ROWS
    elif stage.layers.end < stage.num_layers:
        # Use one large batch, because every forward pass dequantises the weights again. The last stage is excluded,
        # because llama.cpp would allocate logits for every token.
        stage.answer_rows = PROMPTS * MAX_PROMPT_TOKENS
