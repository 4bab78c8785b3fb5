"""A busy program beside a node: how much of its speed alone it has after 5 s, and whether a token changes.

The laptop's node and the busy program are pinned to one core, so the program is busy on all cores that the node may use. The
replica and the client are pinned to another. The program runs in the node's session, or in another, where Linux ignores nice
values. An answer runs on the laptop when the program begins, and further ones follow. In the last case there is no replica.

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
from typing import Any, NamedTuple

from benchmarks import Recorder
from benchmarks._gguf_file import pulled
from benchmarks._smollm2_gguf import smollm2_file
from meshd.cli.local_room import LocalRoom
from meshd.client import Client

ASKED = {"prompt": "1, 2, 3, 4, 5, 6, 7, 8,", "max_tokens": 300, "temperature": 0, "drafts": False}
SECONDS = 7
BUSY = f"""
import time
began, rounds = time.monotonic(), [0] * {SECONDS}
while (second := int(time.monotonic() - began)) < len(rounds):
    sum(range(2000))
    rounds[second] += 1
print(*rounds)
"""


class Case(NamedTuple):
    flag: str
    own_session: bool
    entry: str
    replica: bool = True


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


def busy_rounds(core: int, *, own_session: bool) -> list[int]:
    """What the busy program gets done in each second."""
    with on_core(core):
        shown = subprocess.check_output([sys.executable, "-S", "-c", BUSY], start_new_session=own_session)
    return list(map(int, shown.split()))


def beside_answers(client: Client, core: int, case: Case, expected: list[int]) -> tuple[list[int], dict[str, Any]]:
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
            rounds = busy_rounds(core, own_session=case.own_session)
        finally:
            over.set()
        wrong = asking.result()
    tokens = [sum(began + second <= at < began + second + 1 for at in arrivals) for second in range(SECONDS)]
    return rounds, {"wrong_answers": wrong, "tokens_by_second": tokens}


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
        with room.client("desk") as client, ThreadPoolExecutor() as pool:
            undisturbed = pool.submit(client.post, "/chain", ASKED)  # the other core is as busy as in the cases
            alone = sum(busy_rounds(shared, own_session=True)) / SECONDS
            expected = undisturbed.result()["tokens"]
        for name in os.environ.get("YIELDING_CASES", ",".join(CASES)).split(","):
            case = CASES[name]
            with on_core(shared):  # a new start, so that no case waits for the node's return
                if "laptop" in room.nodes:
                    room.kill("laptop")
                    room.nodes["laptop"].flags[0] = case.flag
                    room.start("laptop")
                else:
                    room.add("laptop", case.flag)
            room.wait(replicas=2, timeout_s=120)
            if not case.replica:
                with room.client("desk") as desk:
                    desk.post("/admin/drain")
            with room.client(case.entry) as client:
                rounds, seen = beside_answers(client, shared, case, expected)
            speeds = [round(each / alone, 2) for each in rounds]
            after_5_s = sum(rounds[5:]) / len(rounds[5:]) / alone
            record.row(model=model, case=name, speed_after_5_s=after_5_s, speed_by_second=speeds, **seen)
