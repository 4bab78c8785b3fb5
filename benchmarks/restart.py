"""A long prompt after every node was restarted, with ``--cache-disk-mb``, against reading it.

Two stages of one thread serve ``RESTART_MODEL`` (1.7B-Q4_K_M), a size of SmolLM2 or a GGUF file. The nodes are killed and started
again. They keep their files out of the system's cache, so the disk is really read.
``RESTART_TOKENS`` (4000) is the length of the prompt.
"""

import os
import time
from pathlib import Path

from benchmarks import Recorder
from benchmarks._clients import random_ids
from benchmarks._gguf_file import pulled, quantised
from benchmarks.gguf import FOLDER, smollm2
from meshd.chain.copies import disk
from meshd.cli.local_room import LocalRoom
from meshd.vocabulary import MB
from tests.rooms import until

MODEL = os.environ.get("RESTART_MODEL", "1.7B-Q4_K_M")
TOKENS = int(os.environ.get("RESTART_TOKENS", "4000"))


def answer(room, ids):
    """The seconds to the first token, and all pieces."""
    room.wait(timeout_s=600)
    with room.client("n1", timeout_s=600) as client:
        began = time.perf_counter()
        pieces = [(piece, time.perf_counter()) for piece in client.stream(tokens=ids, max_tokens=16, patience_s=600)]
    return next(at for piece, at in pieces if piece.tokens) - began, [piece for piece, _ in pieces]


def spans(node):
    return sorted((node.home / disk.FOLDER).glob("*.span"))


def saved_tokens(node):
    return max((disk.open_untrusted(path).span.end for path in spans(node)), default=0)


def run() -> None:
    size, _, kind = MODEL.partition("-")
    FOLDER.mkdir(exist_ok=True)
    model = pulled(Path(MODEL) if MODEL.endswith(".gguf") else quantised(smollm2(size), FOLDER, kind))
    ids, layers = random_ids(1, TOKENS, model.spec.vocab_size), model.spec.num_layers
    with LocalRoom(model.name, store=model.path.parent, common=["--threads", "1", "--cache-disk-mb", "4000"]) as room:
        nodes = room.add("n1", "--layers", f"0..{layers // 2}"), room.add("n2", "--layers", f"{layers // 2}..{layers}")
        reading_s, first = answer(room, ids)
        until(lambda: min(map(saved_tokens, nodes)) >= TOKENS - 64, "the prompt is on the disks", 120)
        for node in nodes:
            room.kill(node.name)
        for node in nodes:
            room.start(node.name)
        loading_s, second = answer(room, ids)
        tokens = [[token for piece in pieces for token in piece.tokens] for pieces in (first, second)]
        assert tokens[0] == tokens[1], "the disk changed the answer"
        Recorder("restart").row(
            model=model.name,
            tokens=TOKENS,
            cached=second[-1].final["usage"]["prompt_tokens_details"]["cached_tokens"],
            disk_mb=sum(path.stat().st_size for node in nodes for path in spans(node)) // MB,
            reading_s=reading_s,
            loading_s=loading_s,
            of_reading=loading_s / reading_s,
        )


if __name__ == "__main__":
    run()
