"""The published dimensions of the largest models. The patterns of their layers are in `layouts`.

The source is the model's configuration class in transformers, unless a comment names another. None was compared with
a downloaded file. Constants that change no shape, such as RoPE scaling, are left out.
"""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, kw_only=True)
class Config:
    """A model's dimensions. Zero means that the model lacks the feature."""

    architecture: str
    layers: int
    hidden: int
    vocabulary: int
    context: int = 1 << 20
    # The layers of the multi-token prediction head follow the model's own.
    draft_layers: int = 0
    # DeepSeek V4 omits this many of its first layers. Its first two have no compressed or sparse attention.
    skipped_layers: int = 0

    heads: int
    kv_heads: int = 1
    key_width: int
    value_width: int
    rope_width: int = 64
    query_rank: int = 0
    kv_rank: int = 0
    output_groups: int = 0
    output_rank: int = 0

    # In sparse attention, an indexer selects the `top_k` cache entries that each token attends to.
    index_heads: int = 0
    index_width: int = 128
    top_k: int = 0

    # These describe the recurrent layers.
    state_heads: int = 0
    state_groups: int = 0
    state_width: int = 128

    dense_layers: int = 0
    dense_width: int = 0
    experts: int
    used_experts: int
    shared_experts: int = 1
    expert_width: int

    # These describe each head of the table of n-gram embeddings.
    table_rows: int = 0
    table_width: int = 0

    @property
    def blocks(self) -> range:
        """The numbers of all layers, including those of the draft head."""
        return range(self.layers + self.draft_layers)


# The sources for both Kimi models are the copies of their config.json in other engines' tests.
_KIMI_K3 = Config(
    architecture="kimi-k3",
    layers=93,
    hidden=7168,
    vocabulary=163840,
    heads=96,
    key_width=192,
    value_width=128,
    query_rank=1536,
    kv_rank=512,
    dense_layers=1,
    dense_width=33792,
    experts=896,
    used_experts=16,
    shared_experts=2,
    expert_width=3072,
)

