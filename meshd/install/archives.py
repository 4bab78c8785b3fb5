"""Lists llama.cpp's official release archives, selects those that suit a machine, and unpacks them.

An archive is verified by its pinned SHA-256, so it can be downloaded from any source. The hashes belong to
`location.RELEASE`. Where a hash is empty, `release_hashes` looks it up.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any, Final

from meshd.inference.llama_engine.location import LOAD_ORDER_FILE, RELEASE, blocked_by_windows
from meshd.install import prerequisites
from meshd.install.bootstrap import InstallFailed, architecture
from meshd.install.shell import CommandResult

RELEASE_URL: Final = "https://github.com/ggml-org/llama.cpp/releases/download/{tag}"
# The Linux builds of llama.cpp need this OpenMP runtime library.
OPENMP: Final = "libgomp.so.1"
ORIGIN_FILE: Final = "origin.json"  # This file records which `Archive` a folder was unpacked from.
TEST_LOAD_ARGS: Final = ("-P", "-m", "meshd.install.trial")  # These Python arguments test-load the library in a folder.
# A test load of a llama.cpp build times out after this long. The test of each GPU has its own shorter timeout.
TRIAL_LOAD_S: Final = 900.0
# These words begin a device's refusal of another device's llama.cpp. An upgrade then continues without that library.
GPU_LOSS: Final = "it would lose its GPU"
# Each of these ROCm libraries reads its GPU kernels from the folder NAME/library beside it.
LIBRARIES_WITH_DATA: Final = ("rocblas", "hipblaslt")
_DATA_FILE: Final = re.compile(rf"(?:^|/)(({'|'.join(LIBRARIES_WITH_DATA)})/library(/\w[\w.+-]*)+)\Z")

# Only the libraries and their licences are unpacked, not the command-line tools and their helper libraries.
_UNPACKED_FILES: Final = re.compile(
    r"(?!.*(-impl|-common))(\w[\w.+-]*\.(so(\.\d+)*|dylib|dll|metal|metallib)|LICENSE[\w.-]*)"
)
# These x86 CPU flags name instruction sets that a compiler may use. The other flags describe CPU bugs and
# virtualisation.
_INSTRUCTIONS: Final = re.compile(r"s?sse|pni|avx|amx|apx|fma|f16c|bmi|abm|popcnt|movbe|adx|gfni|vaes|vpclmul|xop|tbm")


@dataclass(frozen=True, slots=True)
class Download:
    """A file to download, with its expected hash.

    If ``url`` is empty, the file is fetched by ``name`` from the official ``release`` or from a mirror.
    """

    name: str
    sha256: str
    url: str = ""
    release: str = RELEASE

    def place(self, mirror: str | None) -> str:
        """Return the URL or path from which the file is fetched."""
        return self.url or f"{(mirror or RELEASE_URL.format(tag=self.release)).rstrip('/')}/{self.name}"


@dataclass(frozen=True, slots=True)
class Archive:
    """A prebuilt llama.cpp, whose ``files`` are unpacked into one folder.

    ``gpu`` names the driver that the build needs, if any. ``glibc`` and ``macos`` are minimum versions, set where some
    systems in use are older. ``cuda13`` is true for a build with CUDA 13 rather than CUDA 12.
    """

    files: tuple[Download, ...]
    gpu: str = ""
    glibc: str = ""
    cuda13: bool = False
    macos: str = ""

    @property
    def name(self) -> str:
        return self.files[0].name

    @property
    def is_pinned(self) -> bool:
        """Whether the hashes of all its files are known."""
        return all(file.sha256 for file in self.files)

    def origin(self) -> dict[str, Any]:
        """Return the archive's file names, hashes and GPU driver as plain data, without URLs, which may hold a password."""
        return {"files": [{"name": file.name, "sha256": file.sha256} for file in self.files], "gpu": self.gpu}

    def obstacle(self, machine: Platform) -> str:
        """Return why the archive is incompatible with ``machine``, or "". The check needs no download."""
        if machine.glibc and _numbers(machine.glibc) < _numbers(self.glibc):
            return f"it needs glibc {self.glibc}, and this system has {machine.glibc}"
        if machine.macos and _numbers(machine.macos) < _numbers(self.macos):
            return f"it needs macOS {self.macos}, and this Mac has {machine.macos}"
        if self.gpu == "cuda":
            return machine.cuda13_obstacle if self.cuda13 else machine.cuda_obstacle
        return machine.rocm_obstacle if self.gpu == "rocm" else ""


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


