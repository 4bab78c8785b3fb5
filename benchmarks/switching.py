"""Two real models that do not fit together on three nodes: what a change of model costs beside its load.

``SWITCHING_MODELS`` names two GGUF files or checkpoint folders, separated by a colon. ``SWITCHING_CAPACITY_MB`` is each node's
capacity; the default suits SmolLM2-135M and 360M in Q8_0. Each model comes by one `meshd run`, on a node of its own.
One client then asks them in turn, and after that each has a client. A load lasts while some node shows layers on their way.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks import Recorder
from meshd.cli.local_room import LocalRoom
from meshd.client import Client

CAPACITY_MB = os.environ.get("SWITCHING_CAPACITY_MB", "200")
SWITCHES = 4
CONTEST_S = 30.0
SAMPLE_S = 0.1


class LoadClock:
    """Counts the seconds in which any node of a room loads."""

    def __init__(self, room: LocalRoom) -> None:
        self.seconds, self.done, self._room = 0.0, threading.Event(), room

    def run(self) -> None:
        with self._room.client("n1") as n1, self._room.client("n2") as n2, self._room.client("n3") as n3:
            before = time.monotonic()
            while not self.done.wait(SAMPLE_S):
                states = {model["state"] for node in (n1, n2, n3) for model in node.get("/status")["models"]}
                now = time.monotonic()
                self.seconds += (now - before) * bool(states & {"loading", "proving"})
                before = now


def run() -> None:
    if not (models := os.environ.get("SWITCHING_MODELS", "")):
        print("switching is skipped: SWITCHING_MODELS is not set")
        return
    with LocalRoom("", common=("--capacity-mb", CAPACITY_MB, "--offline")) as room, ThreadPoolExecutor() as pool:
        nodes = [room.add(name) for name in ("n1", "n2", "n3")]
        room.wait(replicas=0)
        for node, model in zip(nodes, models.split(":"), strict=False):
            command = [sys.executable, "-m", "meshd", "run", str(Path(model).absolute()), "Hello", "--max-tokens", "4"]
            environment = {**os.environ, "MESHD_STATE_DIR": str(node.home)}
            subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=True)
        clock = LoadClock(room)
        counting = pool.submit(clock.run)
        try:
            measure(room, clock)
        finally:
            clock.done.set()
        counting.result()


def measure(room: LocalRoom, clock: LoadClock) -> None:
    recorder, first = Recorder("switching"), {}

    def answer_s(client: Client, model: str) -> float:
        began = time.monotonic()
        tokens = client.post("/chain", {"model": model, "prompt": "Once upon a time", "max_tokens": 4})["tokens"]
        assert tokens == first.setdefault(model, tokens), "a change of model changed a token"
        return time.monotonic() - began

    def keep_asking(node: str, model: str) -> list[float]:
        with room.client(node, timeout_s=300) as client:
            waits_s = []
            while time.monotonic() < began + CONTEST_S:
                waits_s.append(answer_s(client, model))
            return waits_s

    with room.client("n3", timeout_s=300) as client:
        loaded, idle = (model["id"] for model in client.get("/v1/models")["data"])
        answer_s(client, loaded)
        for model in (idle, loaded) * (SWITCHES // 2):
            before_s = clock.seconds
            switch_s = answer_s(client, model) - answer_s(client, model)  # the second answer needs no load
            load_s = clock.seconds - before_s
            assert load_s, "both models fit: lower SWITCHING_CAPACITY_MB"
            recorder.row(case="one client", switch_s=switch_s, load_s=load_s, to_bound=switch_s / (load_s + 3))

    began, before_s = time.monotonic(), clock.seconds
    with ThreadPoolExecutor() as clients:
        waits_s = list(clients.map(keep_asking, ("n1", "n2"), (loaded, idle)))
    recorder.row(
        case="two clients",
        answers=[len(each) for each in waits_s],
        longest_wait_s=max(map(max, waits_s)),
        loading_share=(clock.seconds - before_s) / (time.monotonic() - began),
    )


if __name__ == "__main__":
    run()
