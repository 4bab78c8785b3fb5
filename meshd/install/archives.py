"""llama.cpp's official archives: their pinned hashes, which of them suit a machine, and how one is unpacked.

An archive is known by its SHA-256 alone, so it may come from anywhere. The hashes are those of `location.RELEASE`.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import sys
import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

from meshd.inference.llama_engine.location import RELEASE
from meshd.install import prerequisites
from meshd.install.bootstrap import InstallFailed, architecture, output_of
from meshd.install.shell import Done

OFFICIAL: Final = f"https://github.com/ggml-org/llama.cpp/releases/download/{RELEASE}"
OPENMP: Final = "libgomp.so.1"
ORIGIN: Final = "origin.json"  # in an unpacked folder: its `Archive`
TRIAL: Final = ("-P", "-m", "meshd.install.trial")  # Python's arguments for the trial load of a folder
TRIAL_LOAD_S: Final = 900.0  # each GPU has a shorter deadline of its own

# The libraries and their licences, without the tools and what only they need.
_WANTED: Final = re.compile(r"(?!.*(-impl|-common))(\w[\w.+-]*\.(so(\.\d+)*|dylib|dll|metal|metallib)|LICENSE[\w.-]*)")


@dataclass(frozen=True, slots=True)
class Download:
    """A file that is accepted only with its hash. Without a ``url``, it is ``name`` in the release's folder or a mirror's."""

    name: str
    sha256: str
    url: str = ""

    def place(self, mirror: str | None) -> str:
        """Return its URL or path."""
        return self.url or f"{(mirror or OFFICIAL).rstrip('/')}/{self.name}"


@dataclass(frozen=True, slots=True)
class Archive:
    """A build of llama.cpp. Its ``files`` are unpacked into one folder. ``gpu`` is the driver that it needs, if any.

    ``glibc`` is the oldest C library that it runs with, where that is newer than on some systems in use.
    """

    files: tuple[Download, ...]
    gpu: str = ""
    glibc: str = ""

    @property
    def name(self) -> str:
        return self.files[0].name

    def origin(self) -> dict[str, Any]:
        """Return it as plain data, without an address that may hold a password."""
        return {"files": [{"name": file.name, "sha256": file.sha256} for file in self.files], "gpu": self.gpu}

    def obstacle(self, machine: Platform) -> str:
        """Return why it would not run on a machine that it is made for, or "". That is known without a download."""
        if machine.glibc and _numbers(machine.glibc) < _numbers(self.glibc):
            return f"it needs glibc {self.glibc}, and this system has {machine.glibc}"
        return machine.cuda_obstacle if self.gpu == "cuda" else ""


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


@dataclass(frozen=True, slots=True)
class Platform:
    """What decides which builds run on a machine. ``system`` is "Linux" only with glibc, whose version is ``glibc``.

    ``cuda_obstacle`` says why NVIDIA's driver cannot run the archive for it.
    """

    system: str
    arch: str
    drivers: tuple[str, ...] = ()
    glibc: str = ""
    cuda_obstacle: str = ""


class TrialFailed(InstallFailed):
    """A library does not work on this machine."""


@dataclass(frozen=True, slots=True)
class Trial:
    """A trial load that was passed: the number of GPUs that compute, and why the others do not."""

    gpus: int
    faults: tuple[str, ...] = ()

    def require_gpu(self) -> None:
        """Raises TrialFailed if no GPU computes."""
        if not self.gpus:
            raise TrialFailed("; ".join(self.faults) or "it finds no GPU")


def _file(kind: str, sha256: str, prefix: str = "") -> Download:
    return Download(f"{prefix}llama-{RELEASE}-bin-{kind}.{'zip' if kind.startswith('win') else 'tar.gz'}", sha256)


_SHA256: Final = {
    "ubuntu-x64": "17b242259181d5b1b1f7719aba27929700a8b0dab39bfaef1b971a992b397b38",
    "ubuntu-vulkan-x64": "0bbcf2093f15c64c8a9bf54b809c9b2c812b982992dc2fbc9b36720c1d32cf13",
    "ubuntu-cuda-12.8-x64": "cb099350c6a025e67eefaa13f2b67b2dcce53e38a0da22476e070d166ef367ea",
    "ubuntu-arm64": "b4a8d17e16a1b42f6a1395dc5cd6967ec0d98005eb3be85b7eb893b082306ed4",
    "ubuntu-vulkan-arm64": "138f97d9d448b7a55c4b839366bba6e2ac7fba634f9160c9a4775a2051a1c7cb",
    "macos-arm64": "264fd872de61679c45ad57e1e21c2a2a54e29b35734ecf3d50f24166447ab8d2",
    "macos-x64": "34c19771545479a783d3b68c446383ab703033890c052d3ff0b860a5c9f59e56",
    "win-cpu-x64": "b2d794fa7587aba29f654d717ff9b73e31caeabf50a7766692903008bbe0855d",
    "win-vulkan-x64": "e58fa9a137d8046c69334005ad6fb3e904ddc7e56f2a61ad1b844335826ef3f4",
}
_CUDA_RUNTIME: Final = _file(
    "ubuntu-cuda-12.8-x64", "485df8f0b0ab30c15807d25fd23a821aeaef62a3947722c683429491a5e0d027", "cudart-"
)


def _archive(kind: str, gpu: str = "", *more: Download, glibc: str = "") -> Archive:
    return Archive((_file(kind, _SHA256[kind]), *more), gpu, glibc)


_UBUNTU_24: Final = "2.38"  # what a build on Ubuntu 24.04 needs of glibc


# The best first. Every one also has the processor's kernels, and the one for Apple silicon has Metal.
ARCHIVES: Final = {
    ("Linux", "x86_64"): (
        _archive("ubuntu-cuda-12.8-x64", "cuda", _CUDA_RUNTIME, glibc=_UBUNTU_24),
        _archive("ubuntu-vulkan-x64", "vulkan"),
        _archive("ubuntu-x64"),
    ),
    ("Linux", "aarch64"): (
        _archive("ubuntu-vulkan-arm64", "vulkan", glibc=_UBUNTU_24),
        _archive("ubuntu-arm64", glibc=_UBUNTU_24),
    ),
    ("Darwin", "aarch64"): (_archive("macos-arm64"),),
    ("Darwin", "x86_64"): (_archive("macos-x64"),),
    ("Windows", "x86_64"): (_archive("win-vulkan-x64", "vulkan"), _archive("win-cpu-x64")),
}


def suitable(machine: Platform, own: str | None = None) -> list[Archive]:
    """Return the archives to try, the best first. The owner's ``own``, as ``PLACE#sha256=HASH``, replaces them all."""
    if own:
        place, _, sha256 = own.rpartition("#sha256=")
        return [Archive((Download(re.split(r"[/\\]", place)[-1], sha256.lower(), place),))]
    return [each for each in ARCHIVES.get((machine.system, machine.arch), ()) if each.gpu in ("", *machine.drivers)]


