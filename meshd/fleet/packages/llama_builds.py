"""Provides each device with llama.cpp: an official release archive if one works, or else a compiled wheel.

The administrator's machine downloads the archives, and each device tests the archive that it receives. Compiling a
wheel takes minutes to an hour, so it is done once for each kind of device. The result crashes on a CPU with fewer
features, so devices are of the same kind only if their CPU features and C libraries match.
"""

from __future__ import annotations

import functools
import hashlib
import os
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from meshd.fleet.documents.answers import DeviceFacts, LibraryNeed, MadeWheels
from meshd.fleet.packages.bundles import collect, platform_flags
from meshd.fleet.packages.wheels import WheelSet, package_of, requirements
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Worker
from meshd.install import archives, chosen_llama, llama, source_build
from meshd.install.archives import Archive
from meshd.install.bootstrap import PIP_TIMEOUT_S, InstallFailed
from meshd.install.downloads import Downloads
from meshd.install.llama_choice import PINNED, LlamaChoice
from meshd.install.release_hashes import with_hashes
from meshd.install.wheel import file_name
from meshd.system.state_folder import write_whole

PACKAGE: Final = llama.PACKAGE


class LlamaBuilds:
    """The fleet's release archives and compiled wheels of llama.cpp, cached under ``folder``.

    Call `prepare` for all devices before calling `wheel` for any, because a device may use a wheel that another device
    compiles.
    """

    def __init__(self, folder: Path, cargo: WheelSet, scratch: Path) -> None:
        self._folder, self._wheel_set, self._scratch = folder, cargo, scratch
        self._downloads, self._fetching = Downloads(folder / "archives"), threading.Lock()
        self._archives: dict[str, Archive] = {}  # The keys are device addresses.
        # The results are cached, because GitHub's API has an hourly rate limit.
        self._hashed = functools.cache(with_hashes)
        self._locks: dict[Path, threading.Lock] = {}
        self._failures: dict[Path, str] = {}

    def prepare(self, worker: Worker) -> None:
        """Send a device the best llama.cpp archive that works on it, or else have a wheel compiled for its kind."""
        reasons = []
        machine = worker.facts.platform
        for archive in archives.suitable(machine, os.environ.get("MESHD_LLAMA_ARCHIVE")):
            if obstacle := archive.obstacle(machine):
                reasons.append(f"{archive.name}: {obstacle}")
                continue
            try:
                hashed = self._hashed(archive)
                self._send(worker, hashed)
            except (InstallFailed, DeviceFailed) as failed:
                reasons.append(f"{archive.name}: {failed}")
            else:
                self._archives[str(worker.device)] = hashed
                worker.outcome.warnings.extend(
                    f"skipped an unusable llama.cpp build, and chose another: {reason}" for reason in reasons
                )
                return
        if reasons:
            worker.outcome.warnings.append(f"no prebuilt llama.cpp, so it gets a compiled one ({'; '.join(reasons)})")
        self._compile(worker)

    def choice(self, worker: Worker) -> LlamaChoice | None:
        """Return the llama.cpp that was chosen on this machine with ``--llama``, if there is one and it suits a device."""
        chosen = chosen_llama.current()
        if chosen and (misfit := chosen.misfit(worker.facts.platform, set(worker.facts.cpu_features))):
            worker.outcome.warnings.append(f"it does not get llama.cpp {chosen.name}, because {misfit}")
            return None
        return chosen

    def carried(self, worker: Worker, chosen: LlamaChoice | None) -> list[Path]:
        """Return the files from which a device installs a chosen llama.cpp. Raises DeviceFailed."""
        if chosen is None or chosen == PINNED:
            return []
        machine = worker.facts.platform
        usable = [each for each in chosen.suitable(machine) if each.is_pinned and not each.obstacle(machine)]
        own = chosen_llama.shared_files()
        mirror = os.environ.get("MESHD_LLAMA_MIRROR")
        try:
            with self._fetching:
                files = [
                    own.get(file.sha256) or self._downloads.fetch(file.place(mirror), file.sha256)
                    for archive in usable
                    for file in archive.files
                ]
                return [*files, chosen_llama.carry(chosen, self._scratch)]
        except InstallFailed as failed:
            raise DeviceFailed(f"llama.cpp {chosen.name} cannot be downloaded for it: {failed}") from None

    def archive(self, worker: Worker) -> dict[str, Any] | None:
        """Describe the llama.cpp archive that a device has accepted, as plain data for its agent; None if it has none."""
        found = self._archives.get(str(worker.device))
        return found.origin() if found else None

    def _send(self, worker: Worker, archive: Archive) -> None:
        request = {"archive": archive.origin(), "wheel": self._wheel_set.own.name}
        with self._fetching:
            files = [
                self._downloads.fetch(file.place(os.environ.get("MESHD_LLAMA_MIRROR")), file.sha256)
                for file in archive.files
            ]
            self._kept(self._bindings, lambda place: llama.bindings_wheel(place).read_bytes())
        if not worker.ask("library", LibraryNeed, **request).wanted:
            return
        worker.doing(f"sending {archive.name}")
        with self._fetching:
            if worker.facts.lacks_openmp:
                path, flags = self._folder / worker.facts.arch / archives.OPENMP, platform_flags(worker.facts)
                files.append(self._kept(path, lambda place: llama.openmp_runtime(place, flags)))
            payload = self._wheel_set.pack(self._scratch, files)
        worker.order("library", payload=payload, timeout_s=PIP_TIMEOUT_S, **request)

    @property
    def _bindings(self) -> Path:
        return self._folder / "bindings" / file_name(PACKAGE, llama.VERSION)

    def _kept(self, path: Path, make: Callable[[Path], bytes]) -> Path:
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=self._scratch) as place:
                write_whole(path, make(Path(place)))
        return path

    def _compile(self, worker: Worker) -> None:
        """Have this device compile a llama.cpp wheel for all devices of its kind, unless one exists."""
        facts = worker.facts
        place = self._place(facts)
        with self._locks.setdefault(place, threading.Lock()):
            if self._found(facts):
                return
            worker.doing("compiling llama.cpp for all devices of its kind (minutes; on a small board an hour)")
            try:
                built = worker.ask("compile", MadeWheels, timeout_s=PIP_TIMEOUT_S, **self._order())
                collect(worker, built.wheels, place)
            except DeviceFailed as failed:
                self._failures[place] = f"{worker.device}: {failed}"
                return
            worker.did("compiled llama.cpp")

    def wheel(self, worker: Worker) -> Path:
        """Return the llama.cpp wheel to install on a device.

        If the device has a prebuilt llama.cpp, the wheel contains only the Python bindings. Otherwise it includes the
        compiled library. Raises DeviceFailed if that is needed and no compatible device could compile it.
        """
        facts = worker.facts
        found = self._bindings if self.archive(worker) else self._found(facts)
        if found is None:
            raise DeviceFailed(f"no device of its kind compiles llama.cpp ({self._failures.get(self._place(facts))})")
        return found

    def _found(self, facts: DeviceFacts) -> Path | None:
        return next(self._place(facts).glob("*.whl"), None)

    def _order(self) -> dict[str, str]:
        allowed = (text for text in requirements(self._wheel_set.own, "gguf") if package_of(text) == PACKAGE)
        return {"requirement": next(allowed, PACKAGE), "recipe": source_build.recipe()}

    def _place(self, facts: DeviceFacts) -> Path:
        kind = hashlib.sha256(repr((facts.kind, self._order())).encode()).hexdigest()[:12]
        return self._folder / f"{facts.arch}-{kind}"
