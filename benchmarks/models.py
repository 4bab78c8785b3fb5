"""Three models on four nodes with memory for two: waits, failures and loads a minute.

Each rehearsal model needs two nodes. One model is asked twice a second throughout. The other two are asked in turn, each as soon
as the other has answered, so every request needs a load. ``MODELS_SECONDS`` sets the duration.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from benchmarks import Recorder, quantiles
from meshd.cli.local_room import LocalRoom
from meshd.errors import MeshdError
from meshd.inference.hash_engine import reference

SIZES = (12, 11, 10)
PROMPT, TOKENS = "which model", 8


def _ask(room: LocalRoom, name: str, sizes: Sequence[int], until: float) -> dict[str, object]:
    waits_s, failed = [], 0
    with room.client(name, timeout_s=200) as client:
        for layers in itertools.takewhile(lambda _: time.monotonic() < until, itertools.cycle(sizes)):
            began = time.monotonic()
            try:
                answer = client.post("/chain", {"prompt": PROMPT, "max_tokens": TOKENS, "model": f"hash:{layers}"})
                failed += answer["tokens"] != reference(tuple(PROMPT.encode()), TOKENS, layers)
            except MeshdError:
                failed += 1
            waits_s.append(time.monotonic() - began)
            time.sleep(0.5)
    return {"failed": failed, "first_s": waits_s[0], "seconds": quantiles(waits_s)}


def run() -> None:
    record = Recorder("models")
    with LocalRoom(",".join(f"hash:{layers}" for layers in SIZES), common=("--capacity-mb", "750")) as room:
        for number in range(1, 5):
            room.add(f"n{number}")
        room.wait(nodes=4)
        until = time.monotonic() + float(os.environ.get("MODELS_SECONDS", "240"))
        with ThreadPoolExecutor() as pool:
            steady = pool.submit(_ask, room, "n1", SIZES[:1], until)
            record.row(case="in turn", **_ask(room, "n2", SIZES[:0:-1], until))
            record.row(case="steady", **steady.result())
        loads = [event for node in room.nodes.values() for event in node.events() if event["ev"] == "load"]
        times = [event["t"] for event in loads if event["why"] == "request"]
        most = max(sum(start <= at < start + 60 for at in times) for start in times)
        record.row(case="loads of a range", n=len(loads), on_demand=len(times), most_in_a_minute=most)
