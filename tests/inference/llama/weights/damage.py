"""A prompt, its logits, and a way to damage the weights that read it."""

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
from meshd.inference.worker.stage import Item
from meshd.models.formats.spec import open_folder
from meshd.vocabulary import LayerRange

PROMPT = 70
IDS = np.random.default_rng(3).integers(3, 100, PROMPT + 8)
STEPS = (PROMPT, 1, 1, 3, 1, 2)
FRONT, BACK = LayerRange(0, 3), LayerRange(3, 6)


def logits_of(stages, between=lambda _step: None):
    states = [stage.state(stage.layers) for stage in stages]
    found = []
    for step, n in enumerate(STEPS):
        between(step)
        start = states[0].have
        rows = IDS[start : start + n]
        for stage, state in zip(stages, states, strict=True):
            (rows,) = stage.step(stage.layers, [Item(state, start, n, n, PROMPT, rows)], logits=True)
        found.append(rows)
    return np.concatenate(found)


def flip(folder, name):
    tensor = open_folder(folder).checkpoint.tensors[name]
    with (folder / tensor.file).open("r+b") as file:
        file.seek(tensor.start + 5)
        (byte,) = file.read(1)
        file.seek(tensor.start + 5)
        file.write(bytes([byte ^ 1]))
