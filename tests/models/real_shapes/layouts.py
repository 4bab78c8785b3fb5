"""The GGUF metadata and the tensors of each architecture, as llama.cpp's loaders expect them.

A model with fewer layers than the published one has its first layers. If the published model's second half differs
from the first, the shorter model also changes in the middle.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from tests.models.real_shapes import blocks
from tests.models.real_shapes.blocks import CONV_KERNEL, STREAMS, Shapes
from tests.models.real_shapes.families import Config

_SLIDING_WINDOW = 128
# These are llama.cpp's numbers for the functions that turn a router's logits into expert weights.
_SOFTMAX = 1
_SIGMOID = 2
_SQRT_SOFTPLUS = 4
# The indexers of GLM-5.3-Flash and Qwen3.8-Flash select blocks of this many tokens.
_POOLED_TOKENS = 4
_HEADS_PER_NGRAM = 8
_HYPER_CONNECTION_KEYS = {
    "hyper_connection.count": STREAMS,
    "hyper_connection.sinkhorn_iterations": 20,
    "hyper_connection.epsilon": 1e-6,
}


@dataclass
class Layout:
    """A model's metadata without the architecture prefix, the tensors outside its layers, and those of each layer."""

    keys: dict[str, Any]
    outer: Shapes
    layers: list[Shapes]

    @property
    def tensors(self) -> Shapes:
        numbered = enumerate(self.layers)
        return self.outer | {f"blk.{layer}.{name}": shape for layer, own in numbered for name, shape in own.items()}


def layout_of(config: Config) -> Layout:
    outer = dict.fromkeys(("token_embd", "output"), (config.vocabulary, config.hidden))
    layers = [blocks.draft_head(config) if layer >= config.layers else {} for layer in config.blocks]
    layout = Layout(_common_keys(config), outer | {"output_norm": (config.hidden,)}, layers)
    _ARCHITECTURES[config.architecture](config, layout)
    return layout


def _common_keys(config: Config) -> dict[str, Any]:
    keys = {
        "block_count": len(config.blocks),
        "nextn_predict_layers": config.draft_layers,
        "context_length": config.context,
        "embedding_length": config.hidden,
        "feed_forward_length": config.dense_width or config.expert_width,
        "leading_dense_block_count": min(config.dense_layers, config.layers),
        "expert_count": config.experts,
        "expert_used_count": config.used_experts,
        "expert_shared_count": config.shared_experts,
        "expert_feed_forward_length": config.expert_width,
        "expert_weights_scale": 1.0,
        "expert_weights_norm": True,
        "expert_gating_func": _SIGMOID,
        "attention.head_count": config.heads,
        "attention.head_count_kv": config.kv_heads,
        "attention.key_length": config.key_width,
        "attention.value_length": config.value_width,
        "attention.q_lora_rank": config.query_rank,
        "attention.layer_norm_rms_epsilon": 1e-5,
    }
    if config.kv_rank:
        keys |= {
            "attention.kv_lora_rank": config.kv_rank,
            "attention.key_length": config.kv_rank + config.rope_width,
            "attention.value_length": config.kv_rank,
            "attention.key_length_mla": config.key_width,
            "attention.value_length_mla": config.value_width,
        }
    if config.top_k:
        keys |= {
            "attention.indexer.head_count": config.index_heads,
            "attention.indexer.key_length": config.index_width,
            "attention.indexer.top_k": config.top_k,
            "attention.layer_norm_epsilon": 1e-6,
        }
    return {key: value for key, value in keys.items() if value} | {"rope.dimension_count": config.rope_width}


def _has_attention(config: Config, layer: int) -> bool:
    """Return whether a layer of a hybrid model has attention. Three in four are recurrent instead."""
    return layer % 4 == 3 or layer >= config.layers


def _add_ngram_table(config: Config, layout: Layout, readers: list[int], ngram: int) -> None:
    heads = len(readers) * (ngram - 1) * _HEADS_PER_NGRAM
    layout.outer["per_layer_token_embd"] = (heads * config.table_rows, config.table_width)
    layout.keys |= {
        "embedding_length_per_layer_input": config.table_width,
        "ple.layers": readers,
        "ple.ngram_size": ngram,
        "ple.heads_per_ngram": _HEADS_PER_NGRAM,
        "ple.layer_multipliers": [1_000_003 * (2 * number + 1) for number in range(len(readers) * ngram)],
        "ple.head_offsets": [head * config.table_rows for head in range(heads)],
        "ple.head_vocab_sizes": [config.table_rows] * heads,
    }


