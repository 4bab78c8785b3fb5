"""Runs the steps of a fleet command on many devices in parallel, isolates their failures, and polls their nodes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from meshd.errors import LocalError
from meshd.fleet.documents.answers import CheckedPreparation, DeviceFacts, SurveyResult
from meshd.fleet.documents.node import NodeReading, SeenNode, SeenStatus
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.outcome import Outcome
from meshd.fleet.progress import ProgressTable
from meshd.fleet.ssh import DeviceFailed, DeviceTransport
from meshd.install.decoder import decode

POLL_EVERY_S: Final = 0.2
FIRST_RESPONSE_TIMEOUT_S: Final = 90.0  # A daemon that has not responded after this long has failed to start.
CRASH_LOOP: Final = 3  # A daemon that has exited this many times is in a crash loop.

T = TypeVar("T")


class StartupFailed(DeviceFailed):
    """A daemon was started but did not become ready."""


@dataclass(slots=True, eq=False)
class Worker:
    """One device with its transport, outcome and progress display."""

    asker: DeviceTransport
    outcome: Outcome
    progress: ProgressTable
    found: DeviceFacts | None = None  # This is None until the device has reported its facts.
    preparations: Sequence[CheckedPreparation] = ()

    @property
    def device(self) -> Device:
        return self.outcome.device

    @property
    def facts(self) -> DeviceFacts:
        """The device's hardware, system and installation, as the survey found them.

        Raises DeviceFailed if it has not answered.
        """
        if self.found is None:
            raise DeviceFailed(
                "the device did not report its hardware and software; check its SSH connection and run this again"
            )
        return self.found

    def ask(self, do: str, kind: type[T], /, **request: Any) -> T:
        """Send a request to the device's agent and decode the response as ``kind``. Raises DeviceFailed."""
        answer = self.asker.ask(do, **request)
        try:
            return decode(kind, answer)
        except ValueError as error:
            raise DeviceFailed(f"its answer to {do} cannot be read: {error}") from None

    def order(self, do: str, /, **request: Any) -> None:
        """Send a request to the device's agent and discard the response. Raises DeviceFailed."""
        self.asker.ask(do, **request)

    def read_facts(self) -> DeviceFacts:
        """Ask the device for its facts as they are now. Raises DeviceFailed."""
        return self.ask("facts", SurveyResult, preparations=[]).facts

    def read_node(self, *, patient: bool = False) -> NodeReading:
        """Query the device's node. With ``patient``, retry briefly if its daemon is running. Raises DeviceFailed."""
        answer = self.asker.ask("read_node", patient=patient)
        try:
            return NodeReading.read(answer)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise DeviceFailed(f"its node does not answer as meshd does ({type(error).__name__}: {error})") from None

    def doing(self, text: str) -> None:
        self.progress.doing(self.outcome, text)

    def did(self, text: str) -> None:
        self.progress.did(self.outcome, text)

    def healed(self, text: str) -> None:
        self.did(f"healed: {text}")


class Fleet:
    """The devices that one command operates on.

    ``wait_s`` is how long a device may take to start serving. ``view`` is the latest view of the room from any node,
    which the final report uses.
    """

    def __init__(
        self,
        devices: Iterable[Device],
        ask: Callable[[Device], DeviceTransport],
        ledger: Ledger,
        *,
        parallel: int = 8,
        wait_s: float = 600.0,
    ) -> None:
        self.outcomes = [Outcome(device) for device in devices]
        self.asker, self.progress = ask, ProgressTable(self.outcomes)
        self.workers = [Worker(ask(outcome.device), outcome, self.progress) for outcome in self.outcomes]
        self.view: SeenNode | None = None
        self.ledger, self.parallel, self.wait_s = ledger, parallel, wait_s

    @property
    def well(self) -> list[Worker]:
        """The workers that have not failed."""
        return [worker for worker in self.workers if not worker.outcome.error]

    def each(self, work: Callable[[Worker], None], workers: Iterable[Worker] | None = None) -> None:
        """Run ``work`` on the healthy workers, `parallel` at a time. A failed worker is marked and skipped afterwards."""
        well = [worker for worker in (self.workers if workers is None else workers) if not worker.outcome.error]
        for future in spawn(lambda worker: attempt(work, worker), well, self.parallel):
            future.result()

    def refuse_barred(self, worker: Worker) -> None:
        """Reject a device that was banned from the room, even if its address has changed. Call this before sending a key."""
        if found := self.ledger.bars(worker.device, worker.facts.identity):
            raise DeviceFailed(f"this is {found[0].device}, which {barred_note(worker.device)}")

    def remember(self, worker: Worker, node: SeenStatus) -> None:
        """Save a serving device and its node identity in the inventory (the ledger)."""
        disk = worker.read_facts()
        self.ledger.put(LedgerEntry(worker.device, node.node_id, node.name, disk.identity, disk.macs))
        self.ledger.save()


def barred_note(device: Device) -> str:
    """Return the message that a key rotation has barred a device, with the command that readmits it."""
    return f"was barred by rotate-key --except; `mass-equip {device} --readmit` lets it in again"


