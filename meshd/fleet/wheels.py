"""The wheels sent to devices: those in `--wheels DIR`, and meshd's own, built from this checkout unless supplied.

A stamp identifies an installation. It hashes the wheel's RECORD (the file hashes), not the zip with its timestamps, so builds of
the same sources match. Raises LocalError.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from meshd.errors import LocalError

ROOT = Path(__file__).resolve().parent.parent.parent


@dataclass(frozen=True, slots=True)
class Cargo:
    """The wheels to upload. ``own`` is meshd's; ``others`` allow an offline install."""

    own: Path
    others: tuple[Path, ...] = ()

    @property
    def version(self) -> str:
        return self.own.name.split("-")[1]

    def for_arch(self, arch: str) -> tuple[Path, ...]:
        """Return only the wheels for this architecture (torch alone is 200 MB)."""
        return (self.own, *(wheel for wheel in self.others if fits(wheel.name, arch)))

    def stamp(self, *, extra: str, system_site_packages: bool) -> str:
        """Return the name of an environment built from these wheels."""
        record = hashlib.sha256(_about(self.own, "RECORD")).hexdigest()
        text = f"{record} {extra} {system_site_packages} {sorted(wheel.name for wheel in self.others)}"
        return f"{self.version}-{hashlib.sha256(text.encode()).hexdigest()[:12]}"

    def requirement(self, package: str) -> str:
        """``package`` with the versions that this meshd allows."""
        named = re.findall(r"^Requires-Dist: ([^;\n]+)", _about(self.own, "METADATA").decode(), re.MULTILINE)
        return next((str(text) for text in named if text.replace("-", "_").startswith(package)), package)

    def pack(self, arch: str, place: Path, more: Sequence[Path] = ()) -> Path:
        """Return a tar of these wheels and ``more``, created in ``place`` once per kind of machine."""
        wheels = sorted({*self.for_arch(arch), *more})
        path = place / f"wheels-{hashlib.sha256(repr(wheels).encode()).hexdigest()[:12]}.tar"
        if not path.exists():
            part = path.with_suffix(".part")
            with tarfile.open(part, "w") as tar:
                for wheel in wheels:
                    tar.add(wheel, wheel.name)
            part.rename(path)
        return path


def fits(wheel: str, arch: str) -> bool:
    """Whether a wheel's platform tag may be this machine's."""
    platform = wheel.removesuffix(".whl").rpartition("-")[2]
    machines = ("x86_64", "amd64", "aarch64", "arm64", "armv7l", "armv6l", "i686", "ppc64le", "s390x", "riscv64")
    named = [machine for machine in machines if machine in platform]
    same = {"amd64": "x86_64", "arm64": "aarch64"}
    return not named or same.get(arch, arch) in [same.get(machine, machine) for machine in named]


def find(folder: Path | None, place: Path) -> Cargo:
    """Collect the wheels in ``folder``. If meshd's is not among them, build it into ``place``."""
    if folder is None:
        return Cargo(build(ROOT, place))
    found = sorted(folder.glob("*.whl"))
    own = [wheel for wheel in found if wheel.name.startswith("meshd-")]
    if not found:
        raise LocalError(f"--wheels {folder}: no wheels there; fill it with: pip wheel -w {folder} '{ROOT}[engine]'")
    if len(own) > 1:
        raise LocalError(f"--wheels {folder}: {len(own)} wheels of meshd; leave the one that is meant")
    others = tuple(wheel for wheel in found if wheel not in own)
    return Cargo(own[0] if own else build(ROOT, place), others)


def build(source: Path, place: Path) -> Path:
    """Build a wheel from a copy of the checkout.

    In the checkout itself, setuptools would pick up leftovers from a killed build or another version.
    """
    if not (source / "pyproject.toml").exists():
        raise LocalError(f"{source} is not a checkout of meshd; name a folder with its wheel: --wheels DIR")
    with tempfile.TemporaryDirectory(dir=place) as folder:
        copy = Path(folder) / "meshd"
        copy.mkdir()
        for name in ("pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(source / name, copy)
        shutil.copytree(source / "meshd", copy / "meshd", ignore=shutil.ignore_patterns("__pycache__"))
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check", "--no-deps"]
        ended = subprocess.run(  # noqa: S603 - our own arguments
            [*pip, "-w", str(place), str(copy)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
    found = sorted(place.glob("meshd-*.whl"))
    if ended.returncode or not found:
        lines = [line.strip() for line in ended.stdout.splitlines() if line.strip()]
        reasons = [line for line in lines if line.startswith("error:")] or lines or ["pip said nothing"]
        raise LocalError(f"no wheel can be built from {source}: {reasons[-1]}")
    return found[0]


def _about(wheel: Path, file: str) -> bytes:
    try:
        with zipfile.ZipFile(wheel) as archive:
            name = next(name for name in archive.namelist() if name.endswith(f".dist-info/{file}"))
            return archive.read(name)
    except (OSError, StopIteration, zipfile.BadZipFile) as error:
        raise LocalError(f"{wheel} is not a wheel: {error}") from None