@dataclass(frozen=True, slots=True)
class Platform:
    """A machine's OS, architecture and GPU drivers, which decide the llama.cpp builds that it can run.

    ``system`` is "Linux" only on systems with glibc. ``glibc`` and ``macos`` hold version numbers, if known. The
    ``*_obstacle`` fields explain why the drivers cannot run the CUDA 12, CUDA 13 or ROCm archive.
    """

    system: str
    arch: str
    drivers: tuple[str, ...] = ()
    glibc: str = ""
    cuda_obstacle: str = ""
    cuda13_obstacle: str = ""
    rocm_obstacle: str = ""
    macos: str = ""


class TrialFailed(InstallFailed):
    """A llama.cpp library failed its test load on this machine."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The result of a successful test load of llama.cpp: the number of working GPUs, and why the others fail.

    ``lost`` describes each feature that meshd cannot offer with this library.
    """

    gpus: int
    faults: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()

    def require_gpu(self) -> None:
        """Raise TrialFailed if no GPU passed the test."""
        if not self.gpus:
            raise TrialFailed("; ".join(self.faults) or "it finds no GPU")


_SHA256: Final = {
    "ubuntu-x64": "17b242259181d5b1b1f7719aba27929700a8b0dab39bfaef1b971a992b397b38",
    "ubuntu-vulkan-x64": "0bbcf2093f15c64c8a9bf54b809c9b2c812b982992dc2fbc9b36720c1d32cf13",
    "ubuntu-cuda-12.8-x64": "cb099350c6a025e67eefaa13f2b67b2dcce53e38a0da22476e070d166ef367ea",
    "ubuntu-rocm-10.0-x64": "f378f66f77d219ae3215f9b8d4ee366f9974782b8aec4fda88464c55a3250ced",
    "ubuntu-cuda-13.5-arm64": "",
    "ubuntu-arm64": "b4a8d17e16a1b42f6a1395dc5cd6967ec0d98005eb3be85b7eb893b082306ed4",
    "ubuntu-vulkan-arm64": "138f97d9d448b7a55c4b839366bba6e2ac7fba634f9160c9a4775a2051a1c7cb",
    "macos-arm64": "264fd872de61679c45ad57e1e21c2a2a54e29b35734ecf3d50f24166447ab8d2",
    "macos-x64": "34c19771545479a783d3b68c446383ab703033890c052d3ff0b860a5c9f59e56",
    "win-cpu-x64": "b2d794fa7587aba29f654d717ff9b73e31caeabf50a7766692903008bbe0855d",
    "win-vulkan-x64": "e58fa9a137d8046c69334005ad6fb3e904ddc7e56f2a61ad1b844335826ef3f4",
    "win-cuda-12.4-x64": "1a6c090f76fab41260b5b7597c6fb1add1fad2efaac692ae2673a22366220a29",
    "win-cuda-13.5-x64": "5ad87e0771f3a129f6461b5fc706d8c2c5e5b71b2bd1f953a4221ca4d7797fef",
    "win-rocm-10.0-x64": "2773845442fee43a21031f6d264bc1f41a870be7980892e2cd7a2d46cedc30bd",
    "win-cpu-arm64": "756a62761e476536f007c866d46fa14125f6ca32d98cee6af14685659bd9f244",
    "win-vulkan-arm64": "430849ca03a2a891baa90091670df45f29b90c2ec445aab2ad7d830ff423303c",
    "win-cuda-13.5-arm64": "d09eea1cf58f99debec50c1a7e2189677cf0be9565847720a08cf53a0cc71c11",
}
_CUDA_RUNTIME_SHA256: Final = {
    "ubuntu-cuda-12.8-x64": "485df8f0b0ab30c15807d25fd23a821aeaef62a3947722c683429491a5e0d027",
    "ubuntu-cuda-13.5-arm64": "1781bd5577c4439aea5f5e7f8bcac9f85b670c5c98529fe9f7c53b92d0e91442",
    "win-cuda-12.4-x64": "8c79a9b226de4b3cacfd1f83d24f962d0773be79f1e7b75c6af4ded7e32ae1d6",
    "win-cuda-13.5-x64": "c2bf4cc202bfbaaa7a0b75f5082457c3811326947bb216059b72839d844e9cba",
    "win-cuda-13.5-arm64": "f89e7b2457f627d052dd99f42205ddfd01964454809754cdc649cffc74320dca",
}


