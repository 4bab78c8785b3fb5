"""Several growing chats take turns in a room with little memory: the tokens that are reused, and the gaps within answers.

Real daemons. A row compares the reused tokens with those that are the same as in the turn before (``reused``), and with the
most that any order of eviction could keep (``possible``). ``worst_gap`` is in an answer's usual gaps.

``CHATS_MODELS`` chooses among `MODELS`, and ``CHATS_CASES`` lists ``room:chats:share:turns`` with a room of `ROOMS`. The share
is of the room's memory, at each chat's last turn. A node holds about ``CHATS_CONTEXT`` (3000) tokens,
times `WIDER`.

``CHATS_APPS`` chooses among `APPS`, in which SmolLM2 serves a chat app: ``full_context`` has 20 turns after the context of
4,096 tokens has filled up, and ``side_requests`` asks for a title, tags and follow-up questions after every response.
There, ``reused`` is a share of all prompt tokens.

Then two replicas of Granite get a chat, and one is killed in its second response. ``CHATS_LONG`` (3000:0.9,30000:0.3) lists
each chat's tokens, and the share of a replica's context that they take.
"""

import os
import statistics
import time
from bisect import bisect
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random

from benchmarks import Recorder
from benchmarks.failures.second_turn import await_protection
from benchmarks.rigs.gguf_file import FOLDER, pulled, quantised, smollm2
from meshd.cli.local_room import LocalRoom
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.spec import with_session_memory
from meshd.models.sizes.kv_budget import kv_bytes_for, token_cost
from meshd.vocabulary import MB, LayerRange
from tests.devices.supplies.trained_models import granite
from tests.models.tiny_gguf import tiny_gguf
from tests.models.trained_gemma import gemma_file
from tests.rooms import until

CONTEXT = int(os.environ.get("CHATS_CONTEXT", "3000"))
CASES = ",".join(
    [
        *(f"one:{chats}:{share}:4" for share in (0.85, 1.5) for chats in (2, 3, 4)),
        "two:3:0.4:4,four:6:0.4:4,divided:3:0.4:4,two:3:0.4:17",
        "divided:6:0.7:3,divided:6:0.85:3,no_spares:6:0.7:3",
    ]
)
LONG = os.environ.get("CHATS_LONG", "3000:0.9,30000:0.3")
WORDS = ("river", "stone", "light", "night", "house", "water", "small", "green", "ship", "road")
WIDER = {"gemma": 3}  # its windows would outweigh shorter chats
KILLED_AT = 4
ANSWER_TOKENS = 16
QUESTION_TOKENS = 4
PATIENCE_S = 3600
# Each room has a number of replicas, the stages of each, and flags. Stages without a replica are each other's spares by default.
ROOMS = {
    "one": (1, 1),
    "two": (2, 1),
    "four": (4, 1),
    "divided": (1, 2),
    "no_spares": (1, 2, "--spare-disk-mb", "0"),
}
SIDE_TASKS = ("Suggest three follow-up questions for", "Write a short title for", "List a few tags for")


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
    resizes: list = field(default_factory=list)  # This is the total of all nodes after each round.


def spec_of(model):
    return with_session_memory(read_manifest(model.path).spec, read_facts(model.path))


