"""Prefill and decode of the largest model families at full width, at short and long contexts.

``LLAMA_BIN`` is the folder of ``llama-server``, which runs with and without flash attention. The faster mode counts. The
compared programs take turns, and a ratio is the median of its rounds. Nothing uses draft tokens. ``LONG_PARTS`` selects among:

- ``short``: new chats with GLM-4.7-Flash and DeepSeek V4 Flash, against the server and against the commit ``LONG_RELEASE``.
- ``deep``: two layers of V4 Flash and of GLM-5.2, against the server at ``LONG_SERVER_DEPTH``. The same chat then grows to
  ``LONG_DEPTH``, and is compared with one of ``LONG_BASE_DEPTH`` on a second node. A depth of 0 omits its comparison.
- ``rows``: the time of a V4 Flash step with three draft tokens, relative to a step without any. It runs without a daemon.
- ``chats``: the total decode speed of four V4 Flash chats, against one chat on a second node.
- ``attention``: how attention over a synthetic KV cache is divided among 1 to 64 threads.
- ``small``: the speeds of the benchmark `server` for ``LONG_SMALL_MODELS``, against ``LONG_RELEASE``.
- ``compile``: the CPU time that the installer needs to compile this device's kernels, against ``LONG_RELEASE``, in one round.

In ``deep``, each round appends a turn, and the rounds are centred on the stated depth. Nodes prefill their whole context once.
The server would take several times as long, so it restores a KV cache of the same shape that a narrow model has computed.

The other ``LONG_`` variables below set the families and sizes. Lists are separated by commas. The model files and their stores
stay in the temporary folder, and take about 20 GB.

At 16,000 tokens, the server starts from a saved KV cache of the same shape, which a narrower model computed.
"""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import gguf
import numpy as np

from benchmarks import Recorder
from benchmarks.rigs import versions
from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.growing_chat import (
    GrowingChat,
    complete_on_node,
    complete_on_server,
    decode_speed,
    restored_server_chat,
)
from benchmarks.rigs.llama_server import llama_server, server_folder
from benchmarks.rigs.long_chat import random_prompt, wait_until_admitted
from benchmarks.speed import server
from meshd.cli.local_room import LocalRoom
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.calls.messages import LIBRARY_KERNELS
from meshd.inference.worker.stage import Item
from meshd.system import device
from meshd.vocabulary import MB
from tests.devices.supplies.trained_models import granite
from tests.inference.llama.kernels import attention_scaling
from tests.models.real_shapes import write_wide
from tests.released.checkout import ROOT, SIXTH_RELEASE, code_from

V4_FLASH = "deepseek-v4-flash"
# The real model has 256 experts. With fewer, the rows of a batch share more of them, which makes batches cheaper.
V4_EXPERTS = int(os.environ.get("LONG_V4_EXPERTS", "32"))
SHORT_MODELS = {"glm-4.7-flash": {"layers": 4, "experts": 64}, V4_FLASH: {"layers": 4, "experts": V4_EXPERTS}}
# V4 Flash has one layer of each kind of compressed attention. Both layers of GLM-5.2 have an indexer, which only about
# one in four has in the whole model.
DEEP_MODELS = {V4_FLASH: {"layers": 2, "experts": V4_EXPERTS, "skipped_layers": 2}, "glm-5.2": {"layers": 2}}