_OLDEST_MACOS: Final = "13.3"
_MACOS_COMPAT_VERSION: Final = (
    "10.16"  # macOS 11 and later report this version to a Python that was built for macOS 10.
)


def _archive(kind: str, gpu: str = "", *, glibc: str = "") -> Archive:
    """Return the official llama.cpp release archive for the platform and backend that ``kind`` names.

    A CUDA archive has a second file with NVIDIA's runtime libraries. On Windows, that file's name omits the release
    tag.
    """
    windows = kind.startswith("win")
    name = f"llama-{RELEASE}-bin-{kind}.{'zip' if windows else 'tar.gz'}"
    files = [Download(name, _SHA256[kind])]
    if gpu == "cuda":
        runtime = f"cudart-llama-bin-{kind}.zip" if windows else f"cudart-{name}"
        files.append(Download(runtime, _CUDA_RUNTIME_SHA256[kind]))
    return Archive(
        tuple(files), gpu, glibc, cuda13="-cuda-13." in kind, macos=_OLDEST_MACOS if kind.startswith("macos") else ""
    )


# Binaries built on these Ubuntu releases need at least these glibc versions.
_UBUNTU_22_GLIBC: Final = "2.34"
_UBUNTU_24_GLIBC: Final = "2.38"


# Archives are listed in order of preference. All include the CPU backend, and the Apple silicon one includes Metal.
ARCHIVES: Final = {
    ("Linux", "x86_64"): (
        _archive("ubuntu-cuda-12.8-x64", "cuda", glibc=_UBUNTU_24_GLIBC),
        _archive("ubuntu-rocm-10.0-x64", "rocm", glibc=_UBUNTU_24_GLIBC),
        _archive("ubuntu-vulkan-x64", "vulkan", glibc=_UBUNTU_22_GLIBC),
        _archive("ubuntu-x64", glibc=_UBUNTU_22_GLIBC),
    ),
    ("Linux", "aarch64"): (
        _archive("ubuntu-cuda-13.5-arm64", "cuda", glibc=_UBUNTU_24_GLIBC),
        _archive("ubuntu-vulkan-arm64", "vulkan", glibc=_UBUNTU_24_GLIBC),
        _archive("ubuntu-arm64", glibc=_UBUNTU_24_GLIBC),
    ),
    ("Darwin", "aarch64"): (_archive("macos-arm64"),),
    ("Darwin", "x86_64"): (_archive("macos-x64"),),
    ("Windows", "x86_64"): (
        _archive("win-cuda-13.5-x64", "cuda"),
        _archive("win-cuda-12.4-x64", "cuda"),
        _archive("win-rocm-10.0-x64", "rocm"),
        _archive("win-vulkan-x64", "vulkan"),
        _archive("win-cpu-x64"),
    ),
    ("Windows", "aarch64"): (
        _archive("win-cuda-13.5-arm64", "cuda"),
        _archive("win-vulkan-arm64", "vulkan"),
        _archive("win-cpu-arm64"),
    ),
}


def all_files() -> list[Download]:
    """Return the files of the pinned release for all platforms."""
    return [file for choices in ARCHIVES.values() for archive in choices for file in archive.files]


