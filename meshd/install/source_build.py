"""Prepares the pip command that compiles llama.cpp and its bindings to suit this machine's CPU and memory."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path
from typing import Final

from meshd.install.bootstrap import InstallFailed

# These flags bypass cached and prebuilt wheels, which lack meshd's build options. They also keep this build out of
# pip's cache.
FROM_SOURCE_FLAGS: Final = ("--no-deps", "--no-cache-dir", "--no-binary", "llama-cpp-python")

_JOB_MB: Final = 1024  # Each compiler process may use this much memory.


def recipe() -> str:
    """Return meshd's settings for CMake."""
    return Path(__file__).with_name("llama.cmake").read_text(encoding="utf-8")


def memory_mb() -> int:
    """Return the size of this machine's memory; 0 where it is unknown."""
    size = 0
    if sys.platform != "win32":
        size = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return size >> 20


def jobs(cores: int, ram_mb: int) -> int:
    """Return how many compilers may run at once."""
    return max(1, min(cores, ram_mb // _JOB_MB)) if ram_mb else cores


def require_compiler() -> None:
    """Raise InstallFailed if there is no C++ compiler. Windows is not checked, as CMake finds Visual Studio itself."""
    if os.name != "nt" and not shutil.which((os.environ.get("CXX") or "c++").split()[0]):
        raise InstallFailed("no C++ compiler (Debian: sudo apt install g++; macOS: xcode-select --install)")


def order(place: Path, requirement: str, settings: str) -> tuple[list[str], dict[str, str]]:
    """Return the pip arguments and environment variables that compile ``requirement`` into a wheel in ``place``.

    The build uses the CMake script ``settings``, followed by the user's CMAKE_ARGS.
    """
    (place / "recipe.cmake").write_text(settings, encoding="utf-8")
    count = os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or str(jobs(os.cpu_count() or 1, memory_mb()))
    return ["wheel", "--verbose", *FROM_SOURCE_FLAGS, "-w", str(place), requirement], {
        "CMAKE_ARGS": f"-C {shlex.quote((place / 'recipe.cmake').as_posix())} {os.environ.get('CMAKE_ARGS', '')}",
        "CMAKE_BUILD_PARALLEL_LEVEL": count,
        "TMPDIR": str(place),
    }
