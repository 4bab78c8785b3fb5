"""`mass-equip upgrade`: install the new version beside the old one everywhere, then do a rolling restart.

A device that fails to come back is rolled back and reported. The upgrade continues, because the check before each restart keeps
every layer covered.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from meshd.fleet.actions import rolling
from meshd.fleet.documents.answers import SwitchResult
from meshd.fleet.packages.installer import Installation, Installer, require_engine
from meshd.fleet.packages.software import InstallOptions, engine_of
from meshd.fleet.packages.wheels import WheelSet
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.survey import survey
from meshd.fleet.work import Fleet, Worker, record_status, require_full_coverage
from meshd.status.model import ModelState


class Upgrade:
    """One run of `mass-equip upgrade`, which installs the new version and restarts the devices one at a time."""

    def __init__(self, fleet: Fleet, install_options: InstallOptions, cargo: WheelSet, place: Path) -> None:
        self.fleet, self.wish, self.cargo = fleet, install_options, cargo
        self._wanted: dict[Worker, Installation] = {}
        self._lacking: dict[Worker, str] = {}  # Each value explains why that device's engine failed to install.
        self._installer = Installer(install_options, cargo, fleet.ledger, place)

    def run(self) -> None:
        """Upgrade all devices and record failures in their outcomes. Raises LocalError if the room cannot serve."""
        answering = survey(self.fleet)
        self._installer.build_wheel(answering)
        self.fleet.each(self._prepare, answering)
        if self.wish.dry_run:
            return
        self.fleet.each(self._build)
        for worker in rolling.order(self.fleet.well):
            self.fleet.each(self._restart, [worker])
        self.fleet.each(self._check_engine)
        require_full_coverage(self.fleet, patience_s=rolling.SETTLE_S)

    def _prepare(self, worker: Worker) -> None:
        self.fleet.refuse_barred(worker)
        has = worker.facts.stamp
        if not has:
            raise DeviceFailed("meshd is not installed here; equip it first with `mass-equip USER@HOST`")
        if seen := worker.read_node().node:
            record_status(worker, seen)
        model = seen.status.model if seen else None
        wanted = self._wanted[worker] = self._installer.plan(worker, engine_of(model or ""))
        if not self.wish.dry_run:
            self._wanted[worker] = self._installer.prepare(worker, wanted)
            return
        if wanted.missing:
            change = f"install {wanted.missing}" if has == wanted.stamp else f"upgrade {has} to {wanted.stamp}"
            worker.outcome.changes.append(change)
        worker.outcome.changes += self._installer.surroundings(worker)

    def _build(self, worker: Worker) -> None:
        wanted = self._wanted[worker]
        if wanted.missing and (lacking := self._installer.build(worker, wanted).warning):
            self._lacking[worker] = lacking

    def _check_engine(self, worker: Worker) -> None:
        require_engine(self._wanted[worker], self._lacking.get(worker, ""))

    def _restart(self, worker: Worker) -> None:
        facts, wanted = worker.facts, self._wanted[worker]
        stamp, version = wanted.stamp, self.cargo.version
        status = worker.outcome.status
        runs_it = status is not None and status.version == version and not facts.untold
        unchanged = not wanted.missing or (worker in self._lacking and facts.stamp == stamp and not wanted.damage)
        if not self._installer.install_integrations(worker) and unchanged and status and runs_it:
            self.fleet.remember(worker, status)
            worker.doing("up to date")
            return
        before = worker.ask("switch", SwitchResult, stamp=stamp).before if facts.stamp != stamp else ""
        try:
            seen = rolling.restart(worker, self.fleet, version=version, accept_gap=self.wish.accept_gap)
        except DeviceFailed as failed:
            raise DeviceFailed(f"{failed}{self._back(worker, before)}") from None
        record_status(worker, seen)
        self.fleet.remember(worker, seen.status)
        worker.did(f"upgraded {before} to {stamp}" if before else f"restarted with {stamp}")
        worker.doing(f"runs {version}")

    def _back(self, worker: Worker, before: str) -> str:
        """Roll back to the previous version and return a note for the report."""
        if not before:
            return ""
        with contextlib.suppress(DeviceFailed):
            worker.order("switch", stamp=before)
            seen = worker.read_node().node
            version = before.rpartition("-")[0]
            if seen is None or seen.status.version != version or seen.status.judged.state == ModelState.DRAINING:
                worker.order("restart")
            return f" (back to {before})"
        return f" (and going back to {before} failed)"
