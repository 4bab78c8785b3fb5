"""A GGUF model cut into stages, driven as a chain of hops would drive them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
from meshd.inference.llama_engine.kv.states import LlamaState
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.system import device  # after the check for the extra
from meshd.vocabulary import MB, LayerRange
from tests.models.tiny_gguf import TOKENS

REPACKS = bool({"avx2", "asimddp"} & device.cpu_features())
PROMPT, ANSWER = 70, 10
IDS = np.random.default_rng(3).integers(3, len(TOKENS), PROMPT + ANSWER).tolist()


class Chain:
    """Stages one after the other, as the hops of a route."""

    def __init__(self, folder: Path, *ends: int, **options: Any) -> None:
        bounds = [0, *ends]
        options = {"threads": 1, "kv_bytes": 32 * MB} | options
        self.stages = [LlamaStage(folder, LayerRange(a, b), **options) for a, b in zip(bounds, ends, strict=False)]

    def states(self) -> list[LlamaState]:
        return [stage.state(stage.layers) for stage in self.stages]

    def step(self, *parts: tuple[list[LlamaState], list[int]]) -> list[Any]:
        """Logits of all the ids of each session, computed in one batch."""
        rows = [np.array(ids, np.int64) for _, ids in parts]
        for number, stage in enumerate(self.stages):
            items = [
                Item(states[number], states[number].have, len(ids), len(ids), PROMPT, given)
                for (states, ids), given in zip(parts, rows, strict=True)
            ]
            rows = stage.step(stage.layers, items, logits=True)
        return rows

    def close(self) -> None:
        for stage in self.stages:
            stage.close()
