"""Collects the wheels to upload to devices: those in `--wheels DIR`, and meshd's own wheel.

Unless the user supplies it, meshd's wheel is built from the checkout or the installed package. An installation is
identified by a "stamp", which hashes the wheel's RECORD (the file hashes) rather than the zip with its timestamps, so
that builds of the same sources match. The stamp ignores the compiled kernels, which are added for each platform.
Failures raise LocalError.
"""

from __future__ import annotations

import hashlib
import importlib.util
import re
import shutil
import tarfile
import tempfile
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from meshd.errors import LocalError
from meshd.fleet.device import pip
from meshd.fleet.progress import ProgressTable
from meshd.inference.llama_engine.kernels.build import BY_FILE, Target
from meshd.install.bootstrap import InstallFailed, download_pip
from meshd.install.build_order import COMMIT_TIME_FILE, commit_time, parse_commit_time
from meshd.install.wheel import WHEEL_NAME, own_commit_time, own_wheel, with_kernels
from meshd.system.deletion import delete_own

ROOT = Path(__file__).resolve().parents[3]
# A build needs these files in addition to the package.
_BUILD_FILES = ("pyproject.toml", "setup.py", "README.md", "LICENSE")
# This copy of the checkout's constraints.txt is installed with the package.
_CONSTRAINTS = Path(__file__).parents[1] / "constraints.txt"
_PIN = re.compile(r'^([\w.-]+)==([\w.]+)(?:; python_version (<|>=) "3\.(\d+)")?$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class WheelSet:
    """The wheels to upload: meshd's ``own``, and ``others`` for an offline installation.

    ``dated`` is the time of meshd's commit, or 0. With a ``checkout``, ``own`` is a path in the cache, which may not
    exist until `build` is called.
    """

    own: Path
    others: tuple[Path, ...] = ()
    dated: int = 0
    checkout: Path | None = None
    is_supplied: bool = False  # The user supplied meshd's wheel, so it must not be modified.

    @property
    def version(self) -> str:
        return self.own.name.split("-")[1]

    @property
    def is_built(self) -> bool:
        return self.checkout is None or zipfile.is_zipfile(self.own)

    def build(self, place: Path, progress: ProgressTable) -> None:
        """Build meshd's wheel from the checkout in the folder ``place``, unless it is cached.

        The build takes about a minute and needs network access.
        """
        if self.checkout is None or self.is_built:
            return
        with progress.step("building meshd's wheel"):
            built = build(self.checkout, place)
        cache = self.own.parents[1]
        for older in cache.glob(f"meshd-{'[0-9a-f]' * 12}"):
            delete_own(cache, [*older.glob("meshd-*.whl"), older])
        self.own.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(built, self.own)

    def add_kernels(self, targets: Sequence[Target]) -> None:
        """Add the already compiled kernel libraries of ``targets`` to meshd's wheel."""
        before = self.own.read_bytes()
        if (after := with_kernels(before, targets)) != before:
            part = self.own.with_suffix(".part")
            part.write_bytes(after)
            part.replace(self.own)

    def stamp(self, *, extra: str, system_site_packages: bool, llama: str = "") -> str:
        """Return the name of an environment built from these wheels, or a placeholder if meshd's is not built yet.

        ``llama`` names the llama.cpp that the administrator chose, if any.
        """
        if not self.is_built:
            return f"{self.version} (this checkout, not built yet)"
        rows = _about(self.own, "RECORD").decode().splitlines()
        ignored = (*BY_FILE, COMMIT_TIME_FILE, "WHEEL", "RECORD")
        sources = [row for row in rows if row.partition(",")[0].rpartition("/")[2] not in ignored]
        record = short_hash(sorted(sources))
        text = f"{record} {extra} {system_site_packages} {sorted(wheel.name for wheel in self.others)}{llama}"
        return f"{self.version}-{hashlib.sha256(text.encode()).hexdigest()[:12]}"

    def pack(self, place: Path, more: Sequence[Path]) -> Path:
        """Return a tar of meshd's wheel and ``more``, created in ``place`` once per kind of machine."""
        wheels = sorted({self.own, *more})
        path = place / f"wheels-{short_hash(wheels, self.own.stat().st_size)}.tar"
        if not path.exists():
            part = path.with_suffix(".part")
            with tarfile.open(part, "w", dereference=True) as tar:
                for wheel in wheels:
                    tar.add(wheel, wheel.name)
            part.rename(path)
        return path


def pip_archive(place: Path) -> Path:
    """Return a zip archive of pip, cached in ``place``. Raises InstallFailed.

    This Python's own pip is used if it has one. Otherwise pip is downloaded from the package index.
    """
    path = pip.bundled() or place / "pip.zip"
    if path.exists():
        return path
    if (spec := importlib.util.find_spec("pip")) and spec.origin:
        package = Path(spec.origin).parent
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as archive:
            for file in package.rglob("*"):
                if "__pycache__" not in file.parts:
                    archive.write(file, file.relative_to(package.parent))
    else:
        path.write_bytes(download_pip())
    return path


def short_hash(*parts: object) -> str:
    """Return 12 hex digits of the SHA-256 of the values' ``repr``, for use as a name."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]


def package_of(requirement: str) -> str:
    """Return the normalised name that a requirement begins with."""
    return re.sub(r"[-_.]+", "_", re.split(r"[^\w.-]", requirement)[0]).lower()


def requirements(wheel: Path, extra: str) -> list[str]:
    """Return a wheel's dependencies, including those of ``extra``, as standalone pip requirements."""
    named = re.findall(r"^Requires-Dist: ([^\r\n]+)", _about(wheel, "METADATA").decode(), re.MULTILINE)
    chosen = [re.sub(rf"\s*(;|and) extra == .{extra}.$", "", text) for text in named]
    return [text for text in chosen if "extra ==" not in text]


def pins(python: str) -> dict[str, str]:
    """Return each package's pinned version for a device whose Python has the version ``python``.

    pip cannot choose among them, because it evaluates markers for its own Python even when it downloads for another.
    """
    minor = int(python.split(".")[1])
    return {
        package_of(name): version
        for name, version, operator, bound in _PIN.findall(_CONSTRAINTS.read_text(encoding="utf-8"))
        if not operator or (minor < int(bound)) == (operator == "<")
    }


def fits(wheel: str, arch: str) -> bool:
    """Return whether a wheel's platform tag may be compatible with the architecture ``arch``."""
    platform = wheel.removesuffix(".whl").rpartition("-")[2]
    machines = ("x86_64", "amd64", "aarch64", "arm64", "armv7l", "armv6l", "i686", "ppc64le", "s390x", "riscv64")
    named = [machine for machine in machines if machine in platform]
    same = {"amd64": "x86_64", "arm64": "aarch64"}
    return not named or same.get(arch, arch) in [same.get(machine, machine) for machine in named]


def supplied(folder: Path) -> list[Path]:
    """Return the wheels in the folder given with ``--wheels``."""
    found = sorted(folder.glob("*.whl"))
    own = [wheel for wheel in found if wheel.name.startswith("meshd-")]
    if not found:
        raise LocalError(
            f"--wheels {folder}: no wheels there; fill it with `pip wheel`, or pass --wheels '' to download them"
        )
    if len(own) > 1:
        raise LocalError(f"--wheels {folder}: {len(own)} wheels of meshd; keep only the one to install")
    return found


def load(found: Sequence[Path], place: Path, cache: Path) -> WheelSet:
    """Return the wheels to upload: those that the user supplied (``found``), and meshd's own wheel.

    If the user did not supply meshd's wheel, it is built later from the source checkout and stored in ``cache``.
    Without a checkout, the installed package is packed into a wheel in ``place``.
    """
    own = [wheel for wheel in found if wheel.name.startswith("meshd-")]
    others = tuple(wheel for wheel in found if wheel not in own)
    if own:
        return WheelSet(own[0], others, _commit_time_of(own[0]), is_supplied=True)
    if not _is_checkout(ROOT):
        (place / WHEEL_NAME).write_bytes(own_wheel())
        return WheelSet(place / WHEEL_NAME, others, own_commit_time())
    kept = cache / f"meshd-{_source_hash(ROOT)}" / WHEEL_NAME
    return WheelSet(kept, others, commit_time(ROOT), ROOT)


def _commit_time_of(wheel: Path) -> int:
    """Return the commit time in a wheel of meshd, or 0 if it has none."""
    try:
        return parse_commit_time(_about(wheel, COMMIT_TIME_FILE).decode(errors="replace"))
    except LocalError:
        return 0


def _is_checkout(folder: Path) -> bool:
    return (folder / "pyproject.toml").exists() and not any(folder.glob("meshd-*.dist-info"))


def _source_hash(checkout: Path) -> str:
    """Hash a checkout's source files, ignoring bytecode, build output and hidden files."""
    files = [*(checkout / name for name in _BUILD_FILES), *sorted((checkout / "meshd").rglob("*"))]
    names = [path.relative_to(checkout).as_posix() for path in files if path.is_file()]
    sources = [name for name in names if not re.search(r"/(\.|__pycache__/|built/)", name)]
    return short_hash([(name, (checkout / name).read_bytes()) for name in sources])


def build(source: Path, place: Path) -> Path:
    """Build a wheel from a copy of the checkout.

    In the checkout itself, setuptools would pick up leftovers from a killed build or another version.
    """
    with tempfile.TemporaryDirectory(dir=place) as folder:
        copy = Path(folder) / "meshd"
        copy.mkdir()
        for name in _BUILD_FILES:
            shutil.copy(source / name, copy)
        shutil.copytree(source / "meshd", copy / "meshd", ignore=shutil.ignore_patterns("__pycache__"))
        variables = {"SOURCE_DATE_EPOCH": str(commit_time(source))}
        try:
            pip.call(["wheel", "--no-deps", "-w", place, copy], Path(folder), env=variables)
        except InstallFailed as failed:
            raise LocalError(f"no wheel can be built from {source} ({failed}); put one into --wheels DIR") from None
    return next(place.glob("meshd-*.whl"))


def _about(wheel: Path, file: str) -> bytes:
    try:
        with zipfile.ZipFile(wheel) as archive:
            name = next(name for name in archive.namelist() if name.endswith(f".dist-info/{file}"))
            return archive.read(name)
    except (OSError, StopIteration, zipfile.BadZipFile) as error:
        raise LocalError(f"{wheel} is not a wheel: {error}") from None
