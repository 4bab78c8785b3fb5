"""Failover, KV replication and start-up of the largest model families, with their real shapes and random weights.

The nodes are real daemons with TLS, one thread, a fixed capacity and fixed layers. Every response must equal an undisturbed
one. Linux only. ``LARGE_PARTS`` selects among these parts, which together take hours:

- ``chat``: one long chat with each narrow model, through kills and a restart. The reference is an unsharded node.
- ``spare``: the first turn of that chat in a room that has only spares.
- ``stall``: kills in four full-width layers of DeepSeek V4 Flash, and the first stage's memory. Each request runs twice, first
  undisturbed and then from the prefix cache with a kill.
- ``cost``: those layers in two stages with replicas, in turns with a room that has ``--no-copies``. Needs root and ``tc``.
- ``shards``: seven full-width layers of GLM-5.2 in two stages, against one node.
- ``start``: the benchmark `sharded_start`.

The other ``LARGE_`` variables below set the families and sizes. Lists are separated by commas.
"""

import os
import statistics
import time
from contextlib import contextmanager
from functools import cache

from benchmarks import Recorder
from benchmarks.devices import sharded_start
from benchmarks.rigs import long_chat
from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.long_chat import Kill, cached_tokens, failover_from, random_prompt, respond, staged_room
from meshd.cli.chaos.netlab import NetLab, tool
from tests.models import real_shapes

PARTS = os.environ.get("LARGE_PARTS", "chat,spare,stall,cost,shards,start").split(",")
FAMILIES = os.environ.get("LARGE_FAMILIES", ",".join(real_shapes.FAMILIES)).split(",")
NARROW_LAYERS = int(os.environ.get("LARGE_LAYERS", "0"))  # 0 stands for all of a model's layers.
CHAT_TOKENS = int(os.environ.get("LARGE_TOKENS", "20000"))
STALL_CONTEXTS = [int(text) for text in os.environ.get("LARGE_CONTEXTS", "1000,8000").split(",")]
LINKS_MBIT = [int(text) for text in os.environ.get("LARGE_MBIT", "0,100").split(",")]  # 0 stands for no limit.
COST_ROUNDS = int(os.environ.get("LARGE_ROUNDS", "10"))

# The first response is long enough that a snapshot of only the prompt would leave over 256 tokens to recompute.
RESPONSE_TOKENS = (360, 64, 16, 64)
LATE_KILL = 300
EARLY_KILL = 4
QUESTION_TOKENS = 24
READING_S = 10  # The user pauses this long before the next turn.
ROUTE = ["a1", "b1"]


def stored(write, family, layers):
    """Return the model that ``write`` makes, which is written and pulled on first use."""
    FOLDER.mkdir(exist_ok=True)
    file = FOLDER / f"{family}-{write.__name__.removeprefix('write_')}{layers or ''}.gguf"
    if not file.exists():
        write(family, file.with_suffix(".part"), layers).replace(file)
    return pulled(file)


def narrow(family):
    return stored(real_shapes.write_narrow, family, NARROW_LAYERS)


@cache
def undisturbed_turns(family):
    """Return the prompt and the response of each turn, from one unsharded node."""
    turns = []
    prompt = random_prompt(CHAT_TOKENS)
    with staged_room(narrow(family), ["whole"]) as room:
        for number, length in enumerate(RESPONSE_TOKENS):
            tokens = respond(room, "whole", prompt, length).tokens
            turns.append((prompt, tokens))
            prompt = prompt + tokens + random_prompt(QUESTION_TOKENS, number)
    return turns


def repeat(room, entry, turn, **options):
    """Return the room's response to the prompt of ``turn``, which must have the same tokens."""
    prompt, expected = turn
    response = respond(room, entry, prompt, len(expected), **options)
    assert response.tokens == expected, f"the tokens changed: {response.last}"
    return response


def chat(family):
    first, second, third, fourth = undisturbed_turns(family)
    with staged_room(narrow(family), ["b2", "a2", *ROUTE], "--cache-disk-mb", "4000") as room:
        kills = {"in_prefill": Kill("b1", int(0.85 * CHAT_TOKENS)), "in_decode": Kill("a1", LATE_KILL)}
        response = repeat(room, "b2", first, route=ROUTE, **kills)
        yield {"kill": "prefill", "recomputed": failover_from("b1", response)["recomputed"]}
        yield {"kill": "decode", **failover_from("a1", response), "distinct_tokens": len(set(response.tokens))}

        room.start("a1")
        long_chat.wait_until_admitted(room)
        time.sleep(READING_S)
        response = repeat(room, "b2", second, route=["a2", "b2"], in_decode=Kill("a2", EARLY_KILL))
        yield {"kill": "second turn", **failover_from("a2", response), "cached": cached_tokens(response)}

        time.sleep(READING_S)
        for action in (room.kill, room.start):
            action("b2")
            action("a1")
        long_chat.wait_until_admitted(room)
        response = repeat(room, "b2", third)
        yield {"kill": "all nodes", "reused": cached_tokens(response) / response.last["usage"]["prompt_tokens"]}

        long_chat.wait_for_spares(room)
        time.sleep(READING_S)
        response = repeat(room, "b2", fourth, in_decode=Kill("a1", EARLY_KILL))
        yield {"kill": "later turn, spare", **failover_from("a1", response), "cached": cached_tokens(response)}