def spawn(work: Callable[[Worker], T], workers: Sequence[Worker], limit: int = 0) -> dict[Future[T], Worker]:
    """Start ``work`` in threads, ``limit`` at a time or all at once. After Ctrl-C, closing the SSH session ends them."""
    pool = ThreadPoolExecutor(limit or len(workers) or 1)
    futures = {pool.submit(work, worker): worker for worker in workers}
    pool.shutdown(wait=False)
    return futures


def answers(workers: Sequence[Worker], ask: Callable[[Worker], T]) -> Iterator[tuple[Worker, T]]:
    """Ask all devices at once, and yield the responses as they arrive. Failures are left out."""
    futures = spawn(ask, workers)
    for future in as_completed(futures):
        if not isinstance(future.exception(), DeviceFailed):
            yield futures[future], future.result()


def attempt(work: Callable[[Worker], None], worker: Worker) -> None:
    """Run ``work`` and record any failure in the device's outcome."""
    try:
        work(worker)
    except DeviceFailed as failed:
        worker.progress.failed(worker.outcome, str(failed))
    except (KeyError, TypeError, ValueError, OSError) as error:
        # Possible causes are a response from another meshd version, or a conflicting file.
        worker.progress.failed(worker.outcome, f"unexpected: {type(error).__name__}: {error}")
    worker.outcome.doing = ""


def until(condition: Callable[[], T | None], wait_s: float, lacking: Callable[[], str]) -> T:
    """Poll until ``condition`` is truthy and return its value. Raises DeviceFailed with ``lacking()`` on timeout."""
    give_up = time.monotonic() + wait_s
    while not (value := condition()):
        if time.monotonic() >= give_up:
            raise DeviceFailed(f"not ready within {wait_s:g} s: {lacking()}")
        time.sleep(POLL_EVERY_S)
    return value


def wait_until_serving(worker: Worker, *, version: str, before: int | None, wait_s: float) -> SeenNode:
    """Wait until a new daemon process of this version serves, and return its node. Raises StartupFailed."""
    last: NodeReading
    started: set[int] = set()

    def up() -> SeenNode | None:
        nonlocal last
        last = worker.read_node()
        if last.pid is not None and last.pid != before:
            started.add(last.pid)
        if last.pid is None and len(started) >= CRASH_LOOP:
            raise DeviceFailed(f"meshd exited {len(started)} times while starting: {lacking()}")
        if last.node is None or last.pid == before:
            return None
        status = last.node.status
        return last.node if status.version == version and status.judged.is_settled else None

    def lacking() -> str:
        if last.node is None:
            return f"{last.silent}; its log ends: {last.last_words}" if last.last_words else last.silent
        status = last.node.status
        if status.version != version:
            return f"meshd {status.version} runs instead of {version}"
        return f"the node is {status.judged.state}: {status.judged.reason.text or 'no reason given'}"

    try:
        until(lambda: up() or last.node, min(wait_s, FIRST_RESPONSE_TIMEOUT_S), lacking)
        return until(up, wait_s, lacking)
    except DeviceFailed as failed:
        raise StartupFailed(str(failed)) from None


def require_full_coverage(fleet: Fleet, *, patience_s: float) -> None:
    """Wait until the room holds every layer, or raise LocalError that says which are missing.

    The wait lasts while nodes are loading, and ``patience_s`` seconds longer.
    """
    quiet_since = time.monotonic()
    serving = {
        worker.outcome.node_id for worker in fleet.well if worker.outcome.status and worker.outcome.status.layers
    }
    witnesses = [worker for worker in fleet.workers if worker.outcome.node_id]
    with fleet.progress.step("checking the room"):
        while seen := first_view(sorted(witnesses, key=lambda worker: bool(worker.outcome.error))):
            fleet.view = seen
            hive = seen.worst_hive
            # The replica count is final once the queried node has finished verifying all the other nodes.
            judged = {peer.node_id for peer in seen.peers if peer.layers and peer.admitted is not None}
            if hive.is_loading and not hive.can_answer:
                quiet_since = time.monotonic()
            late = time.monotonic() >= quiet_since + patience_s
            if hive.can_answer and (late or serving <= judged | {seen.status.node_id}):
                return
            if late:
                remedy = "add a device or memory; `meshd doctor` on a device names the causes"
                which = f" for {hive.model}" if seen.hives else ""
                raise LocalError(f"the room cannot answer{which} ({hive.status}): {remedy}")
            time.sleep(POLL_EVERY_S)


def first_view(workers: Iterable[Worker]) -> SeenNode | None:
    """Return the view of the room from the first node that responds, or None."""
    for worker in workers:
        with contextlib.suppress(DeviceFailed):
            if seen := worker.read_node().node:
                return seen
    return None


def record_status(worker: Worker, seen: SeenNode) -> None:
    """Copy a responding device's status into its outcome."""
    worker.outcome.node_id = seen.status.node_id
    worker.outcome.status = seen.status
    worker.outcome.note_service(worker.facts)