def _deepseek4_base(config: Config, layout: Layout, ratios: list[int], hashed_layers: int) -> None:
    layout.keys |= _HYPER_CONNECTION_KEYS | {
        "expert_gating_func": _SQRT_SOFTPLUS,
        "swiglu_clamp_exp": [10.0] * len(config.blocks),
        "hash_layer_count": hashed_layers,
        "attention.sliding_window": _SLIDING_WINDOW,
        "attention.output_group_count": config.output_groups,
        "attention.output_lora_rank": config.output_rank,
        "attention.compress_rope_freq_base": 160000.0,
        "attention.compress_ratios": ratios,
    }
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.norms(config) | blocks.hyper_connections(config) | blocks.deepseek4_attention(config))
        shapes.update(blocks.feed_forward(config, layer, router_bias=layer >= hashed_layers))
        if layer < hashed_layers:
            shapes["ffn_gate_tid2eid"] = (config.vocabulary, config.used_experts)


def _deepseek4(config: Config, layout: Layout) -> None:
    layers = [config.skipped_layers + layer for layer in config.blocks]
    ratios = [0 if layer < 2 else (4, 128)[layer % 2] for layer in layers[: config.layers]] + [0] * config.draft_layers
    _deepseek4_base(config, layout, ratios, hashed_layers=sum(layer < 3 for layer in layers))
    layout.outer |= blocks.stream_mixer(config, "output_hc", STREAMS, 1)
    for ratio, shapes in zip(ratios, layout.layers, strict=True):
        if ratio:
            shapes.update(blocks.compressor(config, "attn", ratio, config.key_width))
        if ratio == 4:
            shapes.update(blocks.compressor(config, "indexer", ratio, config.index_width))
            shapes.update(blocks.indexer_queries(config))


def _deepseek41(config: Config, layout: Layout) -> None:
    """Groups of six layers share a compressed cache, and so does the whole second half."""
    half = max(2, config.layers // 2)
    ratios = [0, 0] + [2] * (half - 2) + [1] * (config.layers - half)
    kv_sources = [*range(2, half, 6), half]
    index_sources = [*kv_sources, *range(half + 4, config.layers, 4)]
    table_readers = [layer for layer in (1, 14) if layer < config.layers]
    ngram = 4
    _deepseek4_base(config, layout, ratios, hashed_layers=0)
    _add_ngram_table(config, layout, table_readers, ngram)
    layout.keys |= {
        "attention.kv_source_layers": kv_sources,
        "attention.indexer.source_layers": index_sources,
        "attention.indexer.candidate_source_layer": half,
        "attention.indexer.candidate_top_k_blocks": 4 * config.top_k,
        "attention.indexer.candidate_block_size": 8,
        "engram.pad_token_id": 2,
        "engram.token_map": list(range(config.vocabulary)),
    }
    for layer in kv_sources:
        layout.layers[layer] |= {
            "attn_compressor_kv": (config.key_width, config.hidden),
            "attn_compressor_norm": (config.key_width,),
            "indexer.attn_k": (config.index_width, config.key_width),
            "indexer.k_norm": (config.index_width,),
        }
        if ratios[layer] > 1:
            layout.layers[layer]["attn_compressor_gate"] = (config.key_width, config.hidden)
    for layer in index_sources:
        layout.layers[layer] |= blocks.indexer_queries(config)
    for layer in table_readers:
        layout.layers[layer] |= {
            "engram_kv": ((STREAMS + 1) * config.hidden, (ngram - 1) * _HEADS_PER_NGRAM * config.table_width),
            "engram_gate": (STREAMS, config.hidden),
        }


def _deepseek2(config: Config, layout: Layout) -> None:
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.norms(config) | blocks.latent_attention(config) | blocks.feed_forward(config, layer))


def _glm_dsa(config: Config, layout: Layout) -> None:
    """Only layers 0, 1, 2, 6, 10 and so on select tokens. The others reuse the latest selection.

    The metadata does not list these layers, so llama.cpp infers them from the context length. With a shorter
    context, it expects GLM-5.1, in which every layer selects.
    """
    _deepseek2(config, layout)
    for layer, shapes in enumerate(layout.layers):
        if layer < 2 or layer % 4 == 2 or layer >= config.layers or config.context < 1 << 20:
            shapes.update(blocks.token_indexer(config))


