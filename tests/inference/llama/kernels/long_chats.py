"""Runs long conversations on a stage, and continues one on another CPU from its replicated KV cache.

``python -m tests.inference.llama.kernels.long_chats FOLDER CACHE`` prints `continuation` for a file from `export`.
"""

from __future__ import annotations

import hashlib
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
from msgspec import msgpack, structs

from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.copying_stage import StateRows
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import MB

# A response to this prompt crosses position 5,120, where every compressed cache completes a row.
LONG_PROMPT = 5110


def loaded(folder, kernels, threads=1):
    layers = read_manifest(folder).spec.whole
    return closing(LlamaStage(folder, layers, threads=threads, kv_bytes=512 * MB, kernels=kernels))


def token_ids(prompt, seed=0):
    """Return random ids for a prompt of this length and its response."""
    return np.random.default_rng(seed).integers(3, 100, prompt + 1024)


class Chat:
    """A session of random tokens on all layers of ``stage``."""

    def __init__(self, stage, prompt, seed=0):
        self.stage = stage
        self.prompt = prompt
        self.ids = token_ids(prompt, seed)
        self.state = stage.state(stage.layers)

    def item(self, n):
        start = self.state.have
        return Item(self.state, start, n, n, self.prompt, self.ids[start : start + n].copy())

    def step(self, n, *others):
        """Return the logits of the next ``n`` tokens, from a step in which each of the ``others`` computes a token."""
        items = [*(other.item(1) for other in others), self.item(n)]
        return self.stage.step(self.stage.layers, items, logits=True)[-1]

    def prefill(self, end):
        """Compute the tokens before ``end`` without logits, which allows the largest batches."""
        item = self.item(end - self.state.have)
        item.emit = 0
        self.stage.step(self.stage.layers, [item], logits=True)

    def verify(self, accepted):
        """Compute a token and three draft tokens, keep ``accepted`` of those, and return the logits that are kept."""
        item = self.item(4)
        item.final = item.start + 1
        item.rows[1 + accepted :] = 1
        (logits,) = self.stage.step(self.stage.layers, [item], logits=True)
        self.state.truncate(item.final + accepted)
        return logits[: 1 + accepted]


def export(chat):
    """Return a chat's serialised KV cache."""
    stage = chat.stage
    end = chat.state.have
    snapshots = stage.snapshots(chat.state, end) if stage.checkpoints else [b""] * len(stage.layers)
    pieces = []
    while (start := sum(piece.n for piece in pieces)) < end:
        pieces.append(structs.replace(stage.read_rows(chat.state, stage.layers, start, end), snapshots=snapshots))
    return msgpack.encode(pieces)


def restore(chat, cache):
    """Load the result of `export` into an empty chat."""
    pieces = msgpack.decode(cache, type=list[StateRows])
    chat.stage.write_rows(chat.state, pieces, sum(piece.n for piece in pieces))


def continuation(chat):
    """Finish the prompt and decode, and return the stage's ``arith`` and a hash of the logits."""
    logits = [chat.step(n) for n in (chat.prompt - chat.state.have, 1, 10)]
    return f"{chat.stage.arith} {hashlib.sha256(np.concatenate(logits)).hexdigest()}"


if __name__ == "__main__":
    choice = choose_kernels("auto", gpu="")
    with loaded(Path(sys.argv[1]), choice.kernels) as standby:
        resumed = Chat(standby, LONG_PROMPT)
        restore(resumed, Path(sys.argv[2]).read_bytes())
        print(choice.reason or choice.name, continuation(resumed))
