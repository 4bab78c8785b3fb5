"""A busy program beside a node: how much of its speed alone it has after 5 s, and whether a token changes.

The laptop's node and the busy program are pinned to one core, so the program is busy on all cores that the node may use. The
replica and the client are pinned to another. The program runs in the node's session, or in another, where Linux ignores nice
values. An answer runs on the laptop when the program begins, and further ones follow. In the last case there is no replica.

The program's share of its core is recorded beside its speed, since a virtual core's speed changes with its host's load. The
speed alone is measured just before each case, while the replica computes the answers.

``YIELDING_MODEL`` is a GGUF file or a rehearsal model (default: SmolLM2 in Q8_0); ``YIELDING_CASES`` selects by name.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import pulled
from benchmarks.rigs.smollm2_gguf import smollm2_file
from meshd.cli.local_room import LocalRoom
from meshd.client import Client

ASKED = {"prompt": "1, 2, 3, 4, 5, 6, 7, 8,", "max_tokens": 300, "temperature": 0, "drafts": False}
SECONDS = 8
BUSY = """
import sys, time
began = time.monotonic()
for second in range(1, int(sys.argv[1]) + 1):
    rounds, used = 0, time.process_time()
    while time.monotonic() < began + second:
        sum(range(2000))
        rounds += 1
    print(rounds, time.process_time() - used)
"""


class Case(NamedTuple):
    flag: str
    own_session: bool
    entry: str
    replica: bool = True


class Second(NamedTuple):
    """What the busy program got done, and its share of the core."""

    rounds: float
    share: float


CASES = {
    "same_session": Case("--yield", own_session=False, entry="desk"),
    "other_session": Case("--yield", own_session=True, entry="desk"),
    "asked_at_the_laptop": Case("--yield", own_session=True, entry="laptop"),
    "no_yield": Case("--no-yield", own_session=True, entry="desk"),
    "no_replica": Case("--yield", own_session=True, entry="laptop", replica=False),
}


@contextmanager
def on_core(core: int) -> Iterator[None]:
    """Processes that this thread starts meanwhile inherit the core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def busy(core: int, seconds: int, *, own_session: bool) -> list[Second]:
    with on_core(core):
        shown = subprocess.check_output([sys.executable, "-S", "-c", BUSY, str(seconds)], start_new_session=own_session)
    return [Second(*map(float, line.split())) for line in shown.splitlines()]


def beside_answers(client: Client, core: int, case: Case, expected: list[int]) -> tuple[list[Second], dict[str, Any]]:
    flowing, over = threading.Event(), threading.Event()
    arrivals: list[float] = []

    def ask() -> int:
        wrong, route = 0, {"route": ["laptop"]}
        while not over.is_set():
            tokens: list[int] = []
            for piece in client.stream(**ASKED, **route):
                tokens += piece.tokens
                arrivals.extend([time.monotonic()] * len(piece.tokens))
                if len(tokens) > 8:
                    flowing.set()
                if over.is_set():
                    break
            wrong, route = wrong + (tokens != expected[: len(tokens)]), {}
        return wrong

    with ThreadPoolExecutor() as pool:
        asking = pool.submit(ask)
        try:
            flowing.wait(60)
            began = time.monotonic()
            seconds = busy(core, SECONDS, own_session=case.own_session)
        finally:
            over.set()
        wrong = asking.result()
    tokens = [sum(began + second <= at < began + second + 1 for at in arrivals) for second in range(SECONDS)]
    return seconds, {"wrong_answers": wrong, "tokens_by_second": tokens}


def run() -> None:
    record, model = Recorder("yielding"), os.environ.get("YIELDING_MODEL") or str(smollm2_file("Q8_0"))
    store = None
    if not model.startswith("hash:"):
        stored = pulled(Path(model))
        model, store = stored.manifest.spec.name, stored.path.parent
    shared, other = sorted(os.sched_getaffinity(0))[:2]
    flags = "--threads", "1", "--capacity-mb", "600", "--draft", "off"
    with tempfile.TemporaryDirectory() as folder, on_core(other), LocalRoom(model, store=store, common=flags) as room:
        os.environ["DBUS_SYSTEM_BUS_ADDRESS"] = f"unix:path={folder}/none"  # the nodes leave this machine's sleep alone
        room.add("desk", "--no-yield")
        room.wait(timeout_s=120)
        for name in os.environ.get("YIELDING_CASES", ",".join(CASES)).split(","):
            case = CASES[name]
            if "laptop" in room.nodes:  # a new start, so that no case waits for the node's return
                room.kill("laptop")
            with room.client("desk") as client, ThreadPoolExecutor() as pool:
                undisturbed = pool.submit(client.post, "/chain", {**ASKED, "route": ["desk"]})
                alone = mean(each.rounds for each in busy(shared, 4, own_session=True))
                expected = undisturbed.result()["tokens"]
            with on_core(shared):
                if "laptop" in room.nodes:
                    room.nodes["laptop"].flags[0] = case.flag
                    room.start("laptop")
                else:
                    room.add("laptop", case.flag)
            room.wait(replicas=2, timeout_s=120)
            if not case.replica:
                with room.client("desk") as desk:
                    desk.post("/admin/drain")
            with room.client(case.entry) as client:
                seconds, seen = beside_answers(client, shared, case, expected)
            record.row(
                model=model,
                case=name,
                speed_after_5_s=mean(each.rounds for each in seconds[5:]) / alone,
                share_after_5_s=mean(each.share for each in seconds[5:]),
                share_by_second=[round(each.share, 2) for each in seconds],
                **seen,
            )
