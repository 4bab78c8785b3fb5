"""A real model in a real room: a stage dies in mid-answer, a worker dies under its daemon, and what each process takes."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from meshd.cli.local_room import LocalRoom
from tests.rooms import MB, children, mapped_bytes, noise, streamed, until

pytestmark = [pytest.mark.daemon, pytest.mark.model, pytest.mark.torch]
PROMPT = "Once upon a time, in a lighthouse by the sea, there lived"
TOKENS = 40


def recovery_from(room: LocalRoom, fault: Callable[[str], None], after: int, **body: Any) -> Any:
    """Return the recovery of a response whose second half fails after so many tokens, and check that no token changes."""
    with room.client("n1") as client:
        undisturbed = client.post("/chain", {**body, "route": ["n3"]})
        seen = streamed(client, strike=lambda _names: fault("n2"), hops=(1,), after=after, route=["n1", "n2"], **body)
    assert seen.tokens == undisturbed["tokens"]
    (lost,) = seen.final["recoveries"]
    assert (lost["from"], lost["to"], lost["exact"]) == ("n2", "n3", True)
    return lost


def test_a_stage_freezes_in_mid_answer(smollm2_room: LocalRoom) -> None:
    recovery_from(smollm2_room, smollm2_room.freeze, 10, prompt=PROMPT, max_tokens=TOKENS)


def test_a_schema_and_the_logprobs_of_a_prompt(smollm2_room: LocalRoom) -> None:
    city = {"prompt": "The city:", "guided_json": {"enum": ["Köln", "東京"]}, "top_p": 0.9}
    scored = {"prompt": [f"The capital of France is {end}" for end in ("Paris", "cheese")], "echo": True, "logprobs": 1}
    with smollm2_room.client("n1") as client:
        assert client.post("/v1/completions", city)["choices"][0]["text"] in ('"Köln"', '"東京"')
        right, wrong = client.post("/v1/completions", {**scored, "max_tokens": 0})["choices"]
    assert right["logprobs"]["token_logprobs"][-1] > wrong["logprobs"]["token_logprobs"][-1] + 3


def test_a_worker_dies_under_its_daemon(smollm2_room: LocalRoom) -> None:
    daemon = smollm2_room.nodes["n2"].process
    assert daemon is not None
    workers = engine_workers(daemon.pid)
    os.kill(workers[0], signal.SIGKILL)
    with smollm2_room.client("n1") as client:
        answer = client.post("/chain", {"prompt": PROMPT, "max_tokens": 4})
        assert [hop["name"] for hop in answer["route"]][-1] == "n3"
    until(lambda: engine_workers(daemon.pid) not in ([], workers), "another worker was started")
    smollm2_room.wait(replicas=2, timeout_s=120)
    assert daemon.poll() is None
    assert "Traceback" not in noise(smollm2_room, "n2")
    with smollm2_room.client("n1") as client:
        again = client.post("/chain", {"prompt": PROMPT, "max_tokens": 4, "route": ["n1", "n2"]})
    assert again["tokens"] == answer["tokens"]


def test_what_the_processes_take(smollm2_room: LocalRoom) -> None:
    with smollm2_room.client("n1") as client:
        client.post("/chain", {"prompt": PROMPT, "max_tokens": 4, "route": ["n1", "n2"]})
        model = client.get("/mesh/model")
    for name in ("n1", "n2", "n3"):
        process = smollm2_room.nodes[name].process
        assert process is not None
        mapped = Path(f"/proc/{process.pid}/maps").read_text()
        for library in ("torch", "numpy", "tokenizers", "safetensors"):
            assert f"/{library}/" not in mapped
        assert mapped_bytes(process.pid, "VmRSS") <= 96 * MB
    process = smollm2_room.nodes["n2"].process
    assert process is not None
    (worker,) = engine_workers(process.pid)
    # Weights are pages of the file. The worker's own are its runtime, its KV and, where memory allows, prepacked copies of
    # the linears of its half, head included: those count against the node's capacity and are no runtime.
    copies = sum(model["layer_bytes"][15:]) + model["head_bytes"]
    assert mapped_bytes(worker, "RssAnon") <= 400 * MB + copies


def test_a_lane_takes_over_a_killed_stage_from_the_replicated_cache(smollm2_room: LocalRoom) -> None:
    lost = recovery_from(smollm2_room, smollm2_room.kill, 36, prompt="Once upon a time", max_tokens=48, drafts=False)
    assert lost["copied_tokens"] > 0


def engine_workers(pid: int) -> list[int]:
    """The torch processes below a daemon."""
    found = []
    for child in children(pid):
        command = Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")
        if b"meshd.inference.torch_engine" in command:
            found.append(child)
    return found
