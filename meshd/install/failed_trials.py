"""Records the GPU builds of llama.cpp that failed their test load here, so that they are not downloaded again.

Each record is a small file in the engines folder. It is valid until the GPUs, drivers or system libraries change.
"""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine import location
from meshd.install import archives, prerequisites, shell
from meshd.install.archives import Archive

# These patterns, relative to the root folder, match files that identify a GPU or driver, or that a driver update
# replaces.
_DESCRIPTIONS: Final = ("proc/driver/nvidia/version", "sys/class/drm/renderD*/device/uevent")
_LIBRARIES: Final = ("usr/lib*/libvulkan*", "usr/lib/*/libvulkan*", "usr/share/vulkan/icd.d/*", "etc/vulkan/icd.d/*")
_ROCM_LIBRARIES: Final = ("opt/rocm*/lib/libamdhip64*", "usr/lib*/libamdhip64*", "usr/lib/*/libamdhip64*")
_WSL_LIBRARIES: Final = ("usr/lib/wsl/lib/libcuda*",)
_WINDOWS_LIBRARIES: Final = (
    "nvcuda.dll",
    "amdhip64*.dll",
    "vulkan-1.dll",
    "msvcp140.dll",
    "DriverStore/FileRepository/*/*v*k*.json",
)


def remember(archive: Archive, reason: str) -> None:
    """Record why a GPU archive failed its test load.

    CPU archives are small, so they are always retried. So are archives that Windows blocked, because that is unrelated
    to the drivers.
    """
    if archive.gpu and not location.blocked_by_windows(reason):
        # A write error is ignored, because the only cost is that the archive is downloaded again.
        with contextlib.suppress(OSError):
            _path(archive).parent.mkdir(exist_ok=True)
            _path(archive).unlink(missing_ok=True)  # The file may be hard-linked into an earlier environment.
            _path(archive).write_text(f"{_drivers()}\n{reason}", encoding="utf-8")


def recall(archive: Archive) -> str:
    """Return why a llama.cpp archive failed an earlier test load with the current GPU drivers, or ""."""
    drivers, _, reason = shell.read(_path(archive)).partition("\n")
    if not reason or drivers != _drivers():
        return ""
    return f"it has failed with these drivers before: {reason}; to try it again, delete {_path(archive).parent}"


def _path(archive: Archive) -> Path:
    return location.engines_folder() / "failed" / (archive.files[0].sha256 or archive.name)


def _drivers(root: Path = Path("/")) -> str:
    """Return a hash of this machine's platform, GPUs and driver libraries."""
    descriptions = [shell.read(path) for pattern in _DESCRIPTIONS for path in sorted(root.glob(pattern))]
    libraries = [path for pattern in (*_LIBRARIES, *_ROCM_LIBRARIES, *_WSL_LIBRARIES) for path in root.glob(pattern)]
    libraries += [path for pattern in _WINDOWS_LIBRARIES for path in prerequisites.system_folder().glob(pattern)]
    times = [(str(path), path.lstat().st_mtime) for path in sorted(libraries)]
    return hashlib.sha256(ascii((archives.this_platform(), descriptions, times)).encode()).hexdigest()
