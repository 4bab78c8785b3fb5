"""A prompt, and a way to damage the weights that read it."""

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
from meshd.models.formats.spec import open_folder

PROMPT = 70
IDS = np.random.default_rng(3).integers(3, 100, PROMPT + 8)


def flip(folder, name):
    tensor = open_folder(folder).checkpoint.tensors[name]
    with (folder / tensor.file).open("r+b") as file:
        file.seek(tensor.start + 5)
        (byte,) = file.read(1)
        file.seek(tensor.start + 5)
        file.write(bytes([byte ^ 1]))
