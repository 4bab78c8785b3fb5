"""Tokens that a model's generation config forbids in output, such as Gemma 4's audio and image placeholders."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from meshd.inference.worker.stage import Array
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, parse_json_untrusted, read_capped
from meshd.models.gguf.tokenizer import SUPPRESS_KEY


def suppressed_ids(folder: Path, vocab_size: int) -> list[int]:
    """Return the ids that the model's generation config suppresses. Raises ModelRefused if that file is corrupt."""
    path = folder / "generation_config.json"
    config = parse_json_untrusted(read_capped(path, JSON_CAP_BYTES), path.name) if path.is_file() else {}
    named = config.get(SUPPRESS_KEY)
    return [i for i in named if type(i) is int and 0 <= i < vocab_size] if isinstance(named, list) else []


def without(logits: Array, ids: list[int]) -> Array:
    """Return the logits with ``ids`` set to -inf, so that they cannot be sampled."""
    if ids:
        logits = logits.copy()
        logits[:, ids] = -np.inf
    return logits