def suitable(machine: Platform, own: str | None = None) -> list[Archive]:
    """Return the archives to try, in order of preference.

    If the user has configured an archive (``own``, as ``PLACE#sha256=HASH``), only that archive is returned.
    """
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
    drivers = _drivers(system, dev)
    macos = platform.mac_ver()[0] if system == "Darwin" else ""
    machine = Platform(system, architecture(), drivers, glibc, macos="" if macos == _MACOS_COMPAT_VERSION else macos)
    if "cuda" in drivers:
        cuda12 = prerequisites.CUDA_12_4 if system == "Windows" else prerequisites.CUDA_12_8
        for_12, for_13 = prerequisites.cuda_obstacles(cuda12, prerequisites.CUDA_13_5)
        machine = replace(machine, cuda_obstacle=for_12, cuda13_obstacle=for_13)
    if "rocm" in drivers:
        machine = replace(machine, rocm_obstacle=prerequisites.rocm_obstacle(dev))
    return machine


def cpu_features(cpuinfo: Path = Path("/proc/cpuinfo")) -> set[str]:
    """Return the CPU's instruction sets, or an empty set if the OS does not list them."""
    text = cpuinfo.read_text(encoding="utf-8", errors="replace") if cpuinfo.exists() else ""
    arm, x86 = (" ".join(re.findall(rf"(?m)^{key}\s*:(.*)", text)).split() for key in ("Features", "flags"))
    return {*arm, *filter(_INSTRUCTIONS.match, x86)} - {"evtstrm", "cpuid"}


def _drivers(system: str, dev: Path) -> tuple[str, ...]:
    if system == "Linux":
        cuda = prerequisites.has_nvidia(dev)
        vulkan = (cuda or any(dev.glob("dri/renderD*"))) and prerequisites.loads("libvulkan.so.1")
    elif system == "Windows":
        cuda = (prerequisites.system_folder() / prerequisites.NVIDIA_ON_WINDOWS).exists()
        vulkan = (prerequisites.system_folder() / "vulkan-1.dll").exists()
    else:
        return ()
    found = {"cuda": cuda, "rocm": prerequisites.has_rocm(dev), "vulkan": vulkan}
    return tuple(driver for driver, is_here in found.items() if is_here)


def read_trial(done: CommandResult, folder: Path) -> Trial:
    """Parse the output of a test load of the library in ``folder``. Raises TrialFailed."""
    if done.code == 0 and (found := re.search(r"^gpus=(\d+)", done.text, re.MULTILINE)):
        faults = re.findall(r"^fault=(.*)", done.text, re.MULTILINE)
        lost = re.findall(r"^lost=(.*)", done.text, re.MULTILINE)
        return Trial(int(found[1]), tuple(faults), tuple(lost))
    cause = f"it crashes with signal {-done.code}" if done.code < 0 else done.last_line
    cause = cause.replace(f"{folder}{os.sep}", "").removeprefix("OSError: ")
    lack = blocked_by_windows(cause) or prerequisites.lacking_visual_cpp(folder)
    if lack and lack not in cause:
        cause = f"{lack} ({cause})"
    raise TrialFailed(f"its trial load fails: {cause}")


def gpu_loss_in(failure: str) -> str:
    """Return the part of an installation's error that refuses a llama.cpp for losing the GPU, or ""."""
    return "".join(failure.partition(GPU_LOSS)[1:])


def unpack(archive: Path, folder: Path) -> None:
    """Extract an archive's libraries into ``folder``, flattening all paths but those of ROCm's data.

    Raises InstallFailed, OSError.
    """
    folder.mkdir(parents=True, exist_ok=True)
    try:
        for path, content in _members(archive):
            name = path.rpartition("/")[2]
            if data := _DATA_FILE.search(path):
                name = data[1]
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
            elif name != LOAD_ORDER_FILE and not _UNPACKED_FILES.fullmatch(name):
                continue
            (folder / name).unlink(missing_ok=True)
            if not isinstance(content, str):
                with (folder / name).open("wb") as file:
                    shutil.copyfileobj(content, file)
            elif _UNPACKED_FILES.fullmatch(content):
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
