"""Several growing chats take turns in a room with little memory: the tokens that are reused, and the gaps within answers.

Real daemons. A row compares the reused tokens with those that are the same as in the turn before (``reused``), and with the
most that any order of eviction could keep (``possible``). ``worst_gap`` is in an answer's usual gaps.

``CHATS_MODELS`` chooses among `MODELS`, and ``CHATS_CASES`` lists ``room:chats:share`` with a room of `ROOMS`. The share is of
the room's memory, at the last of ``CHATS_TURNS`` (4) turns. A node holds about ``CHATS_CONTEXT`` (3000) tokens.
"""

import os
import statistics
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import FOLDER, pulled, quantised, smollm2
from meshd.cli.local_room import LocalRoom
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import MB, LayerRange
from tests.models.tiny_gguf import tiny_gguf
from tests.models.trained_gemma import gemma_file

TURNS = int(os.environ.get("CHATS_TURNS", "4"))
CONTEXT = int(os.environ.get("CHATS_CONTEXT", "3000"))
CASES = "one:2:0.85,one:3:0.85,one:4:0.85,one:2:1.5,one:3:1.5,one:4:1.5,two:3:0.4,four:6:0.4,divided:3:0.4"
ANSWER_TOKENS = 16
QUESTION_TOKENS = 16
PATIENCE_S = 600
ROOMS = {"one": (1, 1), "two": (2, 1), "four": (4, 1), "divided": (1, 2)}  # replicas, and the stages of each


def random_model(architecture):
    FOLDER.mkdir(parents=True, exist_ok=True)
    path = FOLDER / f"chats-{architecture}.gguf"
    return path if path.exists() else tiny_gguf(path, architecture, layers=8, endless=True)


MODELS = {
    "smollm2": lambda: quantised(smollm2("135M"), FOLDER, "Q8_0"),
    "gemma": gemma_file,
    "recurrent": lambda: random_model("qwen35"),
    "random": lambda: random_model("llama"),
    "windows": lambda: random_model("gemma3"),
}


@dataclass
class Tally:
    same: int = 0
    reused: int = 0
    gaps: list = field(default_factory=list)  # the longest of each answer, in its usual ones


@contextmanager
def a_room(model, replicas, stages):
    spec = read_manifest(model.path).spec
    edges = [spec.num_layers * stage // stages for stage in range(stages + 1)]
    with LocalRoom(model.name, model.path.parent, common=["--threads", "1"]) as room:
        for number, (start, end) in enumerate(list(pairwise(edges)) * replicas, 1):
            layers = LayerRange(start, end)
            size_mb = -(-(spec.weight_bytes(layers) + kv_bytes_for(spec, layers, CONTEXT)) // MB)
            room.add(f"n{number}", "--layers", f"{start}..{end}", "--capacity-mb", str(size_mb))
        room.wait(nodes=replicas * stages, replicas=replicas, timeout_s=PATIENCE_S)
        yield room


def take_turn(client, history, same, tally):
    """Add an answer to ``history``, whose first ``same`` tokens the room has computed before."""
    times = []
    for piece in client.stream(None, tokens=list(history), max_tokens=ANSWER_TOKENS, patience_s=PATIENCE_S):
        history += piece.tokens
        times += [time.perf_counter()] * bool(piece.tokens)
    tally.same += same
    tally.reused += min(same, piece.final["usage"]["prompt_tokens_details"]["cached_tokens"])
    if gaps := [later - earlier for earlier, later in pairwise(times)]:
        tally.gaps.append(max(gaps) / statistics.median(gaps))


def replay(client, chats, last_tokens):
    dice = Random(chats)
    first_tokens = last_tokens - TURNS * (ANSWER_TOKENS + QUESTION_TOKENS)
    histories = [dice.choices(range(3, 90), k=first_tokens) for _ in range(chats)]
    asked = [0] * chats
    tally = Tally()
    for _ in range(TURNS):
        for chat, history in enumerate(histories):
            history.extend(dice.choices(range(3, 90), k=QUESTION_TOKENS))
            same = asked[chat]
            asked[chat] = len(history)
            take_turn(client, history, same, tally)
    return tally


def possible(chats, share, replicas):
    """The most that is reused in the long run. Beside the running chat, each node keeps what it can of the others."""
    chat = share * replicas / chats
    return min(1.0, (replicas - chat) / (chat * (chats - 1)))


def resizes(room):
    total = 0
    for name in room.nodes:
        with room.client(name) as client:
            total += client.get("/status")["counters"].get("kv_resizes", 0)
    return total


def run() -> None:
    recorder = Recorder("chats")
    for name in os.environ.get("CHATS_MODELS", "smollm2,gemma,recurrent").split(","):
        model = pulled(MODELS[name]())
        for case in os.environ.get("CHATS_CASES", CASES).split(","):
            kind, chats, share = case.split(":")
            replicas, stages = ROOMS[kind]
            with a_room(model, replicas, stages) as room, room.client("n1", timeout_s=PATIENCE_S) as client:
                context = client.get("/status")["models"][0]["context_length"]
                tally = replay(client, int(chats), int(float(share) * replicas * context) // int(chats))
                recorder.row(
                    model=name,
                    case=case,
                    context=context,
                    reused=tally.reused / tally.same,
                    possible=possible(int(chats), float(share), replicas),
                    worst_gap=max(tally.gaps),
                    answers_with_gap=sum(gap > 3 for gap in tally.gaps),
                    resizes=resizes(room),
                )


if __name__ == "__main__":
    run()
