"""What guesses gain on 2, 4 and 8 separate devices: rehearsal stages that sleep for their share of 200 ms.

Real daemons in network namespaces, 2 ms apart. Each room is asked at the stages that have a rehearsal draft, which takes 10 ms
for a guess and is set to be right 87 % or 70 % of the time. ``drafts`` has an answer's own counts. The reference is one device
without guesses in the same run. Further rows cost these stages nothing, so one device shows what windows alone gain. The rooms
mostly sleep, and so two of them are measured at a time. Needs root.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from typing import Any

from benchmarks import Recorder
from benchmarks.rigs.delay import delayed
from meshd.cli.chaos.box import boxed
from meshd.cli.chaos.netlab import lacking
from meshd.cli.local_room import LocalRoom
from meshd.inference.hash_engine import reference
from meshd.vocabulary import LayerRange

LAYERS = 8
PASS_MS = 200
GUESS_MS = 10
PROMPT = b"Once upon a time"
TOKENS = 200
PLAIN_TOKENS = 16
READY_S = 120
STAGES = (1, 2, 4, 8)
DELAY_S = 0.002
PERCENTS = {"n1": 87, "n2": 70}


def run() -> None:
    recorder = Recorder("draft_stages")
    if missing := lacking():
        recorder.row(skipped=missing)
        return
    alone = 0.0
    with ProcessPoolExecutor(2) as pool:
        for rows in pool.map(_measure, STAGES):
            alone = alone or rows[0]["tokens_per_s"]
            for row in rows:
                recorder.row(**row, against_one_device=row["tokens_per_s"] / alone)


def _measure(stages: int) -> list[dict[str, Any]]:
    with _room(stages) as room:
        rows = [{"right": None, **_answer(room, "n1", PLAIN_TOKENS, drafts=False)}]
        for name, percent in PERCENTS.items():
            if name in room.nodes:
                rows.append({"right": percent, **_answer(room, name, TOKENS, drafts=True)})
    return [{"stages": stages, **row} for row in rows]


@contextmanager
def _room(stages: int) -> Iterator[LocalRoom]:
    model, size = f"hash:{LAYERS},layer_mb=1,step_ms={PASS_MS}", LAYERS // stages
    places = {f"n{k + 1}": LayerRange(k * size, (k + 1) * size) for k in range(stages)}
    drafts = {name: ("--draft", f"hash:right={percent},step_ms={GUESS_MS}") for name, percent in PERCENTS.items()}
    with boxed(model, places, own_flags=drafts) as box, delayed(box.net, DELAY_S), box.inside():
        box.room.wait(nodes=stages, timeout_s=READY_S)
        yield box.room


def _answer(room: LocalRoom, entry: str, tokens: int, *, drafts: bool) -> dict[str, Any]:
    with room.client(entry, timeout_s=READY_S) as client:
        answer = client.post("/chain", {"tokens": list(PROMPT), "max_tokens": tokens, "drafts": drafts})
    if answer["tokens"] != reference(tuple(PROMPT), tokens, LAYERS):
        raise RuntimeError("guesses changed the answer")
    return {"tokens_per_s": answer["timings"]["tokens_per_s"], "drafts": answer["drafts"]}


if __name__ == "__main__":
    run()
