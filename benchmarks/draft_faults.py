"""200 kills and freezes among guesses in flight: every answer must have the tokens of one without guesses.

Three quarters strike a stage of the rehearsal model, in a room of two halves with three replicas each. The rest hit the process
of a draft model, for which a tiny GGUF guesses itself. ``DRAFT_FAULTS`` sets their number.
"""

from __future__ import annotations

import os
import random
import tempfile
from collections import Counter
from pathlib import Path

from benchmarks import Recorder
from meshd import system
from meshd.cli.local_room import LocalRoom
from tests.hosting.test_draft_sources import draft_process
from tests.models.tiny_gguf import tiny_gguf
from tests.room.test_gguf import pulled
from tests.rooms import streamed, until

READY_S = 120
STAGE_TOKENS = 48
# So hot that the text does not repeat itself, or it would guess in the draft model's place.
DRAFT_ASK = {"prompt": None, "tokens": list(range(3, 40)), "max_tokens": 200, "temperature": 2.0, "seed": 5}


def run() -> None:
    recorder, faults = Recorder("draft_faults"), int(os.environ.get("DRAFT_FAULTS", "200"))
    recorder.row(struck="stages", **_strike_stages(faults - faults // 4), same_tokens=True)
    recorder.row(struck="draft", **_strike_draft(faults // 4), same_tokens=True)


def _strike_stages(faults: int) -> Counter[str]:
    rng, counts, plain = random.Random(1), Counter[str](), {}
    with LocalRoom("hash:8,layer_mb=1,step_ms=20") as room:
        room.add("e0", "--capacity-mb", "0", "--draft", "hash:right=80")
        for number in range(6):
            room.add(f"n{number}", "--layers", ("0..4", "4..8")[number % 2])
        room.wait(nodes=7, replicas=3, timeout_s=READY_S)
        with room.client("e0") as client:
            for _ in range(faults):
                fault = rng.choice(["kill", "freeze"])
                ask = {"max_tokens": STAGE_TOKENS, "temperature": rng.choice([0, 0.7]), "seed": rng.randrange(3)}
                key = (ask["temperature"], ask["seed"])
                if key not in plain:
                    plain[key] = streamed(client, drafts=False, **ask).tokens
                seen = streamed(
                    client,
                    strike=lambda names, fault=fault: getattr(room, fault)(names[0]),
                    hops=(rng.randrange(2),),
                    after=rng.randrange(4, STAGE_TOKENS // 2),
                    **ask,
                )
                if seen.tokens != plain[key]:
                    raise RuntimeError(f"a {fault} of {seen.struck} changed the answer")
                counts.update({fault: 1, "recoveries": len(seen.final["recoveries"])})
                counts["accepted"] += seen.final["drafts"]["accepted"]
                room.thaw(seen.struck[0])
                room.start(seen.struck[0])
                room.wait(replicas=2, timeout_s=READY_S, at=["e0"])
    return counts


def _strike_draft(faults: int) -> Counter[str]:
    counts = Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        store = pulled(tiny_gguf(Path(folder) / "tiny.gguf", "llama", layers=8))
        with LocalRoom("tiny", store=store, common=["--threads", "1"]) as room:
            entry = room.add("e0", "--layers", "0..4", "--draft", "tiny")
            room.add("n1", "--layers", "4..8")
            room.wait(nodes=2, timeout_s=READY_S)
            with room.client("e0") as client:
                want = streamed(client, drafts=False, **DRAFT_ASK).tokens
                for number in range(faults):
                    until(lambda: streamed(client, **DRAFT_ASK).final["drafts"]["source"] == "model", "it guesses")
                    pid, fault = draft_process(entry), system.suspend if number % 2 else system.kill
                    seen = streamed(
                        client, strike=lambda _names, pid=pid, fault=fault: fault(pid), after=20, **DRAFT_ASK
                    )
                    if seen.tokens != want:
                        raise RuntimeError("a fault of the draft changed the answer")
                    counts.update({"freeze" if number % 2 else "kill": 1, "accepted": seen.final["drafts"]["accepted"]})
                    system.resume(pid)
    return counts


if __name__ == "__main__":
    run()
