"""Answers that survive a death without a replica: stalls, speed from the disk, the way back, and the cost without a fault.

Needs root. Each node has a memory cgroup for its capacity and its programs, and reads the disk at ``SPARES_DISK`` MB/s
at most (default 500, a SATA SSD). The nodes divide the model by themselves, and no survivors can hold it. All else is default.
Answers are drawn as noise that no guess fits, so a token is one pass; only the part "guessed" repeats itself. Every answer must
equal the undisturbed one. A stall is the whole gap between two tokens.

``SPARES_ROOMS`` chooses among `ROOMS`, and ``SPARES_PARTS`` (cost,freeze,kill,server) among the parts. ``server`` needs
``LLAMA_BIN``. ``guessed`` is a check that runs only when it is named: no test has a spare take over among guesses. Before a kill
the prompt is read anew. With ``SPARES_CACHED=1`` it may be cached, so a spare that has just started has only 20 tokens' time to
get its copy. ``SPARES_MORE_MB`` raises every node's memory limit: with 200, it is what the manual recommends.
"""

import os
import secrets
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import httpx

from benchmarks import Recorder
from benchmarks.rigs import askers, llama_server
from benchmarks.rigs.cgroups import MB, Limits
from benchmarks.rigs.gguf_file import FOLDER, pulled, quantised, smollm2
from benchmarks.rigs.random_experts import random_experts
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import first_hive
from meshd.client import Client
from meshd.links.identity import mesh_key
from meshd.system.disk import read_speed
from tests.rooms import until

DISK_MB_PER_S = int(os.environ.get("SPARES_DISK", "500"))
PARTS = os.environ.get("SPARES_PARTS", "cost,freeze,kill,server").split(",")
CACHED = bool(os.environ.get("SPARES_CACHED"))
MORE_MB = int(os.environ.get("SPARES_MORE_MB", "0"))
UNTHROTTLED = 100_000
CONTEXT = 2000
STRUCK_AT = 20  # tokens
STEADY = 12  # tokens over which a speed is taken
PATIENCE_S = 600
NOISE = 3.0  # a temperature


@dataclass(frozen=True)
class Setting:
    """``tokens``: an answer that outlasts a node's restart. With a ``capacity_mb`` of 0, nodes choose their own."""

    file: Callable[[], Path]
    nodes: int
    capacity_mb: int
    memory_mb: int
    tokens: int


@dataclass(frozen=True)
class Device:
    """A node's memory limit, and a prefix for its command."""

    memory_mb: int
    prefix: Sequence[str] = ()


def dense():
    return quantised(smollm2("1.7B"), FOLDER, "Q4_K_M")


ROOMS = {
    "dense": Setting(dense, nodes=2, capacity_mb=1150, memory_mb=1400 + MORE_MB, tokens=80),
    "experts": Setting(
        lambda: random_experts(FOLDER, dense(), layers=9),
        nodes=3,
        capacity_mb=1850,
        memory_mb=2100 + MORE_MB,
        tokens=250,
    ),
}


def endless(length):
    """A prompt that ends in a repetition, so that its answer does not end early."""
    ids = askers.random_ids(length, length - 24, 40_000)
    return ids + ids[-6:] * 4


