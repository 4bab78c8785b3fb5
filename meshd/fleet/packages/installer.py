"""Installs meshd on devices for `equip` and `upgrade`, without affecting a running daemon. Raises DeviceFailed."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd.fleet.device.environments import ENGINE_NAMES
from meshd.fleet.documents.answers import (
    BuiltEnvironment,
    CleanupResult,
    DeviceFacts,
    EnvironmentCheck,
    InstalledService,
    PathLink,
)
from meshd.fleet.ledger import Ledger
from meshd.fleet.packages import wheels
from meshd.fleet.packages.bundles import Bundles, kind_of
from meshd.fleet.packages.llama_builds import PACKAGE, LlamaBuilds
from meshd.fleet.packages.software import (
    DISK_MB,
    ENGINE_SUFFIXES,
    MIN_FREE_DISK_MB,
    InstallOptions,
    extra_for,
    obstacle,
    wants_cuda,
)
from meshd.fleet.packages.wheels import WheelSet
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Worker
from meshd.inference.llama_engine.kernels.build import targets_of
from meshd.install import kernels
from meshd.install.bootstrap import PIP_TIMEOUT_S, TORCH_INDEX, InstallFailed
from meshd.install.build_order import is_older
from meshd.install.llama_choice import LlamaChoice

RETRY_HINT: Final = "run this again to retry, or accept it with --no-engine (the device then only forwards requests)"


@dataclass(frozen=True, slots=True)
class Installation:
    """The software environment that is planned for a device.

    ``missing`` names the software still to install, or is "". ``damage`` describes a fault in the current environment.
    ``or_torch`` allows falling back to torch if llama.cpp is unavailable. ``llama`` is the llama.cpp that the
    administrator chose. If it is None, the device keeps its own choice.
    """

    stamp: str
    extra: str
    missing: str
    damage: str
    or_torch: bool = False
    llama: LlamaChoice | None = None


class Installer:
    """Plans and builds environments on devices. ``place`` is this run's scratch folder."""

    def __init__(self, install_options: InstallOptions, cargo: WheelSet, ledger: Ledger, place: Path) -> None:
        self._software_options, self._wheel_set, self._ledger, self._place = install_options, cargo, ledger, place
        self._llama = LlamaBuilds(ledger.folder / "wheels", cargo, place)
        self._bundles = Bundles(ledger.folder / "wheels")
        self._lock = threading.Lock()

    def build_wheel(self, workers: Sequence[Worker]) -> None:
        """Build meshd's wheel, if one of these devices may get it. Call this before `plan`. Raises LocalError."""
        well = [worker for worker in workers if not worker.outcome.error]
        if well and not self._software_options.dry_run:
            self._wheel_set.build(self._place, well[0].progress)
            self._add_kernels(well)

    def _add_kernels(self, workers: Sequence[Worker]) -> None:
        """Add the kernels for these devices to meshd's wheel. A compilation failure only produces a warning."""
        if self._wheel_set.is_supplied:
            return
        for worker in workers:
            system = "darwin" if worker.facts.system == "Darwin" else "linux"
            targets = targets_of(system, worker.facts.arch)
            try:
                kernels.supply(targets, offline=self._software_options.offline, say=worker.doing)
            except InstallFailed as error:
                worker.outcome.warnings.append(f"{error}; it may compute more slowly")
            self._wheel_set.add_kernels(targets)

    def plan(self, worker: Worker, room_engine: str) -> Installation:
        """Check a device's installed software, and choose the meshd build and the engine to install."""
        facts = worker.facts
        has = facts.software
        worker.doing("checking its software")
        engine = worker.device.options.engine
        install_options = dataclasses.replace(self._software_options, engine=engine)
        llama = not install_options.offline or any(
            wheels.package_of(wheel.name.partition("-")[0]) == PACKAGE for wheel in self._wheel_set.others
        )
        extra, otherwise = (
            extra_for(install_options, facts, room_engine=room_engine, llama=had) for had in (llama, False)
        )
        if extra and not has.engine:  # A partial engine from an interrupted run may be filling the disk.
            self._tidy(worker, DISK_MB[extra])
        # `worker.facts` now includes the space that was just freed.
        if engine is None and (reason := obstacle(extra, worker.facts)):
            worker.outcome.warnings.append(
                f"this device will only forward requests, and run no part of the model: {reason}"
            )
            extra = ""
        chosen = self._llama.choice(worker) if extra == "gguf" else None
        stamp = self._wheel_set.stamp(
            extra=extra, system_site_packages=self._shares_system(worker), llama=chosen.name if chosen else ""
        )
        version = self._wheel_set.version
        if stamp != facts.stamp and not self._software_options.downgrade and is_older(self._wheel_set, has):
            older = "an older commit" if has.version == version else version
            raise DeviceFailed(
                f"this would downgrade meshd {has.version} to {older}; update the meshd here, or pass --downgrade"
            )
        self._free_space(worker, MIN_FREE_DISK_MB if facts.environment else DISK_MB[extra])
        damage = worker.ask("verify", EnvironmentCheck).damage
        missing = ENGINE_NAMES[extra] if extra and not has.engine else ""
        if stamp != facts.stamp or damage:
            missing = f"meshd {stamp}{ENGINE_SUFFIXES[extra]}"
        return Installation(
            stamp, extra, missing, damage, or_torch=(extra, otherwise) == ("gguf", "engine"), llama=chosen
        )

    def _shares_system(self, worker: Worker) -> bool:
        """Return whether to use system site-packages. Termux always does, because PyPI has few Android wheels."""
        return bool(self._software_options.system_site_packages or worker.facts.termux)

    def _tidy(self, worker: Worker, needed_mb: int) -> None:
        before = worker.facts.disk_free_mb
        if before < needed_mb and not self._software_options.dry_run:
            free = worker.ask("tidy", CleanupResult, timeout_s=PIP_TIMEOUT_S).disk_free_mb
            worker.found = dataclasses.replace(worker.facts, disk_free_mb=free)
            if free >= needed_mb or before < MIN_FREE_DISK_MB <= free:
                worker.healed(f"its disk was full; deleted {free - before} MB of unused versions and logs")

    def _free_space(self, worker: Worker, needed_mb: int) -> None:
        self._tidy(worker, needed_mb)
        if (free := worker.facts.disk_free_mb) < needed_mb:
            raise DeviceFailed(
                f"its disk is full: {free} MB of disk are free, {needed_mb} are needed; free some and run this again"
            )

    def prepare(self, worker: Worker, wanted: Installation) -> Installation:
        """Upload pip and llama.cpp to a device that needs them, compiling llama.cpp if no prebuilt version works.

        Return the installation plan, which may have fallen back to torch. Call this for all devices before calling
        `build` for any.
        """
        if wanted.missing and not worker.facts.pip:
            # A failure is ignored here, because already resolved wheels install without pip. A later step that does
            # need pip reports the error.
            with contextlib.suppress(InstallFailed):
                with self._lock:
                    archive = wheels.pip_archive(self._place)
                worker.order("set_pip", payload=archive)
        if wanted.missing and self._brings_llama(wanted.extra):
            self._llama.prepare(worker)
            try:
                self._llama.wheel(worker)
            except DeviceFailed as failed:
                if wanted.or_torch and not obstacle("engine", worker.facts):
                    worker.outcome.warnings.append(
                        f"it gets torch as its inference engine, because llama.cpp is unavailable: {failed}"
                    )
                    return self.plan(worker, "torch")
        return wanted

    def _brings_llama(self, extra: str) -> bool:
        """Return whether mass-equip delivers llama.cpp separately from the other dependencies.

        With ``--wheels``, pip is offline and uses the supplied wheels.
        """
        return extra == "gguf" and not self._software_options.offline

    def build(self, worker: Worker, wanted: Installation) -> BuiltEnvironment:
        """Build an environment and return its metadata. Raises DeviceFailed if the device would lose its engine."""
        facts = worker.facts
        has = facts.software
        extra = wanted.extra
        shared, cuda = self._shares_system(worker), extra == "engine" and wants_cuda(facts)
        beside = [self._llama.wheel(worker)] if self._brings_llama(extra) else []
        archive = self._llama.archive(worker)
        needs = [text for text in wheels.requirements(self._wheel_set.own, extra) if wheels.package_of(text) != PACKAGE]
        needs += [text for wheel in beside for text in wheels.requirements(wheel, "")]
        others, lacking = self._dependencies(worker, needs, cuda=cuda)
        _keep_engine(facts, wanted, lacking)
        contents = [(wheel.name, wheel.stat().st_size) for wheel in (*others, *beside)]
        contents += [(file["sha256"], 0) for file in archive["files"]] if archive else []
        contents += [(wanted.llama.name, 0)] if wanted.llama else []
        packages = wheels.short_hash(kind_of(facts), extra, sorted(needs), contents, shared)
        reuse = has.packages == packages and not has.warning and not wanted.damage
        if not reuse:
            self._free_space(worker, DISK_MB[extra])
        files = [] if reuse else [*others, *beside, *self._llama.carried(worker, wanted.llama)]
        with self._lock:
            payload = self._wheel_set.pack(self._place, files)
        index = ["--no-index"]
        if shared and not self._software_options.offline:
            index = ["--extra-index-url", TORCH_INDEX] if extra == "engine" and not facts.nvidia else []
        worker.doing(
            f"installing meshd {self._wheel_set.version}{ENGINE_SUFFIXES[extra]} ({payload.stat().st_size >> 20 or 1} MB)"
        )
        about = worker.ask(
            "build",
            BuiltEnvironment,
            payload=payload,
            timeout_s=PIP_TIMEOUT_S,
            stamp=wanted.stamp,
            wheel=self._wheel_set.own.name,
            extra=extra,
            beside=[wheel.name for wheel in beside],
            archive=archive,
            llama=wanted.llama.name if wanted.llama else None,
            bundled=not (shared or self._software_options.offline),
            index=index,
            system_site_packages=shared,
            reuse=reuse,
            fresh=bool(wanted.damage),
            lacking=lacking,
            labels={"packages": packages, "dated": self._wheel_set.dated, "cuda": cuda},
        )
        _keep_engine(facts, wanted, about.warning)
        if about.note:
            worker.outcome.warnings.append(about.note)
        if wanted.damage:
            worker.healed(f"reinstalled meshd, because {wanted.damage}")
        elif has.warning and about.engine:
            worker.healed(f"installed {ENGINE_NAMES[extra]}, which had failed before")
        return about

    def _dependencies(self, worker: Worker, needs: list[str], *, cuda: bool) -> tuple[list[Path], str]:
        """Return the dependency wheels to upload, and the error if the engine's wheels had to be left out."""
        if self._software_options.offline or self._shares_system(worker):
            return [wheel for wheel in self._wheel_set.others if wheels.fits(wheel.name, worker.facts.arch)], ""
        pins, basic = wheels.pins(worker.facts.python), wheels.requirements(self._wheel_set.own, "")
        try:
            return self._bundles.wheels(worker, needs, pins, cuda=cuda), ""
        except DeviceFailed as failed:
            if needs == basic:
                raise
            return self._bundles.wheels(worker, basic, pins, cuda=False), str(failed)

    def surroundings(self, worker: Worker) -> list[str]:
        """List the setup steps that a device still needs: the read key, the link on the PATH, the boot service."""
        facts = worker.facts
        done = {
            "write the read key": facts.read_key and self._ledger.read_key in ("", facts.read_key),
            "put meshd on the PATH": facts.on_path,
            f"install the boot service ({facts.service}, as {facts.privilege})": facts.installed,
        }
        return [change for change, is_done in done.items() if not is_done]

    def install_integrations(self, worker: Worker) -> bool:
        """Install the read key, the link on the PATH and the boot service. Return whether that needs a restart."""
        facts = worker.facts
        with self._lock:
            key = self._ledger.read_key or self._ledger.set_read_key(facts.read_key)
        if facts.read_key != key:
            worker.order("set_read_key", key=key)
            worker.did("wrote the read key")
        if not facts.on_path:
            made = worker.ask("link", PathLink)
            if made.link:
                worker.did(f"linked {made.link}")
            if made.warning:
                worker.outcome.warnings.append(made.warning)
        if not facts.installed:
            worker.did(f"boot service: {worker.ask('install_service', InstalledService).service}, as {facts.privilege}")
        return not facts.installed


def require_engine(wanted: Installation, lacking: str) -> None:
    """Raise DeviceFailed if the engine could not be installed, in which case ``lacking`` holds the reason."""
    if lacking:
        raise DeviceFailed(f"it serves no layers, for lack of {ENGINE_NAMES[wanted.extra]}: {lacking}; {RETRY_HINT}")


def _keep_engine(facts: DeviceFacts, wanted: Installation, problem: str) -> None:
    if problem and facts.software.engine and not wanted.damage:
        engine = ENGINE_NAMES[wanted.extra]
        raise DeviceFailed(f"it keeps {facts.stamp}: no {engine} for {wanted.stamp}: {problem}; {RETRY_HINT}")
