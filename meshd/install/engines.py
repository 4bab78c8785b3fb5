"""Installs an inference engine into meshd's Python environment, whichever tool created that environment.

Installation methods are tried in turn, the quickest first, and each failure is reported with its reason. On Linux,
PyPI's torch pulls in 3 GB of CUDA, so it is installed only on request (``torch-pypi``). Failures raise InstallFailed.
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from meshd import system
from meshd.config import Config
from meshd.inference.engines import ENGINES, forget_installed
from meshd.inference.llama_engine import location
from meshd.install import archives, failed_trials, llama, offer, wheel
from meshd.install.archives import Archive, Download, TrialFailed
from meshd.install.bootstrap import (
    NO_AUTO_INSTALL_FILE,
    OFFER_PATH,
    TORCH_INDEX,
    InstallFailed,
    architecture,
    ensure_pip,
    is_termux,
    is_under_rosetta,
    note,
    output_of,
    pip_install,
)
from meshd.install.release_hashes import with_hashes
from meshd.system.state_folder import holder_of

_PYTHON: Final = Path(sys.executable)
# This file in the engines folder stores the URL at which the inviting node shares its llama.cpp build. `llama.tidy`
# deletes the file.
_SAVED_OFFER_FILE: Final = ".invite-offer"


@dataclass(frozen=True, slots=True)
class LlamaSources:
    """The sources from which llama.cpp may be installed.

    ``mirror`` and ``archive`` are user settings (see `Config`). ``offer`` is the URL of an inviting node's build. If
    ``gpu`` is false, GPU archives are skipped. ``neighbours`` lists the URLs of peers to try first.
    """

    mirror: str | None = None
    archive: str | None = None
    offer: str | None = None
    gpu: bool = True
    neighbours: tuple[str, ...] = ()

    @classmethod
    def of(cls, settings: Config, offer: str | None = None) -> LlamaSources:
        return cls(settings.llama_mirror, settings.llama_archive, offer, gpu=settings.device != "cpu")

    def candidates(self) -> list[Archive]:
        """Return the prebuilt llama.cpp archives for this device, in order of preference. This call blocks."""
        return [each for each in archives.suitable(archives.this_platform(), self.archive) if self.gpu or not each.gpu]


def known_obstacle(archive: Archive) -> str:
    """Return why a prebuilt llama.cpp archive is already known not to work on this device, or "". This call blocks."""
    return archive.obstacle(archives.this_platform()) or failed_trials.recall(archive)


@dataclass(frozen=True, slots=True)
class InstalledEngine:
    """The result of installing an engine.

    ``engine`` is gguf or torch. ``how`` says where it came from, and is "" if it was there already.
    """

    engine: str
    how: str


def why_not_by_itself() -> str:
    """Return why a node may not install an engine automatically, or "" if it may."""
    if sys.prefix == sys.base_prefix:
        return "meshd is not in an environment of its own"
    if any(os.path.exists(folder / NO_AUTO_INSTALL_FILE) for folder in location.engines_folders()):  # noqa: PTH110 - Unlike pathlib, os.path never raises here.
        return "meshd was installed without an engine"
    writable = os.access(location.engines_folder().parent, os.W_OK)
    return "" if writable else f"this node may not write to {sys.prefix}"


def is_being_added() -> bool:
    """Return whether a process is installing an engine. A partly installed engine can look complete."""
    return any(map(holder_of, location.engines_folders()))


@contextlib.contextmanager
def _alone() -> Iterator[None]:
    location.engines_folder().mkdir(parents=True, exist_ok=True)
    with (location.engines_folder() / "lock").open("ab") as lock:
        if not system.try_lock(lock.fileno()):
            note("waiting for another installation of an engine")
            system.lock(lock.fileno())
        yield


def install_engine(choice: str | None, sources: LlamaSources) -> InstalledEngine:
    """Install one of `bootstrap.ENGINE_CHOICES`. None means llama.cpp, with torch as the last resort."""
    if is_under_rosetta():
        note(
            "this Python runs under Rosetta, so its engine is slow and has no GPU; meshd's installer takes one for Apple silicon"
        )
    try:
        with _alone():
            ensure_pip(_PYTHON)
            added = _first_that_works(_install_methods(choice, _with_kept_offer(sources)))
            (location.engines_folder() / NO_AUTO_INSTALL_FILE).unlink(missing_ok=True)
            if added.engine == "gguf":
                llama.tidy()
                if choice == "auto" and any(metadata.distributions(name="transformers")):
                    _torch(pypi=False)  # The installer also upgrades an existing torch engine.
            return added
    except OSError as error:
        raise InstallFailed(f"no engine can be installed: {error}") from None


def _with_kept_offer(sources: LlamaSources) -> LlamaSources:
    """Save the URL at which an inviting node shares its llama.cpp build, or add the saved URL to ``sources``.

    This lets a retry after a failed installation download from the inviting node too.
    """
    file = location.engines_folder() / _SAVED_OFFER_FILE
    if sources.offer:
        file.write_text(sources.offer, encoding="utf-8")
    return replace(sources, offer=file.read_text(encoding="utf-8", errors="replace")) if file.exists() else sources


@dataclass(frozen=True, slots=True)
class _InstallMethod:
    """One method of installing an engine.

    ``engine`` is a key of `ENGINES`. ``lack`` starts the error message if ``attempt`` fails.
    """

    engine: str
    lack: str
    attempt: Callable[[], InstalledEngine]


def _install_methods(choice: str | None, sources: LlamaSources) -> list[_InstallMethod]:
    ready = _InstallMethod("llama", "no prebuilt llama.cpp", partial(_prebuilt_llama, sources))
    source = _InstallMethod("llama", "llama.cpp cannot be compiled", _compiled_llama)
    torch = _InstallMethod("torch", "no torch", partial(_torch, pypi=choice == "torch-pypi"))
    if choice in ("torch", "torch-pypi"):
        return [torch]
    if os.environ.get("CMAKE_ARGS") and choice != "auto":  # CMake options require a build from source.
        return [source]
    return {"gguf": [ready, source], "auto": [ready, torch, source], None: [ready, source, torch]}[choice]


def _first_that_works(ways: list[_InstallMethod]) -> InstalledEngine:
    reasons: list[str] = []
    unusable_engine = ""
    for way in ways:
        if way.engine == unusable_engine:
            continue
        if reasons:
            note(reasons[-1])
        try:
            return _marking_unfinished(way)
        except llama.DependencyMissing as missing:
            unusable_engine = way.engine
            reasons = [str(missing)]
        except InstallFailed as failed:
            reasons.append(f"{way.lack}: {failed}")
    raise InstallFailed("; ".join(reasons))


def _marking_unfinished(way: _InstallMethod) -> InstalledEngine:
    """Try one installation method, with a marker file that flags the engine as unfinished meanwhile.

    After a power cut or a kill, the marker stops a partial engine from counting as installed.
    """
    kind = ENGINES[way.engine]
    mark = location.unfinished_mark(kind.packages[0])
    if cut_short := mark.exists():
        for package in mark.parents[1].glob("*.dist-info"):
            # This deletes the metadata of packages that the interrupted run left half-installed, so that pip installs
            # them again. They lack the RECORD file, which pip writes last, but pip would still treat them as installed.
            if not (package / "RECORD").exists() and package.stat().st_mtime >= mark.stat().st_mtime:
                shutil.rmtree(package)
    forget_installed()
    if not (kind.installed or cut_short):
        mark.touch()
    try:
        added = way.attempt()
    except InstallFailed:
        # pip has rolled back this attempt, so the marker is needed only if an earlier attempt was interrupted.
        if not cut_short:
            mark.unlink(missing_ok=True)
        raise
    mark.unlink(missing_ok=True)
    return added


def requirements(extra: str) -> list[str]:
    """Return the requirements of one of meshd's pip extras, with their version bounds.

    They are installed directly, because asking for ``meshd[extra]`` could make pip fetch the unrelated meshd package on
    PyPI.
    """
    marked = (line.partition(";") for line in metadata.requires("meshd") or ())
    return [name.strip() for name, _, marker in marked if f'extra == "{extra}"' in marker]


# --- llama.cpp --------------------------------------------------------------------------------------------------------


def _compiled_llama() -> InstalledEngine:
    llama.install_from_source()
    return InstalledEngine("gguf", "compiled on this device")


def _prebuilt_llama(sources: LlamaSources) -> InstalledEngine:
    """Install a prebuilt llama.cpp, if one is better than the installed library.

    GPU archives are tried first, then the inviting node's library, then the other archives.
    """
    if named := os.environ.get("LLAMA_CPP_LIB_PATH"):
        return InstalledEngine("gguf", f"from {named}" if llama.install_for(Path(named)) else "")
    gpus, wanted, reasons = _working_gpus(), sources.candidates(), []
    if gpus is not None and sources.archive:
        here = llama.unpacked()
        wanted = [each for each in wanted if here is None or each.files[0].sha256 != here.files[0].sha256]
    elif gpus is not None:
        wanted = [each for each in wanted if each.gpu and not gpus]
    supply = _LibraryInstaller(sources)
    attempts: list[tuple[str, Callable[[], str]]] = [(each.name, partial(supply.archive, each)) for each in wanted]
    if sources.offer and gpus is None:
        better = sum(bool(each.gpu or sources.archive) for each in wanted)
        attempts.insert(better, ("the inviting node's library", supply.offered))
    for name, attempt in attempts:
        try:
            how = attempt()
        except llama.DependencyMissing:
            raise
        except InstallFailed as failed:
            reasons.append(f"{name}: {failed}")
        else:
            return _report_skipped(reasons, InstalledEngine("gguf", how))
    if gpus is not None and not (sources.archive and reasons):
        return _report_skipped(reasons, InstalledEngine("gguf", ""))
    machine = archives.this_platform()
    raise InstallFailed("; ".join(reasons) or f"its developers publish none for {machine.system} on {machine.arch}")


def _report_skipped(reasons: list[str], added: InstalledEngine) -> InstalledEngine:
    for reason in reasons:
        note(f"not taken: {reason}")
    return added


def _working_gpus() -> int | None:
    """Return how many GPUs work with the installed llama.cpp, or None if no working library is installed."""
    folder = location.library_folder()
    if folder is None or not llama.has_bindings():
        return None
    try:
        trial = llama.try_library(folder, bindings=True)
    except InstallFailed as failed:
        note(f"the llama.cpp in {folder} does not work: {failed}")
        return None
    for fault in trial.faults:
        note(f"with the installed llama.cpp, {fault}")
    return trial.gpus


class _LibraryInstaller:
    """Downloads and installs prebuilt llama.cpp libraries. Each public method returns where the library came from."""

    def __init__(self, sources: LlamaSources) -> None:
        self._sources, self._downloads = sources, llama.downloads()

    def archive(self, archive: Archive) -> str:
        if obstacle := known_obstacle(archive):
            raise InstallFailed(obstacle)
        note(f"fetching {archive.name}")
        hashed = with_hashes(archive)
        for file in hashed.files:
            self._download_from_peers(file.sha256)
            self._downloads.fetch(file.place(self._sources.mirror), file.sha256)
        try:
            llama.install_archive(hashed)
        except TrialFailed as failed:
            failed_trials.remember(archive, str(failed))
            raise
        return f"from {archive.name}"

    def _download_from_peers(self, sha256: str) -> None:
        """Try to download the file with this hash from a peer into the cache."""
        for url in self._sources.neighbours:
            with contextlib.suppress(InstallFailed):
                self._downloads.fetch(f"{url}{OFFER_PATH}?sha256={sha256}", sha256, proxy=False)
                return

    def offered(self) -> str:
        address, _, sha256 = str(self._sources.offer).rpartition("=")
        # The certificate hash (pin) in this URL can be trusted, because the installer built the URL from the invite
        # that the user pasted. No other download URL may supply a pin.
        pin = dict(parse_qsl(urlsplit(address).query)).get("pin")

        def fetch(sha256: str) -> Path:
            return self._downloads.fetch(f"{address}={sha256}", sha256, proxy=False, pin=pin)

        offered, machine = offer.read_untrusted(fetch(sha256).read_bytes()), archives.this_platform()
        if misfit := offered.misfit(machine, offer.cpu_features()):
            raise InstallFailed(misfit)
        if offered.version != llama.VERSION:
            raise InstallFailed(f"its bindings are {offered.version}, and this meshd needs {llama.VERSION}")
        note("fetching llama.cpp from the inviting node")
        openmp = fetch(offered.openmp) if offered.openmp else None
        with llama.scratch() as place:
            bindings = Path(shutil.copy(fetch(offered.wheel), place / wheel.file_name(llama.PACKAGE, llama.VERSION)))
            if not offered.archive:
                llama.install_compiled(bindings, openmp=openmp)
                return "as the inviting node compiled it"
            files = tuple(Download(offered.archive_name, fetch(each).name) for each in offered.archive)
            llama.install_archive(Archive(files), bindings=bindings, openmp=openmp)
        return f"from {offered.archive_name}, by the inviting node"


# --- torch ------------------------------------------------------------------------------------------------------------


def _torch(*, pypi: bool) -> InstalledEngine:
    intel_mac = (platform.system(), architecture()) == ("Darwin", "x86_64")
    if is_termux() or intel_mac or architecture() not in ("x86_64", "aarch64"):
        where = "Android" if is_termux() else f"{platform.system()} on {architecture()}"
        raise InstallFailed(f"there is none for {where}; GGUF models need only `meshd install gguf`")
    present = [each.version for each in metadata.distributions(name="torch")]
    if not pypi and platform.system() == "Linux" and not present:
        bounds = next(name for name in requirements("engine") if name.startswith("torch"))
        build, *source = _cpu_torch()
        # Merge both constraints into one requirement. Given two, pip first downloads the best match for the wider one,
        # which is the CUDA build.
        wanted = f"{build},{bounds.removeprefix('torch')}"
        pip_install(_PYTHON, "torch for CPUs (about 200 MB)", ["--no-deps", wanted, *source])
    replaced = [f"torch!={version}" for version in present if pypi and version.endswith("+cpu")]
    changed = pip_install(_PYTHON, "the torch engine", [*requirements("engine"), *replaced]) or not present
    return InstalledEngine("torch", "from the package index" if changed else "")


def _cpu_torch() -> list[str]:
    """Return pip's arguments for the newest CPU build: from pip's own sources if they have one, else from PyTorch's index."""
    index = os.environ.get("MESHD_TORCH_INDEX") or TORCH_INDEX
    listing = ["-I", "-m", "pip", "index", "versions", "torch", "--retries", "1", "--timeout", "10"]
    for source in ([], ["--index-url", index]):
        if newest := re.search(r"(?<![\d.])2\.[\d.]+\+cpu(?![\w.])", output_of(_PYTHON, *listing, *source) or ""):
            return [f"torch=={newest[0]}", *source]
    if architecture() == "aarch64":
        return ["torch<2.10"]  # PyPI's ARM builds of these releases do not include CUDA.
    raise InstallFailed(
        f"{index} does not answer, or has no torch for this device; run `meshd install torch-pypi` (3 GB with CUDA)"
        " or `meshd install gguf`, or name a mirror in MESHD_TORCH_INDEX"
    )
