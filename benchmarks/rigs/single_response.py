"""Measures one response on several slow devices, against one device without a draft model. Needs root.

A room is named ``devices:kind:delay``. Its layers are ``divided``, or ``whole`` on each device, and a frame takes ``delay`` ms.
All figures of a row are medians over the same responses:

    ratio            the decode speed, relative to this checkout's single device in the same round
    daemon_share     each daemon's share of its device during decode; ``workers_share`` is that of its workers
    acceptance_rate  the share of the tokens that the draft model predicts, computed here from its logits
    accepted         the share of the tokens that the room took from drafts
    limit            the ratio that the greater of those two and the `control` allow, if drafts and links are free
    planned          the speed that `meshd plan` expects, as a share of the measured one
"""

import json
import os
import subprocess
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import mean, median

import numpy as np

from benchmarks import ratio_fields
from benchmarks.rigs.delay import delayed
from benchmarks.rigs.device_room import CORES, ENTRY, SEED, DeviceRoom, chat, shards
from benchmarks.rigs.versions import CURRENT, Version, in_turns
from benchmarks.speed.server import CODE, PROSE
from meshd.cli.chaos.netlab import NetLab
from meshd.inference.engine import Sampling
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.decoding.sampling import draw
from meshd.inference.worker.stage import Item
from meshd.system.python import module_command
from meshd.vocabulary import MB
from tests.released.checkout import code_from

TEXTS = {"prose": (PROSE, 0.7), "code": (CODE, 0.0)}  # Each kind of text has its questions and its temperature.
WARM_UP = "Tell me about bees."
# Without drafts, the speed does not depend on the text, so a short response measures it.
REFERENCE_TOKENS = 12
SETTLED_S = 40.0  # By this age, a node has begun its first check of the stored weights.


@dataclass(frozen=True)
class Workload:
    """The GGUF files, the versions that take turns, and the size of a measurement."""

    model: Path
    draft: Path
    rounds: int
    tokens: int
    versions: tuple[Version, ...] = (CURRENT,)
    settled_s: float = SETTLED_S

    def request(self, text, round_number):
        questions, temperature = TEXTS[text]
        return chat(questions[round_number % len(questions)], temperature, self.tokens)


def device_count(room_name):
    return int(room_name.partition(":")[0])


@contextmanager
def lone_devices(work, versions):
    """Yield a settled room of one device without a draft model for each of the ``versions``."""
    with ExitStack() as stack:
        rooms = [
            stack.enter_context(DeviceRoom(version.pulled(work.model), "--draft", "off", version=version))
            for version in versions
        ]
        for room in rooms:
            room.add(room.model.spec.whole)
        with ThreadPoolExecutor(len(rooms)) as pool:
            list(pool.map(DeviceRoom.wait, rooms))
            list(pool.map(_short_response, rooms))
            list(pool.map(lambda room: room.settle(work.settled_s), rooms))
        yield rooms