def uncache(files):
    """Cached pages count for the cgroup that has read them first."""
    for path in files:
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class CappedRoom(ExitStack):
    """``peak_mb`` is the most that one node has had beside cached files."""

    def __init__(self, setting, spare_disk_mb, *flags):
        super().__init__()
        self.flags = flags
        self.setting = setting
        self.spare_disk_mb = spare_disk_mb
        self.limits = {}
        self.peak_mb = 0.0
        self.fresh_keys = [secrets.token_hex(16) for _ in range(setting.nodes)]  # nothing is cached for these

    def start(self, model, devices=None):
        """Start the nodes. Without ``devices``, each has the setting's memory."""
        capacity_mb = self.setting.capacity_mb
        devices = devices or [Device(self.setting.memory_mb)] * self.setting.nodes
        named = {f"n{number}": device for number, device in enumerate(devices, 1)}
        for name, device in named.items():
            limits = Limits(f"{name}-{id(self)}", device.memory_mb, model.path, DISK_MB_PER_S)
            self.limits[name] = self.enter_context(limits)
            limits.forbid_swap()
        key = new_mesh_key(Path(self.enter_context(tempfile.TemporaryDirectory())))
        flags = [*key, "--spare-disk-mb", self.spare_disk_mb, *self.flags]
        flags += ["--capacity-mb", str(capacity_mb)] if capacity_mb else []
        key_file = Path(key[1]).with_name("api-keys")
        key_file.touch(0o600)
        key_file.write_text("".join(f"infer {each}\n" for each in self.fresh_keys))
        flags += ["--api-key-file", str(key_file)]
        api_key = mesh_key.load(Path(key[1])).api_keys()[0]
        self.room = self.enter_context(LocalRoom(model.name, model.path.parent, common=flags, key=api_key))
        for name, limits in self.limits.items():
            self.room.add(name, through=[*limits.within, *named[name].prefix])
        ended = threading.Event()
        watcher = threading.Thread(target=self._watch, args=[ended])
        watcher.start()
        self.callback(watcher.join)
        self.callback(ended.set)
        self.settle()

    def _watch(self, ended):
        while not ended.wait(0.1):
            self.peak_mb = max(self.peak_mb, *(limits.private_mb for limits in self.limits.values()))

    def hive(self, name):
        with self.room.client(name) as client:
            return first_hive(client)

    def settle(self):
        """Wait until all layers are in memory, and their spares are proven and asleep."""
        self.room.wait(timeout_s=PATIENCE_S)
        if self.spare_disk_mb != "0":
            for name in self.limits:
                with self.room.client(name) as client:
                    until(lambda: all(first_hive(client).slowdowns.values()), "spares", PATIENCE_S)
            time.sleep(5)

    @property
    def written_mb(self):
        return sum(limits.written_mb for limits in self.limits.values())

    def read_mb(self, but):
        return sum(limits.read_mb for name, limits in self.limits.items() if name != but)

    def throttle(self, mb_per_s):
        for limits in self.limits.values():
            limits.throttle(mb_per_s)

    def answer(self, entry, ids, count, on_token=lambda _count: None, *, key=None, patience_s=PATIENCE_S, **fields):
        asked = {"tokens": ids, "max_tokens": count, "temperature": NOISE, "seed": 1} | fields
        got = askers.Streamed(time.time())
        with Client([self.room.nodes[entry].url], key=key or self.room.key, timeout_s=PATIENCE_S) as client:
            for piece in client.stream(None, patience_s=patience_s, **asked):
                for token in piece.tokens:
                    got.tokens.append(token)
                    got.times.append(time.time())
                    on_token(len(got.tokens))
                got.last = piece.final or got.last
        return got


def cost(on, model):
    """Against a second room without spares, in turns."""

    def context(capped):
        with capped.room.client("n1") as client:
            return client.get("/status")["models"][0]["context_length"]

    def memory_mb(capped):
        return statistics.mean(limits.private_mb for limits in capped.limits.values())

    with CappedRoom(on.setting, "0") as off:
        off.start(model)
        more_mb = memory_mb(on) - memory_mb(off)
        speeds = []
        prompts = []
        for number in range(10):
            order = (on, off) if number % 2 else (off, on)
            got = {capped: capped.answer("n1", endless(64 + number), 32) for capped in order}
            assert got[on].tokens == got[off].tokens
            speeds.append(sum(got[off].gaps_ms) / sum(got[on].gaps_ms))
            prompts.append(got[off].first_ms / got[on].first_ms)
        return {
            "speed": statistics.median(speeds),
            "prompt_speed": statistics.median(prompts),
            "context": context(on) / context(off),
            "more_mb": more_mb,
        }


def failover(got, right):
    assert got.tokens == right.tokens[: len(got.tokens)], "the fault changed the answer"
    assert got.last["recoveries"][0]["from_disk"], got.last["recoveries"]
    return {
        "stall_ms": max(got.gaps_ms[STRUCK_AT - 1 : STRUCK_AT + 3]),
        "replayed": max(each["replayed_tokens"] for each in got.last["recoveries"]),
    }


def freeze(capped, victim, entry, right, short):
    """The answer ends on the disk, its last tokens without the throttle. Then comes a new question."""
    steady_at = STRUCK_AT + 4
    lifted_at = steady_at + STEADY
    end = lifted_at + STEADY
    read_mb = {}

    def on_token(count):
        if count == STRUCK_AT:
            capped.room.freeze(victim)
        if count in (steady_at, lifted_at):
            read_mb[count] = capped.read_mb(but=victim)
        if count == lifted_at:
            capped.throttle(UNTHROTTLED)

    foretold = capped.hive(entry).slowdowns[victim]
    got = capped.answer(entry, endless(CONTEXT), end, on_token)
    assert len(got.tokens) == end, f"the answer ended early: {got.last}"
    capped.throttle(DISK_MB_PER_S)
    new = capped.answer(entry, endless(32), len(short.tokens))
    assert new.tokens == short.tokens, "a new question has another answer"
    capped.room.thaw(victim)
    token_ms = statistics.mean(got.gaps_ms[steady_at - 1 : lifted_at - 1])
    missed_mb = (read_mb[lifted_at] - read_mb[steady_at]) / STEADY
    return failover(got, right) | {
        "token_ms": token_ms,
        "missed_mb": missed_mb,
        "of_disk": missed_mb / DISK_MB_PER_S / (token_ms / 1000),
        "unthrottled_ms": statistics.mean(got.gaps_ms[lifted_at:]),
        "slowdown": token_ms / statistics.median(right.gaps_ms),
        "foretold": foretold,
    }


