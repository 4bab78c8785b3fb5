"""``meshd pull`` of a local GGUF, and a second start up to the first answer, as ratios against an earlier version.

``START_GGUF`` names the files, divided as in ``PATH``; the default is SmolLM2-360M in Q8_0. ``START_AGAINST`` is a
commit or a checkout's folder; the default is the last release. The versions take turns, each with a store of its own:
``START_PULLS`` (1) pulls, and ``START_ROUNDS`` (5) starts behind a first one. A row has the medians. Either may be 0.
The stores stay in the folder ``START_KEEP``, if it is named, so that a later run of the starts needs no pull.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

import httpx

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import FOLDER, quantised, smollm2
from meshd.cli.local_room import LocalRoom
from meshd.models.storage.store import ModelStore
from meshd.system.python import module_command
from tests.released.checkout import FOURTH_RELEASE, ROOT, code_from, export

AGAINST = os.environ.get("START_AGAINST", FOURTH_RELEASE)
PULLS = int(os.environ.get("START_PULLS", "1"))
ROUNDS = int(os.environ.get("START_ROUNDS", "5"))
KEEP = os.environ.get("START_KEEP")
PATIENCE_S = 300.0
QUESTION = {"messages": [{"role": "user", "content": "What is the capital of France?"}], "max_tokens": 1}
BUILD_KERNELS = """
import sys
from meshd.inference.llama_engine.kernels import build
build.build([target for target in build.TARGETS if target.system == sys.platform])
"""


class _Cost(NamedTuple):
    """Seconds on the clock, and those of the processor. A node's processor time includes its stop."""

    wall_s: float
    processor_s: float


def run() -> None:
    out = Recorder("start")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # an installation has its bytecode
    files = [Path(name).absolute() for name in os.environ.get("START_GGUF", "").split(os.pathsep) if name]
    with tempfile.TemporaryDirectory() as folder:
        versions = ROOT, _earlier(Path(folder))
        for file in files or [quantised(smollm2("360M"), FOLDER, "Q8_0")]:
            kept = Path(KEEP or folder).absolute() / file.stem
            states = dict(zip(versions, (kept / "ours", kept / "earlier"), strict=True))
            if PULLS:
                _row(out, "pull", file, [[_pull(code, states[code], file) for code in versions] for _ in range(PULLS)])
            if ROUNDS:
                _row(out, "second start", file, _second_starts(states, file))


def _second_starts(states: Mapping[Path, Path], file: Path) -> list[list[_Cost]]:
    """Return the costs of each round. ``states`` has the folder into which each version pulls."""
    with ExitStack() as stack:
        rooms = {}
        for code, state in states.items():
            if ModelStore(state / "models").find(file.stem) is None:
                _pull(code, state, file)
            rooms[code] = stack.enter_context(LocalRoom(file.stem, store=state / "models"))
        return [[_start(code, room) for code, room in rooms.items()] for _ in range(1 + ROUNDS)][1:]


def _earlier(folder: Path) -> Path:
    """Return the folder of the earlier version, which has its kernels and its bytecode."""
    code = Path(AGAINST).absolute() if Path(AGAINST).is_dir() else export(AGAINST, folder)
    with code_from(code):
        subprocess.run([sys.executable, "-c", BUILD_KERNELS], check=True)
        subprocess.run(module_command("compileall", "-q", "meshd"), check=True)
    return code


def _pull(code: Path, state: Path, file: Path) -> _Cost:
    shutil.rmtree(state, ignore_errors=True)
    used_s = _children_s()
    began = time.monotonic()
    with code_from(code):
        subprocess.run(module_command("meshd", "pull", file, "--state-dir", state), check=True, stdout=sys.stderr)
    return _Cost(time.monotonic() - began, _children_s() - used_s)


def _start(code: Path, room: LocalRoom) -> _Cost:
    used_s = _children_s()
    began = time.monotonic()
    with code_from(code):
        (room.start if room.nodes else room.add)("n1")
    _await_answer(room)
    wall_s = time.monotonic() - began
    room.stop("n1")
    room.nodes["n1"].process.wait(PATIENCE_S)
    return _Cost(wall_s, _children_s() - used_s)


def _await_answer(room: LocalRoom) -> None:
    node = room.nodes["n1"]
    deadline = time.monotonic() + PATIENCE_S
    with httpx.Client(timeout=PATIENCE_S, trust_env=False) as client:
        while node.alive and time.monotonic() < deadline:
            # The log is watched first, as refused requests would take the node's time.
            is_ready = sum(event["ev"] == "ready" for event in node.events()) >= node.starts
            if is_ready and client.post(f"{node.url}/v1/chat/completions", json=QUESTION).is_success:
                return
            time.sleep(0.02)
    raise RuntimeError(f"the node gave no answer:\n{node.log.read_text()}")


def _children_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _row(out: Recorder, what: str, file: Path, rounds: Sequence[Sequence[_Cost]]) -> None:
    ours, earlier = (_Cost(*map(median, zip(*costs, strict=True))) for costs in zip(*rounds, strict=True))
    out.row(
        what=what,
        model=file.stem,
        against=AGAINST,
        seconds=ours.wall_s,
        earlier_seconds=earlier.wall_s,
        ratio=ours.wall_s / earlier.wall_s,
        processor_s=ours.processor_s,
        processor_ratio=ours.processor_s / earlier.processor_s,
    )
