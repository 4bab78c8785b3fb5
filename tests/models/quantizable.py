"""A checkpoint that is wide enough to be quantised."""

import json

import numpy as np

from meshd.models.gguf.tokenizer import tokenizer_files
from meshd.models.quantize.blocks import quantize
from tests.models.checkpoints import plan, write_model
from tests.models.tiny_gguf import CONTROL, TOKENS

TEMPLATE = "{% for m in messages %}{{ m.content }}{% endfor %}"


def write_tokenizer(folder, pre="smollm", **keys):
    metadata = {"model": "gpt2", "pre": pre, "tokens": TOKENS, "merges": ["Ġ t", "h e"], "eos_token_id": 2}
    metadata["token_type"] = [3] * len(CONTROL) + [1] * (len(TOKENS) - len(CONTROL))
    files = tokenizer_files({f"tokenizer.ggml.{key}": value for key, value in (metadata | keys).items()})
    (folder / "tokenizer.json").write_text(json.dumps(files[0]))
    (folder / "tokenizer_config.json").write_text(json.dumps({**files[1], "chat_template": TEMPLATE}))
    return folder


def checkpoint(folder, *, width=64, layers=2, experts=0, files=1, tied=True, unwanted=(), **more):
    """A Llama, or a Mixtral, with random weights in bf16."""
    shapes = {"model.embed_tokens": (len(TOKENS), width), "model.norm": (width,)}
    shapes |= {} if tied else {"lm_head": (len(TOKENS), width)}
    for layer in range(layers):
        parts = dict.fromkeys(("input_layernorm", "post_attention_layernorm"), (width,))
        parts |= {"self_attn.q_proj": (32, width), "self_attn.o_proj": (width, 32)}
        parts |= dict.fromkeys(("self_attn.k_proj", "self_attn.v_proj"), (8, width))
        network = {"mlp.gate_proj": (32, width), "mlp.down_proj": (width, 32), "mlp.up_proj": (32, width)}
        for expert in range(experts):
            parts["block_sparse_moe.gate"] = (experts, width)
            parts |= {f"block_sparse_moe.experts.{expert}.w{i}": its for i, its in enumerate(network.values(), 1)}
        shapes |= {f"model.layers.{layer}.{name}": its for name, its in (parts | ({} if experts else network)).items()}
    random, plans = np.random.default_rng(1), []
    for name, shape in sorted(shapes.items()):
        values = random.standard_normal(shape, np.float32) * np.float32(0.1) + np.float32(len(shape) == 1)
        plans.append(plan(f"{name}.weight", shape, data=quantize(values, "BF16")))
    config = {
        "model_type": "mixtral" if experts else "llama",
        "hidden_size": width,
        "intermediate_size": 32,
        "num_hidden_layers": layers,
        "num_attention_heads": 4,
        "num_key_value_heads": 1,
        "head_dim": 8,
        "max_position_embeddings": 4096,
        "vocab_size": len(TOKENS),
        "tie_word_embeddings": tied,
        **({"num_local_experts": experts, "num_experts_per_tok": 2} if experts else {}),
    }
    return write_tokenizer(write_model(folder, [*plans, *unwanted], config | more, files=files))
