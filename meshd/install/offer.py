"""The manifest (*offer*) with which an inviting node shares its llama.cpp build with a joining device.

The invite's install command contains the offer's hash, and the offer contains the hash of each file. The joining device
already runs the inviting node's meshd, so it can trust this code too. From other nodes it accepts only archives with
pinned hashes.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Set
from importlib import metadata
from pathlib import Path
from typing import Annotated, Final

import msgspec

from meshd.inference.llama_engine import location
from meshd.install import llama
from meshd.install.archives import OPENMP, Platform, suitable, this_platform
from meshd.install.bootstrap import InstallFailed
from meshd.install.wheel import installed_wheel

_GPU_VENDORS: Final = {"cuda": "NVIDIA's GPUs", "rocm": "AMD's GPUs with ROCm"}
# A compiled llama.cpp is shared only up to this many bytes, because its wheel is held in memory. Only CUDA and ROCm
# builds exceed the limit.
_MAX_COMPILED: Final = 100 << 20
# These x86 CPU flags name instruction sets that a compiler may use. The other flags describe CPU bugs and
# virtualisation.
_INSTRUCTIONS: Final = re.compile(r"s?sse|pni|avx|amx|apx|fma|f16c|bmi|abm|popcnt|movbe|adx|gfni|vaes|vpclmul|xop|tbm")

Sha256 = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class LlamaOffer(msgspec.Struct, frozen=True):
    """A description of the llama.cpp build that an inviting node can share.

    ``wheel`` contains the bindings. The library is either in that wheel, compiled for a CPU with ``features``, or in
    the files of ``archive``.
    """

    system: str
    arch: str
    version: str
    wheel: Sha256
    features: tuple[str, ...] = ()
    archive: tuple[Sha256, ...] = ()
    archive_name: str = ""
    gpu: str = ""
    openmp: Sha256 | None = None

    def misfit(self, machine: Platform, features: Set[str]) -> str:
        """Return why the offered library does not suit a machine, or ""."""
        if (machine.system, machine.arch) != (self.system, self.arch):
            return f"it is for {self.system} on {self.arch}"
        # Reject a build for a GPU that this machine lacks. It would run, but is many times larger than necessary.
        if self.gpu in _GPU_VENDORS and self.gpu not in machine.drivers:
            return f"it is for {_GPU_VENDORS[self.gpu]}"
        pinned = (each for each in suitable(machine) if each.name == self.archive_name)
        if obstacle := next((each.obstacle(machine) for each in pinned), ""):
            return obstacle
        lacking = sorted(set(self.features) - features)
        return f"it was compiled for a CPU with {', '.join(lacking[:3])}" if lacking else ""


def read_untrusted(data: bytes) -> LlamaOffer:
    """Decode the manifest that describes an inviting node's llama.cpp build. Raises InstallFailed."""
    try:
        return msgspec.json.decode(data[: 1 << 16], type=LlamaOffer)
    except (ValueError, RecursionError) as error:
        raise InstallFailed(f"its offer cannot be read ({error})") from None


def cpu_features(cpuinfo: Path = Path("/proc/cpuinfo")) -> set[str]:
    """Return the CPU's instruction sets, or an empty set if the OS does not list them."""
    text = cpuinfo.read_text(encoding="utf-8", errors="replace") if cpuinfo.exists() else ""
    arm, x86 = (" ".join(re.findall(rf"(?m)^{key}\s*:(.*)", text)).split() for key in ("Features", "flags"))
    return {*arm, *filter(_INSTRUCTIONS.match, x86)} - {"evtstrm", "cpuid"}


def own_offer() -> dict[str, bytes | Path]:
    """Return the files that an invited device needs to copy this device's llama.cpp, keyed by hash.

    The encoded manifest (`LlamaOffer`) comes first. The result is empty if there is no build to share. This call
    blocks.
    """
    folder, machine = location.library_folder(), this_platform()
    compiled, features = folder is not None and folder == location.compiled_folder(), cpu_features()
    unpacked = llama.unpacked() if folder == location.unpacked_folder() else None
    try:
        if folder is None or not (unpacked or (compiled and features and _size(folder) <= _MAX_COMPILED)):
            return {}
        version, wheel = metadata.version(llama.PACKAGE), installed_wheel(llama.PACKAGE, "llama_cpp")
        openmp = next((path.read_bytes() for path in _openmp_files(folder)), b"")
    except (OSError, metadata.PackageNotFoundError) as error:
        logging.getLogger(__name__).warning("invited devices cannot take this device's llama.cpp: %s", error)
        return {}
    archive = {file.sha256: llama.downloads().folder / file.sha256 for file in (unpacked.files if unpacked else ())}
    offer = LlamaOffer(
        machine.system,
        machine.arch,
        version,
        _hash(wheel),
        features=tuple(sorted(features)) if compiled else (),
        archive=tuple(archive),
        archive_name=unpacked.name if unpacked else "",
        gpu=unpacked.gpu if unpacked else "",
        openmp=_hash(openmp) if openmp else None,
    )
    return {**{_hash(data): data for data in (msgspec.json.encode(offer), wheel, openmp) if data}, **archive}


def _openmp_files(folder: Path) -> list[Path]:
    """Return the files of the OpenMP runtime that the library links to, which a minimal Linux lacks."""
    places = (folder, Path(f"/usr/lib/{this_platform().arch}-linux-gnu"), Path("/usr/lib64"), Path("/usr/lib"))
    return [place / OPENMP for place in places if (place / OPENMP).is_file()]


def _size(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.iterdir())


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