@contextmanager
def named_rooms(work, name):
    """Yield the room ``name`` of each version, after its first response.

    They start one after the other, because a node measures its own speed while it loads.
    """
    _, kind, delay_ms = name.split(":")
    devices = device_count(name)
    with NetLab(devices * len(work.versions)) as net, ExitStack() as stack:
        if float(delay_ms):
            stack.enter_context(delayed(net, float(delay_ms) / 1000))
        rooms = []
        for index, version in enumerate(work.versions):
            model = version.pulled(work.model)
            flags = "--draft", version.pulled(work.draft).name
            room = stack.enter_context(DeviceRoom(model, *flags, version=version, net=net, first_host=index * devices))
            room.start({"divided": shards(model, devices), "whole": [model.spec.whole] * devices}[kind])
            room.ask(**chat(WARM_UP, 0.7, work.tokens // 2))
            rooms.append(room)
        yield rooms


def control(row, work, lones, counts):
    """Return the speed of an independent node while so many compute at once, relative to one alone, for each of ``counts``.

    That loss is the rig's, whose devices share caches and memory bandwidth. Another row has the cost of the quota itself.
    """
    first = lones[0]
    ratios = {count: [] for count in sorted(set(counts) - {1})}
    quota_ratios = []
    for _ in range(work.rounds):
        alone = _short_response(first).tokens_per_s
        for count, found in ratios.items():
            with ThreadPoolExecutor(count) as pool:
                found.append(mean(each.tokens_per_s for each in pool.map(_short_response, lones[:count])) / alone)
        first.shares[0].limit(1.0)
        quota_ratios.append(alone / CORES / _short_response(first).tokens_per_s)
        first.shares[0].limit(CORES)
    row(what="a quota, against its share of a whole core", **ratio_fields(quota_ratios))
    for count, found in ratios.items():
        row(what="independent nodes at once, against one alone", nodes=count, **ratio_fields(found))
    return {1: 1.0} | {count: median(found) for count, found in ratios.items()}


def measure_alone(row, work, lones):
    """Record a row for each room of one device."""
    responses = defaultdict(list)
    for number in range(work.rounds):
        for room in in_turns(lones, number):
            responses[room].append(_short_response(room))
    for room in lones:
        fields = _decode_fields(responses[room])
        planned = planned_speed(room, "off")["tokens_per_s"] / fields["tokens_per_s"]
        row(version=room.version.name, room="alone", **fields, planned=planned)


def measure_room(row, work, name, lone, control_ratio=1.0):
    """Record a row for each version and text. A round has one reference response, between its two texts."""
    responses = defaultdict(list)
    references = []
    with named_rooms(work, name) as rooms:
        is_settled = {room: room.settle(work.settled_s) for room in rooms}
        for number in range(work.rounds):
            for text in TEXTS:
                request = work.request(text, number)
                for room in in_turns(rooms, number):
                    responses[room, text].append(room.ask(**request))
                if text == "prose":
                    references.append(lone.ask(**request | {"max_tokens": min(REFERENCE_TOKENS, work.tokens)}))
                    expected = references[-1].tokens
                    if responses[rooms[0], text][-1].tokens[: len(expected)] != expected:
                        raise RuntimeError(f"the room {name} changed the response to {request}")
        plans = {room: planned_speed(room, room.version.pulled(work.draft).name)["with_guesses"] for room in rooms}
    for (room, text), found in responses.items():
        ratios = [each.tokens_per_s / plain.tokens_per_s for each, plain in zip(found, references, strict=True)]
        rates = [_acceptance_rate(work, lone, text, number, tuple(each.tokens)) for number, each in enumerate(found)]
        accepted = [each.final["drafts"]["accepted"] / len(each.tokens) for each in found]
        # A predicted token takes the time of one stage, and any other that of all stages.
        limits = [control_ratio / (rate / device_count(name) + 1 - rate) for rate in map(max, rates, accepted)]
        of_limit = {"limit": median(limits), "share_of_limit": median(np.divide(ratios, limits).tolist())}
        fields = _decode_fields(found)
        row(
            version=room.version.name,
            room=name,
            text=text,
            **ratio_fields(ratios),
            **(of_limit if device_count(name) > 1 else {}),
            acceptance_rate=median(rates),
            accepted=median(accepted),
            planned=plans[room] and plans[room][text] / fields["tokens_per_s"],
            **fields,
            same_tokens=[each.tokens for each in found] == [each.tokens for each in responses[rooms[0], text]],
            settled=is_settled[room],
            route=[{key: hop[key] for key in ("layers", "compute_ms", "wire_ms")} for hop in found[-1].final["route"]],
            drafts=found[-1].final["drafts"],
        )


def _short_response(room):
    return room.ask(**chat(WARM_UP, 0.7, REFERENCE_TOKENS))


def _decode_fields(responses):
    shares = np.median([each.cpu_ms / each.decode_ms / CORES for each in responses], axis=0)
    daemon_share, workers_share = shares.round(3).tolist()
    return {
        "tokens_per_s": median(each.tokens_per_s for each in responses),
        "daemon_share": daemon_share,
        "workers_share": workers_share,
        "daemons_ms_per_token": median(each.cpu_ms[0].sum() / (len(each.tokens) - 1) for each in responses),
    }


def planned_speed(devices, draft):
    """Return the speeds that the room's own version of `meshd plan` expects."""
    words = "plan", devices.model.name, "--json", "--draft", draft, "--url", devices.room.nodes[ENTRY].url
    with devices.in_use(), code_from(devices.version.code):
        variables = os.environ | {"MESHD_API_KEY": devices.room.key, "MESHD_STATE_DIR": str(devices.version.state)}
        return json.loads(subprocess.check_output(module_command("meshd", *words), env=variables))["speed"]


@cache
def _acceptance_rate(work, lone, text, round_number, tokens):
    """Return the share of a response's decoded ``tokens`` that the draft model samples too, given those before each.

    The room's own count would lower the limit whenever the room speculates too little.
    """
    request = work.request(text, round_number)
    prompt = lone.post("/tokenize", {"messages": request["messages"]})["tokens"]
    ids = np.array([*prompt, *tokens[:-1]])
    decoded = tokens[1:]
    draft = CURRENT.pulled(work.draft)
    whole = draft.spec.whole
    kernels = choose_kernels("auto", "").kernels
    with closing(LlamaStage(draft.path, whole, threads=1, kv_bytes=200 * MB, kernels=kernels)) as stage:
        item = Item(stage.state(whole), 0, len(ids), len(decoded), len(ids), ids)
        (logits,) = stage.step(whole, [item], logits=True)
        choices = draw(logits, len(prompt) + 1, Sampling(temperature=request["temperature"], seed=SEED))
    return sum(choice.token == token for choice, token in zip(choices, decoded, strict=True)) / len(decoded)
