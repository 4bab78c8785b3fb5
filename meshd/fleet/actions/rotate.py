"""`mass-equip rotate-key`: rotate the mesh key on every device while the room serves.

Each of three steps finishes everywhere before the next: accept the new key, send with it, drop the old one. Devices one step
apart always accept each other's sending key. Before the last step, clients get a grace period in which both derived API keys
work. The new key is saved before any device gets it, so an interrupted rotation resumes on the next run.
"""

from __future__ import annotations

import re
import threading
import time
from typing import Final

from meshd import node_names
from meshd.errors import LocalError, UsageError
from meshd.fleet.device.facts import key_lines
from meshd.fleet.documents.answers import KeyLines, RingIds
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet, Worker, record_status, until

# This is how long to wait for a daemon to pick up a new key. Daemons reload the key file every two seconds.
KEY_RELOAD_TIMEOUT_S: Final = 60.0
STEPS: Final = ("accept the new key", "send with the new key", "forget the old key")


def rings(old: list[str], new: str) -> tuple[list[str], list[str], list[str]]:
    """Return the key ring for each of the three rotation steps. ``old`` must contain a key other than ``new``."""
    first = next(line for line in old if line != new)
    return [first, new], [new, first], [new]


def steps_left(old: list[str], new: str) -> list[tuple[str, list[str]]]:
    """Return the remaining steps of a key rotation, each with the key ring that it installs.

    ``old`` is the last key ring that reached every device. Completed steps must be skipped, because repeating one could
    make a device send with a key that another device has already dropped.
    """
    steps = list(zip(STEPS, rings(old, new), strict=True))
    done = [ring for _, ring in steps].index(old) + 1 if old in (ring for _, ring in steps) else 0
    return steps[done:]


def barred_id(ledger: Ledger, word: str) -> tuple[str, Device | None]:
    """Return the node id that ``--except`` refers to, and its device if that is in the inventory.

    ``word`` is a node id, a node name or a device's address. Raises UsageError.
    """
    found = [entry for entry in ledger.entries if _is_named(entry, word)]
    found = found or [entry for entry in ledger.barred if _is_named(entry, word)][-1:]
    if len(found) == 1 and found[0].node_id:
        return found[0].node_id, found[0].device
    if re.fullmatch("[0-9a-f]{32}", word):
        return word, None
    raise UsageError(
        f"--except {word}: {'several devices' if len(found) > 1 else 'no device of the fleet'}; name its node id"
    )


def _is_named(entry: LedgerEntry, word: str) -> bool:
    return word in (entry.node_id, entry.name, str(entry.device), entry.device.host) or (
        bool(entry.name) and node_names.spelled(word) == entry.name
    )


def replace_read_key(fleet: Fleet, *, dry_run: bool) -> None:
    """Give every device a new read-only key. A device that fails receives it at the next `equip`."""
    key = "" if dry_run else fleet.ledger.set_read_key()

    def push(worker: Worker) -> None:
        if dry_run:
            worker.outcome.changes.append("replace the read key")
        else:
            worker.order("set_read_key", key=key)
            worker.did("replaced the read key")

    fleet.each(push)


