"""What llama.cpp's archives need of the system and do not bring: NVIDIA's driver, and on Windows the Visual C++ runtime."""

from __future__ import annotations

import os
import platform
import re
import struct
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from meshd.install.bootstrap import output_of

# --- NVIDIA's driver --------------------------------------------------------------------------------------------------
# The archive is built with CUDA 12.8. It has machine code for a few cards, which any driver for CUDA 12 runs. For other cards the
# driver must compile its kernels, which one for an older CUDA cannot: it lists the card, and fails at the first computation.

_ANY_CUDA_12: Final = (12000, 525)  # as the driver numbers CUDA, and the first driver that has it
_CUDA_12_8: Final = (12080, 570)
_HAS_MACHINE_CODE: Final = (86, 89)  # compute capabilities: RTX 30 and 40
_OLDEST_CARD: Final = 50
# Prints the driver's version of CUDA, and each card's compute capability (its attributes 75 and 76).
_ASK_THE_DRIVER: Final = """
import ctypes
cuda = ctypes.CDLL("libcuda.so.1")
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


def cuda_obstacle() -> str:
    """Return why the archive for CUDA would compute on no card here, or "". Another process asks the driver, which may crash."""
    answer = output_of(sys.executable, "-ISc", _ASK_THE_DRIVER) or ""
    numbers = [int(line) for line in answer.splitlines() if line.isdigit()]
    if not numbers:
        return "NVIDIA's driver does not answer, or its libcuda.so.1 is missing (Debian: sudo apt install libcuda1)"
    return _cuda_misfit(numbers[0], numbers[1:])


def _cuda_misfit(version: int, capabilities: Sequence[int]) -> str:
    """Return why a driver for CUDA ``version`` runs the archive on none of the cards with these compute capabilities, or ""."""
    needs = [_ANY_CUDA_12 if card in _HAS_MACHINE_CODE else _CUDA_12_8 for card in capabilities if card >= _OLDEST_CARD]
    if not needs:
        return "NVIDIA's driver finds no card that CUDA 12 supports"
    needed, driver = min(needs)
    if version >= needed:
        return ""
    cuda = f"{version // 1000}.{version % 1000 // 10}"
    return f"this card needs NVIDIA's driver {driver} or newer, and the one here is for CUDA {cuda}"


# --- the Visual C++ runtime -------------------------------------------------------------------------------------------

_VISUAL_CPP: Final = "msvcp140.dll"  # Python brings the runtime's other files
_OLDEST_VISUAL_CPP: Final = (14, 40)  # with an older one, newer programs crash at their first lock
_VISUAL_CPP_URL: Final = "https://aka.ms/vs/17/release/vc_redist.x64.exe"
_FILE_VERSION: Final = re.compile(rb"\xbd\x04\xef\xfe\x00\x00\x01\x00(....)", re.DOTALL)  # in VS_FIXEDFILEINFO


def system_folder() -> Path:
    """Return the folder of Windows' own libraries."""
    return Path(os.environ.get("SYSTEMROOT", ""), "System32")


def lacking_visual_cpp(folder: Path) -> str:
    """Return the cause and the cure if the libraries in ``folder`` need a Visual C++ runtime that Windows lacks, else ""."""
    if platform.system() != "Windows":
        return ""
    if not any(_VISUAL_CPP.encode() in path.read_bytes().lower() for path in folder.glob("*ggml-base.dll")):
        return ""
    cure = f"install {_VISUAL_CPP_URL}, then run `meshd install`"
    runtime = system_folder() / _VISUAL_CPP
    if not runtime.exists():
        return f"Microsoft's Visual C++ runtime is missing: {cure}"
    found = _FILE_VERSION.search(runtime.read_bytes())
    if found is None:
        return ""
    minor, major = struct.unpack("<HH", found[1])
    if (major, minor) >= _OLDEST_VISUAL_CPP:
        return ""
    return f"Microsoft's Visual C++ runtime {major}.{minor} is too old: {cure}"
