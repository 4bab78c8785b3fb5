"""GGUF models against the library that computes them, and `transformers`; two stages against one node.

The lanes take turns in every round, each time in another order. A ratio is the median of the rounds' ratios. ``library`` is a
bare loop over the whole file in llama.cpp with its defaults, ``transformers`` the checkpoint in bf16, ``one`` a daemon asked over
HTTP, ``two`` the same over two stages and TLS. Each process has one thread unless its name says otherwise. The files are made of
the checkpoint, which comes from the hub, and stay in the folder for temporary files.

``GGUF_SIZES`` (135M,360M), ``GGUF_KINDS`` (Q8_0,Q4_K_M), ``GGUF_PARTS`` (stream,prompts,long,stages,start,large,torch),
``GGUF_ROUNDS`` (5; thrice as many for one stream).
"""

import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

import trio
from huggingface_hub import snapshot_download

from benchmarks import Recorder, _clients, quantiles
from benchmarks._clients import Streamed, random_ids, rate
from benchmarks._gguf_file import pulled, quantised
from benchmarks._random_gguf import random_gguf
from benchmarks.hop_cost import new_mesh_key
from benchmarks.start import memory, ready
from meshd.cli.local_room import LocalRoom
from meshd.cli.pull import ensure
from meshd.models.store import ModelStore
from meshd.vocabulary import MB, LayerRange

SIZES = os.environ.get("GGUF_SIZES", "135M,360M").split(",")
KINDS = os.environ.get("GGUF_KINDS", "Q8_0,Q4_K_M").split(",")
PARTS = os.environ.get("GGUF_PARTS", "stream,prompts,long,stages,start,large,torch").split(",")
ROUNDS = int(os.environ.get("GGUF_ROUNDS", "5"))
CLIENTS = 8
FOLDER = Path(tempfile.gettempdir()) / "meshd-gguf"


def run():
    FOLDER.mkdir(exist_ok=True)
    parts = {
        "stream": _stream,
        "prompts": _prompts,
        "long": _long,
        "stages": _stages,
        "start": _start,
    }
    for size in SIZES if parts.keys() & PARTS else ():
        checkpoint = smollm2(size)
        for kind in KINDS:
            for part in filter(None, map(parts.get, PARTS)):
                with Bench(quantised(checkpoint, FOLDER, kind), checkpoint) as bench:
                    part(bench)
    if "large" in PARTS:
        with Bench(random_gguf(FOLDER, "8B")) as bench:
            _large(bench)
    if "torch" in PARTS:
        spec, store = ensure("smollm2-135m")
        model = ModelStore(store).get(spec.name)
        with Bench(model.path, model.path, model) as bench:
            _torch(bench)


def smollm2(size):
    """The checkpoint's folder."""
    name = f"HuggingFaceTB/SmolLM2-{size}-Instruct"
    return Path(snapshot_download(name, allow_patterns=["*.json", "*.safetensors"], local_dir=FOLDER / name))


class Bench(ExitStack):
    """One file, and the lanes that compute it: each an async function of a prompt's ids and a number of tokens."""

    def __init__(self, file, checkpoint=None, model=None):
        super().__init__()
        self.file, self.checkpoint, self.model = file, checkpoint, model or pulled(file)
        self.half = self.model.spec.num_layers // 2
        self.lanes = {}
        self.row = partial(Recorder("gguf").row, model=self.model.name)

    def room(self, name, *flags, cuts=(), threads=1):
        key = new_mesh_key(Path(self.enter_context(tempfile.TemporaryDirectory())))
        common = [*key, "--threads", str(threads), *flags]
        room = self.enter_context(LocalRoom(self.model.name, store=self.model.path.parent, common=common))
        edges = pairwise([0, *cuts, self.model.spec.num_layers])
        nodes = [room.add(f"n{start}", "--layers", f"{start}..{end}") for start, end in edges]
        room.wait(nodes=len(nodes), timeout_s=900)
        self.lanes[name] = lambda ids, tokens: _clients.ask(nodes[0], tokens=ids, max_tokens=tokens, drafts=False)
        return nodes

    def loop(self, name):
        self.lanes[name] = self.enter_context(_loop(name, self.file if name == "library" else self.checkpoint))

    def compare(self, rounds, *, prompt, tokens, clients=1, same=False):
        """Tokens a second of each lane: of the prompt if one token is asked for. ``same``: one prompt for all rounds."""
        found = {name: [] for name in self.lanes}
        for number in range(rounds):
            prompts = [_prompt((prompt, same or number, client), prompt) for client in range(clients)]
            for name in random.Random(number).sample(list(found), len(found)):
                answers = trio.run(_together, self.lanes[name], prompts, tokens)
                found[name].append(rate(answers) if tokens > 1 else 1e3 * prompt / answers[0].first_ms)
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