class Rotation:
    """One rotation of the mesh key.

    ``barred`` is the id of a node to block on all links and exclude from the new key. ``grace_s`` is how long the old
    API key stays valid once the new one is in the ledger.
    """

    def __init__(self, fleet: Fleet, barred: str = "", *, grace_s: float = 10.0, dry_run: bool = False) -> None:
        self.fleet, self.barred, self.grace_s, self.dry_run = fleet, barred, grace_s, dry_run
        self.ledger = fleet.ledger
        self._ids: dict[str, list[str]] = {}
        self._turn = threading.Lock()

    def run(self) -> None:
        """Rotate the mesh key on all devices.

        Raises LocalError as soon as any device fails. A paused rotation is harmless, but continuing would lock that
        device out.
        """
        self.fleet.each(self._check_ready)
        self._require_no_failures("nothing was changed")
        if self.dry_run:
            for worker in self.fleet.workers:
                worker.outcome.changes += [*([f"bar {self.barred[:8]}"] if self.barred else []), *STEPS]
            return
        if self.barred:
            # Record the block first, because a run that resumes this rotation may omit --except.
            self.ledger.bar(self.barred)
            self.ledger.save()
            self.fleet.each(self._bar)
            self._require_no_failures("no key was changed")
        if not self.ledger.key:
            self.ledger.set_key(self.fleet.workers[0].ask("get_key", KeyLines).lines)
        if self._was_complete():
            self.ledger.set_pending_key("")
            # The banned node also received the interrupted rotation's key, so excluding it takes another rotation.
            if not self.barred:
                for worker in self.fleet.workers:
                    worker.outcome.warnings.append(
                        "the interrupted rotation is now complete; run this again for another key"
                    )
                return
        new = self._new_key()
        for step, ring in steps_left(self.ledger.key, new):
            if step == STEPS[-1]:
                with self.fleet.progress.step(f"both API keys work for {self.grace_s:g} s more (--grace)"):
                    time.sleep(self.grace_s)
            self.fleet.each(lambda worker, step=step, ring=ring: self._push(worker, step, ring))  # type: ignore[misc]  # mypy cannot type a lambda's defaults
            self._require_no_failures(f"the rotation stopped before all could {step}; no request is lost meanwhile")
            self.ledger.set_key(ring)
        self.ledger.set_pending_key("")

    def _check_ready(self, worker: Worker) -> None:
        worker.doing("looking")
        worker.found = worker.read_facts()
        self.fleet.refuse_barred(worker)
        if not worker.facts.key:
            raise DeviceFailed("it has no mesh key; equip it first with `mass-equip USER@HOST`")
        found = worker.read_node()
        if found.node is None:
            raise DeviceFailed(found.silent)
        record_status(worker, found.node)

    def _bar(self, worker: Worker) -> None:
        blocked = worker.read_facts().blocked
        if self.barred not in key_lines(blocked):
            worker.order("set_blocked", text=f"{blocked.rstrip()}\n{self.barred}\n")
            worker.did(f"barred {self.barred[:8]}")

    def _was_complete(self) -> bool:
        """Return whether the last rotation was interrupted after every device had dropped the old key."""
        return bool(self.ledger.pending_key) and self.ledger.key == [self.ledger.pending_key]

    def _new_key(self) -> str:
        """Return the pending rotation's key, or generate one on a device and save it before use."""
        if not self.ledger.pending_key:
            self.ledger.set_pending_key(self.fleet.workers[0].ask("new_key", KeyLines).lines[0])
        return self.ledger.pending_key

    def _push(self, worker: Worker, step: str, ring: list[str]) -> None:
        worker.doing(step)
        with self._turn:  # Only the first device has to derive the key ids.
            ids = worker.ask("set_key", RingIds, lines=ring, name=True, mesh_ids=self._ids.get(step)).mesh_ids
            self._ids[step] = ids
        shown: list[str] = []

        def taken_up() -> bool:
            seen = worker.read_node().node
            shown[:] = seen.status.mesh_ids if seen else []
            return bool(shown == ids)

        until(
            taken_up,
            KEY_RELOAD_TIMEOUT_S,
            lambda: (
                f"its daemon uses {shown or 'an unknown key'} instead of {ids}: the node has not loaded the new key yet"
            ),
        )
        worker.did(f"{step} ({ids[0]} sends)")

    def _require_no_failures(self, stopped: str) -> None:
        failed = [str(worker.device) for worker in self.fleet.workers if worker.outcome.error]
        if failed:
            raise LocalError(
                f"{', '.join(failed)} cannot take part: {stopped}. Fix it and run this again; a device that is gone for good"
                " is left out with --except, or forgotten with: mass-equip remove --forget DEVICE"
            )