def this_platform(dev: Path = Path("/dev")) -> Platform:
    """Return the platform of this machine."""
    system = platform.system()
    libc, glibc = platform.libc_ver() if system == "Linux" else ("", "")
    if system == "Linux" and libc != "glibc":
        return Platform(f"Linux with {libc or 'another C library than glibc'}", architecture())
    drivers = []
    if system == "Linux" and any(dev.glob("nvidia[0-9]*")):
        drivers.append("cuda")
    if system == "Linux" and (drivers or any(dev.glob("dri/renderD*"))) and loads("libvulkan.so.1"):
        drivers.append("vulkan")
    if system == "Windows" and (prerequisites.system_folder() / "vulkan-1.dll").exists():
        drivers.append("vulkan")
    cuda_obstacle = prerequisites.cuda_obstacle() if "cuda" in drivers else ""
    return Platform(system, architecture(), tuple(drivers), glibc, cuda_obstacle)


def loads(library: str) -> bool:
    """Return whether the system has a shared library. Another process loads it, because it may start threads."""
    return output_of(sys.executable, "-ISc", "import ctypes, sys; ctypes.CDLL(sys.argv[1])", library) is not None


def read_trial(done: Done, folder: Path) -> Trial:
    """Return the result of the trial load of ``folder``. Raises TrialFailed."""
    if done.code == 0 and (found := re.search(r"^gpus=(\d+)", done.text, re.MULTILINE)):
        return Trial(int(found[1]), tuple(re.findall(r"^fault=(.*)", done.text, re.MULTILINE)))
    cause = f"it crashes with signal {-done.code}" if done.code < 0 else done.last_line
    cause = cause.replace(f"{folder}{os.sep}", "").removeprefix("OSError: ")
    if lack := prerequisites.lacking_visual_cpp(folder):
        cause = f"{lack} ({cause})"
    raise TrialFailed(f"its trial load fails: {cause}")


def unpack(archive: Path, folder: Path) -> None:
    """Put an archive's libraries into ``folder``, whatever folders they have in it. Raises InstallFailed, OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    try:
        for path, content in _members(archive):
            name = path.rpartition("/")[2]
            if not _WANTED.fullmatch(name):
                continue
            (folder / name).unlink(missing_ok=True)
            if not isinstance(content, str):
                with (folder / name).open("wb") as file:
                    shutil.copyfileobj(content, file)
            elif _WANTED.fullmatch(content):
                (folder / name).symlink_to(content)
    except (tarfile.TarError, zipfile.BadZipFile, zlib.error, EOFError) as error:
        raise InstallFailed(f"it is no tar or zip archive ({str(error).splitlines()[0]})") from None


def _members(archive: Path) -> Iterator[tuple[str, IO[bytes] | str]]:
    """Yield each member's path with its content, or with the name of the file that it links to."""
    if zipfile.is_zipfile(archive):
        with zipfile.ZipFile(archive) as zipped:
            for name in zipped.namelist():
                with zipped.open(name) as content:
                    yield name, content
        return
    with tarfile.open(archive, "r|*") as tar:
        for member in tar:
            if member.issym() or member.islnk():
                yield member.name, member.linkname.rpartition("/")[2]
            elif stream := tar.extractfile(member):
                yield member.name, stream
