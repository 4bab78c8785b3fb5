"""A burst of requests from one client that never retries: are all answered, and does the node stay responsive?

Daemons with default settings get ``BURST`` (500) short chats or embedding requests at once, directly and through a node
that forwards them. A last burst exceeds the queue. ``/healthz`` is requested on a new connection ten times a second.
"""

import json
import os
import tempfile
import time
from collections import Counter
from pathlib import Path

import trio

from benchmarks import Recorder
from meshd import system
from meshd.api.dispatch import MAX_REQUESTS
from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.pull import fetch
from meshd.models.storage.store import ModelStore

COUNT = int(os.environ.get("BURST", "500"))
CHAT_MODEL = "hash:30"
EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"


async def _send(address, line, body="", headers=""):
    """Return a request's status, or "closed" if its response is missing or has an error after a 200, and its seconds."""
    host, _, port = address.rpartition(":")
    head = f"{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
    began = time.perf_counter()
    try:
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all((head + body).encode())
            response = b"".join([data async for data in stream])
    except (OSError, trio.BrokenResourceError):
        response = b""
    status = response[9:12].decode()
    is_broken = not status or (status == "200" and b'"error":{' in response)
    return "closed" if is_broken else status, time.perf_counter() - began


async def measure(address, path, bodies, headers=""):
    """Send all bodies at once, and return the figures of that burst."""
    responses, checks = [], []

    async def post(body):
        responses.append(await _send(address, f"POST {path}", json.dumps(body), headers))

    async with trio.open_nursery() as nursery:
        for body in bodies:
            nursery.start_soon(post, body)
        while len(responses) < len(bodies):
            await trio.sleep(0.1)
            checks.append(await _send(address, "GET /healthz"))
    return {
        "statuses": dict(Counter(status for status, _ in responses)),
        "seconds": max(took_s for _, took_s in responses),
        "slowest_429_s": max((took_s for status, took_s in responses if status == "429"), default=0.0),
        "slowest_healthz_s": max(took_s for _, took_s in checks),
        "failed_healthz": sum(status != "200" for status, _ in checks),
    }


def chats(count, model=CHAT_MODEL):
    turns = ([{"role": "user", "content": f"Count from {number}."}] for number in range(count))
    return [{"model": model, "messages": messages, "max_tokens": 8} for messages in turns]


def run():
    system.prepare_daemon()  # The client needs as many descriptors as the node.
    recorder = Recorder("burst")
    with tempfile.TemporaryDirectory() as folder, LocalRoom("", store=Path(folder)) as room:
        embedder = fetch(EMBEDDER, ModelStore(Path(folder))).name
        texts = [{"model": embedder, "input": f"This is paragraph {number}."} for number in range(COUNT)]
        embeds, talks = (
            room.add("n1", "--model", embedder),
            room.add("n2", "--model", f"{CHAT_MODEL},step_ms=20,layer_mb=1"),
        )
        room.wait(nodes=1, timeout_s=120)
        for case, node, path, bodies in (
            ("embeddings", embeds, "/v1/embeddings", texts),
            ("chats", talks, "/v1/chat/completions", chats(COUNT)),
            ("forwarded embeddings", talks, "/v1/embeddings", texts),
            ("forwarded chats", embeds, "/v1/chat/completions", chats(COUNT)),
            ("beyond the queue", talks, "/v1/chat/completions", chats(MAX_REQUESTS + COUNT)),
        ):
            recorder.row(case=case, **trio.run(measure, node.http, path, bodies))
