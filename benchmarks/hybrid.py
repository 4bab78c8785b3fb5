"""A model with recurrent layers on real daemons: its second turn, a kill, and the cost of its copies.

The model has random weights and the state of Qwen3.6-35B-A3B: 40 layers, of which 30 are recurrent, with 63 MB in all. Its layers
are narrow, so a token is much quicker than the real model's, and copies weigh more. It runs whole and in two stages, with two
replicas and one thread each. The reference is a room with ``--no-copies`` and no prefix cache. All tokens must be equal.

``HYBRID_CONTEXTS``, ``HYBRID_LAYOUTS`` and ``HYBRID_TOKENS`` (of an answer) choose what runs.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import gguf
import numpy as np

from benchmarks import Recorder, _clients
from benchmarks.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.identity import mesh_key

CONTEXTS = [int(text) for text in os.environ.get("HYBRID_CONTEXTS", "600,4000").split(",")]
TOKENS = int(os.environ.get("HYBRID_TOKENS", "300"))
LAYOUTS = {"whole": ["0..40"], "stages": ["0..20", "20..40"]}
LAYERS, HIDDEN, HEAD, HEADS, GROUPS = 40, 256, 128, 32, 16
INNER, MIXED = HEADS * HEAD, (HEADS + 2 * GROUPS) * HEAD
PRINTABLE = [*range(33, 127), *range(161, 173), *range(174, 256)]
VOCABULARY = ["<s>", "</s>", *map(chr, PRINTABLE), *(chr(256 + n) for n in range(256 - len(PRINTABLE))), "he"]
COMMON = {"attn_norm": (HIDDEN,), "post_attention_norm": (HIDDEN,)}
COMMON |= dict.fromkeys(("ffn_gate", "ffn_up", "ffn_down"), (HIDDEN, HIDDEN))
ATTENTION = {"attn_q": (8 * HEAD, HIDDEN), "attn_k": (4 * HEAD, HIDDEN), "attn_v": (4 * HEAD, HIDDEN)}
ATTENTION |= {"attn_output": (HIDDEN, 4 * HEAD), "attn_q_norm": (HEAD,), "attn_k_norm": (HEAD,)}
RECURRENT = {"attn_qkv": (MIXED, HIDDEN), "attn_gate": (INNER, HIDDEN), "ssm_out": (HIDDEN, INNER), "ssm_norm": (HEAD,)}
RECURRENT |= {"ssm_beta": (HEADS, HIDDEN), "ssm_alpha": (HEADS, HIDDEN)}


def write_hybrid(path):
    writer, numbers, kind = gguf.GGUFWriter(path, "qwen35"), np.random.default_rng(1), gguf.GGMLQuantizationType.Q8_0
    sizes = {"block_count": LAYERS, "context_length": 8192, "embedding_length": HIDDEN, "feed_forward_length": HIDDEN}
    sizes |= {"head_count": 4, "head_count_kv": 4, "key_length": HEAD, "value_length": HEAD}
    sizes |= {"ssm_conv_kernel": 4, "ssm_inner_size": INNER, "ssm_state_size": HEAD, "ssm_time_step_rank": HEADS}
    sizes |= {"ssm_group_count": GROUPS, "layer_norm_rms_eps": 1e-5, "bos_token_id": 0, "eos_token_id": 1}
    sizes |= {"tokenizer_model": "gpt2", "tokenizer_pre": "smollm", "token_list": VOCABULARY, "token_merges": ["h e"]}
    sizes["token_types"] = [3, 3] + [1] * (len(VOCABULARY) - 2)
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
        if name == "output":  # so that no answer ends early
            values[:2] = 0
        writer.add_tensor(f"{name}.weight", gguf.quants.quantize(values, kind), raw_dtype=kind)

    for name in ("token_embd", "output"):
        add(name, (len(VOCABULARY), HIDDEN))
    add("output_norm", (HIDDEN,))
    for layer in range(LAYERS):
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


@contextmanager
def a_room(store, ranges, *flags, replicas):
    with tempfile.TemporaryDirectory() as folder:
        key = new_mesh_key(Path(folder))
        api_key = mesh_key.load(Path(key[1])).api_keys()[0]
        with LocalRoom("hybrid", store=store, common=[*key, "--threads", "1", *flags], key=api_key) as room:
            room.add("entry", "--capacity-mb", "0")
            for replica in "ab"[:replicas]:
                for number, layers in enumerate(ranges):
                    room.add(f"{replica}{number}", "--layers", layers, "--capacity-mb", "2500")
            room.wait(replicas=replicas, timeout_s=600)
            yield room


def answer(room, route, ids, count, kill_after=0):
    got = _clients.Streamed(time.perf_counter())
    with room.client("entry", timeout_s=600) as client:
        for piece in client.stream(None, tokens=ids, max_tokens=count, route=route, patience_s=600):
            got.tokens += piece.tokens
            got.times += [time.perf_counter()] * len(piece.tokens)
            got.last = piece.final or got.last
            if piece.tokens and len(got.tokens) == kill_after:
                room.kill(route[-1])
    return got


def measure(recorder, store, layout):
    ranges = LAYOUTS[layout]
    route = [f"a{number}" for number in range(len(ranges))]
    with (
        a_room(store, ranges, replicas=2) as room,
        a_room(store, ranges, "--no-copies", "--prefix-cache-mb", "0", replicas=1) as plain,
    ):
        for context in CONTEXTS:
            ids = np.random.default_rng(context).integers(2, len(VOCABULARY), context).tolist()
            right, first = answer(plain, route, ids, TOKENS), answer(room, route, ids, TOKENS)
            assert first.tokens == right.tokens, "copies changed the answer"
            history = [*ids, *first.tokens[:8], *ids[:12]]
            second, cold = answer(room, route, history, 8), answer(plain, route, history, 8)
            assert second.tokens == cold.tokens, "the cache changed the answer"
            struck = answer(room, route, ids, TOKENS, kill_after=TOKENS * 3 // 4)
            assert struck.tokens == right.tokens, "the kill changed the answer"
            recorder.row(
                layout=layout,
                context=context,
                token_ms=statistics.mean(right.gaps_ms),
                rate_with_copies=sum(right.gaps_ms) / sum(first.gaps_ms),
                reading_with_copies=right.first_ms / first.first_ms,
                second_turn_ms=second.first_ms,
                of_reading=second.first_ms / cold.first_ms,
                stall_ms=max(struck.gaps_ms),
                replayed=[one["replayed_tokens"] for one in struck.last["recoveries"]],
            )
            room.start(route[-1])
            room.wait(replicas=2, timeout_s=600)


def run() -> None:
    with tempfile.TemporaryDirectory() as folder:
        state = Path(folder) / "state"
        source = write_hybrid(Path(folder) / "hybrid.gguf")
        subprocess.run([sys.executable, "-m", "meshd", "pull", source, "--state-dir", state], check=True)
        for layout in os.environ.get("HYBRID_LAYOUTS", ",".join(LAYOUTS)).split(","):
            measure(Recorder("hybrid"), state / "models", layout)


if __name__ == "__main__":
    run()
