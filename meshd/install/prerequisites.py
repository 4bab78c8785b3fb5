"""Checks the system dependencies of prebuilt llama.cpp: NVIDIA's driver, ROCm and the Visual C++ runtime."""

from __future__ import annotations

import ctypes.util
import os
import platform
import re
import struct
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd.install.bootstrap import architecture, output_of

# --- NVIDIA's driver --------------------------------------------------------------------------------------------------
# An archive has machine code for a few GPU generations, which somewhat older drivers can also run. For other GPUs the
# driver must JIT-compile the kernels. A driver for an older CUDA cannot do that: it lists the GPU, but fails at the
# first computation.


@dataclass(frozen=True, slots=True)
class Toolkit:
    """The CUDA toolkit that an archive was built with, and the drivers that it requires.

    Versions use the driver API's numbering, and GPUs are given as compute capabilities. ``first_driver`` (CUDA
    ``first_version``) is the oldest driver that runs the precompiled ``machine_code``. ``own_driver`` can JIT-compile
    for any supported GPU.
    """

    version: int
    first_version: int
    first_driver: str
    own_driver: str
    machine_code: tuple[int, ...]
    oldest_card: int


NVIDIA_ON_WINDOWS: Final = "nvcuda.dll"
_NVIDIA_ON_LINUX: Final = "libcuda.so.1"
# The CUDA 12.4 build is for Windows, whose NVIDIA drivers have different version numbers than those for Linux.
CUDA_12_4: Final = Toolkit(12040, 12000, "528", "551", (86, 89), 50)
# Drivers before 550 cannot decompress this build's kernels.
CUDA_12_8: Final = Toolkit(12080, 12040, "550", "570", (86, 89), 50)
CUDA_13_5: Final = Toolkit(13050, 13000, "580", "for CUDA 13.5", (86, 89, 103, 120, 121), 75)

# This script prints the driver's CUDA version and each GPU's compute capability (device attributes 75 and 76).
_DRIVER_QUERY_SCRIPT: Final = """
import ctypes, sys
cuda = ctypes.CDLL(sys.argv[1])
def number(function, *arguments):
    found = ctypes.c_int()
    cuda[function](ctypes.byref(found), *arguments)
    return found.value
cuda.cuInit(0)
print(number("cuDriverGetVersion"))
for index in range(number("cuDeviceGetCount")):
    card = number("cuDeviceGet", index)
    print(10 * number("cuDeviceGetAttribute", 75, card) + number("cuDeviceGetAttribute", 76, card))
"""


def has_nvidia(dev: Path) -> bool:
    """Return whether NVIDIA's Linux driver is installed.

    WSL 2 has one device file for all GPU vendors, so there the check loads the CUDA library.
    """
    return any(dev.glob("nvidia[0-9]*")) or ((dev / "dxg").exists() and loads(_NVIDIA_ON_LINUX))


def cuda_obstacles(*toolkits: Toolkit) -> list[str]:
    """Return, for each toolkit, why its archive cannot use any GPU here, or "" if it can.

    The driver is queried in a subprocess, because it may crash.
    """
    windows = platform.system() == "Windows"
    library = str(system_folder() / NVIDIA_ON_WINDOWS) if windows else _NVIDIA_ON_LINUX
    answer = output_of(sys.executable, "-ISc", _DRIVER_QUERY_SCRIPT, library) or ""
    numbers = [int(line) for line in answer.splitlines() if line.isdigit()]
    if numbers:
        return [_cuda_misfit(toolkit, numbers[0], numbers[1:]) for toolkit in toolkits]
    lack = "" if windows else ", or its libcuda.so.1 is missing (Debian: sudo apt install libcuda1)"
    return [f"NVIDIA's driver does not answer{lack}"] * len(toolkits)


