"""Real machines and models, as sizes and speeds.

Speeds are the makers' figures in GB/s, and those of RAM follow from its rate and channels. Shapes are those of the models'
configs, at the bits of their usual GGUF.
"""

from __future__ import annotations

from meshd.models.sizes.experts import Experts, with_experts
from meshd.planning.room import RoomDevice
from meshd.vocabulary import MB, GpuMemory, ModelSpec
from tests.planning.specs import node

# RAM in GB and its speed, then each GPU's. A Mac's GPU has a part of the machine's memory.
MACHINES = {
    "4090": ((64, 89.6), (24, 1008)),
    "3090": ((32, 51.2), (24, 936)),
    "2x3090": ((64, 51.2), (24, 936), (24, 936)),
    "4070": ((32, 83.2), (12, 504)),
    "3060": ((16, 51.2), (12, 360)),
    "7900xt": ((32, 96), (20, 800)),
    "1060": ((16, 38.4), (6, 192)),
    "4060-laptop": ((16, 76.8), (8, 256)),
    "mac-m1": ((16, 68), (11, 68)),
    "mac-m4": ((24, 120), (16, 120)),
    "mac-m4-pro": ((48, 273), (36, 273)),
    "mac-m1-max": ((32, 400), (22, 400)),
    "mac-m2-ultra": ((128, 800), (96, 800)),
    "xeon": ((128, 76.8),),
    "office": ((32, 51.2),),
    "laptop": ((16, 25.6),),
    "old-laptop": ((8, 12.8),),
    "pi5": ((8, 17),),
}


def machine(name: str, number: int) -> RoomDevice:
    """The system keeps 3 GB of RAM, and a driver 1 GB of its card."""
    (ram_gb, ram_gb_per_s), *cards = MACHINES[name]
    gpus = tuple(GpuMemory((size_gb - 1) * 1024, round(speed * 1e9 / MB)) for size_gb, speed in cards)
    capacity_mb = (ram_gb - 3) * 1024 + (0 if name.startswith("mac") else sum(gpu.size_mb for gpu in gpus))
    return RoomDevice(node(number), capacity_mb, 5.0, gpus=gpus, ram_mb_per_s=round(ram_gb_per_s * 1e9 / MB))


def _model(name, layers, *, width, heads, kv_heads, feed, vocab, context, head=128, experts=(0, 0, 0), dense=0):
    """``experts``: their number, how many a token uses, and the width of each. The first ``dense`` layers have none."""
    count, used, expert_feed = experts
    size = 0.6  # bytes of a weight
    attention = 2 * width * head * (heads + kv_heads)
    tensor = int(size * count * width * expert_feed)
    tensors = tuple((tensor,) * 3 if count and layer >= dense else () for layer in range(layers))
    spec = ModelSpec(
        name=name,
        digest="d",
        dtype="Q4_K",
        num_layers=layers,
        hidden_size=width,
        vocab_size=vocab,
        layer_bytes=tuple(int(size * attention) + (sum(own) or int(size * 3 * width * feed)) for own in tensors),
        embed_bytes=int(size * vocab * width),
        head_bytes=int(0.82 * vocab * width),
        tied=False,
        kv_bytes_per_token_layer=2 * kv_heads * head * 8 // 3,
        context=context,
    )
    return with_experts(spec, Experts(tensors, (used / count,) * layers) if count else None)


_QWEN = {"vocab": 151_936, "context": 40_960}
_OSS = {"width": 2880, "heads": 64, "kv_heads": 8, "head": 64, "feed": 0, "vocab": 201_088, "context": 131_072}
_LLAMA = {"width": 8192, "heads": 64, "kv_heads": 8, "feed": 28_672, "vocab": 128_256, "context": 131_072}
_GLM = {"width": 4096, "heads": 96, "kv_heads": 8, "feed": 10_944, "vocab": 151_552, "context": 131_072}
_MIXTRAL = {"width": 4096, "heads": 32, "kv_heads": 8, "feed": 0, "vocab": 32_000, "context": 32_768}
MODELS = {
    spec.name: spec
    for spec in (
        _model("qwen3-14b", 40, width=5120, heads=40, kv_heads=8, feed=17_408, **_QWEN),
        _model("qwen3-32b", 64, width=5120, heads=64, kv_heads=8, feed=25_600, **_QWEN),
        _model("llama-70b", 80, **_LLAMA),
        _model("qwen3-30b-a3b", 48, width=2048, heads=32, kv_heads=4, feed=0, experts=(128, 8, 768), **_QWEN),
        _model("qwen3-235b-a22b", 94, width=4096, heads=64, kv_heads=4, feed=0, experts=(128, 8, 1536), **_QWEN),
        _model("gpt-oss-20b", 24, experts=(32, 4, 2880), **_OSS),
        _model("gpt-oss-120b", 36, experts=(128, 4, 2880), **_OSS),
        _model("glm-4.5-air", 46, experts=(128, 8, 1408), dense=1, **_GLM),
        _model("mixtral-8x7b", 32, experts=(8, 2, 14_336), **_MIXTRAL),
    )
}

ROOMS = (
    ("qwen3-32b", "3060", "mac-m1", "laptop"),
    ("qwen3-32b", "3060", "4060-laptop"),
    ("qwen3-32b", "office", "mac-m1-max", "old-laptop"),
    ("qwen3-32b", "4070", "3060", "laptop"),
    ("qwen3-14b", "mac-m1", "old-laptop", "pi5"),
    ("llama-70b", "3090", "mac-m4-pro", "laptop"),
    ("llama-70b", "4090", "3090"),
    ("llama-70b", "xeon", "3090", "mac-m1-max"),
    ("qwen3-30b-a3b", "1060", "mac-m1", "laptop"),
    ("qwen3-30b-a3b", "office", "3060"),
    ("qwen3-30b-a3b", "mac-m4", "laptop", "old-laptop", "4060-laptop"),
    ("gpt-oss-20b", "mac-m1", "laptop", "pi5"),
    ("gpt-oss-120b", "4070", "mac-m4-pro", "laptop"),
    ("gpt-oss-120b", "4090", "mac-m1-max"),
    ("gpt-oss-120b", "3090", "7900xt", "office"),
    ("glm-4.5-air", "2x3090", "mac-m4", "laptop"),
    ("glm-4.5-air", "4090", "mac-m4-pro", "office"),
    ("qwen3-235b-a22b", "xeon", "mac-m2-ultra", "3090"),
    ("qwen3-235b-a22b", "4090", "xeon", "mac-m4-pro"),
    ("mixtral-8x7b", "3060", "mac-m4", "office", "1060"),
)
"""A model and its machines."""
