"""The manifest (*offer*) with which an inviting node shares its llama.cpp build with a joining device.

The invite's install command contains the offer's hash, and the offer contains the hash of each file. The joining device
already runs the inviting node's meshd, so it can trust this code too. From other nodes it accepts only archives with
pinned hashes. A llama.cpp that was chosen with ``--llama`` also needs the owner's consent to upgrades.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Set
from importlib import metadata
from pathlib import Path
from typing import Annotated, Final

import msgspec

from meshd.inference.llama_engine import location
from meshd.install import chosen_llama, llama
from meshd.install.archives import OPENMP, Platform, cpu_features, suitable, this_platform
from meshd.install.bootstrap import InstallFailed
from meshd.install.llama_choice import SHA256_PATTERN, BuildTarget, LlamaChoice
from meshd.install.wheel import installed_wheel

_GPU_VENDORS: Final = {"cuda": "NVIDIA's GPUs", "rocm": "AMD's GPUs with ROCm"}
# A compiled llama.cpp is shared only up to this many bytes, because its wheel is held in memory. Only CUDA and ROCm
# builds exceed the limit.
_MAX_COMPILED: Final = 100 << 20

Sha256 = Annotated[str, msgspec.Meta(pattern=SHA256_PATTERN)]


class LlamaOffer(msgspec.Struct, frozen=True):
    """A description of the llama.cpp build that an inviting node can share.

    ``wheel`` contains the bindings. The pinned library, if the node has it, is either in that wheel, compiled for a CPU
    with ``features``, or in the files of ``archive``. ``choice`` is the library that the node runs instead.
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
    choice: LlamaChoice | None = None

    def misfit(self, machine: Platform, features: Set[str]) -> str:
        """Return why the offered library does not suit a machine, or ""."""
        if self.choice and not (self.archive or self.features):
            return "that node does not have the pinned release"
        if misfit := BuildTarget(self.system, self.arch, self.features).misfit(machine, features):
            return misfit
        # Reject a build for a GPU that this machine lacks. It would run, but is many times larger than necessary.
        if self.gpu in _GPU_VENDORS and self.gpu not in machine.drivers:
            return f"it is for {_GPU_VENDORS[self.gpu]}"
        pinned = (each for each in suitable(machine) if each.name == self.archive_name)
        return next((each.obstacle(machine) for each in pinned), "")


def read_untrusted(data: bytes) -> LlamaOffer:
    """Decode the manifest that describes an inviting node's llama.cpp build. Raises InstallFailed."""
    try:
        return msgspec.json.decode(data[: 1 << 16], type=LlamaOffer)
    except (ValueError, RecursionError) as error:
        raise InstallFailed(f"its offer cannot be read ({error})") from None


def own_offer() -> dict[str, bytes | Path]:
    """Return the files that an invited device needs to copy this device's llama.cpp, keyed by hash.

    The encoded manifest (`LlamaOffer`) comes first. The result is empty if there is no build to share. This call
    blocks.
    """
    chosen = chosen_llama.shared_files()
    folder = (location.pinned_folder() if chosen else None) or location.library_folder()
    if folder is None:
        return {}
    machine = this_platform()
    features = cpu_features()
    unpacked = llama.unpacked() if folder == location.unpacked_folder() else None
    try:
        is_compiled = folder == location.compiled_folder()
        compiled = is_compiled and features and _size(folder) <= _MAX_COMPILED
        if not (unpacked or compiled or chosen):
            return {}
        version = metadata.version(llama.PACKAGE)
        wheel = b"" if is_compiled and not compiled else installed_wheel(llama.PACKAGE, "llama_cpp")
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
        choice=chosen_llama.current() if chosen else None,
    )
    return {**{_hash(data): data for data in (msgspec.json.encode(offer), wheel, openmp) if data}, **archive, **chosen}


def _openmp_files(folder: Path) -> list[Path]:
    """Return the files of the OpenMP runtime that the library links to, which a minimal Linux lacks."""
    places = (folder, Path(f"/usr/lib/{this_platform().arch}-linux-gnu"), Path("/usr/lib64"), Path("/usr/lib"))
    return [place / OPENMP for place in places if (place / OPENMP).is_file()]


def _size(folder: Path) -> int:
    return sum(path.lstat().st_size for path in folder.iterdir())


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
