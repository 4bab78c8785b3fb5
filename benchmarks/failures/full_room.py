"""Kills a node of a room whose weights take three quarters of its memory, while every KV cache is full. Needs root.

Each node runs with the default settings in a memory cgroup without swap, and its disk reads and writes ``SPARES_DISK`` MB/s
(default 500). ``kill`` fills the caches with chats of two turns, and then kills a node during a response at each share of
the context. The response must equal the undisturbed one. ``allowed_s`` is 3 s plus the time to read the chat's KV cache
and one token's weights. The next turn runs while the node is away. ``speed_after`` is the decode speed a minute after its
return, over the speed before. ``cost`` compares a room with one that runs with ``--no-copies``, in turns.

    FULL_ROOM_MODELS   dense,experts,hybrid       SmolLM2-1.7B, and random MoE models without and with recurrent layers
    FULL_ROOM_ROOMS    two,three,replicas         two or three shards with spares, or two replicas
    FULL_ROOM_PARTS    kill,cost
    FULL_ROOM_SHARES   0.25,0.6,0.9
"""

import os
import random
import statistics
import time

from benchmarks import Recorder
from benchmarks.failures.spares import DISK_MB_PER_S, STRUCK_AT, CappedRoom, Setting, dense, uncache
from benchmarks.rigs.cgroups import MB
from benchmarks.rigs.gguf_file import FOLDER, pulled
from meshd.models.sizes.experts import read_bytes
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import LayerRange
from tests.household.home import OVERHEAD_MB
from tests.household.models import write_chat_model
from tests.household.step import in_background

MODELS = os.environ.get("FULL_ROOM_MODELS", "dense,experts,hybrid").split(",")
ROOMS = os.environ.get("FULL_ROOM_ROOMS", "two,three,replicas").split(",")
PARTS = os.environ.get("FULL_ROOM_PARTS", "kill,cost").split(",")
SHARES = [float(share) for share in os.environ.get("FULL_ROOM_SHARES", "0.25,0.6,0.9").split(",")]
NODES_AND_SHARDS = {"two": (2, 2), "three": (3, 3), "replicas": (2, 1)}
WEIGHTS_SHARE = 0.75
RESPONSE_TOKENS = STRUCK_AT + 12
FILLERS = 4  # This many chats fill one node's cache.
HEALED_AFTER_S = 60
ROUNDS = 10


def model_file(name):
    if name == "dense":
        return dense()
    FOLDER.mkdir(exist_ok=True)
    path = FOLDER / f"full-room-{name}.gguf"
    cache = "dense" if name == "experts" else name
    return path if path.exists() else write_chat_model(path, cache, layers=12, experts=680, context=32768)


def prompt(seed, tokens):
    """Return ids that every model has."""
    return random.Random(seed).choices(range(20, 90), k=tokens)


