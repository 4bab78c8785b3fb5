"""The perplexity of GGUF models with meshd's kernels, against that with llama.cpp's.

The text is the first 5,000 tokens of this project's licence and manual, in windows of 500 that each begin anew.
``PERPLEXITY_MODELS`` (1.7B-Q4_K_M,gemma) names sizes of SmolLM2, GGUF files, or ``gemma`` for the tests' Gemma 3 270M.
"""

import os
from contextlib import closing
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import pulled
from benchmarks.speed.server import file_of
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.system import device
from meshd.vocabulary import MB
from tests.models.trained_gemma import gemma_file

MODELS = os.environ.get("PERPLEXITY_MODELS", "1.7B-Q4_K_M,gemma").split(",")
TOKENS, WINDOW, STEP = 5000, 500, 64
ROOT = Path(__file__).parents[2]
TEXTS = ("LICENSE", "docs/architecture.md")


def run():
    for name in MODELS:
        model = pulled(gemma_file() if name == "gemma" else file_of(name))
        tokenizer = Tokenizer.from_file(str(model.path / "tokenizer.json"))
        text = "\n".join((ROOT / each).read_text(encoding="utf-8") for each in TEXTS)
        ids = tokenizer.encode(text, add_special_tokens=False).ids[:TOKENS]
        windows = [tokenizer.encode("").ids + ids[at : at + WINDOW] for at in range(0, TOKENS, WINDOW)]
        ours, library = (perplexity(model, setting, windows) for setting in ("auto", "library"))
        Recorder("perplexity").row(model=model.name, tokens=len(ids), ratio=ours / library, meshd=ours, library=library)


def perplexity(model, setting, windows):
    kernels = choose_kernels(setting, gpu="").kernels
    layers = model.spec.whole
    losses = []
    with closing(LlamaStage(model.path, layers, threads=device.cores(), kv_bytes=512 * MB, kernels=kernels)) as stage:
        for window in map(np.array, windows):
            state = stage.state(layers)
            for at in range(0, len(window) - 1, STEP):
                following = window[at + 1 : at + 1 + STEP]
                n = len(following)
                (logits,) = stage.step(layers, [Item(state, at, n, n, len(window), window[at : at + n])], logits=True)
                logits -= logits.max(1, keepdims=True)
                losses += list(np.log(np.exp(logits).sum(1)) - logits[np.arange(n), following])
    return float(np.exp(np.mean(losses, dtype=np.float64)))
