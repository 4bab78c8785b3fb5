"""Coding agents' later sessions: how much of the first prompt is reused, and how soon the first token comes.

It records two sessions of each real agent in one folder, as ``make test-agents`` runs them (root, npm). Their first
requests are replayed to a room with the default cache, in which each half of the model has a node of one thread.

    AGENTS_MODEL     a GGUF file whose context holds the prompts. Default: random weights with recurrent layers
    AGENTS_ONLY      claude,codex,opencode,aider
    AGENTS_CASES     second,death,restart. For a death, the second half has two nodes, and the one in use is killed
    AGENTS_LENGTHS   0. With 20, as many cuts of each agent's text stand in for its prompt
    AGENTS_SHORTEST  2000, the characters of the shortest cut. A trained model needs about 11,000 for as many tokens
    AGENTS_PAUSE_S   20, a user's pause before a fault
    AGENTS_RECORDED  a folder that keeps the recordings for the next run. The text is the makers', so do not publish it
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from pathlib import Path

import httpx

from benchmarks import Recorder
from benchmarks.failures.hybrid import write_hybrid
from benchmarks.rigs.gguf_file import FOLDER, pulled
from meshd.api.dialects import anthropic, responses
from meshd.api.dialects.recent_items import RecentItems
from meshd.api.dialects.reply import ReplyStamp
from meshd.api.fields import read_json
from meshd.cli.launch.agents import AGENTS
from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import status_of
from tests.devices.machines.workstation import workstation

ONLY = os.environ.get("AGENTS_ONLY", ",".join(AGENTS)).split(",")
CASES = os.environ.get("AGENTS_CASES", "second,death,restart").split(",")
LENGTHS = int(os.environ.get("AGENTS_LENGTHS", "0"))
SHORTEST = int(os.environ.get("AGENTS_SHORTEST", "2000"))
PAUSE_S = float(os.environ.get("AGENTS_PAUSE_S", "20"))
PATIENCE_S = 600
QUESTIONS = {
    "first": "What does this project do?",
    "second": "List the files that lack tests.",
    "death": "How is a release made?",
    "restart": "Explain the last commit.",
}
CHAT = "/v1/chat/completions"
TRANSLATORS = {
    "/v1/messages": anthropic.read_messages,
    "/v1/responses": lambda fields, stamp: responses.read_response(fields, stamp, RecentItems()),
}


def recorded(agent, folder):
    """Return the first request of each of an agent's two sessions."""
    file = folder / f"{agent}.json"
    if not file.exists():
        firsts = []
        with tempfile.TemporaryDirectory() as home, workstation(Path(home), lambda _: "I cannot tell.") as machine:
            for case in ("first", "second"):
                machine.requests.clear()
                machine.launch(agent, QUESTIONS[case])
                firsts.append(machine.requests[0])
        folder.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(firsts))
    return json.loads(file.read_text())


def sessions(first, second):
    """Return a request for each case. The later ones are the second session with other questions."""
    text = json.dumps(second)
    return {"first": first} | {case: json.loads(text.replace(QUESTIONS["second"], QUESTIONS[case])) for case in CASES}


def cut_sessions(request, number):
    """Return a request for each case, with instructions of a length and a beginning of their own."""
    text = f"{number}. {json.dumps(as_chat(request)['messages']) * 4}"[: SHORTEST + 229 * number]
    instructions = {"role": "system", "content": text}
    return {
        case: request | {"path": CHAT, "body": {"messages": [instructions, {"role": "user", "content": question}]}}
        for case, question in QUESTIONS.items()
    }


def as_chat(request):
    """Return a request's body as a chat completion's, which ``/tokenize`` takes."""
    if request["path"] == CHAT:
        return request["body"]
    return TRANSLATORS[request["path"]](read_json(json.dumps(request["body"]).encode()), ReplyStamp("", 0, "")).body


def replay(room, request):
    """Ask for one token. Returns the prompt's tokens, the seconds that it took, and the entry's report on it."""
    limit = "max_output_tokens" if request["path"] == "/v1/responses" else "max_tokens"
    body = request["body"] | {"model": room.model, "stream": True, limit: 1}
    headers = {"x-mesh-agent": request["headers"]["x-mesh-agent"]}
    with (
        room.client("front") as client,
        httpx.Client(base_url=room.nodes["front"].url, timeout=PATIENCE_S, trust_env=False) as http,
    ):
        before = status_of(client).last_read
        began = time.perf_counter()
        answer = http.post(request["path"], json=body, headers=headers)
        seconds = time.perf_counter() - began
        reports = [row for row in status_of(client).last_read if row not in before]
        assert reports, answer.text[-1000:]
        tokens = client.post("/tokenize", as_chat(request | {"body": body}))["tokens"]
    assert len(tokens) == reports[0].prompt_tokens
    return tokens, seconds, reports[0]


def kill_a_stage(room):
    time.sleep(PAUSE_S)
    answers = [event for event in room.nodes["front"].events() if event["ev"] == "answer"]
    room.kill("standby" if "standby" in str(answers[-1]["route"]) else "back")


def restart_all(room):
    time.sleep(PAUSE_S)
    running = [node for node in room.nodes.values() if node.alive]
    for node in running:
        room.stop(node.name)
    for node in running:
        node.process.wait(PATIENCE_S)
    for name in room.nodes:
        room.start(name)
    room.wait(timeout_s=PATIENCE_S)


FAULTS = {"second": lambda _: None, "death": kill_a_stage, "restart": restart_all}


def measure(model, agent, series):
    """Record a row for each case of each of the ``series``, which are results of `sessions`."""
    layers = model.spec.num_layers
    half = layers // 2 // model.stride * model.stride
    with LocalRoom(model.name, store=model.path.parent, common=["--threads", "1"]) as room:
        room.add("front", "--layers", f"0..{half}")
        for name in ("back", "standby") if "death" in CASES else ("back",):
            room.add(name, "--layers", f"{half}..{layers}")
        room.wait(timeout_s=PATIENCE_S)
        firsts = [replay(room, requests["first"]) for requests in series]
        for case in CASES:
            FAULTS[case](room)
            for requests, (first_tokens, first_s, _) in zip(series, firsts, strict=True):
                tokens, seconds, report = replay(room, requests[case])
                same = next(at for at, token in enumerate(tokens) if token != first_tokens[at])
                Recorder("agents").row(
                    model=model.name,
                    agent=agent,
                    case=case,
                    tokens=len(tokens),
                    same=same,
                    reused=report.cached_tokens,
                    reused_of_same=min(report.cached_tokens, same) / same,
                    first_session_s=first_s,
                    first_token_s=seconds,
                    of_first_session=seconds / first_s,
                )


def model_file():
    if "AGENTS_MODEL" in os.environ:
        return Path(os.environ["AGENTS_MODEL"])
    FOLDER.mkdir(exist_ok=True)
    file = FOLDER / "hybrid-long.gguf"
    return file if file.exists() else write_hybrid(file, layers=8, context=131_072)  # a token is a byte


def run() -> None:
    if os.geteuid() != 0:
        print("skipped: the agents run in a network namespace, which needs root")
        return
    model = pulled(model_file())
    with tempfile.TemporaryDirectory() as scratch:
        for agent in ONLY:
            first, second = recorded(agent, Path(os.environ.get("AGENTS_RECORDED", scratch)))
            cuts = [cut_sessions(first, number) for number in range(LENGTHS)]
            measure(model, agent, cuts or [sessions(first, second)])
