"""The first minutes of a room of two devices, of which one has a model and the other an empty disk. Linux only.

Neither can hold the model alone. Both start together under a mesh key, and the first is asked without a pause. Then the second
is killed in an answer, which must go on unchanged from the first one's spare.
"""

from __future__ import annotations

import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from benchmarks.rigs import askers
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalNode, LocalRoom
from meshd.cli.shared.reports import first_hive, peers_of
from meshd.links.identity import mesh_key
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB
from tests.released.checkout import ROOT, code_from

CAPACITY = 0.68  # of the model's size
PATIENCE_S = 900.0
PROMPT_TOKENS = 48
ANSWER_TOKENS = 32
STRUCK_AT = 12  # tokens
LATER_ANSWERS = 5
_NOISE = 3.0  # a temperature, so that no guess fits and a token is one pass
_LOOK_S = 0.25
_GB = 1000 * MB


@dataclass(frozen=True)
class TwoDevices:
    """The figures of one room. Processor seconds are all those of a daemon while the weights travel.

    ``spare_ready_s`` counts from the first answer, and is None if the kill came first. ``early_speed`` is the tokens a second
    of the answers before the kill, against those of the same room once it has both spares; None if that was not measured.
    ``first_speed`` is the same for the first of them. ``killed_s`` counts from the first token.
    """

    first_answer_s: float
    fetched_gb: float
    mb_per_s: float
    sender_s_per_gb: float
    receiver_s_per_gb: float
    spare_ready_s: float | None
    tokens_per_s: float
    early_speed: float | None
    first_speed: float | None
    killed_s: float
    stall_s: float
    same_text: bool


def measure(
    store: Path,
    model: str,
    code: Path = ROOT,
    *,
    questions_s: float = 120.0,
    later: bool = True,
    capacity: float = CAPACITY,
    flags: Sequence[str] = (),
) -> TwoDevices:
    """Measure the version in the folder ``code``, with a ``model`` that it has pulled into the ``models`` folder ``store``.

    The second device's disk lies beside that folder, and needs space for the model. ``later``: restart it after the kill, for
    `TwoDevices.early_speed`.
    """
    spec = ModelStore(store).get(model).spec
    capacity_mb = int(capacity * spec.stored_bytes(spec.whole) / MB)
    with _room(store, model, code, "--capacity-mb", str(capacity_mb), *flags) as room:
        return _play(room, questions_s, later=later)


def transfer(store: Path, model: str, size_bytes: int, code: Path = ROOT) -> dict[str, float]:
    """Measure how a device fetches and packs about so much of a model, from one that does nothing else."""
    spec = ModelStore(store).get(model).spec
    layers = min(spec.num_layers, round(size_bytes / spec.layer_bytes[0]))
    with _room(store, model, code) as room:
        sender = room.add("n1", "--capacity-mb", "0")
        room.store = None
        return _speeds(*_watch_transfer(sender, room.add("n2", "--layers", f"0..{layers}")))


@contextmanager
def _room(store: Path, model: str, code: Path, *more: str) -> Iterator[LocalRoom]:
    with tempfile.TemporaryDirectory(dir=store.parent) as folder, code_from(code):
        key = new_mesh_key(Path(folder))
        flags = [*key, "--offline", *more]
        api_key = mesh_key.load(Path(key[1])).api_keys()[0]
        with LocalRoom(model, store, common=flags, key=api_key, home=Path(folder) / "room") as room:
            yield room


def _play(room: LocalRoom, questions_s: float, *, later: bool) -> TwoDevices:
    began = time.monotonic()
    sender = room.add("n1")
    room.store = None
    before, after = _watch_transfer(sender, room.add("n2"))
    room.wait(timeout_s=PATIENCE_S, at=["n1"])
    _answer(room, 0, tokens=1)
    answered_at = time.monotonic()
    spared_at: list[float] = []
    threading.Thread(target=_note_spare, args=[room, spared_at, answered_at + questions_s], daemon=True).start()
    early = [_answer(room, 1)]
    # Stop one response early, so that the kill within the next one comes close to its time.
    while time.monotonic() + (early[-1].times[-1] - early[-1].began) < answered_at + questions_s:
        early.append(_answer(room, 1 + len(early)))
    struck = _answer(room, 1, on_token=lambda tokens: tokens == STRUCK_AT and room.kill("n2"))
    settled = _tokens_per_s(_later_answers(room)) if later else None
    return TwoDevices(
        first_answer_s=answered_at - began,
        **_speeds(before, after),
        spare_ready_s=spared_at[0] - answered_at if spared_at else None,
        tokens_per_s=_tokens_per_s(early),
        early_speed=settled and _tokens_per_s(early) / settled,
        first_speed=settled and _tokens_per_s(early[:1]) / settled,
        killed_s=struck.times[STRUCK_AT - 1] - answered_at,
        stall_s=max(struck.gaps_ms[STRUCK_AT - 1 :]) / 1000,
        same_text=struck.tokens == early[0].tokens,
    )


