"""Takes memory from nodes with a full cache and the default settings, in memory cgroups without swap. Needs root.

The model is a random MoE model with 170 MB of weights, 64 kB of KV per token and a projector.

``storm`` sends two devices a long prompt, eight clients, a schema, a PDF and an image at once, pulls another model on
the first, and kills the second during the responses. ``hog`` starts a program that takes a third of a lone device's
memory in 10 s during four responses, and then lets it take and free that memory every 20 s. ``squeeze`` sends a long
prompt while a program has taken all memory but the weights', and then ends that program. ``late`` starts a node on a
device whose memory is taken, and measures how soon the model starts to load once that program has exited. Every
response must equal the undisturbed one.

    PRESSURE_MB      1024,2048,8192
    PRESSURE_PARTS   storm,hog,squeeze,late
"""

import base64
import contextlib
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from benchmarks import Recorder
from benchmarks.rigs.versions import release
from tests.api.attachments.pdfs import pdf
from tests.environment import ROOT
from tests.household import apps, checks
from tests.household.history import history_of
from tests.household.home import Home
from tests.household.models import CHAT, Library, copy_uncached
from tests.household.step import in_background
from tests.models.tiny_gguf import tiny_gguf
from tests.released.checkout import SEVENTH_RELEASE
from tests.rooms import TORCH_PATIENCE_S, until

SIZES_MB = [int(size) for size in os.environ.get("PRESSURE_MB", "1024,2048,8192").split(",")]
PARTS = os.environ.get("PRESSURE_PARTS", "storm,hog,squeeze,late").split(",")
KV_MB_PER_TOKEN = 1 / 16
MOST_CHATS = 50
HOG_S = 10
CYCLE_S = 20
CYCLES = 3
# This program takes its memory evenly within the given seconds, and keeps it until its input is closed.
_HOG = """
import sys, time
began, held = time.monotonic(), []
for step in range(100):
    held.append(b"x" * (int(sys.argv[1]) * 2**20 // 100))
    time.sleep(max(0, began + float(sys.argv[2]) * step / 100 - time.monotonic()))
print(flush=True)
sys.stdin.read()
"""


