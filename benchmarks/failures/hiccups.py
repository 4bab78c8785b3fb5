"""Hiccups: what seconds of silence cost an answer, between real daemons in network namespaces. Needs root.

The nodes divide Granite 1B-A400M by themselves, with the defaults but for one thread each. A silence drops all packets of one
node in both directions. Clients run on the entry's device. Each chat comes under a key of its own, so nothing is cached for it.

* ``silences``: in each of `ROOMS`, a stage or the entry is silent for each of `SILENCES_S`, in an answer and in a prefill.
  ``beyond_s`` is the stall less the silence. In a prefill, the stall is the delay of the first token against an undisturbed one.
* ``chats``: three chats in a divided room, in which some node is silent for up to 5 s every 20 s. ``share`` is their tokens a
  second outside the silences, over those in calm periods between.

Every answer must equal the undisturbed one. ``moved`` counts changes of layers. ``HICCUPS_PARTS`` (silences,chats) and
``HICCUPS_ROOMS`` choose, and ``HICCUPS_MINUTES`` (10) is the time with silences in ``chats``.
"""

import itertools
import os
import random
import secrets
import statistics
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from benchmarks import Recorder
from benchmarks.rigs.askers import Streamed, random_ids
from benchmarks.rigs.gguf_file import pulled
from benchmarks.speed.server import TOPICS
from meshd.cli.chaos.box import boxed
from meshd.cli.shared.reports import first_hive
from meshd.client import Client
from tests.devices.supplies.trained_models import granite
from tests.rooms import until

ROOMS = {"replica": (4, ()), "spare": (2, ()), "neither": (2, ("--spare-disk-mb", "0"))}
PARTS = os.environ.get("HICCUPS_PARTS", "silences,chats").split(",")
CHOSEN = os.environ.get("HICCUPS_ROOMS", ",".join(ROOMS)).split(",")
MINUTES = int(os.environ.get("HICCUPS_MINUTES", "10"))
SILENCES_S = (1, 2, 4, 8)
CAPACITY_MB = 1400  # more than half of the model, and less than all
ENTRY = "n1"
KEYS = 1000
PATIENCE_S = 600
REST_S = 2.0  # between two silences
EVERY_S = 20.0
CALM_S = 20.0  # before and after each two minutes with silences
QUESTIONS = ("Write a long story about {}.", "Go on.", "And what happened then?")


class WifiRoom:
    """A room that is ready, and the means to silence its nodes."""

    def __init__(self, box, keys):
        self.box = box
        self.names = list(box.room.nodes)
        self.keys = iter(keys)
        self._settled_moves = self.moves()

    def moves(self):
        return sum(event["ev"] == "stage" for node in self.box.room.nodes.values() for event in node.events())

    @property
    def moved(self):
        return self.moves() - self._settled_moves

    def silence(self, name, seconds):
        host = self.names.index(name)
        self.box.net.part([host], set(range(self.box.net.hosts)) - {host})
        time.sleep(seconds)
        self.box.net.heal()

    def ask(self, key, on_piece=lambda _got, _piece: None, **body):
        got = Streamed(time.time())
        url = self.box.room.nodes[ENTRY].url
        with self.box.net.inside(self.names.index(ENTRY)), Client([url], key=key, timeout_s=PATIENCE_S) as client:
            for piece in client.stream(None, temperature=0.7, seed=1, **body):
                got.tokens += piece.tokens
                got.times += [time.time()] * len(piece.tokens)
                got.last = piece.final or got.last
                on_piece(got, piece)
        return got