PARTS = os.environ.get("LONG_PARTS", "short,deep,rows,chats,attention,small,compile").split(",")
FAMILIES = os.environ.get("LONG_FAMILIES", ",".join(SHORT_MODELS | DEEP_MODELS)).split(",")
SMALL_MODELS = os.environ.get("LONG_SMALL_MODELS", "granite,1.7B-Q4_K_M").split(",")
RELEASE = os.environ.get("LONG_RELEASE", SIXTH_RELEASE)
FLASH_MODES = os.environ.get("LONG_FLASH", "on,off").split(",")
ROUNDS = int(os.environ.get("LONG_ROUNDS", "3"))
THREADS = int(os.environ.get("LONG_THREADS", device.cores()))
PROMPT_TOKENS, RESPONSE_TOKENS = map(int, os.environ.get("LONG_TOKENS", "500,33").split(","))
BASE_DEPTH = int(os.environ.get("LONG_BASE_DEPTH", "4000"))
SERVER_DEPTH = int(os.environ.get("LONG_SERVER_DEPTH", "16000"))
DEPTH = int(os.environ.get("LONG_DEPTH", "32000"))
CACHE_CELLS = int(os.environ.get("LONG_CELLS", "131072"))
IS_NARROW = os.environ.get("LONG_NARROW") == "1"  # Narrow models serve only to try the benchmark out.

HALF_OF_ROUNDS_TOKENS = ROUNDS * (PROMPT_TOKENS + RESPONSE_TOKENS) // 2
WARM_UP_TOKENS = 64
CHATS = 4
STEP_ROWS = 4
TIMED_STEPS = 16  # This is a multiple of four, because V4 Flash compresses its cache at every fourth token.
KV_MB = 2000
COMPILE_KERNELS = """
import pathlib, sys
from meshd.inference.llama_engine.kernels import build
build.compile_c(build.best_targets()[0], [build.SOURCES / name for name in build.TUNED], pathlib.Path(sys.argv[1]))
"""


def model_file(family, sizes, *, cache_only=IS_NARROW):
    """Return the GGUF file with these arguments of `write_wide`, which is written on first use."""
    FOLDER.mkdir(exist_ok=True)
    words = [family, "cache" if cache_only else "wide", *map(str, sizes.values())]
    file = FOLDER / f"{'-'.join(words)}.gguf"
    if not file.exists():
        write_wide(family, file.with_suffix(".part"), **sizes, cache_only=cache_only).replace(file)
    return file


def sparse_file(family):
    file = model_file(family, DEEP_MODELS[family])
    assert any(".indexer." in tensor.name for tensor in gguf.GGUFReader(file).tensors), f"{file} has no sparse layer"
    return file


@contextmanager
def node(file, *, released=False):
    """Yield a room with one ready node. The release has its own store, into which it pulls the model itself."""
    version = versions.release(RELEASE) if released else versions.CURRENT
    model = version.pulled(file)
    capacity_mb = KV_MB + 2 * model.spec.weight_bytes(model.spec.whole) // MB
    with LocalRoom(model.name, model.path.parent) as room:
        with code_from(version.code):
            room.add("n1", "--offline", "--draft", "off", "--threads", str(THREADS), "--capacity-mb", str(capacity_mb))
        wait_until_admitted(room)
        with room.client() as client:
            kernels = client.get("/status")["engine_info"]["kernels"]
        assert kernels != LIBRARY_KERNELS, "the node does not use meshd's kernels"
        yield room


def server_flags(flash_mode, tokens):
    context = str(tokens + WARM_UP_TOKENS)
    return "--flash-attn", flash_mode, "--ctx-size", context, "--parallel", "1", "--threads", str(THREADS)


def own_kernels():
    choice = choose_kernels("auto", gpu="")
    assert choice.kernels, choice.reason
    return choice.kernels


def compare(subjects, measure, rounds=ROUNDS):
    """Yield a row for each figure that ``measure(subject, round)`` returns, with the first subject's ratios to the others."""
    results = {name: [] for name in subjects}
    for number in range(rounds):
        for name in sorted(subjects, reverse=bool(number % 2)):
            results[name].append(measure(subjects[name], number))
    first, *others = subjects
    for figure in results[first][0]:
        values = {name: [result[figure] for result in results[name]] for name in subjects}
        row = {"figure": figure} | {name: statistics.median(values[name]) for name in subjects}
        references = {name: name for name in others if not name.startswith("server")}
        if servers := [name for name in others if name not in references]:
            references["server"] = max(servers, key=row.get)
        for label, name in references.items():
            ratios = [round(ours / theirs, 3) for ours, theirs in zip(values[first], values[name], strict=True)]
            row |= {f"against_{label}": statistics.median(ratios), f"against_{label}_rounds": ratios}
        yield row


