"""A steady stream beside a guest who sends what is costly: its longest gap, what the guest is told, and the node's memory.

Each input is sent at its size and at ten times, to a node of this run. A node that passes BYSTANDER_CAP_MB (1500) is killed, and
the run fails. BYSTANDER_MODEL is a GGUF file or a rehearsal model (default: SmolLM2 in Q8_0); BYSTANDER_INPUTS and
BYSTANDER_SCALES (1,10) select a part.
"""

from __future__ import annotations

import http.client
import itertools
import json
import os
import resource
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import psutil

from benchmarks import Recorder
from benchmarks.rigs.smollm2_gguf import smollm2_file
from meshd import system
from meshd.cli.local_room import LocalNode, LocalRoom
from meshd.install.wheel import WHEEL_NAME
from meshd.vocabulary import MB

HI = {"prompt": "hi", "max_tokens": 4}
TURN = {"role": "user", "content": "hi"}
PROXIED = {"X-Forwarded-For": "192.0.2.1"}  # or a guest on loopback would be the owner
STEADY = {"prompt": "Once upon a time", "max_tokens": 200, "ignore_eos": True, "temperature": 1, "stream": True}
TEXT, CHAT, OLLAMA = "/v1/completions", "/v1/chat/completions", "/api/chat"


def references(count: int) -> dict[str, Any]:
    chain = {str(at): {"$ref": f"#/$defs/{at + 1}"} for at in range(count)}
    return {"$defs": {**chain, str(count): {"type": "integer"}}, "$ref": "#/$defs/0"}


