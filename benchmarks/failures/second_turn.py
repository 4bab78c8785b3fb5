"""The tokens that are computed again after a kill at the fourth token of a chat's second turn, on real daemons.

SmolLM2-135M Q8_0 on two nodes, which were idle for 10 s. The survivor is a replica, or has a spare, or has a spare and a draft
model (itself) in memory that is too short for both. The answer must equal that of an undisturbed room.

``SECOND_TURN_ROOMS`` chooses among `ROOMS`, and ``SECOND_TURN_TOKENS`` (2000) is about the length of the first turn.
"""

import os
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import FOLDER, pulled, quantised, smollm2
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import first_hive
from meshd.links.identity import mesh_key
from tests.rooms import until

TOKENS = int(os.environ.get("SECOND_TURN_TOKENS", "2000"))
IDLE_S = 10
KILLED_AT = 4
PATIENCE_S = 600
SENTENCE = "The keeper of the lighthouse counted the ships at night. "  # 11 tokens
MODEL = "SmolLM2-135M-Instruct-Q8_0"
HALVES = [("--layers", "0..15"), ("--layers", "15..30")]
ROOMS = {
    "replica": [(), ()],
    "spare": HALVES,
    "draft": [(*half, "--capacity-mb", "480", "--draft", MODEL) for half in HALVES],
}


@contextmanager
def a_room(model, nodes):
    with tempfile.TemporaryDirectory() as folder:
        key = new_mesh_key(Path(folder))
        api_key = mesh_key.load(Path(key[1])).api_keys()[0]
        with LocalRoom(model.name, model.path.parent, common=key, key=api_key) as room:
            for number, flags in enumerate(nodes, 1):
                room.add(f"n{number}", *flags)
            room.wait(timeout_s=PATIENCE_S)
            yield room


def await_protection(room, *, drafts):
    for name, node in room.nodes.items():
        with room.client(name) as client:
            until(lambda: all(first_hive(client).slowdowns.values()), "a replica or spares", PATIENCE_S)
        if drafts:
            until(lambda log=node.log: f"draft model {MODEL}: loaded" in log.read_text(), "the draft model", PATIENCE_S)


def answer(room, entry, messages, victim=None):
    """The text, the tokens and the final report."""
    text = ""
    tokens = []
    with room.client(entry, timeout_s=PATIENCE_S) as client:
        for piece in client.stream(None, messages=messages, max_tokens=24, patience_s=PATIENCE_S):
            if victim and len(tokens) < KILLED_AT <= len(tokens) + len(piece.tokens):
                room.kill(victim)
            text += piece.text
            tokens += piece.tokens
    return text, tokens, piece.final


def second_turn(room, *, kills):
    messages = [{"role": "user", "content": SENTENCE * (TOKENS // 11) + "Who counted?"}]
    text, _, first = answer(room, "n1", messages)
    messages += [{"role": "assistant", "content": text}, {"role": "user", "content": "Write a long story about him."}]
    if not kills:
        return answer(room, "n1", messages)
    time.sleep(IDLE_S)
    victim = first["route"][-1]["name"]
    (entry,) = room.nodes.keys() - {victim}
    return answer(room, entry, messages, victim)


def run() -> None:
    recorder = Recorder("second_turn")
    model = pulled(quantised(smollm2("135M"), FOLDER, "Q8_0"))
    with a_room(model, [()]) as room:
        _, right, _ = second_turn(room, kills=False)
    for name in os.environ.get("SECOND_TURN_ROOMS", ",".join(ROOMS)).split(","):
        with a_room(model, ROOMS[name]) as room:
            await_protection(room, drafts=name == "draft")
            _, tokens, final = second_turn(room, kills=True)
        assert tokens == right, "the kill changed the answer"
        assert final["recoveries"], "the kill missed the route"
        recorder.row(
            room=name,
            cached=final["usage"]["prompt_tokens_details"]["cached_tokens"],
            replayed=sum(each["replayed_tokens"] for each in final["recoveries"]),
            from_disk=final["recoveries"][0]["from_disk"],
        )


if __name__ == "__main__":
    run()
