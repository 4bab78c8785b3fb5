"""A node beside stand-in GPUs that hold a third of a model with experts, against ``llama-server --fit``.

The stand-ins count the bytes that cross and the graph splits; they say nothing about speed. The node has its defaults. The server
gets the same context and leaves as much of each GPU free, since its own margin is larger than these GPUs. ``LLAMA_BIN`` is the
folder of a server of the pinned release. ``OFFLOAD_CASES`` (narrow:1,narrow:2,wide:1) names models and their numbers of GPUs.
The models have twelve layers: narrow ones of ``qwen3moe``, or wide ones in Qwen3.6's shapes.
"""

import os
import random
import re
import tempfile
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import httpx

from benchmarks import Recorder
from benchmarks.rigs import llama_server
from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.random_experts import random_experts
from meshd.cli.local_room import LocalRoom
from meshd.vocabulary import MB
from tests.fakes import gpu
from tests.fakes.gpu import Counts, StandIn
from tests.models import tiny_gguf as tiny

CASES = os.environ.get("OFFLOAD_CASES", "narrow:1,narrow:2,wide:1").split(",")
PROMPT = 2000
TOKENS = 64
_COUNTED = ("to_gpu", "from_gpu", "splits")


def _file(name):
    narrow = FOLDER / "narrow-experts.gguf"
    if not narrow.exists():
        FOLDER.mkdir(exist_ok=True)
        with patch.multiple(tiny, EXPERTS=128):
            tiny.tiny_gguf(narrow, "qwen3moe", layers=12, kind="F32", endless=True)
    return narrow if name == "narrow" else random_experts(FOLDER, narrow, layers=12)


def _traffic(url, counts):
    """For a prompt, and for a token. The latter is the difference between a long answer and a short one."""
    rng = random.Random(1)

    def totals():
        return Counter({name: sum(getattr(each, name) for each in counts) for name in _COUNTED})

    def answer(prompt, tokens):
        before = totals()
        ids = rng.choices(range(3, 90), k=prompt)
        body = {"prompt": ids, "max_tokens": tokens, "temperature": 2, "seed": 1, "logit_bias": {0: -100, 2: -100}}
        reply = httpx.post(f"{url}/v1/completions", json=body, timeout=1800, trust_env=False)
        assert reply.is_success, reply.text
        assert reply.json()["usage"]["completion_tokens"] == tokens
        return totals() - before

    answer(8, 2)
    short = answer(8, 2)
    more = answer(8, 2 + TOKENS) - short
    return {"token": {name: more[name] / TOKENS for name in _COUNTED}, "prompt": answer(PROMPT, 1)}


def _of_node(model, counts):
    with LocalRoom(model.name, store=FOLDER / "models") as room:
        node = room.add("pc")
        room.wait(timeout_s=600)
        traffic = _traffic(node.url, counts)
        with room.client() as client:
            return traffic, client.get("/status")["models"][0]["placement"]


def _of_server(file, context, free_mb, counts, log):
    flags = ("--fit", "on", "--fit-target", str(free_mb), "--ctx-size", str(context), "--verbose", "--log-file", log)
    devices = ",".join(f"Vulkan{number}" for number in range(len(counts)))  # else some builds load no backend
    with llama_server.llama_server(file, "--device", devices, *flags) as url:
        traffic = _traffic(url, counts)
    last_load = log.read_text(errors="replace").rpartition("loading model tensors")[2]
    return traffic, {
        "weights_mb": dict(re.findall(r"(Vulkan\d) model buffer size = +([\d.]+)", last_load)),
        "layers": Counter(re.findall(r"layer +\d+ assigned to device (\w+)", last_load)),
        "moved_tensors": Counter(map(" to ".join, re.findall(r"tensor (blk\.\d+)\..* overridden to (\w+)", last_load))),
    }


def _compare(record, name, gpus, scratch):
    file = _file(name)
    model = pulled(file)
    size_mb = file.stat().st_size // 3 // MB
    files = [scratch / f"counts-{number}" for number in range(gpus)]
    counts = [Counts.create(each) for each in files]
    case = {"model": name, "gpus": gpus, "gpu_mb": size_mb}
    with patch.dict(os.environ, gpu.variables(gpu.build(scratch), *(StandIn(size_mb, counts=each) for each in files))):
        ours, placement = _of_node(model, counts)
        record.row(**case, program="meshd", placement=placement, used_mb=[each.peak // MB for each in counts])
        for each in counts:
            each.peak = 0
        theirs, placement = _of_server(file, model.spec.context, size_mb // 4, counts, scratch / "server.log")
        record.row(**case, program="llama-server", placement=placement, used_mb=[each.peak // MB for each in counts])
    for what, own in ours.items():
        ratios = {each: own[each] / theirs[what][each] for each in _COUNTED}
        record.row(**case, what=what, meshd=own, server=theirs[what], **ratios)


def run():
    record = Recorder("offload")
    if not llama_server.FOLDER:
        record.row(skipped="LLAMA_BIN is not set")
        return
    for case in CASES:
        name, gpus = case.split(":")
        with tempfile.TemporaryDirectory() as scratch:
            _compare(record, name, int(gpus), Path(scratch))
