"""Sliding windows: a worker's resident memory and speed against the context, and the context that a KV budget holds.

The model has random weights and Gemma 3's pattern: five layers in six attend to 1,024 tokens. The reference is the same engine
with llama.cpp's full-size cache, in a process of its own. All logits must be equal. ``WINDOWS_CONTEXTS`` chooses the lengths.
"""

import hashlib
import multiprocessing
import os
import statistics
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

import gguf
import numpy as np

from benchmarks import Recorder
from benchmarks._gguf_file import FOLDER, pulled
from meshd.inference.llama_engine import stage as stages
from meshd.inference.llama_engine import stage_plan
from meshd.inference.worker.stage import Item
from meshd.models.kv_budget import SlidingWindow, WindowedSpec, tokens_held
from meshd.vocabulary import MB, LayerRange

CONTEXTS = [int(text) for text in os.environ.get("WINDOWS_CONTEXTS", "1024,4096,8192,16384").split(",")]
LAYERS, HIDDEN, HEADS, HEAD, SPAN = 12, 128, 2, 128, 1024
VOCABULARY = ["<s>", "</s>", *map(chr, range(33, 127)), "he"]
NORMS = dict.fromkeys(("attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm"), (HIDDEN,))
NORMS |= dict.fromkeys(("attn_q_norm", "attn_k_norm"), (HEAD,))
MATRICES = dict.fromkeys(("attn_q", "attn_k", "attn_v"), (HEADS * HEAD, HIDDEN))
MATRICES |= dict.fromkeys(("ffn_gate", "ffn_up", "ffn_down"), (HIDDEN, HIDDEN)) | {
    "attn_output": (HIDDEN, HEADS * HEAD)
}
SHAPES = {  # layers, the bytes of a token in one, the window, and the period of full attention
    "Gemma 3 4B": (34, 4096, 1024, 6),
    "Gemma 3 27B": (62, 8192, 1024, 6),
    "GPT-OSS 20B": (24, 2048, 128, 2),
}


def write_model(path):
    writer, numbers = gguf.GGUFWriter(path, "gemma3"), np.random.default_rng(1)
    sizes = {"block_count": LAYERS, "context_length": 131072, "embedding_length": HIDDEN, "feed_forward_length": HIDDEN}
    sizes |= {"head_count": HEADS, "head_count_kv": HEADS, "key_length": HEAD, "value_length": HEAD}
    sizes |= {"sliding_window": SPAN, "layer_norm_rms_eps": 1e-5, "bos_token_id": 0, "eos_token_id": 1}
    sizes |= {"tokenizer_model": "gpt2", "tokenizer_pre": "smollm", "token_list": VOCABULARY, "token_merges": ["h e"]}
    for key, value in (sizes | {"token_types": [3, 3] + [1] * (len(VOCABULARY) - 2)}).items():
        getattr(writer, f"add_{key}")(value)
    shapes = {f"blk.{layer}.{name}": shape for layer in range(LAYERS) for name, shape in (NORMS | MATRICES).items()}
    for name, shape in ({"token_embd": (len(VOCABULARY), HIDDEN), "output_norm": (HIDDEN,)} | shapes).items():
        values = (numbers.standard_normal(shape) * shape[-1] ** -0.5).astype(np.float16)
        writer.add_tensor(f"{name}.weight", np.ones(shape, np.float32) if len(shape) == 1 else values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def resident_mb():
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / MB


def grow(folder, full_size):
    """One session through all contexts. For each: the added memory, a token's processor time, and a hash of its logits."""
    if full_size:
        stage_plan.window_of = lambda _metadata: None
    layers, ids = LayerRange(0, LAYERS), np.random.default_rng(2).integers(2, len(VOCABULARY), max(CONTEXTS))
    before, stage = resident_mb(), stages.LlamaStage(folder, layers, threads=1, kv_bytes=2000 * MB)
    state, found = stage.state(layers), []
    for context in CONTEXTS:
        prompt, times, logits = context - 64, [], hashlib.sha256()
        stage.step(
            layers, [Item(state, state.have, prompt - state.have, 0, prompt, ids[state.have : prompt])], logits=True
        )
        for at in range(prompt, context):
            began = time.process_time()
            logits.update(
                stage.step(layers, [Item(state, at, 1, 1, prompt, ids[at : at + 1])], logits=True)[0].tobytes()
            )
            times.append(time.process_time() - began)
        found.append((resident_mb() - before, statistics.median(times), logits.digest()))
    return found


def run() -> None:
    file, recorder = FOLDER / "windows.gguf", Recorder("windows")
    FOLDER.mkdir(exist_ok=True)
    model = pulled(file if file.exists() else write_model(file))
    for name, (count, size, span, period) in SHAPES.items():
        plain = replace(model.spec, num_layers=count, dtype="Q8_0", kv_bytes_per_token_layer=-(-size * 4 // 3))
        window = SlidingWindow(span, tuple(layer for layer in range(count) if (layer + 1) % period), (size,) * count)
        for kv_mb in (1000, 4000):
            full, ours = (tokens_held(spec, spec.whole, kv_mb * MB) for spec in (plain, WindowedSpec.of(plain, window)))
            recorder.row(shape=name, kv_mb=kv_mb, full_size_tokens=full, tokens=ours)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as apart:
        lanes = list(apart.map(grow, [model.path] * 2, (True, False)))
    for context, (full_mb, full_s, truth), (mb, token_s, logits) in zip(CONTEXTS, *lanes, strict=True):
        assert logits == truth, "the window changed a logit"
        recorder.row(
            context=context,
            full_size_mb=full_mb,
            resident_mb=mb,
            token_ms=1e3 * token_s,
            token_time_ratio=token_s / full_s,
        )


if __name__ == "__main__":
    run()
