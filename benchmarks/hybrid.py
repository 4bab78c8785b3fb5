"""A model with recurrent layers on real daemons: its second turn, a kill, and the cost of its copies.

The model has random weights and the state of Qwen3.6-35B-A3B: 40 layers, of which 30 are recurrent, with 63 MB in all. Its layers
are narrow, so a token is much quicker than the real model's, and copies weigh more. It runs whole and in two stages, with two
replicas and one thread each. The reference for copies is the same answer while the standbys are dead. All tokens must be equal.

``HYBRID_PARTS`` (whole,stages,slow,server), ``HYBRID_CONTEXTS`` and ``HYBRID_TOKENS`` (of an answer) choose what runs. The part
``slow`` limits the rate of copies, and ``server`` runs the ``llama-server`` in ``LLAMA_BIN``.
"""

import os
import random
import statistics
import time
from contextlib import contextmanager
from functools import partial
from itertools import pairwise

import gguf
import numpy as np

from benchmarks import Recorder, _llama_server
from benchmarks._gguf_file import FOLDER, pulled
from benchmarks.server import Chat, chat
from meshd.cli.local_room import LocalRoom

CONTEXTS = [int(text) for text in os.environ.get("HYBRID_CONTEXTS", "600,4000").split(",")]
TOKENS = int(os.environ.get("HYBRID_TOKENS", "240"))
PARTS = os.environ.get("HYBRID_PARTS", "whole,stages,slow" + ",server" * bool(_llama_server.FOLDER)).split(",")
SLOW_MBIT = "200"
LETTERS = "abcdefgijklmnopqrstuvwxyz"  # no two of them are one token, so an answer's text gives its tokens again
LAYOUTS = {"whole": ["0..40"], "stages": ["0..20", "20..40"]}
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


def write_hybrid(path):
    writer, numbers, kind = gguf.GGUFWriter(path, "qwen35"), np.random.default_rng(1), gguf.GGMLQuantizationType.Q8_0
    sizes = {"block_count": LAYERS, "context_length": 8192, "embedding_length": HIDDEN, "feed_forward_length": HIDDEN}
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
def a_room(store, ranges, *flags):
    with LocalRoom("hybrid", store=store, common=["--threads", "1", *flags]) as room:
        room.add("entry", "--capacity-mb", "0")
        for replica in "ab":
            for number, layers in enumerate(ranges):
                room.add(f"{replica}{number}", "--layers", layers, "--capacity-mb", "2500")
        room.wait(replicas=2, timeout_s=600)
        yield room


def question(tokens):
    """A chat of about so many tokens."""
    return [{"role": "user", "content": "".join(random.Random(tokens).choices(LETTERS, k=tokens - 20))}]


def asked_on(messages, text):
    return [*messages, {"role": "assistant", "content": text}, {"role": "user", "content": "Why?"}]


def answer(room, route, messages, count, kill_after=0):
    got = Chat(time.perf_counter())
    with room.client("entry", timeout_s=600) as client:
        how = {"max_tokens": count, "route": route, "temperature": 1.0, "seed": 1}
        for piece in client.stream(None, messages=messages, patience_s=600, **how):
            if len(got.tokens) < kill_after <= len(got.tokens) + len(piece.tokens):
                room.kill(route[-1])
            got.tokens += piece.tokens
            got.text += piece.text
            got.times += [time.perf_counter()] * len(piece.tokens)
            got.last = piece.final or got.last
    return got


def later_turns(ask, messages, first):
    """The median wait for the first token of three more turns, and the last answer."""
    answers = [first]
    for _ in range(3):
        messages = asked_on(messages, answers[-1].text)
        answers.append(ask(messages, 8))
    return statistics.median(one.first_ms for one in answers[1:]), answers


def measure(row, store, ranges, contexts, *flags, tokens=TOKENS):
    route, standbys = ([f"{replica}{number}" for number in range(len(ranges))] for replica in "ab")
    with a_room(store, ranges, *flags) as room:
        ask = partial(answer, room, route)
        for context in contexts:
            for name in route:
                room.start(name)
            room.wait(replicas=2)
            first = ask(question(context), tokens)
            wait_ms, answers = later_turns(ask, question(context), first)
            usages = [one.last["usage"] for one in answers]
            again = max(a["total_tokens"] - b["prompt_tokens_details"]["cached_tokens"] for a, b in pairwise(usages))
            row(context=context, reading_ms=first.first_ms, later_turn_ms=wait_ms, history_computed_again=again)
            for name in standbys:
                room.kill(name)
            alone = ask(question(context), tokens)
            for name in standbys:
                room.start(name)
            room.wait(replicas=2)
            struck = ask(question(context), tokens, kill_after=tokens * 7 // 8)
            assert first.tokens == alone.tokens == struck.tokens, "the cache or the kill changed the answer"
            row(
                context=context,
                token_ms=statistics.mean(alone.gaps_ms),
                rate_with_copies=sum(alone.gaps_ms) / sum(first.gaps_ms),
                stall_ms=max(struck.gaps_ms),
                replayed=[one["replayed_tokens"] for one in struck.last["recoveries"]],
            )


def measure_server(row, file):
    with _llama_server.llama_server(file, "--threads", "1", "--parallel", "1") as url:
        ask = partial(chat, url, temperature=1.0)
        for context in CONTEXTS:
            first = ask(question(context), 8)
            row(context=context, reading_ms=first.first_ms, later_turn_ms=later_turns(ask, question(context), first)[0])


def run() -> None:
    file, recorder = FOLDER / "hybrid.gguf", Recorder("hybrid")
    FOLDER.mkdir(exist_ok=True)
    if _llama_server.FOLDER:  # both compute with one build
        os.environ["LLAMA_CPP_LIB_PATH"] = _llama_server.FOLDER
    store = pulled(file if file.exists() else write_hybrid(file)).path.parent
    for part in PARTS:
        row = partial(recorder.row, part=part)
        if part == "server":
            measure_server(row, file)
        elif part == "slow":
            measure(row, store, LAYOUTS["whole"], CONTEXTS[:1], "--copy-mbit", SLOW_MBIT, tokens=2 * TOKENS)
        else:
            measure(row, store, LAYOUTS[part], CONTEXTS)


if __name__ == "__main__":
    run()
