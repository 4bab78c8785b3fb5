"""Sliding windows: the context that 1,000 MB of KV hold, against a full-size cache. It is computed from a model's shape."""

from dataclasses import replace

from benchmarks import Recorder
from meshd.models.sizes.kv_budget import SlidingWindow, WindowedSpec, tokens_held
from meshd.vocabulary import MB
from tests.planning.specs import hash_spec

KV_MB = 1000
SHAPES = {  # layers, the bytes of a token in one, the window, and the period of full attention
    "Gemma 3 4B": (34, 4096, 1024, 6),
    "Gemma 3 27B": (62, 8192, 1024, 6),
    "GPT-OSS 20B": (24, 2048, 128, 2),
}


def run() -> None:
    recorder = Recorder("windows")
    for name, (count, size, span, period) in SHAPES.items():
        stored_size = -(-size * 4 // 3)  # the spec of a GGUF counts a third more than the values take
        plain = replace(hash_spec(count, 1), dtype="Q8_0", kv_bytes_per_token_layer=stored_size)
        window = SlidingWindow(span, tuple(layer for layer in range(count) if (layer + 1) % period), (size,) * count)
        full, ours = (tokens_held(spec, spec.whole, KV_MB * MB) for spec in (plain, WindowedSpec.of(plain, window)))
        recorder.row(shape=name, kv_mb=KV_MB, full_size_tokens=full, tokens=ours)


if __name__ == "__main__":
    run()
