"""A model repeats a file with one name changed, and writes prose: the defaults against ``--draft off``.

Each round starts both nodes anew, so the file is a node's first request. They take turns, and their tokens must be the same.
Times count from the first token. ``REWRITE_MODEL`` is a GGUF file (SmolLM2-1.7B in Q4_K_M), ``REWRITE_LINES`` (60 or fewer)
the file's length, ``REWRITE_ROUNDS`` (3) the rounds, and ``REWRITE_PROSE`` (128) the tokens of prose.
"""

from __future__ import annotations

import difflib
import json
import os
import statistics
import urllib.request
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import pulled
from benchmarks.speed.server import file_of
from meshd.cli.local_room import LocalNode, LocalRoom
from meshd.models.storage.store import StoredModel

LINES = int(os.environ.get("REWRITE_LINES", "60"))
ROUNDS = int(os.environ.get("REWRITE_ROUNDS", "3"))
PROSE_TOKENS = int(os.environ.get("REWRITE_PROSE", "128"))
READY_S = 600
OLD_NAME = "stock"
NEW_NAME = "inventory"
FLAGS = {"default": (), "off": ("--draft", "off")}
FILE = '''\
import csv
from datetime import date

stock = {}
history = []


def receive(name, count, price):
    """Add a delivery to the shelves."""
    if count <= 0:
        raise ValueError(f"cannot receive {count} of {name}")
    item = stock.setdefault(name, {"count": 0, "price": price})
    item["count"] += count
    history.append((date.today(), "in", name, count))


def sell(name, count, discount=0.0):
    """Take goods out, and return what the customer pays."""
    item = stock.get(name)
    if item is None or item["count"] < count:
        raise LookupError(f"there is too little of {name}")
    item["count"] -= count
    history.append((date.today(), "out", name, count))
    return round(count * item["price"] * (1 - discount), 2)


def running_low(limit=5):
    """Return the names that should be ordered again."""
    return sorted(name for name, item in stock.items() if item["count"] < limit)


def best_sellers(since, top=3):
    sold = {}
    for day, direction, name, count in history:
        if direction == "out" and day >= since:
            sold[name] = sold.get(name, 0) + count
    return sorted(sold, key=sold.get, reverse=True)[:top]


def load(path):
    with open(path, newline="", encoding="utf-8") as file:
        for row in csv.DictReader(file):
            receive(row["name"], int(row["count"]), float(row["price"]))


def report():
    """Print a table of all goods and their value."""
    total = 0.0
    for name, item in sorted(stock.items()):
        value = item["count"] * item["price"]
        total += value
        print(f"{name:<20} {item['count']:>6} {value:>10.2f}")
    print(f"{len(stock)} kinds of goods, worth {total:.2f}")


if __name__ == "__main__":
    load("deliveries.csv")
    report()
    for name in running_low():
        print("Please order more:", name)
'''


def run() -> None:
    recorder = Recorder("rewrite")
    model = pulled(Path(os.environ.get("REWRITE_MODEL") or file_of("1.7B-Q4_K_M")))
    ratios = defaultdict(list)
    for number in range(ROUNDS):
        with ExitStack() as stack:
            names = sorted(FLAGS, reverse=bool(number % 2))
            nodes = [_started(stack, model, name) for name in names]
            for task, body in _tasks().items():
                answers = {node.name: _answer(node, body) for node in nodes}
                default = answers["default"]
                off = answers["off"]
                if default["tokens"] != off["tokens"]:
                    raise RuntimeError(f"guesses changed the {task}")
                for name, answer in answers.items():
                    recorder.row(task=task, drafts=name, **_figures(answer, task))
                ratios[task].append(default["timings"]["tokens_per_s"] / off["timings"]["tokens_per_s"])
                ratios[f"{task}_by_processor_time"].append(off["processor_s"] / default["processor_s"])
    recorder.row(what="speed against --draft off", **{name: statistics.median(each) for name, each in ratios.items()})


def _file() -> str:
    return "".join(FILE.splitlines(keepends=True)[:LINES])


def _tasks() -> dict[str, dict[str, Any]]:
    order = f"Rename the variable `{OLD_NAME}` to `{NEW_NAME}` in this file. Reply with the whole file."
    rewrite = f"```python\n{_file()}```\n\n{order}"
    prose = "Explain to a child how a bicycle's gears work."
    return {
        "file": {"messages": [{"role": "user", "content": rewrite}], "max_tokens": 15 * LINES, "stop": ["\n```\n"]},
        "prose": {"messages": [{"role": "user", "content": prose}], "max_tokens": PROSE_TOKENS},
    }


def _started(stack: ExitStack, model: StoredModel, name: str) -> LocalNode:
    room = stack.enter_context(LocalRoom(model.name, model.path.parent))
    node = room.add(name, *FLAGS[name])
    room.wait(nodes=1, timeout_s=READY_S)
    return node


def _answer(node: LocalNode, body: dict[str, Any]) -> dict[str, Any]:
    """Return the answer of ``/chain``, with the node's ``processor_s`` since its first token."""
    data = json.dumps({**body, "stream": True, "temperature": 0}).encode()
    with urllib.request.urlopen(f"{node.url}/chain", data, READY_S) as response:
        before_s = _processor_s(node)  # the head comes with the first token
        events = [line.removeprefix(b"data: ") for line in response if line.startswith(b"data: {")]
    return {**json.loads(events[-1]), "processor_s": _processor_s(node) - before_s}


def _processor_s(node: LocalNode) -> float:
    daemon = psutil.Process(node.process.pid)
    return sum(sum(process.cpu_times()[:2]) for process in (daemon, *daemon.children(recursive=True)))


def _figures(answer: dict[str, Any], task: str) -> dict[str, Any]:
    """Return an answer's row. That of the file also tells whether the model did what it was asked."""
    drafts = answer["drafts"]
    figures = {
        "tokens": len(answer["tokens"]),
        "passes": len(answer["tokens"]) - drafts["accepted"],
        "wasted_rows": drafts["proposed"] - drafts["accepted"],
        "tokens_per_s": answer["timings"]["tokens_per_s"],
        "processor_s": answer["processor_s"],
    }
    if task == "file":
        wanted = _file().replace(OLD_NAME, NEW_NAME).splitlines()
        figures["right_lines"] = difflib.SequenceMatcher(None, wanted, answer["text"].splitlines()).ratio()
        figures["new_names"] = answer["text"].count(NEW_NAME)
    return figures
