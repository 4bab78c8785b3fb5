"""Collects the facts of all devices in parallel, and merges entries that are the same device."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from typing import Final

from meshd.fleet.clones import Disk, moved
from meshd.fleet.documents.answers import DeviceFacts, SurveyResult
from meshd.fleet.hosts import Device
from meshd.fleet.outcome import Outcome
from meshd.fleet.preparations import Preparation
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet, Worker, attempt, spawn

STRAGGLER_S: Final = 1.0  # If no further device responds for this long, work starts without the slow ones.


def survey(fleet: Fleet) -> list[Worker]:
    """Collect every device's facts, and return the workers that answered."""
    return [worker for wave in waves(fleet, lambda _device: ()) for worker in wave]


def waves(fleet: Fleet, checks: Callable[[Device], Sequence[Preparation]]) -> Iterator[list[Worker]]:
    """Query all devices in parallel, and yield them in up to two batches: the prompt responders, then the slow ones.

    If the first batch has a new or wiped device, it is held back until all devices in the saved inventory have
    responded or failed, because the new device must join their room.
    """

    def collect(worker: Worker) -> None:
        worker.doing("looking")
        answer = worker.ask(
            "facts", SurveyResult, preparations=[step.json() for step in checks(worker.device)], timeout_s=120
        )
        worker.preparations = answer.preparations
        worker.found = answer.facts

    known = {device.where for device in fleet.ledger.devices}
    asked = spawn(lambda worker: attempt(collect, worker), fleet.workers)
    pending = set(asked)
    while pending:
        answered = [worker for worker in fleet.workers if worker.found]
        joins = any(worker.device.where not in known or not worker.facts.config for worker in answered)
        needs_member = joins and any(asked[future].device.where in known for future in pending)
        timeout_s = STRAGGLER_S if answered and not needs_member else None
        done, pending = wait(pending, timeout_s, FIRST_COMPLETED)
        if not done:
            break
    met: list[Worker] = []
    for futures in (asked.keys() - pending, pending):
        for future in futures:
            future.result()
        wave = [worker for future, worker in asked.items() if future in futures and worker.found]
        for worker in sorted(wave, key=lambda worker: worker.device.where not in known):
            if twin := next((other for other in met if _same(other.facts, worker.facts)), None):
                _merge(fleet, worker, twin)
            else:
                _recognise(fleet, worker)
                met.append(worker)
        if wave := [worker for worker in wave if worker in met]:
            yield wave


def disk_of(facts: DeviceFacts) -> Disk:
    """Return a device's node key hash and MAC addresses, by which cloned disks are detected."""
    return Disk(facts.identity, facts.macs)


def _same(one: DeviceFacts, other: DeviceFacts) -> bool:
    return bool(one.machine) and one.machine == other.machine


def _merge(fleet: Fleet, alias: Worker, kept: Worker) -> None:
    kept.outcome.warnings.append(f"{alias.device} is the same device, so it is listed only once")
    if alias.device.has_settings:
        kept.outcome.device = dataclasses.replace(alias.device.at(kept.device), options=kept.device.options)
    fleet.workers.remove(alias)
    fleet.outcomes.remove(alias.outcome)
    fleet.ledger.forget(alias.device)


def _recognise(fleet: Fleet, worker: Worker) -> None:
    """If the saved inventory has this device under another name, rename its entry and keep its settings."""
    ledger, device = fleet.ledger, worker.device
    before = moved({device: disk_of(worker.facts)}, ledger.entries).get(device) or _answers_as(fleet, worker)
    if before is None:
        return
    worker.outcome.warnings.append(
        f"this is {before} under another name or address; the inventory now uses the new one"
    )
    kept = device if device.has_settings else before.at(device)
    worker.outcome.device = dataclasses.replace(kept, options=device.options.over(before.options))
    entry = dataclasses.replace(ledger.entry(before), device=worker.device)
    ledger.forget(before)
    ledger.put(entry)


def _answers_as(fleet: Fleet, worker: Worker) -> Device | None:
    """Return the ledger's device with the same identity, if logging in to it shows that it is the same machine.

    This recognises virtual machines, which have no factory MAC address.
    """
    asked = {each.device.where for each in fleet.workers}
    for entry in fleet.ledger.entries:
        if entry.identity and entry.identity == worker.facts.identity and entry.device.where not in asked:
            with contextlib.suppress(DeviceFailed):
                owner = Worker(fleet.asker(entry.device), Outcome(entry.device), fleet.progress)
                if _same(owner.read_facts(), worker.facts):
                    return entry.device
    return None
