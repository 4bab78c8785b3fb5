"""SmolLM2-1.7B guessed by SmolLM2-135M, in two stages of one thread each, against the same stages and one node without guesses.

Real daemons under a mesh key (TLS). Every question is answered with guesses, and by one of the two references in turn; the tokens
must be the same. Ratios are medians over the questions, against the reference's median. Then eight clients ask at once, with and
without guesses. ``DRAFT_TEMPERATURES``, ``DRAFT_QUESTIONS`` (their numbers) and ``DRAFT_CLIENTS`` (0: none) shorten the run, and
``DRAFT_MODELS`` names two other models.
"""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import Recorder
from benchmarks.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.cli.pull import ensure

MODELS = "smollm2-1.7b,smollm2-135m"
TOKENS = 64
READY_S = 180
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
    recorder = Recorder("draft_model")
    large, small = os.environ.get("DRAFT_MODELS", MODELS).split(",")
    (spec, store), _ = ensure(large), ensure(small)
    cut = spec.num_layers // 2 + 1  # the head weighs about as much as two layers
    with tempfile.TemporaryDirectory() as folder, ExitStack() as rooms:
        common = [*new_mesh_key(Path(folder)), "--threads", "1", "--capacity-mb", "4000"]
        one, two = (rooms.enter_context(LocalRoom(large, store=store, common=common)) for _ in range(2))
        one.add("n1", "--layers", f"0..{spec.num_layers}", "--draft", "off")
        two.add("n1", "--layers", f"0..{cut}", "--draft", small)
        two.add("n2", "--layers", f"{cut}..{spec.num_layers}", "--draft", "off")
        for room in (one, two):
            room.wait(nodes=len(room.nodes), timeout_s=READY_S)
        ask(one, QUESTIONS[0][1], max_tokens=4)
        ready_by = time.monotonic() + READY_S
        while ask(two, "Hello!", max_tokens=8)["drafts"]["source"] != "model":
            if time.monotonic() > ready_by:
                raise RuntimeError(f"{small} does not guess")
        for temperature in os.environ.get("DRAFT_TEMPERATURES", "0,0.7").split(","):
            _compare(recorder, one, two, float(temperature))
        if clients := int(os.environ.get("DRAFT_CLIENTS", "8")):
            recorder.row(clients=clients, on_against_off=crowd_ratio(two, clients, 16))


def ask(room: LocalRoom, question: str, **body: Any) -> dict[str, Any]:
    """One answer of ``/chain`` at the node n1."""
    with room.client("n1", timeout_s=READY_S) as client:
        messages = [{"role": "user", "content": question}]
        answer: dict[str, Any] = client.post("/chain", {"messages": messages, "max_tokens": TOKENS, "seed": 7, **body})
        return answer


def crowd_ratio(room: LocalRoom, clients: int, tokens: int) -> float:
    """The speed of so many clients at once with guesses, against that without. Their prompts' time is left out."""
    rates, said = {False: 0.0, True: 0.0}, set()
    with ThreadPoolExecutor(clients) as pool:
        for drafts in (False, True, True, False):
            asked = [
                pool.submit(ask, room, f"Tell me about the number {i}.", max_tokens=tokens, drafts=drafts)
                for i in range(clients)
            ]
            rates[drafts] += sum(each.result()["timings"]["tokens_per_s"] for each in asked)
            said.add(tuple(tuple(each.result()["tokens"]) for each in asked))
    if len(said) > 1:
        raise RuntimeError("guesses changed an answer")
    return rates[True] / rates[False]


def _compare(recorder: Recorder, one: LocalRoom, two: LocalRoom, temperature: float) -> None:
    numbers = os.environ.get("DRAFT_QUESTIONS")
    questions = [QUESTIONS[int(number)] for number in numbers.split(",")] if numbers else QUESTIONS
    rates: dict[str, list[float]] = defaultdict(list)
    for turn, (kind, question) in enumerate(questions):
        name, reference = ("one_node", one) if turn % 2 else ("two_stages", two)
        plain = ask(reference, question, temperature=temperature, drafts=False)
        guessed = ask(two, question, temperature=temperature)
        if plain["tokens"] != guessed["tokens"]:
            raise RuntimeError(f"{question!r}: guesses changed the answer")
        rates[name].append(plain["timings"]["tokens_per_s"])
        rates[kind].append(guessed["timings"]["tokens_per_s"])
        recorder.row(
            question=question[:24],
            **{name: rates[name][-1]},
            guessed=rates[kind][-1],
            **guessed["drafts"],
        )
    medians = {name: statistics.median(found) for name, found in rates.items()}
    for kind in sorted({kind for kind, _ in questions}):
        ratios = {
            f"against_{name}": medians[kind] / medians[name] for name in ("two_stages", "one_node") if name in medians
        }
        recorder.row(text=kind, temperature=temperature, tokens_per_s=medians[kind], **ratios, same_tokens=True)


if __name__ == "__main__":
    run()
