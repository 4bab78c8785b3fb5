"""A model with recurrent layers on real daemons: the longest gap in an answer whose node is killed.

The model has random weights and the state of Qwen3.6-35B-A3B: 40 layers, of which 30 are recurrent, with 63 MB in all. Its layers
are narrow, so a token is much quicker than the real model's, and copies weigh more. Two nodes of one thread hold all of it. The
standby starts after the undisturbed answer, so it gets its whole copy during the one that is struck. All tokens must be equal.

``HYBRID_CONTEXT`` (4000) is the length of the prompt.
"""

import os
import random
import time

import gguf
import numpy as np

from benchmarks import Recorder
from benchmarks.rigs.askers import Streamed
from benchmarks.rigs.gguf_file import FOLDER, pulled
from meshd.cli.local_room import LocalRoom

CONTEXT = int(os.environ.get("HYBRID_CONTEXT", "4000"))
TOKENS = 240
KILL_AFTER = 210
LETTERS = "abcdefgijklmnopqrstuvwxyz"  # no two of them are one token
LAYERS, HIDDEN, HEAD, HEADS, GROUPS = 40, 256, 128, 32, 16
INNER, MIXED = HEADS * HEAD, (HEADS + 2 * GROUPS) * HEAD
PRINTABLE = [*range(33, 127), *range(161, 173), *range(174, 256)]
VOCABULARY = ["<|im_start|>", "<|im_end|>", *map(chr, PRINTABLE)]
VOCABULARY += [*(chr(256 + n) for n in range(256 - len(PRINTABLE))), "he"]
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
COMMON = {"attn_norm": (HIDDEN,), "post_attention_norm": (HIDDEN,)}
COMMON |= dict.fromkeys(("ffn_gate", "ffn_up", "ffn_down"), (HIDDEN, HIDDEN))
ATTENTION = {"attn_q": (8 * HEAD, HIDDEN), "attn_k": (4 * HEAD, HIDDEN), "attn_v": (4 * HEAD, HIDDEN)}
ATTENTION |= {"attn_output": (HIDDEN, 4 * HEAD), "attn_q_norm": (HEAD,), "attn_k_norm": (HEAD,)}
RECURRENT = {"attn_qkv": (MIXED, HIDDEN), "attn_gate": (INNER, HIDDEN), "ssm_out": (HIDDEN, INNER), "ssm_norm": (HEAD,)}
RECURRENT |= {"ssm_beta": (HEADS, HIDDEN), "ssm_alpha": (HEADS, HIDDEN)}


def write_hybrid(path, layers=LAYERS, context=8192):
    writer, numbers, kind = gguf.GGUFWriter(path, "qwen35"), np.random.default_rng(1), gguf.GGMLQuantizationType.Q8_0
    sizes = {
        "block_count": layers,
        "context_length": context,
        "embedding_length": HIDDEN,
        "feed_forward_length": HIDDEN,
    }
    sizes |= {"head_count": 4, "head_count_kv": 4, "key_length": HEAD, "value_length": HEAD}
    sizes |= {"ssm_conv_kernel": 4, "ssm_inner_size": INNER, "ssm_state_size": HEAD, "ssm_time_step_rank": HEADS}
    sizes |= {"ssm_group_count": GROUPS, "layer_norm_rms_eps": 1e-5, "bos_token_id": 0, "eos_token_id": 1}
    sizes |= {"tokenizer_model": "gpt2", "tokenizer_pre": "smollm", "token_list": VOCABULARY, "token_merges": ["h e"]}
    sizes |= {"token_types": [3, 3] + [1] * (len(VOCABULARY) - 2), "chat_template": TEMPLATE}
    for key, value in sizes.items():
        getattr(writer, f"add_{key}")(value)
    writer.add_array("qwen35.rope.dimension_sections", [22, 21, 21, 0])

    def add(name, shape):
        if len(shape) == 1:
            writer.add_tensor(f"{name}.weight", np.ones(shape, np.float32))
            return
        values = numbers.standard_normal(shape, dtype=np.float32) * np.float32(
            1.0 if name == "token_embd" else shape[1] ** -0.5
        )
        if name.endswith(("ssm_out", "attn_output", "ffn_down")):  # else the model is too chaotic to be proven
            values *= np.float32(0.1)
        if name == "output":  # so that answers are letters, and none ends early
            values *= np.float32([[20 * (token in LETTERS and len(token) == 1)] for token in VOCABULARY])
        writer.add_tensor(f"{name}.weight", gguf.quants.quantize(values, kind), raw_dtype=kind)

    for name in ("token_embd", "output"):
        add(name, (len(VOCABULARY), HIDDEN))
    add("output_norm", (HIDDEN,))
    for layer in range(layers):
        for name, shape in (COMMON | (ATTENTION if layer % 4 == 3 else RECURRENT)).items():
            add(f"blk.{layer}.{name}", shape)
        if layer % 4 != 3:
            writer.add_tensor(f"blk.{layer}.ssm_conv1d.weight", np.full((MIXED, 4), 0.5, np.float32))
            writer.add_tensor(f"blk.{layer}.ssm_dt.bias", np.zeros(HEADS, np.float32))
            writer.add_tensor(f"blk.{layer}.ssm_a", np.full(HEADS, -0.05, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def answer(room, kill_after=0):
    """The answer of the node ``primary`` to a chat of about `CONTEXT` tokens."""
    messages = [{"role": "user", "content": "".join(random.Random(CONTEXT).choices(LETTERS, k=CONTEXT - 20))}]
    how = {"max_tokens": TOKENS, "route": ["primary"], "temperature": 1.0, "seed": 1}
    got = Streamed(time.perf_counter())
    with room.client("entry", timeout_s=600) as client:
        for piece in client.stream(None, messages=messages, patience_s=600, **how):
            if len(got.tokens) < kill_after <= len(got.tokens) + len(piece.tokens):
                room.kill("primary")
            got.tokens += piece.tokens
            got.times += [time.perf_counter()] * len(piece.tokens)
            got.last = piece.final or got.last
    return got


def run() -> None:
    file = FOLDER / "hybrid.gguf"
    FOLDER.mkdir(exist_ok=True)
    model = pulled(file if file.exists() else write_hybrid(file))
    holding = "--layers", str(model.spec.whole), "--capacity-mb", "2500"
    with LocalRoom(model.name, store=model.path.parent, common=["--threads", "1"]) as room:
        room.add("entry", "--capacity-mb", "0")
        room.add("primary", *holding)
        room.wait(timeout_s=600)
        right = answer(room)
        room.add("standby", *holding)
        room.wait(replicas=2, timeout_s=600)
        struck = answer(room, KILL_AFTER)
    assert struck.tokens == right.tokens, "the cache or the kill changed the answer"
    replayed = [one["replayed_tokens"] for one in struck.last["recoveries"]]
    Recorder("hybrid").row(context=CONTEXT, stall_ms=max(struck.gaps_ms), replayed=replayed)


if __name__ == "__main__":
    run()
