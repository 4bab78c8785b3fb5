"""Creates the stages that record a GGUF model's qspec (its reference outputs), a few layers at a time.

`worker/record_qspec.py` runs them.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine.ggml import tensors_are_known
from meshd.inference.llama_engine.stage import LlamaStage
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
_NOISE_BATCH_ROWS: Final = 48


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
    together = not architecture_of(metadata).recurrent and tensors_are_known()
    count = min(max(_RECORDED_WEIGHTS_BYTES // max(spec.layer_bytes), 1), _MAX_STAGE_LAYERS) if together else 1
    ends = [piece.end for piece in pieces_of(metadata) if layers.covers(piece)]
    start = layers.start
    while start < layers.end:
        later = [end for end in ends if end > start]
        here = LayerRange(start, max((end for end in later if end <= start + count), default=later[0]))
        start = here.end
        stage = LlamaStage(folder, here, threads=device.cores(), kv_bytes=_KV_BUDGET_BYTES, precise=precise, brief=True)
        _size_passes(stage)
        yield stage
        stage.close()


def _size_passes(stage: LlamaStage) -> None:
    """Set the batch size for running the reference prompts."""
    if not stage.packs:
        return
    if stage.plan.single_rows:
        # This model has a separate graph for single-token decode. Disable batching, except in float32, so that the
        # rounding error is measured on that graph.
        stage.packs = stage.mode.precise
    elif not stage.mode.precise:
        stage.answer_rows = _NOISE_BATCH_ROWS
    elif stage.layers.end < stage.num_layers:
        # Use one large batch, because every forward pass dequantises the weights again. The last stage is excluded,
        # because llama.cpp would allocate logits for every token.
        stage.answer_rows = PROMPTS * MAX_PROMPT_TOKENS