def calls(count: int) -> list[dict[str, Any]]:
    return [{"role": "assistant", "tool_calls": [{"function": {"name": "f"}}] * 100}] * (count // 100)


# name: the path, the body at a scale, and how many are sent at once
BODIES: dict[str, tuple[str, Callable[[int], dict[str, Any]], int]] = {
    "lists": (TEXT, lambda x: {**HI, "x": [[]] * 2_700_000 * x}, 8),
    "lists_allowed": (TEXT, lambda x: {**HI, "x": [[]] * 65_000 * x}, 8),
    "ids": (TEXT, lambda x: {"prompt": [65] * 500_000 * x}, 8),
    "options": (OLLAMA, lambda x: {"messages": [TURN], "options": {"num_predict": 4, "x": [1] * 500_000 * x}}, 8),
    "calls": (CHAT, lambda x: {"messages": [*calls(32_000 * x), TURN], "max_tokens": 4}, 8),
    "turns": (
        "/v1/messages",
        lambda x: {"messages": [{"role": "user", "content": "a " * 1000 * x}] * 4000, "max_tokens": 4},
        8,
    ),
    "regex_repeats": (TEXT, lambda x: {**HI, "guided_regex": "((a{1000}){1000}){" + f"{1000 * x}}}"}, 3),
    "regex_options": (TEXT, lambda x: {**HI, "guided_regex": "a?b?" * 5000 * x}, 1),
    "spaces": (TEXT, lambda x: {**HI, "prompt": " " * 70_000 + "some words " * 68_000 * x}, 1),
    "references": (TEXT, lambda x: {**HI, "guided_json": references(1500 * x)}, 1),
    "keep_alive": ("/api/generate", lambda _: {"keep_alive": 0}, 1),
    "logprobs": (
        TEXT,
        lambda x: {"prompt": [65] * 2000, "echo": True, "logprobs": 20, "max_tokens": 0, "n": 40 * x},
        1,
    ),
}


def post(node: LocalNode, path: str, body: bytes, headers: dict[str, str]) -> str:
    """The status, or what ended the request without one. httpx would copy the body, and hold up the stream's thread."""
    with closing(http.client.HTTPConnection(node.http, timeout=120)) as connection:
        try:
            with suppress(ConnectionError):  # a refusal may come before the body is out
                connection.request("POST", path, body, headers)
            return str(connection.getresponse().status)
        except (OSError, http.client.HTTPException) as error:
            return type(error).__name__


def invited(node: LocalNode) -> dict[str, str]:
    link = httpx.post(f"{node.url}/admin/invite", json={"ask_only": True}, timeout=60, trust_env=False).json()["link"]
    return {"x-api-key": link.partition("#key=")[2], **PROXIED}


def sending(node: LocalNode, path: str, body: dict[str, Any], count: int) -> Callable[[], list[str]]:
    """The body is encoded beforehand: that would hold up the thread that takes the stream's times."""
    raw, guest = json.dumps(body, separators=(",", ":")).encode(), invited(node)

    def send() -> list[str]:
        with ThreadPoolExecutor(count) as pool:
            return list(pool.map(lambda _: post(node, path, raw, guest), range(count)))

    return send


def crowding(node: LocalNode, request: str, count: int) -> list[str]:
    """Hold connections that each send ``request`` and do not read. Meanwhile the owner asks, and ends all invites."""
    with ExitStack() as held:
        for _ in range(count):
            with suppress(OSError):  # the node closes what it has no place for
                address = httpx.URL(node.url)
                held.enter_context(socket.create_connection((address.host, address.port))).sendall(request.encode())
        time.sleep(2)
        told = [f"owner {post(node, TEXT, json.dumps(HI).encode(), {})}"]
        return [*told, f"revoke {post(node, '/admin/invite/revoke', b'{}', {})}"]


def prepared(name: str, node: LocalNode, scale: int) -> Callable[[], list[str]]:
    if name == "unread_downloads":
        request = f"GET /{WHEEL_NAME} HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n"
        return partial(crowding, node, request * 12, 260 * scale)
    if name == "endless_answers":
        body = json.dumps({"prompt": ["hi"] * 8, "n": 128, "max_tokens": -1})
        head = "".join(f"{key}: {value}\r\n" for key, value in invited(node).items())
        request = f"POST {TEXT} HTTP/1.1\r\nHost: localhost\r\n{head}Content-Length: {len(body)}\r\n\r\n{body}"
        return partial(crowding, node, request, 64 * scale)
    path, body, count = BODIES[name]
    return sending(node, path, body(scale), count)


def beside(node: LocalNode, disturb: Callable[[], list[str]]) -> dict[str, Any]:
    """The stream's gaps and the node's memory while ``disturb`` runs, and for a second after it."""
    gaps, peak, flowing, over = [0.0], [0], threading.Event(), threading.Event()

    def stream() -> None:
        while not over.is_set():
            with httpx.stream("POST", node.url + TEXT, json=STEADY, timeout=120, trust_env=False) as answer:
                events = (line for line in answer.raise_for_status().iter_lines() if line.startswith("data:"))
                for (before, _), (after, event) in itertools.pairwise((time.perf_counter(), each) for each in events):
                    if event.startswith('data: {"error"'):
                        raise RuntimeError(f"the steady stream ended with {event}")
                    gaps.append(after - before)
                    flowing.set()
                    if over.is_set():
                        return

    def watch() -> None:
        family = psutil.Process(node.process and node.process.pid)
        while not over.wait(0.1):
            with suppress(psutil.NoSuchProcess):
                processes = [family, *family.children(recursive=True)]
                peak.append(sum(process.memory_info().rss for process in processes))
                if peak[-1] > int(os.environ.get("BYSTANDER_CAP_MB", "1500")) * MB:
                    for process in processes:
                        system.kill(process.pid)
                    raise RuntimeError(f"the node took {peak[-1] // MB} MB")

    with ThreadPoolExecutor() as pool:
        running = [pool.submit(watch), pool.submit(stream)]
        try:
            flowing.wait(60)
            told = disturb()
            time.sleep(1)
        finally:
            over.set()
        for each in running:
            each.result()
    return {"longest_gap_s": max(gaps), "peak_rss_mb": max(peak) // MB, "told": Counter(told)}


@contextmanager
def serving(model: str) -> Iterator[LocalNode]:
    """A node with a mesh key, for invites, and a store of its own."""
    with LocalRoom(model if model.startswith("hash:") else Path(model).stem) as room:
        meshd, key = [sys.executable, "-m", "meshd"], ["--mesh-key", str(room.home / "key")]
        subprocess.run([*meshd, "key", "new", *key], check=True, capture_output=True)
        if not model.startswith("hash:"):
            subprocess.run([*meshd, "pull", model, "--state-dir", str(room.home)], check=True, capture_output=True)
            room.store = room.home / "models"
        node = room.add("n1", "--threads", "1", "--capacity-mb", "400", *key)
        room.wait(timeout_s=120)
        yield node


def with_costly_template(file: Path, folder: Path, scale: int) -> Path:
    """A copy whose template has a huge constant in a branch that is never taken."""
    data, key = bytearray(file.read_bytes()), b"tokenizer.chat_template"
    at = data.index(key) + len(key) + 4
    (length,) = struct.unpack_from("<Q", data, at)
    template = f"{{% if tools == 7 %}}{{{{ 'a' * 10**10 * {scale} }}}}{{% endif %}}{{{{ messages[0].content }}}}"
    data[at + 8 : at + 8 + length] = template.encode().ljust(length)
    (folder / file.name).write_bytes(data)
    return folder / file.name


def run() -> None:
    recorder, model = Recorder("bystander"), os.environ.get("BYSTANDER_MODEL") or str(smollm2_file("Q8_0"))
    names = os.environ.get("BYSTANDER_INPUTS", ",".join([*BODIES, "unread_downloads", "endless_answers", "template"]))
    cases = list(itertools.product(map(int, os.environ.get("BYSTANDER_SCALES", "1,10").split(",")), names.split(",")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (8192, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))

    def measure(node: LocalNode, name: str, scale: int, disturb: Callable[[], list[str]]) -> None:
        usual_s = beside(node, list)["longest_gap_s"]
        found = beside(node, disturb)
        recorder.row(
            input=name, scale=scale, model=Path(model).name, over_usual_s=found["longest_gap_s"] - usual_s, **found
        )

    if requests := [(scale, name) for scale, name in cases if name != "template"]:
        with serving(model) as node:
            for scale, name in requests:
                measure(node, name, scale, prepared(name, node, scale))
    for scale in (scale for scale, name in cases if name == "template" and not model.startswith("hash:")):
        with tempfile.TemporaryDirectory() as folder:
            try:
                with serving(str(with_costly_template(Path(model), Path(folder), scale))) as node:
                    measure(node, "template", scale, sending(node, TEXT, {**HI, "guided_choice": ["a", "b"]}, 1))
            except subprocess.CalledProcessError as refused:
                recorder.row(input="template", scale=scale, told=refused.stderr.decode().splitlines()[-1])
