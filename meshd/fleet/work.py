"""Shared by all fleet commands: parallel per-device workers with isolated failures, and polling helpers."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

from meshd.errors import LocalError
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger
from meshd.fleet.outcome import Outcome, ProgressTable
from meshd.fleet.ssh import Asker, DeviceFailed

LOOK_EVERY_S: Final = 0.5
UNDECIDED: Final = "yet"  # suffix of an observer's reason while it waits for its election or for a model


@dataclass(slots=True)
class Worker:
    """One device with its transport, outcome and progress display."""

    device: Device
    asker: Asker
    outcome: Outcome
    progress: ProgressTable

    def ask(self, do: str, **request: Any) -> dict[str, Any]:
        return self.asker.ask(do, **request)

    def doing(self, text: str) -> None:
        self.progress.doing(self.outcome, text)

    def did(self, text: str) -> None:
        self.progress.did(self.outcome, text)


class Fleet:
    """The devices of this command. ``wait_s``: how long a device may take until it serves."""

    def __init__(
        self,
        devices: Iterable[Device],
        ask: Callable[[Device], Asker],
        ledger: Ledger,
        *,
        parallel: int = 8,
        wait_s: float = 600.0,
    ) -> None:
        self.outcomes = [Outcome(device) for device in devices]
        progress = ProgressTable(self.outcomes)
        self.workers = [Worker(outcome.device, ask(outcome.device), outcome, progress) for outcome in self.outcomes]
        self.ledger, self.parallel, self.wait_s = ledger, parallel, wait_s

    @property
    def well(self) -> list[Worker]:
        """The workers that have not failed."""
        return [worker for worker in self.workers if not worker.outcome.error]

    def each(self, work: Callable[[Worker], None], workers: Iterable[Worker] | None = None) -> None:
        """Run ``work`` on the healthy workers, `parallel` at a time. A failed worker is marked and skipped afterwards."""
        with ThreadPoolExecutor(self.parallel) as pool:
            list(pool.map(lambda worker: attempt(work, worker), self.well if workers is None else list(workers)))


def attempt(work: Callable[[Worker], None], worker: Worker) -> None:
    """Run ``work`` and record any failure in the device's outcome."""
    try:
        work(worker)
    except DeviceFailed as failed:
        worker.progress.failed(worker.outcome, str(failed))
    except (
        KeyError,
        TypeError,
        ValueError,
        OSError,
    ) as error:  # an answer of another version, or a file that is in the way
        worker.progress.failed(worker.outcome, f"unexpected: {type(error).__name__}: {error}")


def until(condition: Callable[[], Any], wait_s: float, lacking: Callable[[], str]) -> Any:
    """Poll until ``condition`` is truthy and return its value. Raises DeviceFailed with ``lacking()`` on timeout."""
    give_up = time.monotonic() + wait_s
    while not (value := condition()):
        if time.monotonic() >= give_up:
            raise DeviceFailed(f"not within {wait_s:g} s: {lacking()}")
        time.sleep(LOOK_EVERY_S)
    return value


def came_up(worker: Worker, *, version: str, before: int | None, wait_s: float) -> dict[str, Any]:
    """Wait until a new daemon process of this version serves, and return its ``look`` response."""
    seen: dict[str, Any] = {}

    def up() -> dict[str, Any] | None:
        seen.clear()
        seen.update(worker.ask("look"))
        fresh = "status" in seen and seen["pid"] != before and seen["status"]["version"] == version
        return seen if fresh and has_place(seen["status"]) else None

    def lacking() -> str:
        if "status" not in seen:
            words = str(seen.get("last_words", "")).strip()
            return f"{seen.get('silent')}; its log ends: {words}" if words else str(seen.get("silent"))
        status = seen["status"]
        if status["version"] != version:
            return f"meshd {status['version']} runs instead of {version}"
        return f"the node is {status['state']}: {status['reason'] or 'no reason given'}"

    return dict(until(up, wait_s, lacking))


def refuse_a_broken_room(fleet: Fleet, *, patience_s: float) -> None:
    """Wait until the room holds every layer, for as long as nodes load and ``patience_s`` after that. Raises LocalError with what
    is missing."""
    seen: dict[str, Any] = {}
    quiet_since = time.monotonic()
    while worker := next(iter(fleet.well), None):
        with contextlib.suppress(DeviceFailed):
            seen = worker.ask("look").get("hive") or seen
        if not seen or seen["status"].startswith("healthy"):
            return
        if seen["loading"]:
            quiet_since = time.monotonic()
        if time.monotonic() >= quiet_since + patience_s:
            cure = "add a device or memory; `meshd doctor` on a device names the causes"
            raise LocalError(f"the room cannot answer ({seen['status']}): {cure}")
        time.sleep(LOOK_EVERY_S)


def has_place(status: dict[str, Any]) -> bool:
    """Return whether the node serves layers or has settled as an entry without any."""
    state, reason = status["state"], status["reason"] or ""
    return state == "ready" or (state == "observer" and not reason.endswith(UNDECIDED))


def tell(worker: Worker, seen: dict[str, Any], facts: dict[str, Any]) -> None:
    """Copy a responding device's status into its outcome."""
    status = seen["status"]
    worker.outcome.facts |= {
        "node_id": status["node_id"],
        "name": status["name"],
        "state": status["state"],
        "reason": status["reason"] or None,
        "layers": status["layers"],
        "version": status["version"],
        "model": status["model"],
        "service": facts["service"],
        "privilege": facts["privilege"],
    }