@contextlib.contextmanager
def hog(device, size_mb, seconds):
    """Run a program that takes memory, and yield a function that waits until it has all of it."""
    command = [*device.limits.within, sys.executable, "-c", _HOG, str(size_mb), str(seconds)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        yield program.stdout.readline


@contextlib.contextmanager
def home_of(store, memory_mb, code=ROOT):
    logs = Path(os.environ.get("PRESSURE_LOGS") or tempfile.mkdtemp(prefix="meshd-pressure-"))
    with Home() as home:
        home.build(memory_mb, [code] * len(memory_mb), logs)
        for device in home.devices:
            shutil.copytree(store, device.disk / "models", copy_function=copy_uncached)
        yield home


def start(home):
    """Start the nodes with the model, and return its context."""
    for device in home.devices:
        home.room.start(device.name)
    # `meshd run` would start a node of its own, outside the cgroup, if the device's node did not respond yet.
    until(lambda: home.devices[0].get("/status"), "the node's start")
    assert not checks.eventually(lambda: checks.strangers(home))
    done = home.devices[0].meshd("run", CHAT)
    assert not done.returncode, done.stderr
    if len(home.devices) > 1:
        assert not (problem := checks.eventually(lambda: checks.unhealed(home))), problem
    return until(lambda: checks.context_of(home.devices[0]), "a context")


def send(home, request, response=None):
    return apps.send(home.http, home.devices[0].node.url, request, response or apps.Response())


def chat(rng, tokens, max_tokens=apps.RESPONSE_TOKENS):
    return apps.chat_request("chat", "openai", [apps.user_message(rng, tokens)], max_tokens)


def fill(home, context):
    """Send chats of two turns until their KV caches exceed what the devices hold."""
    rng = random.Random(0)
    kv_mb = sum(device.get("/status")["kv_total_mb"] for device in home.devices)
    # A shorter chat would be charged for more memory than it takes.
    tokens = min(context // 2, max(512, int(kv_mb / KV_MB_PER_TOKEN / MOST_CHATS)))
    for _ in range(int(kv_mb / KV_MB_PER_TOKEN / tokens) + 2):
        messages = [apps.user_message(rng, tokens)]
        text = send(home, apps.chat_request("filler", "openai", messages, 2)).text
        messages += [{"role": "assistant", "content": text}, apps.user_message(rng, 8)]
        assert not (error := send(home, apps.chat_request("filler", "openai", messages, 2)).error), error


def outcome(home, responses, expected):
    first = home.devices[0]
    errors = [response.error for response in responses if response.error]
    return {
        "requests": len(responses),
        "errors": errors,
        "wrong": sum(got.text != right.text for got, right in zip(responses, expected, strict=True)) - len(errors),
        "oom_kills": sum(device.limits.kills for device in home.devices),
        "memory": first.get("/status").get("memory"),
    }


def storm(store, memory_mb):
    with home_of(store, [memory_mb] * 2, release(SEVENTH_RELEASE).code) as home:
        released_context = start(home)
    with home_of(store, [memory_mb] * 2) as home:
        first, second = home.devices
        context = start(home)
        rng = random.Random(1)
        tokens = min(context, checks.hive_of(first)["context_after_failure"])
        requests = [chat(rng, int(0.9 * tokens) - 2 * apps.RESPONSE_TOKENS), *(chat(rng, 40) for _ in range(8))]
        requests += [*apps.side_requests("schema", rng), *apps.side_requests("image", rng)]
        expected = [send(home, request) for request in requests]
        fill(home, context)
        source = tiny_gguf(first.disk / "other.gguf")
        pulling = in_background(first.meshd, "pull", str(source))
        document = {"data": base64.b64encode(pdf(*["A page of text."] * 200)).decode()}
        reading = in_background(lambda: home.http.post(f"{first.node.url}/pdf", json=document, timeout=None))
        responses = [apps.Response() for _ in requests]
        tasks = [in_background(send, home, *each) for each in zip(requests, responses, strict=True)]
        until(lambda: any(response.text for response in responses), "a first token", TORCH_PATIENCE_S)
        home.room.kill(second.name)
        for task in tasks:
            task.result(TORCH_PATIENCE_S)
        return outcome(home, responses, expected) | {
            "pdf_status": reading.result().status_code,
            "pull_error": pulling.result().returncode and pulling.result().stderr[-300:],
            "context": context,
            "context_over_release": context / released_context,
        }


def beside_hog(store, memory_mb):
    with home_of(store, [memory_mb]) as home:
        (device,) = home.devices
        context = start(home)
        rng = random.Random(2)
        requests = [chat(rng, 40, min(context // 5 - 80, 300)) for _ in range(4)]
        expected = [send(home, request) for request in requests]
        fill(home, context)
        cached_mb = device.get("/status")["memory"]["caches_mb"]
        began = time.time()
        responses = [apps.Response() for _ in requests]
        tasks = [in_background(send, home, *each) for each in zip(requests, responses, strict=True)]
        with hog(device, memory_mb // 3, HOG_S) as has_taken:
            has_taken()
            for task in tasks:
                task.result(TORCH_PATIENCE_S)
            row = outcome(home, responses, expected)
        contexts = set()
        for _ in range(CYCLES):
            time.sleep(CYCLE_S)
            with hog(device, memory_mb // 3, HOG_S):
                time.sleep(CYCLE_S)
                contexts.add(checks.context_of(device))
        moves = [event["text"] for event in device.node.events() if event["t"] > began and event["ev"] == "stage"]
        return row | {
            "cached_mb_before": cached_mb,
            "moves": moves,
            "keeps_context": contexts == {context},
            "oom_kills": device.limits.kills,
        }


def squeeze(store, memory_mb):
    with home_of(store, [memory_mb]) as home:
        (device,) = home.devices
        context = start(home)
        request = chat(random.Random(3), int(0.9 * context) - apps.RESPONSE_TOKENS, 8)
        expected = send(home, request)
        until(lambda: not device.get("/status")["kv_sessions"], "the request's end")
        left_mb = memory_mb - int(device.limits.private_mb) + device.get("/status")["memory"]["caches_mb"]
        with hog(device, left_mb - 16, 3 * HOG_S) as has_taken:
            has_taken()
            task = in_background(send, home, request)
            time.sleep(CYCLE_S)
            status = device.get("/status")
            has_waited = not task.done()
        row = outcome(home, [task.result(TORCH_PATIENCE_S)], [expected])
        return row | {"has_waited": has_waited, "memory": status["memory"], "warnings": status["warnings"]}


def late(store, memory_mb):
    with home_of(store, [memory_mb]) as home:
        (device,) = home.devices
        with hog(device, memory_mb - 300, 0) as has_taken:
            has_taken()
            home.room.common += ["--model", CHAT]
            home.room.start(device.name)
            reason = until(lambda: (device.get("/status") or {}).get("reason_code") == "device_too_small", "a refusal")
        freed = time.time()
        event = until(lambda: next((each for each in device.node.events() if each["ev"] == "stage"), None), "a load")
        return {"was_refused": reason, "loads_after_s": event["t"] - freed}


def run() -> None:
    recorder = Recorder("pressure")
    history = history_of(0)
    history = replace(history, cache="dense", steps=(replace(history.steps[0], side_requests=("image",)),))
    with Library(ROOT, layers=4, context=8192) as library:
        store = library.store(history)
        for part, measure in (("storm", storm), ("hog", beside_hog), ("squeeze", squeeze), ("late", late)):
            for memory_mb in SIZES_MB if part in PARTS else ():
                recorder.row(part=part, memory_mb=memory_mb, **measure(store, memory_mb))


if __name__ == "__main__":
    run()
