"""The everyday commands: `status`, `restart`, `run`, `logs` and `key`."""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Final

from meshd.errors import LocalError
from meshd.fleet.actions import rolling
from meshd.fleet.device.facts import key_hash
from meshd.fleet.documents.answers import LogExcerpt, ScriptResult, ShownKey
from meshd.fleet.packages.software import MIN_FREE_DISK_MB
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.survey import survey
from meshd.fleet.work import Fleet, Worker, answers, record_status, require_full_coverage, spawn

# `logs --follow` polls each device for new log lines at this interval.
FOLLOW_S: Final = 1.0


def status(fleet: Fleet) -> None:
    """Record each node's state. Raises LocalError if the room cannot serve requests."""

    def note_status(worker: Worker) -> None:
        facts = worker.facts
        found = worker.read_node()
        worker.outcome.note_service(facts)
        worker.outcome.stamp = facts.stamp
        if facts.boot_warning:
            worker.outcome.warnings.append(facts.boot_warning)
        if facts.disk_free_mb < MIN_FREE_DISK_MB:
            worker.outcome.warnings.append(
                f"its disk is full: {facts.disk_free_mb} MB are free; free some space on that device"
            )
        if not facts.stamp:
            worker.outcome.warnings.append(
                f"mass-equip's installation is missing; `mass-equip {worker.device}` reinstalls it"
            )
        if found.node is None:
            raise DeviceFailed(f"{found.silent}; `mass-equip {worker.device}` repairs it")
        record_status(worker, found.node)
        worker.outcome.hive = found.node.hive.status
        judged = found.node.status.judged
        if not judged.is_settled:
            raise DeviceFailed(f"the node is {judged.state}: {judged.reason.text}")

    fleet.each(note_status, survey(fleet))
    try:
        require_full_coverage(fleet, patience_s=0)
    finally:
        _compare(fleet)


def _compare(fleet: Fleet) -> None:
    """Warn about nodes that are in another room, or run another version, than the node used for the summary."""
    if not fleet.view:
        return
    witness = fleet.view.status
    room = {witness.node_id, *(peer.node_id for peer in fleet.view.peers if peer.is_present)}
    for outcome in (worker.outcome for worker in fleet.well):
        if outcome.node_id not in room:
            outcome.warnings.append(
                f"it is not in the room of {witness.name}, which the last line describes; check the network "
                "between the two devices, and run `meshd doctor` on this one"
            )
        if outcome.status and outcome.status.version != witness.version:
            outcome.warnings.append(
                f"{witness.name} runs {witness.version}; `mass-equip upgrade` brings all to one version"
            )


def restart(fleet: Fleet, *, accept_gap: bool, dry_run: bool) -> None:
    """Restart one device at a time, unresponsive ones first. Raises LocalError if the room cannot serve."""

    def note_status(worker: Worker) -> None:
        if not worker.facts.stamp:
            raise DeviceFailed("meshd is not installed here; equip it first with `mass-equip USER@HOST`")
        if seen := worker.read_node().node:
            record_status(worker, seen)

    def restart_one(worker: Worker) -> None:
        if dry_run:
            worker.outcome.changes.append("restart meshd")
            return
        version = worker.facts.software.version
        record_status(worker, rolling.restart(worker, fleet, version=version, accept_gap=accept_gap))
        worker.did("restarted")

    fleet.each(note_status, survey(fleet))
    for worker in rolling.order(fleet.well):
        fleet.each(restart_one, [worker])
    if not dry_run:
        require_full_coverage(fleet, patience_s=rolling.SETTLE_S)


def run(fleet: Fleet, words: Sequence[str], *, dry_run: bool) -> list[str]:
    """Run a command on every device and return the output lines. A single argument is treated as a shell script."""
    script = words[0] if len(words) == 1 else shlex.join(words)

    def run_one(worker: Worker) -> None:
        if dry_run:
            worker.outcome.changes.append(f"run {script}")
            return
        worker.doing("running")
        worker.outcome.script = worker.ask(
            "run", ScriptResult, script=script, wait_s=fleet.wait_s, timeout_s=fleet.wait_s + 30
        )
        if code := worker.outcome.script.exit_status:
            raise DeviceFailed(f"exit status {code}")

    fleet.each(run_one, survey(fleet))
    return [
        f"{each.device}: {line}" for each in fleet.outcomes if each.script for line in each.script.output.splitlines()
    ]


def logs(fleet: Fleet, count: int) -> list[str]:
    """Return the last ``count`` lines of every device's log, merged by timestamp.

    Each device's own lines are also stored in its `Outcome.log`.
    """

    def read_log(worker: Worker) -> None:
        worker.outcome.log = worker.ask("logs", LogExcerpt, count=count, cursor="")

    fleet.each(read_log, survey(fleet))
    dated = []
    for worker in fleet.well:
        when = 0.0
        for line in worker.outcome.log.lines if worker.outcome.log else ():
            # Lines without a timestamp, such as tracebacks, stay with the preceding line.
            with contextlib.suppress(ValueError):
                when = max(when, datetime.fromisoformat(line.partition(" ")[0]).timestamp())
            dated.append((when, f"{worker.device}: {line}"))
    return [line for _, line in sorted(dated, key=lambda pair: pair[0])]


def follow(fleet: Fleet, count: int, show: Callable[[list[str]], None]) -> None:
    """Keep showing the devices' new log lines, starting where `logs` stopped, until the user interrupts.

    If a device becomes unreachable, its log resumes when it reconnects.
    """

    def follow_one(worker: Worker) -> None:
        cursor = worker.outcome.log.cursor if worker.outcome.log else ""
        reached = True
        while True:
            time.sleep(FOLLOW_S)
            try:
                answer = worker.ask("logs", LogExcerpt, count=count, cursor=cursor)
                lines, cursor, reached = answer.lines, answer.cursor, True
            except DeviceFailed as failed:
                lines, reached = [f"FAILED: {failed}"] if reached else [], False
            show([f"{worker.device}: {line}" for line in lines])

    # Skip the devices that have already failed, because repeating a refused SSH login could get this machine banned.
    for future in spawn(follow_one, fleet.well):
        future.result()


def api_key(fleet: Fleet) -> str:
    """Fetch the room's API key from the first responding device that has the fleet's mesh key. Raises LocalError."""
    ring_hash = key_hash("\n".join(fleet.ledger.key))
    for _, answer in answers(fleet.workers, lambda worker: worker.ask("api_key", ShownKey, ring_hash=ring_hash)):
        return answer.key
    raise LocalError("no equipped device answers; `mass-equip status` says why")
