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
from meshd.install import archives, chosen_llama, failed_trials, llama, offer, wheel
from meshd.install.archives import GPU_LOSS, Archive, Download, Trial, TrialFailed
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
from meshd.install.downloads import Downloads
from meshd.install.llama_choice import PINNED, LlamaChoice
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
    ``allows_upgrades`` is the owner's consent, without which the inviting node may supply only the pinned release.
    """

    mirror: str | None = None
    archive: str | None = None
    offer: str | None = None
    gpu: bool = True
    neighbours: tuple[str, ...] = ()
    allows_upgrades: bool = False

    @classmethod
    def of(cls, settings: Config, offer: str | None = None) -> LlamaSources:
        return cls(settings.llama_mirror, settings.llama_archive, offer, gpu=settings.device != "cpu")

    def candidates(self, chosen: LlamaChoice = PINNED) -> list[Archive]:
        """Return the prebuilt llama.cpp archives for this device, in order of preference. This call blocks."""
        machine = archives.this_platform()
        suitable = archives.suitable(machine, self.archive) if chosen == PINNED else chosen.suitable(machine)
        return [each for each in suitable if self.gpu or not each.gpu]


def why_not_carried(chosen: LlamaChoice) -> str:
    """Return why this device cannot take the llama.cpp that another device chose, or "". This call blocks."""
    if os.environ.get("LLAMA_CPP_LIB_PATH"):
        return "LLAMA_CPP_LIB_PATH is set there"
    if not ENGINES["llama"].installed:
        return "it has no GGUF engine; run `meshd install gguf` there"
    return chosen.misfit(archives.this_platform(), archives.cpu_features())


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


def install_engine(choice: str | None, sources: LlamaSources, library: str | None = None) -> InstalledEngine:
    """Install one of `bootstrap.ENGINE_CHOICES`. None means llama.cpp, with torch as the last resort.

    ``library`` is the value of ``--llama``. Without it, an earlier choice of a llama.cpp stays.
    """
    if is_under_rosetta():
        note(
            "this Python runs under Rosetta, so its engine is slow and has no GPU; meshd's installer takes one for Apple silicon"
        )
    try:
        with _alone():
            # A device of a fleet may have neither pip nor a package index, and needs neither for a library alone.
            if choice != "gguf" or not llama.has_bindings():
                ensure_pip(_PYTHON)
            sources = _with_kept_offer(sources)
            former = location.chosen_folder()
            try:
                added = (
                    _switch_llama(library, sources) if library else _first_that_works(_install_methods(choice, sources))
                )
            finally:
                chosen_llama.tidy(former)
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
    if choice in ("torch", "torch-pypi"):
        return [_InstallMethod("torch", "no torch", partial(_torch, pypi=choice == "torch-pypi"))]
    chosen = PINNED if os.environ.get("LLAMA_CPP_LIB_PATH") else chosen_llama.current()
    if chosen is None:
        return [*_invited_methods(sources), *_pinned_methods(choice, sources)]
    if chosen == PINNED:
        return _pinned_methods(choice, sources)
    note(f"keeping llama.cpp {chosen.name}; `meshd install gguf --llama pinned` returns to {location.RELEASE}")
    return [_InstallMethod("llama", f"llama.cpp {chosen.name} does not work", partial(_chosen_llama, chosen, sources))]


def _pinned_methods(choice: str | None, sources: LlamaSources) -> list[_InstallMethod]:
    ready = _InstallMethod("llama", "no prebuilt llama.cpp", partial(_prebuilt_llama, sources))
    source = _InstallMethod("llama", "llama.cpp cannot be compiled", _compiled_llama)
    torch = _InstallMethod("torch", "no torch", partial(_torch, pypi=False))
    if os.environ.get("CMAKE_ARGS") and choice != "auto":  # CMake options require a build from source.
        return [source]
    return {"gguf": [ready, source], "auto": [ready, torch, source], None: [ready, source, torch]}[choice]


def _invited_methods(sources: LlamaSources) -> list[_InstallMethod]:
    """Return the method that installs the llama.cpp which the inviting node chose, if it chose one."""
    try:
        offered = _LibraryInstaller(sources, llama.downloads()).read_offer() if sources.offer else None
    except InstallFailed:  # The attempt to fetch that node's pinned library reports this.
        return []
    if offered is None or offered.choice is None:
        return []
    lack = f"the inviting node's llama.cpp {offered.choice.name} is not taken"
    if not sources.allows_upgrades:
        note(f"{lack}, because this device does not allow upgrades; `meshd install gguf --llama` installs another")
        return []
    return [_InstallMethod("llama", lack, partial(_chosen_llama, offered.choice, sources, offered, is_carried=True))]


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


def _switch_llama(given: str, sources: LlamaSources) -> InstalledEngine:
    """Install the llama.cpp that a value of ``--llama`` names, and record the choice."""
    if os.environ.get("LLAMA_CPP_LIB_PATH"):
        raise InstallFailed("LLAMA_CPP_LIB_PATH takes precedence over --llama; unset it first")
    chosen = chosen_llama.resolve(given)
    if chosen == PINNED:
        _first_that_works(_pinned_methods("gguf", sources))
        chosen_llama.record(PINNED, None)
        return InstalledEngine("gguf", f"{location.RELEASE}, the pinned release")
    lack = f"llama.cpp {chosen.name} is refused, and nothing has changed"
    attempt = partial(_chosen_llama, chosen, sources, is_carried=chosen_llama.is_carried(given))
    added = _first_that_works([_InstallMethod("llama", lack, attempt)])
    if not added.how:  # A repeated choice is recorded too, because the node's overlay may hold another.
        chosen_llama.record(chosen, location.chosen_folder())
    return InstalledEngine("gguf", added.how or chosen.name)


def _add_reference(sources: LlamaSources) -> None:
    """Install the pinned llama.cpp beside a chosen one. Engines compare the two to find the models that they compute alike."""
    if location.pinned_folder() is not None:
        return
    try:
        _prebuilt_llama(replace(sources, gpu=False))
    except InstallFailed as failed:
        note(
            f"warning: without the pinned llama.cpp to compare with, failover is exact only among equal libraries: {failed}"
        )


def _chosen_llama(
    chosen: LlamaChoice, sources: LlamaSources, offered: offer.LlamaOffer | None = None, *, is_carried: bool = False
) -> InstalledEngine:
    """Install the best archive of a chosen llama.cpp, unless it is installed and works.

    ``is_carried`` means that the choice was made on another device.
    """
    gpus = _working_gpus(location.library_folder()) if chosen == chosen_llama.current() else None
    wanted = sources.candidates(chosen)
    if gpus is not None:
        wanted = [each for each in wanted if each.gpu and not gpus]
    elif misfit := chosen.misfit(archives.this_platform(), archives.cpu_features()):
        raise InstallFailed(misfit)
    supply = _LibraryInstaller(sources, chosen_llama.downloads())
    accept = partial(_check_gpu_loss, chosen, sources, refuses=is_carried)
    attempt = partial(supply.chosen, chosen, offered=offered, accept=accept)
    how, reasons = _first_library([(each.name, partial(attempt, each)) for each in wanted])
    if not how and gpus is None:
        raise InstallFailed("; ".join(reasons).removeprefix(f"{chosen.name}: "))
    _add_reference(sources)
    return _report_skipped(reasons, InstalledEngine("gguf", how))


def _check_gpu_loss(chosen: LlamaChoice, sources: LlamaSources, trial: Trial, *, refuses: bool) -> None:
    """Warn about the GPU faults of a new library. If it ``refuses``, raise InstallFailed instead of losing the GPU."""
    if not sources.gpu:
        return
    if trial.gpus or not _has_gpu_without(chosen, sources):
        for fault in trial.faults:
            note(f"warning: with llama.cpp {chosen.name}, {fault}")
        return
    cause = "; ".join(trial.faults) or "the library finds no GPU"
    if refuses:
        raise InstallFailed(f"{GPU_LOSS} ({cause}); run `meshd install gguf --llama` on that device to choose a build")
    note(f"warning: this device loses its GPU: {cause}; `meshd install gguf --llama pinned` returns to the pin")


def _has_gpu_without(chosen: LlamaChoice, sources: LlamaSources) -> bool:
    """Return whether a GPU works with the installed library, or on a new device is expected to work with the pin."""
    if (folder := location.library_folder()) is None:
        # If the GPU archives of another release have just failed, those of the pin are unlikely to work.
        return chosen.target is not None and any(each.gpu and not known_obstacle(each) for each in sources.candidates())
    try:
        return llama.try_library(folder, bindings=False, kind="unpinned").gpus > 0
    except TrialFailed:
        return False


def _compiled_llama() -> InstalledEngine:
    llama.install_from_source()
    return InstalledEngine("gguf", "compiled on this device")


def _prebuilt_llama(sources: LlamaSources) -> InstalledEngine:
    """Install a prebuilt llama.cpp, if one is better than the installed library.

    GPU archives are tried first, then the inviting node's library, then the other archives.
    """
    if named := os.environ.get("LLAMA_CPP_LIB_PATH"):
        return InstalledEngine("gguf", f"from {named}" if llama.install_for(Path(named)) else "")
    gpus = _working_gpus(location.pinned_folder())
    wanted = sources.candidates()
    if gpus is not None and sources.archive:
        here = llama.unpacked()
        wanted = [each for each in wanted if here is None or each.files[0].sha256 != here.files[0].sha256]
    elif gpus is not None:
        wanted = [each for each in wanted if each.gpu and not gpus]
    supply = _LibraryInstaller(sources, llama.downloads())
    attempts: list[tuple[str, Callable[[], str]]] = [(each.name, partial(supply.archive, each)) for each in wanted]
    if sources.offer and gpus is None:
        better = sum(bool(each.gpu or sources.archive) for each in wanted)
        attempts.insert(better, ("the inviting node's library", supply.offered))
    how, reasons = _first_library(attempts)
    if how:
        return _report_skipped(reasons, InstalledEngine("gguf", how))
    if gpus is not None and not (sources.archive and reasons):
        return _report_skipped(reasons, InstalledEngine("gguf", ""))
    machine = archives.this_platform()
    raise InstallFailed("; ".join(reasons) or f"its developers publish none for {machine.system} on {machine.arch}")


def _first_library(attempts: list[tuple[str, Callable[[], str]]]) -> tuple[str, list[str]]:
    """Try the named libraries in turn. Return the origin of the one that works, or "", and why the others failed."""
    reasons: list[str] = []
    for name, attempt in attempts:
        try:
            return attempt(), reasons
        except llama.DependencyMissing:
            raise
        except InstallFailed as failed:
            reasons.append(f"{name}: {failed}")
    return "", reasons


def _report_skipped(reasons: list[str], added: InstalledEngine) -> InstalledEngine:
    for reason in reasons:
        note(f"not taken: {reason}")
    return added


def _working_gpus(folder: Path | None) -> int | None:
    """Return how many GPUs work with the llama.cpp in ``folder``, or None if that is no working library."""
    if folder is None or not llama.has_bindings():
        return None
    try:
        is_pinned = folder == location.pinned_folder()
        trial = llama.try_library(folder, bindings=True, kind="official" if is_pinned else "unpinned")
    except InstallFailed as failed:
        note(f"the llama.cpp in {folder} does not work: {failed}")
        return None
    for fault in trial.faults:
        note(f"with the installed llama.cpp, {fault}")
    llama.report_losses(trial)
    return trial.gpus


@contextlib.contextmanager
def _unless_known_to_fail(archive: Archive) -> Iterator[None]:
    """Refuse an archive that cannot work here, and remember a failed test load."""
    if obstacle := known_obstacle(archive):
        raise InstallFailed(obstacle)
    try:
        yield
    except TrialFailed as failed:
        failed_trials.remember(archive, str(failed))
        raise


class _LibraryInstaller:
    """Downloads prebuilt llama.cpp libraries into ``downloads``, and installs them."""

    def __init__(self, sources: LlamaSources, downloads: Downloads) -> None:
        self._sources = sources
        self._downloads = downloads

    def archive(self, archive: Archive) -> str:
        """Install an archive of the pinned release, and return where it came from."""
        with _unless_known_to_fail(archive):
            note(f"fetching {archive.name}")
            hashed = with_hashes(archive)
            for file in hashed.files:
                self._download_from_peers(file.sha256)
                self._downloads.fetch(file.place(self._sources.mirror), file.sha256)
            llama.install_archive(hashed)
        return f"from {archive.name}"

    def chosen(
        self, chosen: LlamaChoice, archive: Archive, offered: offer.LlamaOffer | None, accept: Callable[[Trial], None]
    ) -> str:
        """Install an archive of a chosen llama.cpp, and return where it came from."""
        if not archive.is_pinned:
            raise InstallFailed("the release has no such archive with a published hash")
        with _unless_known_to_fail(archive), llama.scratch() as place:
            for file in archive.files:
                self._download_chosen(chosen, file)
            bindings = openmp = None
            # A wheel for certain CPU features holds a compiled library besides the bindings.
            if offered and offered.version == llama.VERSION and not offered.features:
                with contextlib.suppress(InstallFailed):  # The package index has both too.
                    bindings, openmp = self._offered_dependencies(offered, place)
            chosen_llama.install(chosen, archive, bindings=bindings, openmp=openmp, accept=accept)
        return chosen.name if chosen.target else f"from {archive.name}"

    def _download_chosen(self, chosen: LlamaChoice, file: Download) -> None:
        if self._downloads.find(file.sha256):
            return
        note(f"fetching {file.name}")
        if self._sources.offer:
            with contextlib.suppress(InstallFailed):  # The inviting node has only its own platform's archive.
                self._from_inviter(file.sha256)
        self._download_from_peers(file.sha256)
        if chosen.target is None:
            self._downloads.fetch(file.place(self._sources.mirror), file.sha256)
        elif not self._downloads.find(file.sha256):
            raise InstallFailed("neither this device nor a peer has its files; name its folder with --llama again")

    def _download_from_peers(self, sha256: str) -> None:
        """Try to download the file with this hash from a peer into the cache."""
        for url in self._sources.neighbours:
            with contextlib.suppress(InstallFailed):
                self._downloads.fetch(f"{url}{OFFER_PATH}?sha256={sha256}", sha256, proxy=False)
                return

    def _from_inviter(self, sha256: str) -> Path:
        address = str(self._sources.offer).rpartition("=")[0]
        # The certificate hash (pin) in this URL can be trusted, because the installer built the URL from the invite
        # that the user pasted. No other download URL may supply a pin.
        pin = dict(parse_qsl(urlsplit(address).query)).get("pin")
        return self._downloads.fetch(f"{address}={sha256}", sha256, proxy=False, pin=pin)

    def read_offer(self) -> offer.LlamaOffer:
        """Download the description of the inviting node's llama.cpp."""
        return offer.read_untrusted(self._from_inviter(str(self._sources.offer).rpartition("=")[2]).read_bytes())

    def _offered_dependencies(self, offered: offer.LlamaOffer, place: Path) -> tuple[Path, Path | None]:
        """Download the inviting node's wheel of the bindings and its OpenMP runtime."""
        bindings = shutil.copy(self._from_inviter(offered.wheel), place / wheel.file_name(llama.PACKAGE, llama.VERSION))
        return Path(bindings), self._from_inviter(offered.openmp) if offered.openmp else None

    def offered(self) -> str:
        """Install the inviting node's build of the pinned release, and return where it came from."""
        offered = self.read_offer()
        if misfit := offered.misfit(archives.this_platform(), archives.cpu_features()):
            raise InstallFailed(misfit)
        if offered.version != llama.VERSION:
            raise InstallFailed(f"its bindings are {offered.version}, and this meshd needs {llama.VERSION}")
        note("fetching llama.cpp from the inviting node")
        with llama.scratch() as place:
            bindings, openmp = self._offered_dependencies(offered, place)
            if not offered.archive:
                llama.install_compiled(bindings, openmp=openmp)
                return "as the inviting node compiled it"
            files = tuple(Download(offered.archive_name, self._from_inviter(each).name) for each in offered.archive)
            llama.install_archive(Archive(files), bindings=bindings, openmp=openmp)
        return f"from {offered.archive_name}, by the inviting node"


# --- torch ------------------------------------------------------------------------------------------------------------


def _torch(*, pypi: bool) -> InstalledEngine:
    intel_mac = (platform.system(), architecture()) == ("Darwin", "x86_64")
    if is_termux() or intel_mac or architecture() not in ("x86_64", "aarch64"):
        where = "Android" if is_termux() else f"{platform.system()} on {architecture()}"
        raise InstallFailed(f"there is none for {where}; GGUF models need only `meshd install gguf`")
    present = wheel.installed_versions("torch")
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
