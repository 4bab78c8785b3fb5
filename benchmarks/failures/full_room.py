"""Kills a node of a room whose weights take three quarters of its memory, while every KV cache is full. Needs root.

Each node runs with the default settings in a memory cgroup without swap, and its disk reads and writes ``SPARES_DISK`` MB/s
(default 500). ``kill`` fills the caches with chats of two turns, and then kills a node during a response at each share of
the context. The response must equal the undisturbed one. ``allowed_s`` is 3 s plus the time to read the chat's KV cache
and one token's weights. The next turn runs while the node is away. ``speed_after`` is the decode speed a minute after its
return, over the speed before. ``context`` compares the context with that of the last release.

``cost`` compares the speed of a full room with one that runs with ``--no-copies``, in turns. There each node is pinned to a
core, because a standby's work must not take the CPU of the node that it protects.

In three more rooms of shards, the last node differs: it has less memory, a fake integrated GPU, or the last release. There,
``limit`` kills each node in a chat of ``context_after_failure`` tokens, which must survive, and in one of the whole context,
which may get an error instead.

    FULL_ROOM_MODELS   dense,experts,hybrid       SmolLM2-1.7B, and random MoE models without and with recurrent layers
                                                  (``granite`` is a trained MoE model)
    FULL_ROOM_ROOMS    two,three,replicas,unequal,gpu,released
    FULL_ROOM_PARTS    kill,cost,context,limit
    FULL_ROOM_SHARES   0.25,0.6,0.9
"""

import os
import random
import statistics
import time
from itertools import cycle, pairwise

from benchmarks import Recorder, ratio_fields
from benchmarks.failures.spares import DISK_MB_PER_S, STRUCK_AT, CappedRoom, Device, Setting, dense, uncache
from benchmarks.rigs.cgroups import MB
from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.versions import in_turns, release
from meshd.errors import MeshdError
from meshd.models.sizes.experts import read_bytes
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import LayerRange
from tests.devices.supplies.trained_models import granite
from tests.fakes import gpu
from tests.household.home import OVERHEAD_MB, running
from tests.household.models import write_chat_model
from tests.household.step import in_background
from tests.released.checkout import SEVENTH_RELEASE

MODELS = os.environ.get("FULL_ROOM_MODELS", "dense,experts,hybrid").split(",")
ROOMS = os.environ.get("FULL_ROOM_ROOMS", "two,three,replicas,unequal,gpu,released").split(",")
PARTS = os.environ.get("FULL_ROOM_PARTS", "kill,cost,context,limit").split(",")
SHARES = [float(share) for share in os.environ.get("FULL_ROOM_SHARES", "0.25,0.6,0.9").split(",")]
# Each room has a number of nodes, and of shards. The release is a third node, because as an entry node it would itself cut
# a response that outgrows the survivors.
EQUAL_ROOMS = {"two": (2, 2), "three": (3, 3), "replicas": (2, 1)}
MIXED_ROOMS = {"unequal": (2, 2), "gpu": (2, 2), "released": (3, 3)}
WEIGHTS_SHARE = 0.75
RESPONSE_TOKENS = STRUCK_AT + 12
FILLERS = 4  # This many chats fill one node's cache.
HEALED_AFTER_S = 60
QUIET_S = 5
ROUNDS = 10
GIVE_UP_S = 60  # A client retries a chat that is too long for the survivor for this long.


def model_file(name):
    if trained := {"dense": dense, "granite": granite}.get(name):
        return trained()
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

    def catch_up(self):
        """Wait until the earlier chats are replicated and spilled, so that their cost is not charged to later ones."""
        written_mb = -1.0
        while self.capped.written_mb > written_mb + 1:
            written_mb = self.capped.written_mb
            time.sleep(QUIET_S)

    def token_ms(self):
        return statistics.median(self.capped.answer("n1", prompt("speed", 32), 64).gaps_ms)

    def undisturbed(self, entry, ids):
        """Return a response of the full length. Some seeds sample the end of the sequence earlier."""
        for seed in range(1, 20):
            response = self.capped.answer(entry, ids, RESPONSE_TOKENS, seed=seed)
            if len(response.tokens) == RESPONSE_TOKENS:
                return response
        raise AssertionError(f"every response ended early: {response.last}")

    def kill(self, share, hop):
        capped = self.capped
        self.fill(share)
        ids = prompt(share, int(share * self.context) - RESPONSE_TOKENS)
        right = self.undisturbed("n1", ids)
        lost = right.last["route"][hop % len(right.last["route"])]
        victim = lost["name"]
        entry = next(name for name in self.names if name != victim)
        warnings = []

        def on_token(count):
            if count == STRUCK_AT:
                capped.room.kill(victim)
            if count == STRUCK_AT // 2:
                warnings.append(in_background(self.get, victim, "/status"))

        # Without a route, a replica would compute the response itself, from its replicated cache.
        route = {"route": [victim]} if len(right.last["route"]) == 1 else {}
        got = capped.answer(entry, ids, RESPONSE_TOKENS, on_token, seed=right.last["seed"], **route)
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
            "recomputed": max(each["replayed_tokens"] for each in got.last["recoveries"]),
            "stall_s": max(got.gaps_ms) / 1e3,
            "allowed_s": 3 + disk_bytes / MB / DISK_MB_PER_S,
            "slowdown": statistics.median(got.gaps_ms[STRUCK_AT + 2 :]) / statistics.median(right.gaps_ms),
            "next_turn_reused": turn.last["usage"]["prompt_tokens_details"]["cached_tokens"] / len(ids),
            "next_turn_s": turn.first_ms / 1e3,
            "warnings": None if warnings[0].exception() else warnings[0].result()["warnings"],
        }

    def kill_at_length(self, tokens, victim):
        """Return what becomes of a chat that ends at ``tokens`` if ``victim`` is killed during its response."""
        capped = self.capped
        entry = next(name for name in self.names if name != victim)
        ids = prompt(f"{tokens} {victim}", tokens - RESPONSE_TOKENS)
        right = self.undisturbed(entry, ids)

        def on_token(count):
            if count == STRUCK_AT:
                capped.room.kill(victim)

        try:
            got = capped.answer(entry, ids, RESPONSE_TOKENS, on_token, seed=right.last["seed"], patience_s=GIVE_UP_S)
        except MeshdError as error:
            return {"error": error.message}
        finally:
            capped.room.start(victim)
            capped.settle()
        assert len(got.tokens) == len(right.tokens), f"the response was cut: {got.last}"
        is_exact = all(each["exact"] for each in got.last["recoveries"])
        assert got.tokens == right.tokens or not is_exact, "the kill changed the response"
        return {
            "same_tokens": got.tokens == right.tokens,
            "recomputed": max((each["replayed_tokens"] for each in got.last["recoveries"]), default=None),
            "stall_s": max(got.gaps_ms) / 1e3,
        }