class _Moment(NamedTuple):
    """How far a transfer is: the time, the bytes on the receiver's disk, and each daemon's processor seconds."""

    at: float
    size_bytes: int
    sender_s: float
    receiver_s: float


def _speeds(before: _Moment, after: _Moment) -> dict[str, float]:
    gb = (after.size_bytes - before.size_bytes) / _GB
    return {
        "fetched_gb": after.size_bytes / _GB,
        "mb_per_s": gb * _GB / MB / (after.at - before.at),
        "sender_s_per_gb": (after.sender_s - before.sender_s) / gb,
        "receiver_s_per_gb": (after.receiver_s - before.receiver_s) / gb,
    }


def _watch_transfer(sender: LocalNode, receiver: LocalNode) -> tuple[_Moment, _Moment]:
    """Return the moments before the first weights have come, and when all are installed."""
    store = receiver.home / "models"
    deadline = time.monotonic() + PATIENCE_S
    before = None
    while sender.alive and receiver.alive and time.monotonic() < deadline:
        coming, installed = _layer_bytes(store, "partial/*/*"), _layer_bytes(store, "m-*/*")
        now = _Moment(time.monotonic(), coming + installed, _processor_s(sender), _processor_s(receiver))
        if not now.size_bytes or before is None:
            before = now
        elif installed and not any(store.glob("partial/*/*")):
            return before, now
        time.sleep(_LOOK_S)
    raise RuntimeError(f"the second device did not get its layers:\n{receiver.log.read_text()}")


def _layer_bytes(store: Path, pattern: str) -> int:
    """Return how much is written of the layers' files. Unfinished ones have holes."""
    try:
        return sum(512 * path.stat().st_blocks for path in store.glob(pattern) if LAYER_FILE.fullmatch(path.name))
    except FileNotFoundError:  # one was just installed
        return _layer_bytes(store, pattern)


def _processor_s(node: LocalNode) -> float:
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _note_spare(room: LocalRoom, spared_at: list[float], deadline: float) -> None:
    """Add the time at which the first device has a ready spare to ``spared_at``, if that is before the ``deadline``."""
    with room.client("n1") as client:
        while not spared_at and time.monotonic() < deadline:
            if peers_of(client).me.spare:
                spared_at.append(time.monotonic())
            time.sleep(1.0)


def _later_answers(room: LocalRoom) -> list[askers.Streamed]:
    """Restart the second device, wait until both have their spares, and ask again."""
    room.start("n2")
    deadline = time.monotonic() + PATIENCE_S
    with room.client("n1") as client:
        while not ((hive := first_hive(client)).is_whole and all(hive.slowdowns.values())):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the room did not get its spares: {hive.summary}")
            time.sleep(1.0)
    return [_answer(room, -number) for number in range(1, 2 + LATER_ANSWERS)][1:]


def _answer(
    room: LocalRoom, number: int, *, tokens: int = ANSWER_TOKENS, on_token: Callable[[int], object] = bool
) -> askers.Streamed:
    """Ask the first device the question of this number."""
    prompt = askers.random_ids(number, PROMPT_TOKENS, 40_000)
    got = askers.Streamed(time.monotonic())
    with room.client("n1", timeout_s=PATIENCE_S) as client:
        for piece in client.stream(patience_s=PATIENCE_S, tokens=prompt, max_tokens=tokens, temperature=_NOISE, seed=1):
            for token in piece.tokens:
                got.tokens.append(token)
                got.times.append(time.monotonic())
                on_token(len(got.tokens))
    return got


def _tokens_per_s(answers: list[askers.Streamed]) -> float:
    return 1000 / statistics.mean(gap_ms for answer in answers for gap_ms in answer.gaps_ms)
