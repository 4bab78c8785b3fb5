"""Creates and caches bundles, which hold the pinned wheels of meshd's dependencies for one platform.

A platform (a "kind" of device) is an architecture, a C library and a Python version. The administrator's machine
downloads the bundles for 64-bit Linux, so those devices need no internet access. For other platforms, or if the
download fails, one device builds the bundle for all devices like it. Bundles are stored in the inventory folder.
"""

from __future__ import annotations

import base64
import contextlib
import shutil
import threading
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from meshd.fleet.device import pip
from meshd.fleet.documents.answers import DeviceFacts, MadeWheels, WheelPiece
from meshd.fleet.packages.wheels import package_of, short_hash
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Worker
from meshd.install.bootstrap import PIP_TIMEOUT_S, InstallFailed


class Bundles:
    """A thread-safe cache of dependency bundles under ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._locks: dict[Path, threading.Lock] = {}
        self._failures: dict[Path, list[str]] = {}

    def wheels(self, worker: Worker, requirements: Sequence[str], pins: Mapping[str, str], *, cuda: bool) -> list[Path]:
        """Return the wheels for a device, making its bundle if needed. Raises DeviceFailed."""
        facts = worker.facts
        cpu_torch = facts.system == "Linux" and not cuda and "torch" in map(package_of, requirements)
        order = {"requirements": requirements, "pins": pins, "cpu_torch": cpu_torch and f"torch=={pins['torch']}+cpu"}
        place = self._folder / f"{kind_of(facts)}-{short_hash(sorted(requirements), cuda)}"
        with self._locks.setdefault(place, threading.Lock()):
            failures = self._failures.setdefault(place, [])
            if not _is_current(place, pins):
                worker.doing(
                    f"fetching the wheels (Python packages) for {kind_of(facts)}, once for all devices of that kind"
                )
                _make(place, worker, order, () if cuda or failures else platform_flags(facts), failures)
        return sorted(place.glob("*.whl"))


def _make(place: Path, worker: Worker, order: dict[str, Any], flags: Sequence[str], failures: list[str]) -> None:
    """Download a bundle of dependency wheels on this machine, or else have the device build it.

    After three failed attempts, the remaining devices of the same platform fail immediately.
    """
    if flags:
        try:
            part = _empty_part(place)
            pip.fetch(part, order, ["download", "--only-binary", ":all:", *flags, "--dest", str(part)])
            return _publish(part, place)
        except InstallFailed as failed:
            failures.append(f"here: {failed}")
    if len(failures) < 3:
        try:
            return collect(worker, worker.ask("bundle", MadeWheels, order=order, timeout_s=PIP_TIMEOUT_S).wheels, place)
        except DeviceFailed as failed:
            failures.append(f"on {worker.device}: {failed}")
    raise DeviceFailed(
        f"no wheels for {kind_of(worker.facts)} ({'; '.join(failures[:2])}); bring them with --wheels DIR, "
        "a folder of Python packages that `pip wheel` built on such a device"
    )


def collect(worker: Worker, names: Sequence[str], place: Path) -> None:
    """Download the wheels that a device has built into ``place``, which is only replaced once all have arrived."""
    part = _empty_part(place)
    for name in names:
        with (part / Path(name).name).open("wb") as file:
            piece = WheelPiece(data="", last=False)
            while not piece.last:
                piece = worker.ask("take", WheelPiece, name=name, offset=file.tell())
                file.write(base64.b64decode(piece.data))
    _publish(part, place)


def _empty_part(place: Path) -> Path:
    part = place.with_name(f"{place.name}.part")
    shutil.rmtree(part, ignore_errors=True)
    part.mkdir(parents=True)
    return part


def _publish(part: Path, place: Path) -> None:
    (part / "contents").write_text("\n".join(wheel.name for wheel in part.glob("*.whl")), encoding="utf-8")
    shutil.rmtree(place, ignore_errors=True)
    part.rename(place)


def _is_current(place: Path, pins: Mapping[str, str]) -> bool:
    """Return whether the bundle is complete and its packages have the pinned versions."""
    with contextlib.suppress(OSError):
        names = (place / "contents").read_text(encoding="utf-8").split()
        versions = {package_of(name.split("-")[0]): name.split("-")[1].partition("+")[0] for name in names}
        whole = bool(names) and all(zipfile.is_zipfile(place / name) for name in names)
        return whole and all(pins.get(package, version) == version for package, version in versions.items())
    return False


def kind_of(facts: DeviceFacts) -> str:
    """Return a platform name shared by devices that use the same wheels: ``aarch64-glibc2.36-python3.11``."""
    return f"{facts.arch}-{facts.libc or facts.system}-python{facts.python.rpartition('.')[0]}"


def platform_flags(facts: DeviceFacts) -> list[str]:
    """Return the flags that make pip download wheels for a device's platform, or [] if PyPI lacks such wheels."""
    arch, libc = facts.arch, facts.libc
    if arch not in ("x86_64", "aarch64") or not libc.startswith("glibc2."):
        return []
    tags = [*(f"manylinux_2_{minor}" for minor in range(int(libc.split(".")[1]), 4, -1)), "manylinux2014"]
    return [
        "--python-version",
        facts.python,
        "--implementation",
        "cp",
        *(f"--platform={tag}_{arch}" for tag in tags),
    ]