FAMILIES = {
    "deepseek-v4-flash": Config(
        architecture="deepseek4",
        layers=43,
        hidden=4096,
        vocabulary=129280,
        heads=64,
        key_width=512,
        value_width=512,
        query_rank=1024,
        output_groups=8,
        output_rank=1024,
        index_heads=64,
        top_k=512,
        experts=256,
        used_experts=6,
        expert_width=2048,
    ),
    # The source is NVIDIA's NeMo Automodel.
    "deepseek-v4.1-flash": Config(
        architecture="deepseek41",
        layers=40,
        hidden=5120,
        vocabulary=129280,
        heads=64,
        key_width=512,
        value_width=512,
        query_rank=1280,
        output_groups=8,
        output_rank=1024,
        index_heads=32,
        top_k=512,
        experts=384,
        used_experts=6,
        expert_width=2304,
        table_rows=16_000_000,
        table_width=256,
    ),
    "glm-4.7-flash": Config(
        architecture="deepseek2",
        layers=47,
        draft_layers=1,
        hidden=2048,
        vocabulary=154880,
        context=202752,
        heads=20,
        key_width=256,
        value_width=256,
        query_rank=768,
        kv_rank=512,
        dense_layers=1,
        dense_width=10240,
        experts=64,
        used_experts=4,
        expert_width=1536,
    ),
    # The context length is from llama.cpp's loader.
    "glm-5.2": Config(
        architecture="glm-dsa",
        layers=78,
        draft_layers=1,
        hidden=6144,
        vocabulary=154880,
        heads=64,
        key_width=256,
        value_width=256,
        query_rank=2048,
        kv_rank=512,
        index_heads=32,
        top_k=2048,
        dense_layers=3,
        dense_width=12288,
        experts=256,
        used_experts=8,
        expert_width=2048,
    ),
    "glm-5.3-flash": Config(
        architecture="glm5-next",
        layers=45,
        draft_layers=1,
        hidden=4096,
        vocabulary=154880,
        heads=64,
        key_width=256,
        value_width=256,
        rope_width=0,
        query_rank=1536,
        kv_rank=512,
        index_heads=32,
        top_k=2048,
        dense_layers=3,
        dense_width=12288,
        experts=288,
        used_experts=8,
        expert_width=2048,
    ),
    "kimi-k3": _KIMI_K3,
    "kimi-k3.1": replace(_KIMI_K3, architecture="kimi-k31", index_heads=32, top_k=2048),
    # These are the dimensions of MiMo-V2-Flash. That V2.5 has the same is unconfirmed.
    "mimo-v2.5": Config(
        architecture="mimo2",
        layers=48,
        draft_layers=3,
        hidden=4096,
        vocabulary=152576,
        context=131072,
        heads=64,
        kv_heads=4,
        key_width=192,
        value_width=128,
        dense_layers=1,
        dense_width=16384,
        experts=256,
        used_experts=8,
        shared_experts=0,
        expert_width=2048,
    ),
    # These are the dimensions of MiniMax-M2.
    "minimax-m2.7": Config(
        architecture="minimax-m2",
        layers=62,
        hidden=3072,
        vocabulary=200064,
        context=196608,
        heads=48,
        kv_heads=8,
        key_width=128,
        value_width=128,
        experts=256,
        used_experts=8,
        shared_experts=0,
        expert_width=1536,
    ),
    # The number of dense layers is unconfirmed.
    "minimax-m3": Config(
        architecture="minimax-m3",
        layers=60,
        hidden=6144,
        vocabulary=200064,
        context=524288,
        heads=64,
        kv_heads=4,
        key_width=128,
        value_width=128,
        top_k=2048,
        dense_layers=3,
        dense_width=12288,
        experts=128,
        used_experts=4,
        expert_width=3072,
    ),
    "mistral-large4": Config(
        architecture="mistral-large4",
        layers=72,
        hidden=6144,
        vocabulary=204800,
        heads=64,
        key_width=128,
        value_width=128,
        kv_rank=512,
        index_heads=32,
        top_k=2048,
        dense_layers=1,
        dense_width=24576,
        experts=128,
        used_experts=4,
        expert_width=6144,
    ),
    # The widths are confirmed only by the parameter count that they add up to.
    "qwen3.5-397b": Config(
        architecture="qwen35moe",
        layers=60,
        draft_layers=1,
        hidden=4096,
        vocabulary=248320,
        context=262144,
        heads=32,
        kv_heads=2,
        key_width=256,
        value_width=256,
        state_heads=64,
        state_groups=16,
        experts=512,
        used_experts=10,
        expert_width=1024,
    ),
    # The sources are llama.cpp's pull request 27742 and ports to other engines. The indexer's size is unconfirmed.
    "qwen3.8-flash-next": Config(
        architecture="qwen4exp",
        layers=48,
        draft_layers=1,
        hidden=2560,
        vocabulary=248320,
        context=262144,
        heads=24,
        kv_heads=2,
        key_width=256,
        value_width=256,
        index_heads=4,
        top_k=2048,
        state_heads=48,
        state_groups=16,
        experts=512,
        used_experts=10,
        expert_width=640,
        table_rows=20_000_000,
        table_width=160,
    ),
}

# These models are only for testing their draft heads. The catalog's DeepSeek V4 file has none.
WITH_HEADS = {
    "deepseek-v4-flash-mtp": replace(FAMILIES["deepseek-v4-flash"], draft_layers=1),
    # These are the dimensions of Nemotron 3 Nano.
    "nemotron-3.5-lightning": Config(
        architecture="nemotron_h_moe",
        layers=52,
        draft_layers=1,
        hidden=2688,
        vocabulary=131072,
        heads=32,
        kv_heads=2,
        key_width=128,
        value_width=128,
        state_heads=64,
        state_groups=8,
        experts=128,
        used_experts=6,
        shared_experts=2,
        expert_width=1856,
    ),
}