def _filled_chat(room, depth, seed=0):
    chat = GrowingChat(partial(complete_on_node, room), seed)
    chat.fill(depth)
    return chat


def _next_turn(chat, _number):
    return chat.speeds(PROMPT_TOKENS, RESPONSE_TOKENS)


def short(family):
    file = model_file(family, SHORT_MODELS[family])
    with node(file) as ours, node(file, released=True) as release, ExitStack() as servers:
        programs = {"meshd": partial(complete_on_node, ours), "release": partial(complete_on_node, release)}
        for mode in FLASH_MODES:
            url = servers.enter_context(llama_server(file, *server_flags(mode, PROMPT_TOKENS + RESPONSE_TOKENS)))
            programs[f"server_flash_{mode}"] = partial(complete_on_server, url)
        for complete in programs.values():
            GrowingChat(complete, "warm-up").fill(WARM_UP_TOKENS)
        yield from compare(programs, lambda complete, number: _next_turn(GrowingChat(complete, number), number))


def _against_server(family, chat):
    filler = model_file(family, DEEP_MODELS[family], cache_only=True)
    start = SERVER_DEPTH - HALF_OF_ROUNDS_TOKENS
    subjects = {"meshd": chat}
    with ExitStack() as servers:
        for mode in FLASH_MODES:
            flags = server_flags(mode, SERVER_DEPTH + HALF_OF_ROUNDS_TOKENS)
            restored = restored_server_chat(sparse_file(family), filler, start - WARM_UP_TOKENS, *flags)
            subjects[f"server_flash_{mode}"] = servers.enter_context(restored)
        for subject in subjects.values():
            subject.fill(start)
        for row in compare(subjects, _next_turn):
            yield {"depth": SERVER_DEPTH, **row}


def _against_base_depth(family, chat):
    # The shorter chat has its own node, because sharing a KV pool with the long one could slow it down.
    with node(sparse_file(family)) as room:
        base = _filled_chat(room, BASE_DEPTH - HALF_OF_ROUNDS_TOKENS)
        chat.fill(DEPTH - HALF_OF_ROUNDS_TOKENS)
        for row in compare({"meshd": chat, "base": base}, _next_turn):
            yield {"depth": DEPTH, "base_depth": BASE_DEPTH, **row}


def deep(family):
    with node(sparse_file(family)) as room:
        chat = GrowingChat(partial(complete_on_node, room))
        if SERVER_DEPTH:
            yield from _against_server(family, chat)
        if DEPTH:
            yield from _against_base_depth(family, chat)


def _time_steps(stage, state, prompt_len, count, _number):
    """Return the mean time and forward passes of a step with ``count`` rows, whose draft tokens are all accepted."""

    def step():
        ids = np.array(random_prompt(count, state.have))
        item = Item(state, state.have, count, count, prompt_len, ids, final=state.have + 1)
        stage.step(stage.layers, [item], logits=True)

    step()  # The first step of a new size builds its graph.
    passes = []
    stage.before_pass = lambda: passes.append(count)
    began = time.perf_counter()
    for _ in range(TIMED_STEPS):
        step()
    return {"step_ms": 1000 * (time.perf_counter() - began) / TIMED_STEPS, "passes": len(passes) / TIMED_STEPS}


def rows(family):
    model = pulled(sparse_file(family))
    stage = LlamaStage(model.path, model.spec.whole, threads=THREADS, kv_bytes=KV_MB * MB, kernels=own_kernels())
    with closing(stage):
        for depth in (PROMPT_TOKENS, BASE_DEPTH):
            state = stage.state(stage.layers)
            stage.step(stage.layers, [Item(state, 0, depth, 1, depth, np.array(random_prompt(depth)))], logits=True)
            for row in compare({"four_rows": STEP_ROWS, "one_row": 1}, partial(_time_steps, stage, state, depth)):
                yield {"depth": depth, "inexact": stage.inexact, **row}