def _kimi_delta_keys(config: Config, has_attention: list[bool]) -> dict[str, Any]:
    return {
        "attention.head_count_kv": list(map(int, has_attention)),
        "ssm.conv_kernel": CONV_KERNEL,
        "kda.head_dim": config.state_width,
        "kda.gate_lower_bound": -5.0,
    }


def _glm5_next(config: Config, layout: Layout) -> None:
    has_attention = [_has_attention(config, layer) for layer in config.blocks]
    layout.keys |= _HYPER_CONNECTION_KEYS | _kimi_delta_keys(config, has_attention)
    layout.keys |= {
        "swiglu_clamp_exp": [10.0] * len(config.blocks),
        "attention.indexer.kpool": _POOLED_TOKENS,
        "attention.indexer.kpool_select_tail": True,
    }
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.norms(config) | blocks.feed_forward(config, layer))
        if layer < config.layers:
            shapes.update(blocks.hyper_connections(config))
        if has_attention[layer]:
            shapes.update(blocks.latent_attention(config) | blocks.token_indexer(config))
            shapes["indexer_compressor_gate"] = (config.index_width, config.hidden)
            shapes["indexer_compressor_ape"] = (_POOLED_TOKENS, config.index_width)
        else:
            shapes.update(blocks.kimi_delta_attention(config))
            shapes.update(ssm_g_a=shapes["ssm_f_a"], ssm_g_b=shapes["ssm_f_b"])


def _kimi_k3(config: Config, layout: Layout) -> None:
    """Later layers read the hidden state of every twelfth layer again. K3.1 adds an indexer."""
    has_attention = [_has_attention(config, layer) or layer == config.layers - 1 for layer in config.blocks]
    latent = config.hidden // 2
    layout.outer["output_res_score"] = (config.hidden,)
    layout.keys |= _kimi_delta_keys(config, has_attention) | {
        "expert_latent_length": latent,
        "attn_res.block_size": 12,
        "activation.situ_beta": 4.0,
        "activation.situ_linear_beta": 25.0,
    }
    attention = blocks.latent_attention(config) | {"attn_gate": (config.heads * config.value_width, config.hidden)}
    recurrent = blocks.kimi_delta_attention(config) | {"ssm_g": (config.heads * config.state_width, config.hidden)}
    if config.top_k:
        layout.keys["attention.indexer.types"] = has_attention
        attention |= blocks.token_indexer(config)
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.norms(config) | blocks.vectors(config.hidden, "attn_res_score", "ffn_res_score"))
        shapes.update(attention if has_attention[layer] else recurrent)
        shapes.update(blocks.feed_forward(config, layer))
        if layer >= config.dense_layers:
            shapes.update(blocks.gated_mlp("_exps", latent, config.expert_width, config.experts))
            shapes["ffn_routed_down"] = (latent, config.hidden)
            shapes["ffn_routed_norm"] = (latent,)
            shapes["ffn_routed_up"] = (config.hidden, latent)


def _mimo2(config: Config, layout: Layout) -> None:
    """All layers but the first and every sixth have a sliding window, and twice as many KV heads.

    The layers of the draft head are dense, and have one matrix for their queries, keys and values.
    """
    has_window = [layer >= config.layers or (layer > 0 and layer % 6 != 5) for layer in config.blocks]
    kv_heads = [config.kv_heads * (2 if windowed else 1) for windowed in has_window]
    layout.keys.pop("leading_dense_block_count")
    layout.keys |= {
        "attention.head_count_kv": kv_heads,
        "attention.sliding_window": _SLIDING_WINDOW,
        "attention.sliding_window_pattern": list(map(int, has_window)),
        "attention.value_scale": 0.707,
    }
    for layer, shapes in enumerate(layout.layers):
        is_head = layer >= config.layers
        shapes.update(blocks.norms(config) | blocks.feed_forward(config, 0 if is_head else layer))
        shapes.update(blocks.grouped_query_attention(replace(config, kv_heads=kv_heads[layer])))
        if has_window[layer]:
            shapes["attn_sinks"] = (config.heads,)
        if is_head:
            shapes["attn_qkv"] = (sum(shapes.pop(f"attn_{part}")[0] for part in "qkv"), config.hidden)


