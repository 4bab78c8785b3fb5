"""The tensor shapes of the building blocks that several architectures share.

Shapes are row-major, and names lack the layer prefix and the ``.weight`` suffix.
"""

from __future__ import annotations

from tests.models.real_shapes.families import Config

Shapes = dict[str, tuple[int, ...]]

# Models with hyper-connections pass this many hidden states from layer to layer.
STREAMS = 4
CONV_KERNEL = 4


def vectors(width: int, *names: str) -> Shapes:
    return dict.fromkeys(names, (width,))


def norms(config: Config) -> Shapes:
    return vectors(config.hidden, "attn_norm", "ffn_norm")


def gated_mlp(suffix: str, hidden: int, width: int, *experts: int) -> Shapes:
    shapes = {"gate": (width, hidden), "up": (width, hidden), "down": (hidden, width)}
    return {f"ffn_{part}{suffix}": (*experts, *shape) for part, shape in shapes.items()}


def feed_forward(config: Config, layer: int, *, router_bias: bool = True) -> Shapes:
    """Return a dense network for the leading layers, and a mixture of experts for the others."""
    if layer < config.dense_layers:
        return gated_mlp("", config.hidden, config.dense_width)
    shapes = {"ffn_gate_inp": (config.experts, config.hidden)}
    shapes |= gated_mlp("_exps", config.hidden, config.expert_width, config.experts)
    if config.shared_experts:
        shapes |= gated_mlp("_shexp", config.hidden, config.shared_experts * config.expert_width)
    if router_bias:
        shapes["exp_probs_b.bias"] = (config.experts,)
    return shapes


def grouped_query_attention(config: Config) -> Shapes:
    return {
        "attn_q": (config.heads * config.key_width, config.hidden),
        "attn_k": (config.kv_heads * config.key_width, config.hidden),
        "attn_v": (config.kv_heads * config.value_width, config.hidden),
        "attn_output": (config.hidden, config.heads * config.value_width),
    }


def queries(config: Config) -> Shapes:
    width = config.heads * config.key_width
    if rank := config.query_rank:
        return {"attn_q_a": (rank, config.hidden), "attn_q_a_norm": (rank,), "attn_q_b": (width, rank)}
    return {"attn_q": (width, config.hidden)}


def latent_attention(config: Config) -> Shapes:
    return queries(config) | {
        "attn_kv_a_mqa": (config.kv_rank + config.rope_width, config.hidden),
        "attn_kv_a_norm": (config.kv_rank,),
        "attn_k_b": (config.heads, config.kv_rank, config.key_width - config.rope_width),
        "attn_v_b": (config.heads, config.value_width, config.kv_rank),
        "attn_output": (config.hidden, config.heads * config.value_width),
    }


def deepseek4_attention(config: Config) -> Shapes:
    rank = config.output_groups * config.output_rank
    return queries(config) | {
        "attn_sinks": (config.heads,),
        "attn_kv": (config.key_width, config.hidden),
        "attn_kv_a_norm": (config.key_width,),
        "attn_output_a": (rank, config.heads * config.key_width // config.output_groups),
        "attn_output_b": (config.hidden, rank),
    }


def compressor(config: Config, name: str, ratio: int, head: int) -> Shapes:
    """Return the block that merges ``ratio`` tokens into one cache entry of ``head`` values."""
    width = 2 * head if ratio == 4 else head
    shapes = {"kv": (width, config.hidden), "gate": (width, config.hidden), "ape": (ratio, width), "norm": (head,)}
    return {f"{name}_compressor_{part}": shape for part, shape in shapes.items()}


def indexer_queries(config: Config) -> Shapes:
    return {
        "indexer.proj": (config.index_heads, config.hidden),
        "indexer.attn_q_b": (config.index_heads * config.index_width, config.query_rank or config.hidden),
    }


def token_indexer(config: Config) -> Shapes:
    shapes = indexer_queries(config) | {"indexer.attn_k": (config.index_width, config.hidden)}
    return shapes | vectors(config.index_width, "indexer.k_norm", "indexer.k_norm.bias")


def block_indexer(config: Config) -> Shapes:
    return vectors(config.index_width, "indexer.q_norm", "indexer.k_norm") | {
        "indexer.q_proj": (config.index_heads * config.index_width, config.hidden),
        "indexer.k_proj": (config.index_width, config.hidden),
    }


def stream_mixer(config: Config, name: str, outputs: int = (2 + STREAMS) * STREAMS, scales: int = 3) -> Shapes:
    return {f"{name}_fn": (outputs, STREAMS * config.hidden), f"{name}_base": (outputs,), f"{name}_scale": (scales,)}


def hyper_connections(config: Config) -> Shapes:
    return stream_mixer(config, "hc_attn") | stream_mixer(config, "hc_ffn")


def kimi_delta_attention(config: Config) -> Shapes:
    """Return the recurrent block of Kimi and GLM without its output gate, in which they differ."""
    inner = config.heads * config.state_width
    return {
        **{f"attn_{part}": (inner, config.hidden) for part in "qkv"},
        **{f"ssm_conv1d_{part}": (inner, 1, CONV_KERNEL) for part in "qkv"},
        "ssm_f_a": (config.state_width, config.hidden),
        "ssm_f_b": (inner, config.state_width),
        "ssm_beta": (config.heads, config.hidden),
        "ssm_a": (config.heads,),
        "ssm_dt.bias": (inner,),
        "ssm_norm": (config.state_width,),
        "attn_output": (config.hidden, inner),
    }


def gated_delta_net(config: Config) -> Shapes:
    inner = config.state_heads * config.state_width
    channels = 2 * config.state_groups * config.state_width + inner
    return vectors(config.state_heads, "ssm_a", "ssm_dt.bias") | {
        "attn_qkv": (channels, config.hidden),
        "attn_gate": (inner, config.hidden),
        "ssm_conv1d": (channels, CONV_KERNEL),
        "ssm_alpha": (config.state_heads, config.hidden),
        "ssm_beta": (config.state_heads, config.hidden),
        "ssm_norm": (config.state_width,),
        "ssm_out": (config.hidden, inner),
    }


def draft_head(config: Config) -> Shapes:
    """Return the tensors that a layer of the draft head has in addition to those of an ordinary layer."""
    shapes = vectors(config.hidden, "nextn.enorm", "nextn.hnorm", "nextn.shared_head_norm")
    return shapes | {"nextn.eh_proj": (config.hidden, 2 * config.hidden)}