def spare(family):
    first, *_ = undisturbed_turns(family)
    with staged_room(narrow(family), ROUTE) as room:
        long_chat.wait_for_spares(room)
        yield failover_from("b1", repeat(room, "a1", first, in_decode=Kill("b1", LATE_KILL)))


def stall(family):
    with staged_room(stored(real_shapes.write_wide, family, 4), ["a2", "b2", *ROUTE]) as room:
        yield {"context": 0, "first_stage_mb": long_chat.engine_rss_mb(room, "a1")}
        for context in STALL_CONTEXTS:
            prompt = random_prompt(context)
            reference = respond(room, "a2", prompt, 80, route=ROUTE)
            assert not reference.last["recoveries"], f"the reference was disturbed: {reference.last}"
            rss_mb = long_chat.engine_rss_mb(room, "a1")
            yield {"context": context, "first_stage_mb": rss_mb, "prefill_ms": reference.first_ms}
            kills = [Kill("b1", 30), Kill("a1", 60)]
            for kill, route in zip(kills, (ROUTE, ["a1", "b2"]), strict=True):
                response = repeat(room, "a2", (prompt, reference.tokens), route=route, in_decode=kill)
                yield {"context": context, "kill": kill.node, **failover_from(kill.node, response)}
            for kill in kills:
                room.start(kill.node)
            long_chat.wait_until_admitted(room)


@contextmanager
def limited_loopback(mbit):
    """Enter a network namespace in which all traffic, in both directions, shares ``mbit``."""
    with NetLab(1) as net, net.inside(0):
        if mbit:
            tool("ip", "link", "set", "lo", "mtu", "1500")
            tool(*f"tc qdisc add dev lo root tbf rate {mbit}mbit burst 32k latency 50ms".split())
        yield


def _measure_request(room, prompt):
    cpu_before = long_chat.cpu_seconds(room)
    response = respond(room, "a1", prompt, 128, route=ROUTE)
    cpu_s = long_chat.cpu_seconds(room) - cpu_before
    return response.tokens, {"prefill": response.first_ms, "decode": sum(response.gaps_ms), "cpu": 1000 * cpu_s}


def _compare(on, off):
    """Return the speeds of the room ``on`` relative to ``off``, and the costs per token of prompt or response."""
    rounds = []
    tokens = 0
    for number in range(COST_ROUNDS):
        prompt = random_prompt(128, number)
        order = -1 if number % 2 else 1
        results = [_measure_request(room, prompt) for room in (on, off)[::order]]
        (response, on_ms), (expected, off_ms) = results[::order]
        assert response == expected, "replication changed the tokens"
        rounds.append((on_ms, off_ms))
        tokens += len(prompt) + len(response)
    row = {"bytes_per_token": long_chat.replicated_bytes(on) // tokens}
    row["cpu_ms_per_token"] = sum(on_ms["cpu"] for on_ms, _ in rounds) / tokens
    row["cpu_ms_per_token_without"] = sum(off_ms["cpu"] for _, off_ms in rounds) / tokens
    for figure in ("prefill", "decode", "cpu"):
        ratios = [round(off_ms[figure] / on_ms[figure], 3) for on_ms, off_ms in rounds]
        row |= {figure: statistics.median(ratios), f"{figure}_rounds": ratios}
    return row


def cost(family):
    model = stored(real_shapes.write_wide, family, 4)
    for mbit in LINKS_MBIT:
        with (
            limited_loopback(mbit),
            staged_room(model, [*ROUTE, "a2", "b2"]) as on,
            staged_room(model, ROUTE, "--no-copies", "--spare-disk-mb", "0") as off,
        ):
            yield {"mbit": mbit, **_compare(on, off)}


def shards(family):
    model = stored(real_shapes.write_wide, family, 7)
    prompt = random_prompt(64)
    with staged_room(model, ["whole"]) as room:
        expected = respond(room, "whole", prompt, 32).tokens
    with staged_room(model, ROUTE) as room:
        response = repeat(room, "a1", (prompt, expected))
    yield {"stages": [hop["layers"] for hop in response.last["route"]], "same_tokens": len(expected)}


def run() -> None:
    recorder = Recorder("large_models")
    narrow_sizes = {"layers": NARROW_LAYERS or "all", "context": CHAT_TOKENS}
    parts = {
        "chat": (chat, FAMILIES, narrow_sizes),
        "spare": (spare, FAMILIES, narrow_sizes),
        "stall": (stall, ["deepseek-v4-flash"], {}),
        "cost": (cost, ["deepseek-v4-flash"], {}),
        "shards": (shards, ["glm-5.2"], {}),
    }
    for name in PARTS:
        if name == "start":
            sharded_start.measure(recorder)
            continue
        part, families, sizes = parts[name]
        for family in families:
            for row in part(family):
                recorder.row(part=name, family=family, **sizes, **row)
