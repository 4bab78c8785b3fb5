"""Reads the input of a first stage whose ids are followed by rows of pictures (`inference/pictures.py`)."""

from __future__ import annotations

import numpy as np

from meshd.inference.pictures import FIRST_PICTURE_ID
from meshd.inference.worker.stage import Array, Stage, ids_untrusted, residual_untrusted


def embedded_untrusted(body: bytes, n: int, stage: Stage) -> Array:
    """The ``n`` rows that enter the first layer: those of pictures as they came, and the embeddings of the other ids."""
    ids = np.frombuffer(body, "<i4", n)
    of_picture = ids >= FIRST_PICTURE_ID
    rows = stage.embed(ids_untrusted(np.where(of_picture, 0, ids).astype("<i4").tobytes(), n, stage.vocab_size))
    rows[of_picture] = residual_untrusted(body[4 * n :], int(of_picture.sum()), stage.hidden_size, "fp32")
    return rows