class FullRoom:
    """A started `CappedRoom` of the model with this ``spec``."""

    def __init__(self, capped, spec):
        self.capped = capped
        self.spec = spec
        self.names = list(capped.limits)
        self.context = self.get("n1", "/status")["models"][0]["context_length"]

    def get(self, name, path):
        with self.capped.room.client(name) as client:
            return client.get(path)

    def fill(self, seed):
        """Start chats of two turns, as many as fill the replicas that could take them."""
        for number in range(FILLERS * self.capped.hive("n1").min_replicas):
            ids = prompt(f"{seed} {number}", self.context // FILLERS - 40)
            self.capped.answer("n1", ids + self.capped.answer("n1", ids, 2).tokens + prompt(0, 8), 2)

    def token_ms(self):
        return statistics.median(self.capped.answer("n1", prompt("speed", 32), 64).gaps_ms)

    def kill(self, share, hop):
        capped = self.capped
        self.fill(share)
        ids = prompt(share, int(share * self.context) - RESPONSE_TOKENS)
        right = capped.answer("n1", ids, RESPONSE_TOKENS)
        assert len(right.tokens) == RESPONSE_TOKENS, f"the response ended early: {right.last}"
        lost = right.last["route"][hop % len(right.last["route"])]
        victim = lost["name"]
        entry = next(name for name in self.names if name != victim)
        warnings = []

        def on_token(count):
            if count == STRUCK_AT:
                capped.room.kill(victim)
            if count == STRUCK_AT // 2:
                warnings.append(in_background(self.get, victim, "/status"))

        got = capped.answer(entry, ids, RESPONSE_TOKENS, on_token)
        assert got.tokens == right.tokens, "the kill changed the response"
        turn = capped.answer(entry, ids + got.tokens + prompt(0, 8), 4)
        capped.room.start(victim)
        capped.settle()
        layers = LayerRange(*lost["layers"])
        disk_bytes = kv_bytes_for(self.spec, layers, len(ids))
        disk_bytes += read_bytes(self.spec, layers) * any(each["from_disk"] for each in got.last["recoveries"])
        return {
            "tokens": len(ids),
            "layers": lost["layers"],
            "recomputed": max((each["replayed_tokens"] for each in got.last["recoveries"]), default=None),
            "stall_s": max(got.gaps_ms) / 1e3,
            "allowed_s": 3 + disk_bytes / MB / DISK_MB_PER_S,
            "slowdown": statistics.median(got.gaps_ms[STRUCK_AT + 2 :]) / statistics.median(right.gaps_ms),
            "next_turn_reused": turn.last["usage"]["prompt_tokens_details"]["cached_tokens"] / len(ids),
            "next_turn_s": turn.first_ms / 1e3,
            "warnings": None if warnings[0].exception() else warnings[0].result()["warnings"],
        }


def kills(room):
    before_ms = room.token_ms()
    for hop, share in enumerate(SHARES):
        yield {"part": "kill", "share": share, **room.kill(share, hop)}
    time.sleep(HEALED_AFTER_S)
    yield {
        "part": "healed",
        "speed_after": before_ms / room.token_ms(),
        "peak_mb": room.capped.peak_mb,
        "oom_kills": sum(limits.kills for limits in room.capped.limits.values()),
    }


def cost(room, model):
    with CappedRoom(room.capped.setting, "auto", "--no-copies") as off:
        off.start(model)
        written_mb = room.capped.written_mb
        room.capped.answer("n1", prompt("short", 16), 16)
        short_mb = room.capped.written_mb - written_mb
        room.fill("cost")
        decode, prefill = [], []
        for number in range(ROUNDS):
            order = (room.capped, off) if number % 2 else (off, room.capped)
            got = {capped: capped.answer("n1", prompt(number, 256), 64) for capped in order}
            decode.append(sum(got[off].gaps_ms) / sum(got[room.capped].gaps_ms))
            prefill.append(got[off].first_ms / got[room.capped].first_ms)
        return {
            "part": "cost",
            "decode": statistics.median(decode),
            "prefill": statistics.median(prefill),
            "short_request_written_mb": short_mb,
        }


def in_room(model, nodes, shards):
    spec = model.spec
    memory_mb = OVERHEAD_MB + int(spec.weight_bytes(spec.whole) / MB / shards / WEIGHTS_SHARE)
    with CappedRoom(Setting(None, nodes, capacity_mb=0, memory_mb=memory_mb, tokens=0), "auto") as capped:
        capped.start(model)
        room = FullRoom(capped, spec)
        capacity_mb = room.get("n1", "/mesh/peers")["self"]["capacity_mb"]
        yield {
            "part": "room",
            "memory_mb": memory_mb,
            "weights_share": spec.weight_bytes(spec.whole) / MB / shards / capacity_mb,
            "context": room.context,
            "context_after_failure": capped.hive("n1").context_after_failure,
        }
        if "cost" in PARTS:
            yield cost(room, model)
        if "kill" in PARTS:
            yield from kills(room)


def run() -> None:
    recorder = Recorder("full_room")
    for name in MODELS:
        model = pulled(model_file(name))
        for room in ROOMS:
            uncache(model.path.glob("*.safetensors"))
            for row in in_room(model, *NODES_AND_SHARDS[room]):
                recorder.row(model=name, room=room, **row)


if __name__ == "__main__":
    run()
