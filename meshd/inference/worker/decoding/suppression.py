"""Tokens that a model's makers forbid in answers, such as Gemma 4's placeholders for audio and pictures."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from meshd.inference.worker.stage import Array
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, parse_json_untrusted, read_capped
from meshd.models.gguf.tokenizer import SUPPRESS_KEY


def suppressed_ids(folder: Path, vocab_size: int) -> list[int]:
    """The ids that the model's generation config names. Raises ModelRefused if that file is damaged."""
    path = folder / "generation_config.json"
    config = parse_json_untrusted(read_capped(path, JSON_CAP_BYTES), path.name) if path.is_file() else {}
    named = config.get(SUPPRESS_KEY)
    return [i for i in named if type(i) is int and 0 <= i < vocab_size] if isinstance(named, list) else []


def without(logits: Array, ids: list[int]) -> Array:
    """Rows of logits in which ``ids`` cannot be drawn."""
    if ids:
        logits = logits.copy()
        logits[:, ids] = -np.inf
    return logits