@contextmanager
def wifi_room(kind):
    count, flags = ROOMS[kind]
    model = pulled(granite())
    places = dict.fromkeys(f"n{number + 1}" for number in range(count))
    capacities = dict.fromkeys(places, ("--capacity-mb", str(CAPACITY_MB)))
    keys = [secrets.token_hex(16) for _ in range(KEYS)]
    with tempfile.TemporaryDirectory() as folder:
        key_file = Path(folder, "api-keys")
        key_file.touch(0o600)
        key_file.write_text("".join(f"infer {key}\n" for key in keys))
        flags = (*flags, "--threads", "1", "--api-key-file", str(key_file))
        with boxed(model.name, places, *flags, store=model.path.parent, own_flags=capacities) as box, box.inside():
            box.room.wait(replicas=count // 2, timeout_s=PATIENCE_S)
            for name in places if kind == "spare" else ():
                with box.room.client(name) as client:
                    until(lambda: all(first_hive(client).slowdowns.values()), "spares", PATIENCE_S)
            yield WifiRoom(box, keys)


def _struck(room, asked, victim, seconds, *, after_tokens, after_s):
    """Return an answer during which the entry or a stage of its route is silent."""
    with ThreadPoolExecutor(1) as striker:
        strikes = []

        def strike(name):
            time.sleep(after_s)
            room.silence(name, seconds)

        def on_piece(got, _piece):
            if after_tokens and not strikes and len(got.tokens) >= after_tokens:
                strikes.append(striker.submit(strike, victim))

        if not after_tokens:
            strikes.append(striker.submit(strike, victim))
        got = room.ask(next(room.keys), on_piece, **asked)
        strikes[0].result()
    return got


def silences(recorder, kind):
    phases = {
        "answer": {"messages": [{"role": "user", "content": QUESTIONS[0].format(TOPICS[0])}], "max_tokens": 48},
        "prefill": {"tokens": random_ids(0, 1000, 40_000), "max_tokens": 4},
    }
    with wifi_room(kind) as room:
        route = [hop["name"] for hop in room.ask(next(room.keys), **phases["prefill"]).last["route"]]
        victims = {"stage": next(name for name in reversed(route) if name != ENTRY), "entry": ENTRY}
        for (phase, body), (role, victim) in itertools.product(phases.items(), victims.items()):
            asked = {**body, "route": route}
            calm = room.ask(next(room.keys), **asked)
            moment = {"after_tokens": 16, "after_s": 0.0}
            if phase == "prefill":
                moment = {"after_tokens": 0, "after_s": calm.first_ms / 3000}
            for seconds in SILENCES_S:
                got = _struck(room, asked, victim, seconds, **moment)
                assert got.tokens == calm.tokens, "the silence changed the answer"
                late_ms = got.first_ms - calm.first_ms
                stall_ms = late_ms if phase == "prefill" else max(got.gaps_ms) - statistics.median(calm.gaps_ms)
                recorder.row(
                    room=kind,
                    phase=phase,
                    silent=role,
                    silence_s=seconds,
                    beyond_s=stall_ms / 1000 - seconds,
                    calm_first_s=calm.first_ms / 1000,
                    recoveries=[each["reason"] for each in got.last["recoveries"]],
                    moved=room.moved,
                )
                time.sleep(REST_S)


class Chats:
    """Clients that each hold one chat again and again, and note when tokens come."""

    def __init__(self, room):
        self.room = room
        self.times = []
        self.answers = 0
        self.over = threading.Event()

    def hold(self, topic):
        first = {}
        while not self.over.is_set():
            key = next(self.room.keys)
            messages = []
            for turn, question in enumerate(QUESTIONS):
                messages.append({"role": "user", "content": question.format(topic)})
                got = self.room.ask(key, self._note, messages=messages, max_tokens=150)
                assert got.tokens == first.setdefault(turn, got.tokens), "a silence changed the answer"
                messages.append({"role": "assistant", "content": got.last["text"]})
                self.answers += 1

    def _note(self, _got, piece):
        self.times += [time.time()] * len(piece.tokens)

    def during(self, period):
        """Return the tokens that come while ``period`` runs, and its seconds less the silence that it returns."""
        began = time.time()
        silent_s = period() or 0.0
        return sum(at >= began for at in self.times), time.time() - began - silent_s


def chats(recorder):
    rng = random.Random(1)

    def stormy_minutes():
        lengths_s = [rng.uniform(0.5, 5.0) for _ in range(round(120 / EVERY_S))]
        for seconds in lengths_s:
            room.silence(rng.choice(room.names), seconds)
            time.sleep(EVERY_S - seconds)
        return sum(lengths_s)

    def rate(periods):
        return sum(tokens for tokens, _ in periods) / sum(seconds for _, seconds in periods)

    with wifi_room("spare") as room, ThreadPoolExecutor(3) as clients:
        held = Chats(room)
        running = [clients.submit(held.hold, topic) for topic in TOPICS[:3]]
        try:
            time.sleep(CALM_S / 2)
            calm = [held.during(lambda: time.sleep(CALM_S))]
            stormy = []
            for _ in range(MINUTES // 2):
                stormy.append(held.during(stormy_minutes))
                calm.append(held.during(lambda: time.sleep(CALM_S)))
        finally:
            held.over.set()
        for client in running:
            client.result()
        recorder.row(
            share=rate(stormy) / rate(calm),
            calm_per_s=[round(rate([period]), 1) for period in calm],
            stormy_per_s=[round(rate([period]), 1) for period in stormy],
            answers=held.answers,
            moved=room.moved,
        )


def run():
    recorder = Recorder("hiccups")
    for kind in CHOSEN if "silences" in PARTS else ():
        silences(recorder, kind)
    if "chats" in PARTS:
        chats(recorder)