def _decode_together(group, _number):
    with ThreadPoolExecutor(len(group)) as pool:
        turns = pool.map(lambda chat: chat.turn(1, 2 * RESPONSE_TOKENS), group)
        return {"decode": decode_speed([response for response, _ in turns])}


def chats(family):
    file = sparse_file(family)
    with node(file) as shared, node(file) as lone:
        groups = {
            "four_chats": [_filled_chat(shared, BASE_DEPTH, seed) for seed in range(CHATS)],
            "one_chat": [_filled_chat(lone, BASE_DEPTH)],
        }
        for row in compare(groups, _decode_together):
            yield {"depth": BASE_DEPTH, **row}


def attention(shape):
    for result in attention_scaling.scaling(own_kernels(), attention_scaling.SHAPES[shape], cells=CACHE_CELLS):
        yield {"cells": CACHE_CELLS, **result._asdict()}


def _server_speeds(ask, number):
    return {what: measure(ask, number) for what, measure in server.SPEEDS.items()}


def _small_file(name):
    if name != "granite":
        return server.file_of(name).absolute()
    # The store names a model after its file, and the converted one is called model.gguf.
    file = FOLDER / "granite-Q8_0.gguf"
    if not file.exists():
        FOLDER.mkdir(exist_ok=True)
        shutil.copyfile(granite(), file.with_suffix(".part")).replace(file)
    return file


def small(name):
    file = _small_file(name)
    with node(file) as ours, node(file, released=True) as release:
        rooms = {"meshd": ours, "release": release}
        programs = {label: partial(server.chat, room.nodes["n1"].url) for label, room in rooms.items()}
        for ask in programs.values():
            ask([{"role": "user", "content": server.PROSE[0]}], 8)
        yield from compare(programs, _server_speeds)


def _compile_time(code, _number):
    with tempfile.TemporaryDirectory() as folder, code_from(code):
        before = os.times()
        subprocess.run([sys.executable, "-c", COMPILE_KERNELS, Path(folder, "kernels.so")], check=True)
        after = os.times()
    return {"cpu_s": after.children_user + after.children_system - before.children_user - before.children_system}


def compile_kernels(_subject):
    yield from compare({"meshd": ROOT, "release": versions.release(RELEASE).code}, _compile_time, rounds=1)


def _selected(families):
    return [family for family in families if family in FAMILIES]


def run() -> None:
    parts = {
        "short": (short, _selected(SHORT_MODELS)),
        "deep": (deep, _selected(DEEP_MODELS)),
        "rows": (rows, _selected([V4_FLASH])),
        "chats": (chats, _selected([V4_FLASH])),
        "attention": (attention, attention_scaling.SHAPES),
        "small": (small, SMALL_MODELS),
        "compile": (compile_kernels, ["kernels"]),
    }
    for chosen, known in ((PARTS, parts), (FAMILIES, SHORT_MODELS | DEEP_MODELS)):
        if unknown := sorted(set(chosen) - set(known)):
            raise ValueError(f"{unknown[0]!r} is not one of {', '.join(known)}")
    if "short" in PARTS or ("deep" in PARTS and SERVER_DEPTH):
        server_folder()  # A missing server is reported before minutes of preparation.
    recorder = Recorder("long_context")
    settings = {
        "threads": THREADS,
        "tokens": [PROMPT_TOKENS, RESPONSE_TOKENS],
        "v4_experts": V4_EXPERTS,
        "narrow": IS_NARROW,
    }
    for name in PARTS:
        part, subjects = parts[name]
        for subject in subjects:
            for row in part(subject):
                recorder.row(part=name, subject=subject, **(settings | row))
