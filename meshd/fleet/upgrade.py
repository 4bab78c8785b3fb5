"""`mass-equip upgrade`: install the new version beside the old one everywhere, then do a rolling restart.

A device that fails to come back is rolled back and reported. The upgrade continues, because the check before each restart keeps
every layer covered.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

from meshd.fleet import rolling
from meshd.fleet.equip import Installer, Wish, extra_for, remember
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.wheels import Cargo
from meshd.fleet.work import Fleet, Worker, tell


class Upgrade:
    """One upgrade run."""

    def __init__(self, fleet: Fleet, wish: Wish, cargo: Cargo, place: Path) -> None:
        self.fleet, self.wish, self.cargo = fleet, wish, cargo
        self._facts: dict[str, dict[str, Any]] = {}
        self._installer = Installer(wish, cargo, fleet.ledger, place)

    def run(self) -> None:
        """Upgrade all devices, recording failures in their outcomes."""
        self.fleet.each(self._prepare)
        if self.wish.dry_run:
            return
        self.fleet.each(self._build)
        for worker in self.fleet.well:
            self.fleet.each(self._restart, [worker])

    def _stamp(self, facts: dict[str, Any]) -> str:
        return self._installer.stamp(extra_for(self.wish, facts))

    def _prepare(self, worker: Worker) -> None:
        worker.doing("looking")
        facts = self._facts[str(worker.device)] = worker.ask("facts", preparations=[])["facts"]
        if not facts["stamp"]:
            raise DeviceFailed("meshd is not installed here; equip it first")
        if (seen := worker.ask("look")) and "status" in seen:
            tell(worker, seen, facts)
        if facts["stamp"] == self._stamp(facts):
            return
        if self.wish.dry_run:
            worker.outcome.changes.append(f"upgrade {facts['stamp']} to {self._stamp(facts)}")
            return
        self._installer.compile(worker, facts, extra_for(self.wish, facts))

    def _build(self, worker: Worker) -> None:
        facts = self._facts[str(worker.device)]
        if facts["stamp"] != self._stamp(facts):
            self._installer.build(worker, facts, extra_for(self.wish, facts))

    def _restart(self, worker: Worker) -> None:
        facts = self._facts[str(worker.device)]
        stamp, version = self._stamp(facts), self.cargo.version
        runs_it = worker.outcome.facts.get("version") == version and not facts["untold"]
        if facts["stamp"] == stamp and runs_it:
            worker.doing("up to date")
            return
        before = worker.ask("switch", stamp=stamp)["before"] if facts["stamp"] != stamp else ""
        try:
            seen = rolling.restart(worker, self.fleet, version=version, accept_gap=self.wish.accept_gap)
        except DeviceFailed as failed:
            raise DeviceFailed(f"{failed}{self._back(worker, before)}") from None
        tell(worker, seen, facts)
        remember(self.fleet.ledger, worker)
        worker.did(f"upgraded {before} to {stamp}" if before else f"restarted with {stamp}")
        worker.doing(f"runs {version}")

    def _back(self, worker: Worker, before: str) -> str:
        """Roll back to the previous version and return a note for the report."""
        if not before:
            return ""
        with contextlib.suppress(DeviceFailed):
            worker.ask("switch", stamp=before)
            status = worker.ask("look").get("status", {})
            if status.get("version") != before.rpartition("-")[0] or status.get("state") == "draining":
                worker.ask("restart")
            return f" (back to {before})"
        return f" (and going back to {before} failed)"
