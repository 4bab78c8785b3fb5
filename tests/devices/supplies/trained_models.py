"""Trained models as GGUF files, and a large one with random weights."""

import os
import shutil
import sys

import gguf
import numpy as np
from huggingface_hub import snapshot_download
from safetensors.numpy import load_file, save_file

from benchmarks.rigs.gguf_file import quantised
from meshd.models.gguf.writer import Part, write_gguf
from tests.devices.supplies.cache import cached, llama_source, run
from tests.models.tiny_gguf import TOKENS
from tests.models.trained_gemma import gemma_file

CONVERTER_NEEDS = "sentencepiece==0.2.3"
FILES = {
    "gemma3": gemma_file,
    "gpt2": lambda: _converted("openai-community/gpt2") / "model.gguf",
    "smollm2": lambda: _quantised("HuggingFaceTB/SmolLM2-1.7B-Instruct", "Q4_K_M") / "model.gguf",
    "smollm3": lambda: _converted("HuggingFaceTB/SmolLM3-3B") / "model.gguf",
}


def granite():
    """Granite 3.1 1B-A400M in Q8_0, which has trained experts."""
    return _converted("ibm-granite/granite-3.1-1b-a400m-instruct") / "model.gguf"


def _checkpoint(repository, folder):
    patterns = ["*.json", "*.txt", "*.jinja", "*.safetensors"]
    snapshot_download(repository, local_dir=folder, allow_patterns=patterns, ignore_patterns=["*/*"])
    return folder


@cached
def _quantised(folder, repository, kind):
    work = folder / "work"
    quantised(_checkpoint(repository, work / "checkpoint"), work, kind).rename(folder / "model.gguf")
    shutil.rmtree(work)


@cached
def _converted(folder, repository):
    """By llama.cpp's own converter, for an architecture that meshd does not quantise."""
    checkpoint = _checkpoint(repository, folder / "checkpoint")
    weights = checkpoint / "model.safetensors"
    if repository.endswith("/gpt2"):  # it has its causal masks, which the converter refuses
        save_file({name: data for name, data in load_file(weights).items() if not name.endswith(".attn.bias")}, weights)
    tools = checkpoint / "tools"
    run(sys.executable, "-m", "pip", "install", "--target", tools, CONVERTER_NEEDS)
    options = ["--outtype", "q8_0", "--outfile", folder / "model.gguf"]
    environment = {**os.environ, "PYTHONPATH": str(tools)}
    run(sys.executable, llama_source() / "convert_hf_to_gguf.py", checkpoint, *options, env=environment)
    shutil.rmtree(checkpoint)


def write_two_layers_of_qwen36(path):
    """A recurrent and an attending layer in the shape of Qwen3.6-35B-A3B, with random weights in Q4_K: 950 MB."""
    hidden, feed, experts = 2048, 512, 256
    counts = {
        "block_count": 2,
        "full_attention_interval": 2,
        "context_length": 8192,
        "embedding_length": hidden,
        "attention.head_count": 16,
        "attention.head_count_kv": 2,
        "attention.key_length": 256,
        "attention.value_length": 256,
        "rope.dimension_count": 64,
        "expert_count": experts,
        "expert_used_count": 8,
        "expert_feed_forward_length": feed,
        "expert_shared_feed_forward_length": feed,
        "ssm.conv_kernel": 4,
        "ssm.inner_size": 4096,
        "ssm.state_size": 128,
        "ssm.time_step_rank": 32,
        "ssm.group_count": 16,
    }
    metadata = {
        "general.architecture": ("STRING", "qwen35moe"),
        **{f"qwen35moe.{key}": ("UINT32", count) for key, count in counts.items()},
        "qwen35moe.attention.layer_norm_rms_epsilon": ("FLOAT32", 1e-6),
        "qwen35moe.rope.dimension_sections": ("INT32", [11, 11, 10, 0]),
        "tokenizer.ggml.model": ("STRING", "gpt2"),
        "tokenizer.ggml.pre": ("STRING", "qwen35"),
        "tokenizer.ggml.tokens": ("STRING", TOKENS),
        "tokenizer.ggml.merges": ("STRING", ["Ġ t", "h e"]),
        "tokenizer.ggml.eos_token_id": ("UINT32", 2),
    }
    both = {
        **dict.fromkeys(("attn_norm.weight", "post_attention_norm.weight", "ffn_gate_inp_shexp.weight"), (hidden,)),
        **dict.fromkeys(("ffn_gate_exps.weight", "ffn_up_exps.weight"), (experts, feed, hidden)),
        **dict.fromkeys(("ffn_gate_shexp.weight", "ffn_up_shexp.weight"), (feed, hidden)),
        "ffn_gate_inp.weight": (experts, hidden),
        "ffn_down_exps.weight": (experts, hidden, feed),
        "ffn_down_shexp.weight": (hidden, feed),
    }
    recurrent = {
        **dict.fromkeys(("ssm_alpha.weight", "ssm_beta.weight"), (32, hidden)),
        **dict.fromkeys(("ssm_dt.bias", "ssm_a"), (32,)),
        "attn_qkv.weight": (8192, hidden),
        "attn_gate.weight": (4096, hidden),
        "ssm_conv1d.weight": (8192, 4),
        "ssm_norm.weight": (128,),
        "ssm_out.weight": (hidden, 4096),
    }
    attending = {
        **dict.fromkeys(("attn_k.weight", "attn_v.weight"), (512, hidden)),
        **dict.fromkeys(("attn_q_norm.weight", "attn_k_norm.weight"), (256,)),
        "attn_q.weight": (8192, hidden),
        "attn_output.weight": (hidden, 4096),
    }
    shapes = {"token_embd.weight": (len(TOKENS), hidden), "output_norm.weight": (hidden,)}
    for number, own in enumerate((recurrent, attending)):
        shapes |= {f"blk.{number}.{name}": shape for name, shape in (both | own).items()}
    rng = np.random.default_rng(1)
    write_gguf(path, metadata, [_random_part(rng, *each) for each in shapes.items()], lambda _part: None)
    return path


def _random_part(rng, name, shape):
    if len(shape) == 1 or "conv1d" in name or "gate_inp" in name:
        middle = 1.0 if "norm" in name else -0.5 if name.endswith("ssm_a") else 0.0
        values = np.float32(middle) + np.float32(0.05) * rng.standard_normal(shape, np.float32)
        return Part(name, gguf.GGMLQuantizationType.F32, shape, lambda: [values])

    def blocks():
        data = np.frombuffer(rng.bytes(int(np.prod(shape)) // 256 * 144), np.uint8).reshape(-1, 144).copy()
        data[:, :4] = np.array([0.0001, 0.00075], np.float16).view(np.uint8)  # scales that keep rows at their size
        return [data]

    return Part(name, gguf.GGMLQuantizationType.Q4_K, shape, blocks)