def _nemotron_h_moe(config: Config, layout: Layout) -> None:
    """Each layer has only one of a Mamba block (M), experts (E) and attention (*). The draft head has the last two."""
    kinds = ["*E" if layer >= config.layers else "MEMEM*E"[layer % 7] for layer in config.blocks]
    inner = config.state_heads * config.state_width // 2
    channels = inner + 2 * config.state_groups * config.state_width
    layout.keys |= {
        "feed_forward_length": [config.expert_width * ("E" in kind) for kind in kinds],
        "attention.head_count_kv": [config.kv_heads * ("*" in kind) for kind in kinds],
        "attention.layer_norm_epsilon": 1e-5,
        "expert_shared_feed_forward_length": config.shared_experts * config.expert_width,
        "ssm.conv_kernel": CONV_KERNEL,
        "ssm.inner_size": inner,
        "ssm.state_size": config.state_width,
        "ssm.time_step_rank": config.state_heads,
        "ssm.group_count": config.state_groups,
    }
    ungated = ("ffn_gate_exps", "ffn_gate_shexp")
    parts = {
        "M": dict.fromkeys(("ssm_a", "ssm_d"), (config.state_heads, 1))
        | {
            "ssm_in": (inner + channels + config.state_heads, config.hidden),
            "ssm_conv1d": (channels, CONV_KERNEL),
            "ssm_conv1d.bias": (channels,),
            "ssm_dt.bias": (config.state_heads,),
            "ssm_norm": (config.state_groups, inner // config.state_groups),
            "ssm_out": (config.hidden, inner),
        },
        "E": {name: shape for name, shape in blocks.feed_forward(config, 0).items() if name not in ungated},
        "*": blocks.grouped_query_attention(config),
    }
    for kind, shapes in zip(kinds, layout.layers, strict=True):
        shapes.update(blocks.vectors(config.hidden, *("attn_norm", "post_attention_norm")[: len(kind)]))
        for letter in kind:
            shapes.update(parts[letter])


def _minimax_m2(config: Config, layout: Layout) -> None:
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.norms(config) | blocks.feed_forward(config, layer))
        shapes.update(blocks.grouped_query_attention(config))
        shapes.update(attn_q_norm=shapes["attn_q"][:1], attn_k_norm=shapes["attn_k"][:1])


def _qwen3moe(config: Config, layout: Layout) -> None:
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.norms(config) | blocks.feed_forward(config, layer, router_bias=False))
        shapes.update(blocks.grouped_query_attention(config))
        shapes.update(blocks.vectors(config.key_width, "attn_q_norm", "attn_k_norm"))


def _minimax_m3(config: Config, layout: Layout) -> None:
    """After the dense layers, each KV head selects 16 blocks of tokens."""
    selected_blocks = 16
    layout.keys |= {
        "attention.indexer.head_count": config.kv_heads,
        "attention.indexer.top_k": selected_blocks,
        "attention.indexer.block_size": config.top_k // selected_blocks,
        "attention.indexer.local_blocks": 1,
    }
    _minimax_m2(config, layout)
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.vectors(config.key_width, "attn_q_norm", "attn_k_norm"))
        if layer >= config.dense_layers:
            shapes.update(blocks.block_indexer(replace(config, index_heads=config.kv_heads)))


