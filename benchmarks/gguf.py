"""A GGUF model in two stages over TLS against one node, for one stream and for eight clients. Each process has one thread.

The rooms take turns in every round, each time in another order. A ratio is the median of the rounds' ratios. The files are
made of the checkpoint, which comes from the hub, and stay in the folder for temporary files.

``GGUF_SIZES`` (360M), ``GGUF_KINDS`` (Q8_0), ``GGUF_ROUNDS`` (5; thrice as many for one stream).
"""

import os
import random
import statistics
import tempfile
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path

import trio
from huggingface_hub import snapshot_download

from benchmarks import Recorder, _clients
from benchmarks._clients import random_ids, rate
from benchmarks._gguf_file import pulled, quantised
from benchmarks.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom

SIZES = os.environ.get("GGUF_SIZES", "360M").split(",")
KINDS = os.environ.get("GGUF_KINDS", "Q8_0").split(",")
ROUNDS = int(os.environ.get("GGUF_ROUNDS", "5"))
CLIENTS = 8
FOLDER = Path(tempfile.gettempdir()) / "meshd-gguf"


def run():
    FOLDER.mkdir(exist_ok=True)
    for size in SIZES:
        for kind in KINDS:
            file = quantised(smollm2(size), FOLDER, kind)
            for part in (_stream, _clients_at_once):
                with Bench(file) as bench:
                    part(bench)


def smollm2(size):
    """The checkpoint's folder."""
    name = f"HuggingFaceTB/SmolLM2-{size}-Instruct"
    return Path(snapshot_download(name, allow_patterns=["*.json", "*.safetensors"], local_dir=FOLDER / name))


class Bench(ExitStack):
    """One file, and the lanes that compute it: each an async function of a prompt's ids and a number of tokens."""

    def __init__(self, file):
        super().__init__()
        self.model = pulled(file)
        self.half = self.model.spec.num_layers // 2
        self.lanes = {}
        self.row = partial(Recorder("gguf").row, model=self.model.name)

    def room(self, name, *, cuts=()):
        key = new_mesh_key(Path(self.enter_context(tempfile.TemporaryDirectory())))
        common = [*key, "--threads", "1"]
        room = self.enter_context(LocalRoom(self.model.name, store=self.model.path.parent, common=common))
        edges = pairwise([0, *cuts, self.model.spec.num_layers])
        nodes = [room.add(f"n{start}", "--layers", f"{start}..{end}") for start, end in edges]
        room.wait(nodes=len(nodes), timeout_s=900)
        self.lanes[name] = lambda ids, tokens: _clients.ask(nodes[0], tokens=ids, max_tokens=tokens, drafts=False)

    def compare(self, rounds, *, prompt, tokens, clients=1, same=False):
        """Tokens a second of each lane. ``same``: one prompt for all rounds."""
        found = {name: [] for name in self.lanes}
        for number in range(rounds):
            prompts = [_prompt((prompt, same or number, client), prompt) for client in range(clients)]
            for name in random.Random(number).sample(list(found), len(found)):
                answers = trio.run(_together, self.lanes[name], prompts, tokens)
                found[name].append(rate(answers))
        for name, mine in found.items():
            earlier = list(found)[: list(found).index(name)]
            ratios = {
                f"to_{other}": statistics.median(a / b for a, b in zip(mine, found[other], strict=True) if b)
                for other in earlier
            }
            self.row(prompt=prompt, tokens=tokens, clients=clients, lane=name, per_s=statistics.median(mine), **ratios)


def _prompt(seed, length):
    """Random ids whose end repeats itself: a model goes on repeating it, and no answer ends early."""
    ids = random_ids(seed, length - 16, 40000)
    return ids + ids[-4:] * 4


async def _together(lane, prompts, tokens):
    answers = []

    async def ask(ids):
        answers.append(await lane(ids, tokens))

    async with trio.open_nursery() as nursery:
        for ids in prompts:
            nursery.start_soon(ask, ids)
    return answers


def _stream(bench):
    bench.room("one")
    bench.room("two", cuts=[bench.half])
    bench.compare(3 * ROUNDS, prompt=24, tokens=24, same=True)


def _clients_at_once(bench):
    """Cut where both stages read equally many bytes for a token."""
    spec = bench.model.spec
    bench.room("one")
    bench.room("two", cuts=[bench.half + round(spec.head_bytes / statistics.mean(spec.layer_bytes) / 2)])
    bench.compare(ROUNDS, prompt=24, tokens=48, clients=CLIENTS)


if __name__ == "__main__":
    run()
