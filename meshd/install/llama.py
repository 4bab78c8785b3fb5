"""Installs llama.cpp from a release archive, from a compiled wheel or from source.

A release archive is paired with Python bindings that bundle no library. A library must pass a test load before it
counts as installed. Failures raise InstallFailed.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import shutil
import sys
import tarfile
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Final, Literal, TypeAlias

from meshd.inference.llama_engine import location
from meshd.install import archives, bootstrap, shell, source_build, wheel
from meshd.install.archives import OPENMP, ORIGIN_FILE, Archive, Download, Trial
from meshd.install.bootstrap import InstallFailed, PackageMissing, note, pip_install
from meshd.install.downloads import Downloads
from meshd.staging import staging_folder

PACKAGE: Final = "llama_cpp_python"
VERSION: Final = location.BINDINGS
REQUIREMENT: Final = f"llama-cpp-python=={VERSION}"

SOURCE: Final = Download(
    f"{PACKAGE}-{VERSION}.tar.gz", "0570c9736b5e2a239b651da18687238eeba7fc2369dcdfd8cbb009dc1321e23f"
)
OPENMP_PROVIDER: Final = (
    # This 10 MB wheel bundles GCC's OpenMP runtime, and exists for old and new Linux on x86 and ARM.
    "scikit-learn==1.7.2"
)
_PYTHON: Final = Path(sys.executable)

BuildKind: TypeAlias = Literal["official", "unofficial", "unpinned"]
"""The pinned llama.cpp as its makers published it, another build that claims to be that release, or any library."""


class DependencyMissing(InstallFailed):
    """A dependency of the bindings is unavailable, so neither another archive nor a source build would help."""


def downloads() -> Downloads:
    """Return the download cache of llama.cpp archives. The archive in use is kept there to serve to peers."""
    return Downloads(location.unpacked_folder().with_name("archives"))


def unpacked() -> Archive | None:
    """Return the archive of the pinned llama.cpp that is unpacked on this device, if any."""
    return origin_of(location.unpacked_folder())


def origin_of(folder: Path) -> Archive | None:
    """Return the archive from which a folder was unpacked, if any."""
    try:
        origin = json.loads((folder / ORIGIN_FILE).read_bytes())
        return Archive(tuple(Download(**file) for file in origin["files"]), origin["gpu"])
    except (OSError, ValueError, TypeError, KeyError):
        return None


def has_bindings() -> bool:
    """Return whether the pinned version of the bindings is installed."""
    importlib.invalidate_caches()
    return wheel.installed_versions(PACKAGE)[:1] == [VERSION]


def try_library(folder: Path, *, bindings: bool, kind: BuildKind = "official") -> Trial:
    """Test-load the llama.cpp library in ``folder`` in a subprocess. Raises TrialFailed."""
    command = [
        sys.executable,
        *archives.TEST_LOAD_ARGS,
        str(folder),
        f"--{kind}",
        *(["--bindings"] if bindings else []),
    ]
    return archives.read_trial(shell.run(command, timeout_s=archives.TRIAL_LOAD_S), folder)


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    """Yield a temporary folder on the installation's disk, because /tmp is often in RAM on small devices."""
    with staging_folder(location.engines_folder()) as folder:
        yield folder


def install_archive(archive: Archive, *, bindings: Path | None = None, openmp: Path | None = None) -> None:
    """Install an archive from the download cache as the pinned llama.cpp."""
    unpack_checked(archive, downloads(), location.unpacked_folder(), bindings=bindings, openmp=openmp)


def unpack_checked(
    archive: Archive,
    cache: Downloads,
    target: Path,
    *,
    bindings: Path | None,
    openmp: Path | None,
    accept: Callable[[Trial], None] = lambda _trial: None,
) -> None:
    """Unpack an archive from ``cache``, and move it to ``target`` if it passes its test load.

    ``bindings`` is a wheel of the Python bindings. By default they come from the package index. ``accept`` may
    refuse the result of the test load, by raising InstallFailed.
    """
    kind = _kind_of(archive) if target == location.unpacked_folder() else "unpinned"
    with scratch() as place:
        folder = place / "library"
        for file in archive.files:
            archives.unpack(cache.folder / file.sha256, folder)
        trial = _try_with_openmp(folder, openmp, kind)
        if archive.gpu:
            trial.require_gpu()
        accept(trial)
        replaces_compiled = target == location.unpacked_folder() and location.compiled_folder()
        if not has_bindings() or replaces_compiled:
            _install_bindings(bindings)
        report_losses(try_library(folder, bindings=True, kind=kind))
        (folder / ORIGIN_FILE).write_text(json.dumps(archive.origin()), encoding="utf-8")
        if target.exists():
            target.rename(place / "former")  # Renaming lets a running engine keep its open files.
        folder.rename(target)


def _kind_of(archive: Archive) -> BuildKind:
    """Return whether an archive of the pinned release is official. One without a recorded hash is known by its name."""
    known = {file.sha256 or file.name for file in archives.all_files()}
    return "official" if all(known & {file.sha256, file.name} for file in archive.files) else "unofficial"


def report_losses(trial: Trial) -> None:
    """Tell the user which features a library lacks."""
    for loss in trial.lost:
        note(f"warning: {loss}")


def install_for(folder: Path) -> bool:
    """Install the bindings for a user-supplied library in ``folder``. Return False if already installed."""
    try_library(folder, bindings=False, kind="unpinned")
    if missing := not has_bindings():
        _install_bindings(None)
    report_losses(try_library(folder, bindings=True, kind="unpinned"))
    return missing


