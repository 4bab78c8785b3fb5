"""The stages with which a GGUF model's qspec is recorded (`worker/record_qspec.py`), a few layers at a time."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine.ggml import tensors_are_known
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.models.formats.manifest import read_facts
from meshd.models.formats.qspec import LONGEST_TOKENS, PROMPTS
from meshd.models.gguf.architectures import architecture_of, pieces_of
from meshd.system import device
from meshd.vocabulary import MB, LayerRange, ModelSpec

_RECORDING_BYTES: Final = 64 * MB
_RECORDED_WEIGHTS_BYTES: Final = 256 * MB  # of one stage, unless one layer is larger
_RECORDED_LAYERS: Final = 8
_NOISY_ROWS: Final = 48  # of a pass; from 64 on, the library's attention is more accurate than in a probe


def float32_stages(folder: Path, spec: ModelSpec, layers: LayerRange) -> Iterator[LlamaStage]:
    """Yield float32 stages for ``layers``, one after the other."""
    return _few_layers(folder, spec, layers, precise=True)


def quantised_stages(folder: Path, spec: ModelSpec, layers: LayerRange) -> Iterator[LlamaStage]:
    """Yield stages for ``layers``, one after the other, with the library's kernels.

    meshd's own are as accurate, and faster. But a fault in them would count as noise, and then pass every probe.
    """
    return _few_layers(folder, spec, layers, precise=False)


def _few_layers(folder: Path, spec: ModelSpec, layers: LayerRange, *, precise: bool) -> Iterator[LlamaStage]:
    """Yield stages of a few layers each, and close each after its use.

    Small layers share a stage, as starting one takes longer than computing them. Recurrent ones cannot be run one by one.
    """
    metadata = read_facts(folder).values
    together = not architecture_of(metadata).recurrent and tensors_are_known()
    count = min(max(_RECORDED_WEIGHTS_BYTES // max(spec.layer_bytes), 1), _RECORDED_LAYERS) if together else 1
    ends = [piece.end for piece in pieces_of(metadata) if layers.covers(piece)]
    start = layers.start
    while start < layers.end:
        later = [end for end in ends if end > start]
        here = LayerRange(start, max((end for end in later if end <= start + count), default=later[0]))
        start = here.end
        stage = LlamaStage(folder, here, threads=device.cores(), kv_bytes=_RECORDING_BYTES, precise=precise, brief=True)
        _size_passes(stage)
        yield stage
        stage.close()


def _size_passes(stage: LlamaStage) -> None:
    """Set how many rows of the golden prompts share a pass."""
    if not stage.packs:
        return
    if stage.plan.single_rows:
        stage.packs = stage.mode.precise  # its decode steps have a graph of their own, whose noise counts
    elif not stage.mode.precise:
        stage.answer_rows = _NOISY_ROWS
    elif stage.layers.end < stage.num_layers:  # at the end, the library would keep space for each row's logits
        stage.answer_rows = PROMPTS * LONGEST_TOKENS  # each pass dequantises the weights again