def limits(room):
    surviving = room.capped.hive("n1").context_after_failure
    room.fill("limit")
    for victim in room.names:
        for tokens in sorted({surviving, room.context}):
            outcome = room.kill_at_length(tokens, victim)
            assert tokens > surviving or "error" not in outcome, outcome
            yield {"part": "limit", "victim": victim, "tokens": tokens, **outcome}
    yield {"part": "memory", "oom_kills": {name: each.kills for name, each in room.capped.limits.items()}}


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


def cost(setting, model):
    cores = cycle(sorted(os.sched_getaffinity(0)))
    devices = [Device(setting.memory_mb, ["taskset", "-c", str(next(cores))]) for _ in range(setting.nodes)]
    with CappedRoom(setting, "auto") as on, CappedRoom(setting, "auto", "--no-copies") as off:
        for capped in (on, off):
            capped.start(model, devices)
        written_mb = on.written_mb
        on.answer("n1", prompt("short", 16), 16)
        short_mb = on.written_mb - written_mb
        for capped in (on, off):
            FullRoom(capped, model.spec).fill("cost")
        FullRoom(on, model.spec).catch_up()
        decode, prefill = [], []
        for number in range(ROUNDS):
            got = {capped: capped.answer("n1", prompt(number, 256), 64) for capped in in_turns((on, off), number)}
            if got[on].gaps_ms:
                decode.append(sum(got[off].gaps_ms) / sum(got[on].gaps_ms))
            prefill.append(got[off].first_ms / got[on].first_ms)
        return {
            "part": "cost",
            "decode": ratio_fields(decode),
            "prefill": ratio_fields(prefill),
            "token_ms": statistics.median(got[off].gaps_ms),
            "short_request_written_mb": short_mb,
        }


def released(memory_mb):
    return Device(memory_mb, running(release(SEVENTH_RELEASE).code))


def context_of_release(setting, model):
    with CappedRoom(setting, "auto") as capped:
        capped.start(model, [released(setting.memory_mb)] * setting.nodes)
        return FullRoom(capped, model.spec).context


def devices_of(kind, memory_mb):
    """Return the devices of one of the `MIXED_ROOMS`."""
    if kind == "unequal":
        moved_mb = (memory_mb - OVERHEAD_MB) // 3
        return [Device(memory_mb + moved_mb), Device(memory_mb - moved_mb)]
    if kind == "released":
        return [Device(memory_mb), Device(memory_mb), released(memory_mb)]
    variables = gpu.variables(gpu.build(FOLDER), gpu.StandIn(built_in=True, delay_ms=gpu.FAST))
    return [Device(memory_mb), Device(memory_mb, ["env", *map("=".join, variables.items())])]


def in_room(model, kind):
    spec = model.spec
    nodes, shards = (EQUAL_ROOMS | MIXED_ROOMS)[kind]
    edges = [spec.num_layers * shard // shards for shard in range(shards + 1)]
    # With tied embeddings, the first shard and the last one both have that table.
    shard_mb = statistics.mean(spec.weight_bytes(LayerRange(*layers)) for layers in pairwise(edges)) / MB
    memory_mb = OVERHEAD_MB + int(shard_mb / WEIGHTS_SHARE)
    setting = Setting(None, nodes, capacity_mb=0, memory_mb=memory_mb, tokens=0)
    if "cost" in PARTS and kind in EQUAL_ROOMS:
        yield cost(setting, model)
    if {"kill", "context", "limit"}.isdisjoint(PARTS):
        return
    with CappedRoom(setting, "auto") as capped:
        capped.start(model, devices_of(kind, memory_mb) if kind in MIXED_ROOMS else None)
        room = FullRoom(capped, spec)
        capacity_mb = statistics.mean(room.get(name, "/mesh/peers")["self"]["capacity_mb"] for name in room.names)
        yield {
            "part": "room",
            "memory_mb": memory_mb,
            "weights_share": shard_mb / capacity_mb,
            "context": room.context,
            "context_after_failure": capped.hive("n1").context_after_failure,
        }
        if kind in MIXED_ROOMS:
            yield from limits(room) if "limit" in PARTS else ()
            return
        if "context" in PARTS:
            yield {"part": "context", "over_release": room.context / context_of_release(setting, model)}
        if "kill" in PARTS:
            yield from kills(room)


def run() -> None:
    recorder = Recorder("full_room")
    for name in MODELS:
        model = pulled(model_file(name))
        for room in ROOMS:
            uncache(model.path.glob("*.safetensors"))
            for row in in_room(model, room):
                recorder.row(model=name, room=room, **row)


if __name__ == "__main__":
    run()