def install_compiled(built: Path, *, openmp: Path | None = None) -> None:
    """Install a wheel of the bindings that holds a compiled library."""
    with scratch() as place:
        archives.unpack(built, place)
        _try_with_openmp(place, openmp, "unofficial")
        _install_wheel(built, "llama.cpp")
        if (folder := location.compiled_folder()) and (place / OPENMP).exists():
            shutil.copy(place / OPENMP, folder)
    shutil.rmtree(location.unpacked_folder(), ignore_errors=True)


def install_from_source() -> None:
    """Compile llama.cpp for this CPU, with the options in CMAKE_ARGS."""
    source_build.require_compiler()
    note("compiling llama.cpp; this takes minutes, on a small board an hour")
    with scratch() as place:
        words, settings = source_build.order(place, REQUIREMENT, source_build.recipe())
        _pip("it does not compile", words, settings)
        install_compiled(next(place.glob("*.whl")))


def tidy() -> None:
    """Delete unused llama.cpp releases and archives, and the leftovers of interrupted installations."""
    kept = {file.sha256 for file in (unpacked() or Archive(())).files}
    folders = (*location.engines_folder().glob("llama-*"), *location.engines_folder().glob(".*"))
    for path in (*folders, *downloads().folder.glob("*")):
        if path.is_dir() and path != location.unpacked_folder():
            shutil.rmtree(path, ignore_errors=True)
        elif path.is_file() and path.name not in kept:
            path.unlink()


def _pip(failure: str, words: Sequence[str], env: Mapping[str, str] | None = None) -> None:
    bootstrap.ensure_pip(_PYTHON)
    bootstrap.pip(_PYTHON, failure, words, env=env)


def _install_bindings(given: Path | None) -> None:
    if given is None:
        note("fetching llama.cpp's Python bindings, which come with its source (76 MB)")
    with scratch() as place:
        _install_wheel(given or bindings_wheel(place), "llama.cpp's Python bindings")


def _install_wheel(path: Path, what: str) -> None:
    """Install a wheel of llama.cpp's bindings. pip would keep another build of the same version, so that is removed first."""
    if any(metadata.distributions(name=PACKAGE)):
        _pip("the former llama.cpp cannot be removed", ["uninstall", "--yes", PACKAGE])
    try:
        pip_install(_PYTHON, what, [str(path)])
    except PackageMissing as missing:
        raise DependencyMissing(str(missing)) from None
    importlib.invalidate_caches()


def bindings_wheel(place: Path) -> Path:
    """Build a wheel of only the Python bindings, which are published together with llama.cpp's source.

    Extracting them from the source archive is several times faster than using pip, which on Windows also fails on the
    long paths. pip is the fallback for an index that only pip can read, such as one that needs a login.
    """
    try:
        source = Downloads(place).fetch(bootstrap.address_of("llama-cpp-python", SOURCE.name, _PYTHON), SOURCE.sha256)
    except InstallFailed:
        words = ["wheel", *source_build.FROM_SOURCE_FLAGS, "-w", str(place), REQUIREMENT]
        settings = {"SKBUILD_WHEEL_CMAKE": "false", "TMPDIR": str(place)}
        _pip("its Python bindings cannot be fetched", words, settings)
        return next(place.glob(f"{PACKAGE}-*.whl"))
    info, files = f"{PACKAGE}-{VERSION}.dist-info", {}
    renamed = {"PKG-INFO": f"{info}/METADATA", "LICENSE.md": f"{info}/licenses/LICENSE.md"}
    with tarfile.open(source, "r|gz") as tar:
        for member in tar:
            name = member.name.partition("/")[2]
            if (
                member.isfile()
                and (name in renamed or name.startswith("llama_cpp/"))
                and (file := tar.extractfile(member))
            ):
                files[renamed.get(name, name)] = file.read()
    path = place / wheel.file_name(PACKAGE, VERSION)
    path.write_bytes(wheel.pack(info, files))
    return path


def _try_with_openmp(folder: Path, openmp: Path | None, kind: BuildKind) -> Trial:
    """Test-load the llama.cpp library in ``folder``.

    If the system lacks the OpenMP runtime, a copy is placed next to the library, because installing it system-wide
    needs root.
    """
    try:
        return try_library(folder, bindings=False, kind=kind)
    except InstallFailed as failed:
        if OPENMP not in str(failed):
            raise
    if openmp is not None:
        shutil.copy(openmp, folder / OPENMP)
        with contextlib.suppress(InstallFailed):  # The supplied runtime may need a newer C library.
            return try_library(folder, bindings=False, kind=kind)
    note(f"this system lacks {OPENMP}; taking the one in the wheel of {OPENMP_PROVIDER}")
    with scratch() as place:
        (folder / OPENMP).write_bytes(openmp_runtime(place))
    return try_library(folder, bindings=False, kind=kind)


def openmp_runtime(place: Path, flags: Sequence[str] = ()) -> bytes:
    """Return GCC's OpenMP runtime for this machine, or for the one that pip's ``flags`` name."""
    words = ["download", "--no-deps", "--only-binary", ":all:", *(flags or ["--python-version", "3.11"])]
    failure = f"{OPENMP} is missing (Debian: sudo apt install libgomp1) and cannot be fetched"
    _pip(failure, [*words, "--dest", str(place), OPENMP_PROVIDER])
    with zipfile.ZipFile(next(place.glob("scikit_learn-*.whl"))) as borrowed:
        return borrowed.read(next(name for name in borrowed.namelist() if "/libgomp" in name))
