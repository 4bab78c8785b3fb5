"""The announced context on three nodes of unequal memory, none of which holds SmolLM2-135M in Q8_0 alone.

A prompt of 0.95 of it must be answered, and one token more than it must get 400. ``to_free`` compares it with the tokens that all
memory beside the weights could hold on that route, where each stage also logs what it sends on. ``to_free_kv`` counts keys and
values only. ``CONTEXT_CAPACITIES_MB`` lists the nodes' capacities.
"""

import os

from benchmarks import Recorder
from benchmarks._clients import random_ids
from benchmarks._smollm2_gguf import smollm2_gguf
from meshd.cli.local_room import LocalRoom
from meshd.client import RequestFailed
from meshd.models.kv_budget import token_bytes
from meshd.vocabulary import MB, LayerRange

CAPACITIES_MB = [int(text) for text in os.environ.get("CONTEXT_CAPACITIES_MB", "60,80,110").split(",")]


def run():
    model = smollm2_gguf("Q8_0")
    spec = model.spec
    with LocalRoom(spec.name, store=model.path.parent, common=["--threads", "1"]) as room:
        for number, capacity_mb in enumerate(CAPACITIES_MB, 1):
            room.add(f"n{number}", "--capacity-mb", str(capacity_mb))
        room.wait(timeout_s=300)
        with room.client("n1", timeout_s=3600) as client:
            context = client.get("/v1/models")["data"][0]["context_length"]
            answer = client.post("/chain", {"tokens": random_ids("long", int(0.95 * context), 40_000), "max_tokens": 4})
            try:
                client.post("/chain", {"tokens": random_ids("over", context + 1, 40_000), "max_tokens": 1})
                raise AssertionError("a prompt beyond the context was answered")
            except RequestFailed as refused:
                if refused.error["code"] != "context_length_exceeded":
                    raise
    held = [LayerRange(*hop["layers"]) for hop in answer["route"]]
    free_bytes = sum(CAPACITIES_MB) * MB - sum(map(spec.weight_bytes, held))
    Recorder("context").row(
        capacities_mb=CAPACITIES_MB,
        layers=list(map(str, held)),
        context=context,
        answered=answer["usage"]["total_tokens"],
        to_free=context / min(free_bytes // sum(token_bytes(spec, part) for part in held), spec.context),
        to_free_kv=context / min(free_bytes // token_bytes(spec, spec.whole), spec.context),
    )


if __name__ == "__main__":
    run()