@contextmanager
def _loop(name, path):
    """A reference in a process of its own."""
    command = [sys.executable, "-m", f"benchmarks._{name}_loop", str(path)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=os.environ | {"OMP_NUM_THREADS": "1"}, **pipes) as process:

        async def ask(ids, tokens):
            print(json.dumps([ids, tokens]), file=process.stdin, flush=True)
            first_s, per_s = json.loads(await trio.to_thread.run_sync(process.stdout.readline))
            return Streamed(0.0, times=[first_s, *(first_s + n / per_s for n in range(1, tokens))])

        trio.run(ask, [1, 2], 1)  # it has loaded
        yield ask


# --- what is measured -------------------------------------------------------------------------------------------------


def _one_and_two(bench):
    bench.loop("library")
    bench.room("one")
    bench.room("two", cuts=[bench.half])


def _stream(bench):
    bench.loop("transformers")
    _one_and_two(bench)
    bench.compare(3 * ROUNDS, prompt=24, tokens=24, same=True)


def _prompts(bench):
    _one_and_two(bench)
    for prompt in (500, 1000):
        bench.compare(ROUNDS, prompt=prompt, tokens=1)


def _long(bench):
    """Every lane reads the prompt once, and keeps it."""
    _one_and_two(bench)
    bench.compare(1, prompt=4000, tokens=1, same=True)
    bench.lanes = {"transformers": None, **bench.lanes}
    bench.loop("transformers")
    bench.compare(ROUNDS, prompt=4000, tokens=12, same=True)


def _stages(bench):
    """Cut where both stages read equally many bytes for a token."""
    spec = bench.model.spec
    bench.room("one")
    bench.room("two", cuts=[bench.half + round(spec.head_bytes / statistics.mean(spec.layer_bytes) / 2)])
    bench.compare(ROUNDS, prompt=24, tokens=48, clients=CLIENTS)
    # The most that this machine gives: two bare loops that share nothing.
    loops = [bench.enter_context(_loop("library", bench.file)) for _ in range(2)]

    def took_ms(some):
        answers = trio.run(_together, lambda loop, tokens: loop(_prompt(random.random(), 32), tokens), some, 1)
        return max(answer.first_ms for answer in answers)

    bench.row(
        lane="two libraries", to_one=statistics.median(2 * took_ms(loops[:1]) / took_ms(loops) for _ in range(12))
    )


def _start(bench):
    model = bench.model
    for layers in (LayerRange(0, bench.half), LayerRange(bench.half, model.spec.num_layers)):
        starts = [ready(model.name, layers, model.path.parent) for _ in range(ROUNDS)]
        bench.row(lane=f"ready {layers}", unit="s", **quantiles([s for s, _ in starts]), **starts[-1][1])


def _large(bench):
    bench.loop("library")
    nodes = bench.room("two", cuts=[bench.half])
    bench.compare(ROUNDS, prompt=24, tokens=8, same=True)
    for node in nodes:
        bench.row(lane=node.name, file_mb=bench.file.stat().st_size // MB, **memory(node))


def _torch(bench):
    """The checkpoint itself, for comparison."""
    bench.loop("transformers")
    bench.room("torch")
    bench.compare(ROUNDS, prompt=24, tokens=24, same=True)
    bench.compare(1, prompt=4000, tokens=1)


if __name__ == "__main__":
    run()
