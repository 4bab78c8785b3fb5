"""A tiny random DeepSeek V4: four streams, a sliding window, compressed caches, and layers that choose experts by the id."""

from __future__ import annotations

from pathlib import Path

import gguf
import numpy as np

from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.tiny_gguf import CONTROL, TOKENS

HIDDEN = 64
STREAMS = 4
HASHED_LAYERS = 2
_RATIOS = [0, 4, 128, 4]
_EXPERTS = 4
_HEAD = 64
_INDEXER_HEADS = 4
_INDEXER_HEAD = 128
_KEYS = {
    "block_count": len(_RATIOS),
    "context_length": 4096,
    "embedding_length": HIDDEN,
    "expert_feed_forward_length": HIDDEN,
    "expert_count": _EXPERTS,
    "expert_used_count": 2,
    "expert_shared_count": 1,
    "expert_weights_scale": 1.0,
    "expert_weights_norm": True,
    "expert_gating_func": 4,
    "swiglu_clamp_exp": 10.0,
    "hash_layer_count": HASHED_LAYERS,
    "rope.dimension_count": _HEAD // 2,
    "attention.head_count": 2,
    "attention.head_count_kv": 1,
    "attention.key_length": _HEAD,
    "attention.value_length": _HEAD,
    "attention.layer_norm_rms_epsilon": 1e-5,
    "attention.q_lora_rank": HIDDEN,
    "attention.sliding_window": 128,
    "attention.indexer.head_count": _INDEXER_HEADS,
    "attention.indexer.key_length": _INDEXER_HEAD,
    "attention.indexer.top_k": 32,
    "attention.output_group_count": 2,
    "attention.output_lora_rank": HIDDEN // 2,
    "attention.compress_rope_freq_base": 160000.0,
    "attention.compress_ratios": _RATIOS,
    "hyper_connection.count": STREAMS,
    "hyper_connection.sinkhorn_iterations": 2,
    "hyper_connection.epsilon": 1e-6,
}


def tiny_deepseek4(path: Path, kind: str = "Q8_0") -> Path:
    writer = gguf.GGUFWriter(path, "deepseek4")
    add = {int: writer.add_uint32, float: writer.add_float32, bool: writer.add_bool, list: writer.add_array}
    for key, value in _KEYS.items():
        add[type(value)](f"deepseek4.{key}", value)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(TOKENS)
    writer.add_token_types([3 if token in CONTROL else 1 for token in TOKENS])
    writer.add_token_merges(["Ġ t", "h e"])
    writer.add_eos_token_id(2)
    writer.add_chat_template(CHATML)
    rng = np.random.default_rng(1)
    shapes = dict.fromkeys(("token_embd", "output"), (len(TOKENS), HIDDEN))
    shapes |= {"output_norm": (HIDDEN,), **_mixer("output_hc", STREAMS, 1)}
    for layer, ratio in enumerate(_RATIOS):
        shapes |= {f"blk.{layer}.{name}": shape for name, shape in _layer(ratio).items()}
        if layer < HASHED_LAYERS:
            chosen = rng.random((len(TOKENS), _EXPERTS)).argsort()[:, :2]
            writer.add_tensor(f"blk.{layer}.ffn_gate_tid2eid.weight", chosen.astype(np.int32))
        else:
            writer.add_tensor(f"blk.{layer}.exp_probs_b.bias", np.zeros(_EXPERTS, np.float32))
    for name, shape in shapes.items():
        values = rng.standard_normal(shape, np.float32)
        if len(shape) == 1:
            values = 1 + values / 10
        elif name != "token_embd":
            values *= 0.5 * shape[-1] ** -0.5
        if (
            name == "output"
        ):  # it writes only printable letters, so no answer ends early and each is read back as it was
            values[: len(CONTROL)] = values[len(CONTROL) + 94 :] = 0
        stored = gguf.GGMLQuantizationType["F32" if len(shape) == 1 or name.endswith("gate_inp") else kind]
        writer.add_tensor(f"{name}.weight", gguf.quants.quantize(values, stored), raw_dtype=stored)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _layer(ratio: int) -> dict[str, tuple[int, ...]]:
    shapes = dict.fromkeys(("attn_norm", "attn_q_a_norm", "ffn_norm"), (HIDDEN,))
    shapes |= {"attn_q_a": (HIDDEN, HIDDEN), "attn_q_b": (2 * _HEAD, HIDDEN), "attn_sinks": (2,)}
    shapes |= {"attn_kv": (_HEAD, HIDDEN), "attn_kv_a_norm": (_HEAD,), "ffn_gate_inp": (_EXPERTS, HIDDEN)}
    shapes |= {"attn_output_a": (HIDDEN, _HEAD), "attn_output_b": (HIDDEN, HIDDEN)}
    for part in ("gate", "up", "down"):
        shapes |= {f"ffn_{part}_exps": (_EXPERTS, HIDDEN, HIDDEN), f"ffn_{part}_shexp": (HIDDEN, HIDDEN)}
    for part in ("attn", "ffn"):
        shapes |= _mixer(f"hc_{part}", (2 + STREAMS) * STREAMS, 3)
    if ratio:
        shapes |= _compressor("attn", ratio, _HEAD)
    if ratio == 4:
        shapes |= _compressor("indexer", ratio, _INDEXER_HEAD)
        shapes |= {
            "indexer.proj": (_INDEXER_HEADS, HIDDEN),
            "indexer.attn_q_b": (_INDEXER_HEADS * _INDEXER_HEAD, HIDDEN),
        }
    return shapes


def _mixer(name: str, outputs: int, scales: int) -> dict[str, tuple[int, ...]]:
    return {f"{name}_fn": (outputs, STREAMS * HIDDEN), f"{name}_base": (outputs,), f"{name}_scale": (scales,)}


def _compressor(name: str, ratio: int, head: int) -> dict[str, tuple[int, ...]]:
    width = 2 * head if ratio == 4 else head
    shapes = {"kv": (width, HIDDEN), "gate": (width, HIDDEN), "ape": (ratio, width), "norm": (head,)}
    return {f"{name}_compressor_{part}": shape for part, shape in shapes.items()}