def _mistral_large4(config: Config, layout: Layout) -> None:
    """Every fourth layer has no RoPE. In the second half, these layers read the cache of the last one before it.

    Which layers reuse an earlier layer's selection of tokens is unconfirmed.
    """
    has_rope = [layer % 4 != 3 for layer in config.blocks]
    has_indexer = [layer % 4 in (0, 3) for layer in config.blocks]
    shared_source = max(1, config.layers // 8) * 4 - 1
    sources = [layer if has_rope[layer] else min(layer, shared_source) for layer in config.blocks]
    layout.outer["rope_freqs"] = (config.rope_width // 2,)
    layout.keys |= {
        "expert_gating_func": _SOFTMAX,
        "final_logit_softcapping": 30.0,
        "attention.rope_pattern": has_rope,
        "attention.indexer.types": has_indexer,
        "attention.kv_source_map": sources,
    }
    for layer, shapes in enumerate(layout.layers):
        shapes.update(blocks.norms(config) | blocks.feed_forward(config, layer, router_bias=False))
        shapes.update(blocks.latent_attention(config if has_rope[layer] else replace(config, rope_width=0)))
        shapes.update(blocks.vectors(config.heads, "attn_ssmax", "attn_ssmax.bias"))
        if sources[layer] != layer:
            del shapes["attn_kv_a_mqa"], shapes["attn_kv_a_norm"]
        if has_indexer[layer]:
            shapes.update(blocks.token_indexer(config))
            shapes.update(blocks.vectors(config.hidden, "indexer.q_norm", "indexer.q_norm.bias"))
            shapes.update(blocks.vectors(config.index_heads, "indexer.ssmax", "indexer.ssmax.bias"))


def _qwen_base(config: Config, layout: Layout) -> None:
    pairs = config.rope_width // 2
    section = -(-pairs // 3)
    layout.keys |= {
        "expert_gating_func": _SOFTMAX,
        "expert_shared_feed_forward_length": config.expert_width,
        "full_attention_interval": 4,
        "rope.dimension_sections": [section, section, pairs - 2 * section, 0],
        "ssm.conv_kernel": CONV_KERNEL,
        "ssm.inner_size": config.state_heads * config.state_width,
        "ssm.state_size": config.state_width,
        "ssm.time_step_rank": config.state_heads,
        "ssm.group_count": config.state_groups,
    }
    attention = blocks.grouped_query_attention(config) | blocks.vectors(config.key_width, "attn_q_norm", "attn_k_norm")
    # The query projection also computes the output gate.
    attention["attn_q"] = (2 * config.heads * config.key_width, config.hidden)
    for layer, shapes in enumerate(layout.layers):
        shapes.update(attention if _has_attention(config, layer) else blocks.gated_delta_net(config))
        shapes.update(blocks.feed_forward(config, layer, router_bias=False), ffn_gate_inp_shexp=(config.hidden,))


def _qwen35moe(config: Config, layout: Layout) -> None:
    _qwen_base(config, layout)
    for shapes in layout.layers:
        shapes.update(blocks.vectors(config.hidden, "attn_norm", "post_attention_norm"))


def _qwen4exp(config: Config, layout: Layout) -> None:
    """Low-rank hyper-connections replace the norms, and layer 1 reads a table of n-gram embeddings."""
    width = STREAMS * config.hidden
    rank = max(32, config.hidden // 8)

    def mixer(name: str) -> Shapes:
        return {f"{name}_norm": (width,), f"{name}_down": (rank, width), f"{name}_up": (width, rank)}

    _qwen_base(config, layout)
    _add_ngram_table(config, layout, [1], ngram=3)
    layout.keys |= {
        "hyper_connection.count": STREAMS,
        "hyper_connection.low_rank": rank,
        "attention.compress_ratios": [_POOLED_TOKENS * _has_attention(config, layer) for layer in config.blocks],
        "ple.conv_kernel": CONV_KERNEL,
        "ple.eos_token_id": 0,
    }
    del layout.outer["output_norm"]
    layout.outer |= mixer("output_hc")
    layout.layers[1] |= blocks.vectors(width, "ple_norm_key", "ple_norm_query", "ple_norm_conv") | {
        "ple_key": (width, config.hidden),
        "ple_value": (config.hidden, config.hidden),
        "ple_conv1d": (width, CONV_KERNEL),
    }
    for layer, shapes in enumerate(layout.layers):
        for name in ("hc_attn", "hc_ffn"):
            shapes.update(mixer(name) | {f"{name}_inject": (STREAMS, width)})
        if _has_attention(config, layer):
            shapes.update(blocks.block_indexer(config))
        if layer >= config.layers:
            del shapes["nextn.shared_head_norm"]
            shapes.update(mixer("nextn.hc_head") | {"nextn.hnorm": (width,)})


_ARCHITECTURES = {
    "deepseek2": _deepseek2,
    "deepseek4": _deepseek4,
    "deepseek41": _deepseek41,
    "glm-dsa": _glm_dsa,
    "glm5-next": _glm5_next,
    "kimi-k3": _kimi_k3,
    "kimi-k31": _kimi_k3,
    "mimo2": _mimo2,
    "minimax-m2": _minimax_m2,
    "minimax-m3": _minimax_m3,
    "mistral-large4": _mistral_large4,
    "nemotron_h_moe": _nemotron_h_moe,
    "qwen3moe": _qwen3moe,
    "qwen35moe": _qwen35moe,
    "qwen4exp": _qwen4exp,
}
