"""Two replicas of the whole model that share one answer, against one of them alone. Each node has one thread.

Real daemons under a mesh key (TLS) serve SmolLM2-1.7B, and SmolLM2-135M guesses, both in Q4_K_M. The reference is the same
question on a route of one node, with guesses and without, and the tokens must be the same. Answers are measured after those with
which the entry tries its routes. ``SPLIT_PARTS`` (tokens,prompt) chooses the rows, and ``SPLIT_ROUNDS`` (3) how often the prompt
is read.
"""

from __future__ import annotations

import itertools
import os
import statistics
import tempfile
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import pulled
from benchmarks.speed.hop_cost import new_mesh_key
from benchmarks.speed.server import DRAFT, file_of
from meshd.cli.local_room import LocalRoom
from tests.rooms import until

PARTS = os.environ.get("SPLIT_PARTS", "tokens,prompt").split(",")
ALONE = {"route": ["n2"], "drafts": False}
ALONE_GUESSING = {"route": ["n1"]}
TOKENS = 64
PROMPT_TOKENS = 2000
READY_S = 180
ROUNDS = int(os.environ.get("SPLIT_ROUNDS", "3"))
QUESTIONS = (
    ("prose", "Explain to a child how a bicycle's gears work."),
    ("prose", "What should I see in Lisbon in three days?"),
    ("code", "Write a Python function that merges two sorted lists, with tests."),
    ("code", "Write a JavaScript function that counts the words in a string."),
    ("prose", "Write a letter asking my landlord to mend the heating."),
    ("prose", "Why did the Roman Empire fall?"),
    ("prose", "How do I bake a simple loaf of bread?"),
    ("prose", "Tell a short story about a fox who is afraid of the dark."),
)


def run() -> None:
    recorder = Recorder("splits")
    large = pulled(file_of("1.7B-Q4_K_M"))
    small = pulled(file_of(DRAFT))
    with tempfile.TemporaryDirectory() as folder:
        common = [*new_mesh_key(Path(folder)), "--threads", "1", "--capacity-mb", "4000"]
        with LocalRoom(large.name, large.path.parent, common=[*common, "--layers", str(large.spec.whole)]) as room:
            room.add("n1", "--draft", small.name)
            room.add("n2", "--draft", "off")
            room.wait(nodes=2, replicas=2, timeout_s=READY_S)
            if "tokens" in PARTS:
                _tokens(recorder, room)
            if "prompt" in PARTS:
                _prompt(recorder, room)


def ask(room: LocalRoom, question: str, **body: Any) -> dict[str, Any]:
    """One answer of ``/chain`` at the node n1."""
    with room.client("n1", timeout_s=READY_S) as client:
        messages = [{"role": "user", "content": question}]
        return client.post("/chain", {"messages": messages, "max_tokens": TOKENS, "seed": 7, **body})


def _tokens(recorder: Recorder, room: LocalRoom) -> None:
    until(lambda: len(ask(room, "Hello!", max_tokens=32)["route"]) == 2, "the replicas share an answer", READY_S)
    for _, question in QUESTIONS:
        ask(room, question, max_tokens=32)
    ratios, stages = defaultdict(list), Counter()
    for number, (kind, question) in enumerate(QUESTIONS):
        temperature = 0.7 * (number % 2)
        shared, *alone = (ask(room, question, temperature=temperature, **how) for how in ({}, ALONE, ALONE_GUESSING))
        if any(shared["tokens"] != each["tokens"] for each in alone):
            raise RuntimeError(f"{question!r}: the split changed the answer")
        plain, guessing = (shared["timings"]["tokens_per_s"] / each["timings"]["tokens_per_s"] for each in alone)
        ratios[kind].append(guessing)
        ratios[f"{kind}_without_guesses"].append(plain)
        stages[len(shared["route"])] += 1
        layers = [hop["layers"] for hop in shared["route"]]
        recorder.row(question=question[:24], ratio=ratios[kind][-1], layers=layers, **shared["drafts"])
    medians = {kind: statistics.median(found) for kind, found in ratios.items()}
    recorder.row(what="tokens/s against one node", **medians, answers_by_stages=dict(stages))


def _prompt(recorder: Recorder, room: LocalRoom) -> None:
    """``floor`` is the best ratio that this machine allows: each node reads a prompt of its own, both at once."""
    firsts = itertools.count(1000, PROMPT_TOKENS)

    def read(how: dict[str, object]) -> tuple[float, list[str]]:
        first = next(firsts)
        with room.client("n1", timeout_s=600) as client:
            tokens = list(range(first, first + PROMPT_TOKENS))
            answer = client.post("/chain", {"tokens": tokens, "max_tokens": 1, **how})
        if answer["recoveries"]:
            raise RuntimeError(f"a prompt changed its route: {answer['recoveries']}")
        return answer["timings"]["ttft_ms"] / 1e3, [hop["layers"] for hop in answer["route"]]

    for _ in range(ROUNDS):
        (shared_s, layers), (alone_s, _) = read({}), read(ALONE)
        with ThreadPoolExecutor(2) as pool:
            both_s = statistics.mean(took_s for took_s, _ in pool.map(read, (ALONE, {**ALONE, "route": ["n1"]})))
        figures = {"ratio": shared_s / alone_s, "floor": both_s / 2 / alone_s, "shared": shared_s, "alone": alone_s}
        recorder.row(what="first token, s", **figures, layers=layers)