@contextmanager
def a_room(model, replicas, stages, context, *flags):
    spec = spec_of(model)
    edges = [spec.num_layers * stage // stages for stage in range(stages + 1)]
    with LocalRoom(model.name, model.path.parent, common=["--threads", "1", "--kv-reserve", "0", *flags]) as room:
        for number, (start, end) in enumerate(list(pairwise(edges)) * replicas, 1):
            layers = LayerRange(start, end)
            size_mb = -(-(spec.weight_bytes(layers) + kv_bytes_for(spec, layers, context)) // MB)
            room.add(f"n{number}", "--layers", f"{start}..{end}", "--capacity-mb", str(size_mb))
        room.wait(nodes=replicas * stages, replicas=replicas, timeout_s=PATIENCE_S)
        yield room


class Chat:
    """A conversation of random words."""

    def __init__(self, seed):
        self._dice = Random(seed)
        self._history = []
        self.report = None  # of the latest answer
        self.tokens = 0  # of the latest prompt

    def take_turn(self, client, tokens, tally, on_token=lambda _count: None):
        """Add about ``tokens`` and an answer. Returns the seconds to its first token, and its longest gap."""
        word_tokens = len(client.post("/tokenize", {"content": " ".join(WORDS * 10)})["tokens"]) / (10 * len(WORDS))
        words = " ".join(self._dice.choices(WORDS, k=max(1, round(tokens / word_tokens))))
        self._history.append({"role": "user", "content": f"{words}. Write a story."})
        how = {"max_tokens": ANSWER_TOKENS, "temperature": 1.0, "seed": self.tokens}
        began = time.perf_counter()
        pieces = []
        times = []
        for piece in client.stream(None, patience_s=PATIENCE_S, drafts=False, messages=self._history, **how):
            pieces.append(piece)
            if piece.tokens:
                times.append(time.perf_counter())
                on_token(len(times))
        self._history.append({"role": "assistant", "content": "".join(piece.text for piece in pieces)})
        self.report = pieces[-1].final
        usage = self.report["usage"]
        tally.same += self.tokens
        tally.reused += min(self.tokens, usage["prompt_tokens_details"]["cached_tokens"])
        self.tokens = usage["prompt_tokens"]
        gaps = [later - earlier for earlier, later in pairwise(times)] or [times[0] - began]
        tally.gaps.append(max(gaps) / statistics.median(gaps))
        return times[0] - began, max(gaps)


def replay(room, client, chats, last_tokens, turns):
    """A short chat first shows how much a turn adds with this model's template."""
    probe = Chat("probe")
    probe.take_turn(client, 1, Tally())
    opening_tokens = probe.tokens
    probe.take_turn(client, QUESTION_TOKENS, Tally())
    first_tokens = last_tokens - opening_tokens - (turns - 1) * (probe.tokens - opening_tokens) - ANSWER_TOKENS
    tally = Tally()
    for tokens in (first_tokens, *[QUESTION_TOKENS] * (turns - 1)):
        for chat in chats:
            chat.take_turn(client, tokens, tally)
        tally.resizes.append(resizes(room))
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


def in_turns(recorder, name, case):
    kind, count, share, turns = case.split(":")
    replicas, stages, *flags = ROOMS[kind]
    chats = [Chat(seed) for seed in range(int(count))]
    model = pulled(MODELS[name]())
    spec = spec_of(model)
    size = token_cost(spec, spec.whole).of
    wanted = CONTEXT * WIDER.get(name, 1)
    with a_room(model, replicas, stages, wanted, *flags) as room, room.client("n1", timeout_s=PATIENCE_S) as client:
        if kind == "divided":
            await_protection(room, drafts=False)
        context = client.get("/status")["models"][0]["context_length"]
        room_bytes = replicas * size(context)
        last_tokens = bisect(range(context), float(share) * room_bytes / len(chats), key=size)
        tally = replay(room, client, chats, last_tokens, int(turns))
        filled = sum(size(chat.tokens + ANSWER_TOKENS) for chat in chats) / room_bytes
        recorder.row(
            model=name,
            case=case,
            context=context,
            filled=filled,
            reused=tally.reused / tally.same,
            possible=possible(len(chats), filled, replicas),
            worst_gap=max(tally.gaps),
            answers_with_gap=sum(gap > 3 for gap in tally.gaps),
            resizes=resizes(room),
            resizes_in_first_turns=tally.resizes[0],
        )


def app_turn(client, model, history, question):
    """Add a question and its response to ``history``. Return the number of prompt tokens, and of those from the cache."""
    history.append({"role": "user", "content": question})
    body = {"model": model.name, "messages": history, "max_tokens": ANSWER_TOKENS, "temperature": 0, "truncate": True}
    reply = client.post("/v1/chat/completions", body)
    history.append({"role": "assistant", "content": reply["choices"][0]["message"]["content"]})
    return reply["usage"]["prompt_tokens"], reply["usage"]["prompt_tokens_details"]["cached_tokens"]


def full_context(ask):
    """Return the prompt tokens and the reused ones of 20 turns of 270 words, after 16 such turns."""
    dice = Random(0)

    def question():
        return ". ".join(" ".join(dice.choices(WORDS, k=5)) for _ in range(54))

    history = []
    for _ in range(15):
        history += [{"role": "user", "content": question()}, {"role": "assistant", "content": "Go on."}]
    ask(history, question())
    return [ask(history, question()) for _ in range(20)]


def side_requests(ask):
    """Return the prompt tokens and the reused ones of a chat's later turns. The side requests are shaped like Open WebUI's."""
    history = []
    ask(history, " ".join(Random(0).choices(WORDS, k=900)) + ". Write a story.")
    turns = []
    for _ in range(2):
        quote = "\n".join(f"{message['role'].upper()}: {message['content']}" for message in history[-6:])
        for task in SIDE_TASKS:
            rules = "- Keep it brief, and reply in JSON.\n" * 15
            ask([], f"### Task:\n{task} this chat.\n{rules}<chat_history>\n{quote}\n</chat_history>")
        turns.append(ask(history, "Go on."))
    return turns


APPS = {"full_context": (full_context, 4096), "side_requests": (side_requests, 3000)}


def as_an_app(recorder, name, case):
    converse, context = APPS[case]
    model = pulled(MODELS[name]())
    with (
        a_room(model, 1, 1, context, "--context", str(context)) as room,
        room.client("n1", timeout_s=PATIENCE_S) as client,
    ):
        prompts, reused = zip(*converse(partial(app_turn, client, model)), strict=True)
        recorder.row(
            model=name, case=case, longest_prompt=max(prompts), reused=sum(reused) / sum(prompts), resizes=resizes(room)
        )


def peak_mb(pid):
    """The sum of the peaks of a process and its children."""
    children = (
        int(child) for task in Path(f"/proc/{pid}/task").iterdir() for child in (task / "children").read_text().split()
    )
    own_kb = int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    return own_kb / 1024 + sum(map(peak_mb, children))


def long_chat(recorder, tokens, share):
    """The first turn is not pinned, so both replicas may prefill it."""
    chat = Chat(tokens)
    tally = Tally()
    file = FOLDER / "granite.gguf"
    if not file.exists():
        file.symlink_to(granite())
    with a_room(pulled(file), 2, 1, round(tokens / share)) as room:
        with room.client("n1", timeout_s=PATIENCE_S) as client:
            context = client.get("/status")["models"][0]["context_length"]
            read_s, _ = chat.take_turn(client, tokens, tally)
            until(lambda: is_quiet(client), "the copies are whole", PATIENCE_S)
        victim = chat.report["route"][-1]["name"]
        (survivor,) = room.nodes.keys() - {victim}
        with room.client(survivor, timeout_s=PATIENCE_S) as client:
            second_s, stall_s = chat.take_turn(
                client, QUESTION_TOKENS, tally, lambda count: count == KILLED_AT and room.kill(victim)
            )
            stages = [hop["layers"] for hop in chat.report["route"]]
            replayed = [each["replayed_tokens"] for each in chat.report["recoveries"]]
            next_s, _ = chat.take_turn(client, QUESTION_TOKENS, tally)
        recorder.row(
            model="granite",
            tokens=chat.tokens,
            context=context,
            read_s=read_s,
            second_turn_s=second_s,
            stall_s=stall_s,
            replayed=replayed,
            stages=stages,
            next_turn_s=next_s,
            reused=tally.reused / tally.same,
            peak_mb=peak_mb(room.nodes[survivor].process.pid),
        )


def is_quiet(client):
    """Whether a node has sent and received no piece of a copy for two seconds."""
    before = client.get("/status")["counters"]
    time.sleep(2)
    after = client.get("/status")["counters"]
    return all(before[name] == after[name] for name in ("copy_sent_bytes", "copy_received_bytes"))


def run() -> None:
    recorder = Recorder("chats")
    for name in filter(None, os.environ.get("CHATS_MODELS", "smollm2,gemma,recurrent").split(",")):
        for case in filter(None, os.environ.get("CHATS_CASES", CASES).split(",")):
            in_turns(recorder, name, case)
    for case in filter(None, os.environ.get("CHATS_APPS", ",".join(APPS)).split(",")):
        as_an_app(recorder, "smollm2", case)
    for case in filter(None, LONG.split(",")):
        tokens, share = case.split(":")
        long_chat(recorder, int(tokens), float(share))


if __name__ == "__main__":
    run()