def guessed(capped, victim, entry):
    """A freeze while guesses come true."""

    def on_token(count):
        if count == STRUCK_AT:
            capped.room.freeze(victim)

    right = capped.answer(entry, endless(CONTEXT), 3 * STRUCK_AT, temperature=0)
    got = capped.answer(entry, endless(CONTEXT), 3 * STRUCK_AT, on_token, temperature=0)
    capped.room.thaw(victim)
    return failover(got, right) | {"stall_ms": max(got.gaps_ms), "accepted": got.last["drafts"]["accepted"]}


def kill(capped, victim, entry, right, _short):
    """The node starts again in mid-answer. ``back_s`` goes from its being proven to the first token through its memory."""

    def on_token(count):
        if count == STRUCK_AT:
            capped.room.kill(victim)
        if count == STRUCK_AT + 4:
            capped.room.start(victim)

    def last(node, kind):
        return max(event["t"] for event in capped.room.nodes[node].events() if event["ev"] == kind)

    got = capped.answer(
        entry, endless(CONTEXT), len(right.tokens), on_token, key=None if CACHED else capped.fresh_keys.pop()
    )
    if any(hop["from_disk"] for hop in got.last["route"]):
        return failover(got, right) | {"ended_on_the_disk": True}
    return failover(got, right) | {
        "back_s": last(entry, "recovered") - last(entry, "admit"),
        "back_stall_ms": max(got.gaps_ms[STRUCK_AT + 3 :]),
        "speed_after": statistics.median(right.gaps_ms) / statistics.median(got.gaps_ms[-STEADY:]),
    }


def server(setting, file):
    """llama-server maps the same file, in the memory of one node. Repacked weights would not fit."""
    uncache([file])
    flags = "--ctx-size", str(CONTEXT + setting.tokens), "--parallel", "1", "--no-repack", "--no-warmup"
    with (
        Limits("server", setting.memory_mb, file.parent, DISK_MB_PER_S) as limits,
        llama_server.llama_server(file, *flags, through=limits.within) as url,
    ):
        body = {"prompt": endless(CONTEXT), "n_predict": 2 * STEADY, "temperature": 0, "ignore_eos": True}
        reply = httpx.post(f"{url}/completion", json=body, timeout=PATIENCE_S, trust_env=False).raise_for_status()
        return {"memory_mb": setting.memory_mb, "token_ms": reply.json()["timings"]["predicted_per_token_ms"]}


def in_room(setting, model):
    with CappedRoom(setting, "auto") as capped:
        capped.start(model)
        if "cost" in PARTS:
            yield {"part": "cost", **cost(capped, model)}
        if not {"freeze", "guessed", "kill"}.intersection(PARTS):
            return
        short = capped.answer("n1", endless(32), 3)
        right = capped.answer("n1", endless(CONTEXT), setting.tokens)
        token_ms = statistics.median(right.gaps_ms)
        yield {"part": "calm", "read_ms": right.first_ms, "token_ms": token_ms, "peak_mb": capped.peak_mb}
        names = list(capped.limits)
        for fault in (each for each in (freeze, kill) if each.__name__ in PARTS):
            for victim, entry in zip(names, [*names[1:], names[0]], strict=True):
                capped.settle()
                layers = [layers for *layers, name in capped.hive(entry).single if name == victim]
                yield {"part": fault.__name__, "layers": layers, **fault(capped, victim, entry, right, short)}
        if "guessed" in PARTS:
            capped.settle()
            yield {"part": "guessed", **guessed(capped, *names[:2])}
        kills = sum(limits.kills for limits in capped.limits.values())
        yield {"part": "memory", "peak_mb": capped.peak_mb, "kills": kills}


def run() -> None:
    recorder = Recorder("spares")
    for name in os.environ.get("SPARES_ROOMS", ",".join(ROOMS)).split(","):
        setting = ROOMS[name]
        file = setting.file()
        model = pulled(file)
        weights = list(model.path.glob("*.safetensors"))
        uncache(weights)
        recorder.row(room=name, file_mb=file.stat().st_size // MB, unthrottled_mb_per_s=read_speed(weights) / MB)
        if PARTS != ["server"]:
            for row in in_room(setting, model):
                recorder.row(room=name, **row)
        if "server" in PARTS and llama_server.FOLDER:
            recorder.row(room=name, part="server", **server(setting, file))


if __name__ == "__main__":
    run()