def _cuda_misfit(toolkit: Toolkit, version: int, cards: Sequence[int]) -> str:
    """Return why a driver for CUDA ``version`` runs the toolkit's archive on none of the cards, or ""."""
    major = toolkit.version // 1000
    supported = [card for card in cards if card >= toolkit.oldest_card]
    if not supported:
        return f"NVIDIA's driver finds no card that CUDA {major} supports"
    has_machine_code = any(card in toolkit.machine_code for card in supported)
    if version >= (toolkit.first_version if has_machine_code else toolkit.version):
        return ""
    driver = toolkit.first_driver if has_machine_code else toolkit.own_driver
    cuda = f"{version // 1000}.{version % 1000 // 10}"
    return f"this card needs NVIDIA's driver {driver} or newer, and the one here is for CUDA {cuda}"


# --- AMD's ROCm -------------------------------------------------------------------------------------------------------
# The archives are built with ROCm 10 and lack its libraries, which weigh gigabytes. Without any ROCm, AMD's GPUs use Vulkan.

_HIP: Final = "libamdhip64.so.7"


def has_rocm(dev: Path) -> bool:
    """Return whether any version of ROCm is installed. On Linux, the device file /dev/kfd must exist too."""
    if platform.system() == "Windows":
        return bool(os.environ.get("HIP_PATH") or _hipblas_on_path())
    return (dev / "kfd").exists() and (Path("/opt/rocm").exists() or bool(ctypes.util.find_library("amdhip64")))


def rocm_obstacle(dev: Path) -> str:
    """Return why the archive for ROCm would find no GPU here, or ""."""
    if platform.system() == "Windows":
        return "" if _hipblas_on_path() else "it needs ROCm 10, with its folder bin in PATH"
    if not os.access(dev / "kfd", os.R_OK | os.W_OK):
        return "this user may not open /dev/kfd (sudo usermod -aG render,video $USER, and log in again)"
    return "" if loads(_HIP) else f"it needs ROCm 10, and {_HIP} is not among the libraries that ldconfig knows"


def _hipblas_on_path() -> bool:
    return any(any(Path(folder).glob("*hipblas.dll")) for folder in os.get_exec_path() if folder)


def loads(library: str) -> bool:
    """Return whether the system has a shared library. Another process loads it, because it may start threads."""
    return output_of(sys.executable, "-ISc", "import ctypes, sys; ctypes.CDLL(sys.argv[1])", library) is not None


# --- the Visual C++ runtime -------------------------------------------------------------------------------------------

# The system must provide this Visual C++ runtime library. Python ships the runtime's other files.
_VISUAL_CPP: Final = "msvcp140.dll"
# The Visual C++ runtime must have at least this version. With an older one, newer programs crash when they first lock a
# mutex.
_OLDEST_VISUAL_CPP: Final = (14, 40)
_VISUAL_CPP_URL: Final = "https://aka.ms/vs/17/release/vc_redist.{}.exe"
# This matches the version in a DLL's VS_FIXEDFILEINFO structure.
_FILE_VERSION: Final = re.compile(rb"\xbd\x04\xef\xfe\x00\x00\x01\x00(....)", re.DOTALL)


def system_folder() -> Path:
    """Return the folder of Windows' own libraries."""
    return Path(os.environ.get("SYSTEMROOT", ""), "System32")


def lacking_visual_cpp(folder: Path) -> str:
    """Return an error message if the libraries in ``folder`` need a missing or newer Visual C++ runtime, or ""."""
    if platform.system() != "Windows":
        return ""
    if not any(_VISUAL_CPP.encode() in path.read_bytes().lower() for path in folder.glob("*ggml-base.dll")):
        return ""
    url = _VISUAL_CPP_URL.format("arm64" if architecture() == "aarch64" else "x64")
    remedy = f"install {url}, then run `meshd install`"
    runtime = system_folder() / _VISUAL_CPP
    if not runtime.exists():
        return f"Microsoft's Visual C++ runtime is missing: {remedy}"
    found = _FILE_VERSION.search(runtime.read_bytes())
    if found is None:
        return ""
    minor, major = struct.unpack("<HH", found[1])
    if (major, minor) >= _OLDEST_VISUAL_CPP:
        return ""
    return f"Microsoft's Visual C++ runtime {major}.{minor} is too old: {remedy}"
