"""What guesses gain on 2, 4 and 8 separate devices: rehearsal stages that sleep for their share of 200 ms.

Real daemons in network namespaces, 2 ms apart, and four of them also 40 ms apart. Each room is asked at the stages that have a
rehearsal draft, which takes 10 ms for a guess and is right 87 %, 70 % or never. The reference is one device without guesses
in the same run. Further rows cost these stages nothing, so one device shows what windows alone gain. The rooms mostly sleep,
and so two of them are measured at a time. Needs root.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from typing import Any

from benchmarks import Recorder
from benchmarks._chats import crowd_ratio
from benchmarks._delay import delayed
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
ROOMS = ((1, 0.002), (2, 0.002), (4, 0.002), (8, 0.002), (4, 0.040))


def run() -> None:
    recorder = Recorder("draft_stages")
    if missing := lacking():
        recorder.row(skipped=missing)
        return
    alone = 0.0
    with ProcessPoolExecutor(2) as pool:
        for rows in pool.map(_measure, *zip(*ROOMS, strict=True)):
            alone = alone or rows[0]["tokens_per_s"]
            for row in rows:
                recorder.row(**row, against_one_device=row["tokens_per_s"] / alone)


def _measure(stages: int, delay_s: float) -> list[dict[str, Any]]:
    percents = {"n1": 87, "n2": 70, "n3": 0} if delay_s < 0.01 else {"n1": 87}
    with _room(stages, delay_s, percents) as room:
        plain = _rate(room, "n1", PLAIN_TOKENS, drafts=False)
        rows: list[dict[str, Any]] = [{"right": None, "tokens_per_s": plain}]
        for name, percent in percents.items():
            if name in room.nodes and (percent or stages == 4):
                own = plain if name == "n1" else _rate(room, name, PLAIN_TOKENS, drafts=False)
                rate = _rate(room, name, TOKENS if percent else TOKENS // 5, drafts=True)
                rows.append({"right": percent, "tokens_per_s": rate, "against_no_guesses": rate / own})
        if stages == 2:
            rows[0]["eight_clients_on_against_off"] = crowd_ratio(room, 8, 8)
    return [{"stages": stages, "delay_ms": delay_s * 1e3, **row} for row in rows]


@contextmanager
def _room(stages: int, delay_s: float, percents: Mapping[str, int]) -> Iterator[LocalRoom]:
    model, size = f"hash:{LAYERS},layer_mb=1,step_ms={PASS_MS}", LAYERS // stages
    places = {f"n{k + 1}": LayerRange(k * size, (k + 1) * size) for k in range(stages)}
    drafts = {name: ("--draft", f"hash:right={percent},step_ms={GUESS_MS}") for name, percent in percents.items()}
    with boxed(model, places, own_flags=drafts) as box, delayed(box.net, delay_s), box.inside():
        box.room.wait(nodes=stages, timeout_s=READY_S)
        yield box.room


def _rate(room: LocalRoom, entry: str, tokens: int, *, drafts: bool) -> float:
    with room.client(entry, timeout_s=READY_S) as client:
        answer = client.post("/chain", {"tokens": list(PROMPT), "max_tokens": tokens, "drafts": drafts})
    if answer["tokens"] != reference(tuple(PROMPT), tokens, LAYERS):
        raise RuntimeError("guesses changed the answer")
    return float(answer["timings"]["tokens_per_s"])


if __name__ == "__main__":
    run()
