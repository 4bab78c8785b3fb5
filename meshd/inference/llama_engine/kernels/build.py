"""Lists, locates and compiles the shared libraries of meshd's kernels.

One cross-compiler builds all targets reproducibly, so any device can compile for any other, and installations share
libraries through the user's cache. `meshd.install.kernels` decides when to compile. This module needs only the standard
library.
"""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import os
import platform
import subprocess
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd import __version__
from meshd.staging import staging_folder

SOURCES: Final = Path(__file__).absolute().with_name("c")
# Compiled kernel libraries are stored in this folder of the package.
BUILT: Final = SOURCES.with_name("built")
IN_WHEEL: Final = f"meshd-{__version__}.dist-info/kernels"
"""When a meshd node builds a wheel, it puts the compiled kernel libraries in this folder of the wheel.

The hash that identifies a meshd build ignores this folder, in older releases too.
"""
# Kernel libraries that came in a wheel are in this folder after installation.
SHIPPED: Final = SOURCES.parents[4] / IN_WHEEL

# The kernels are compiled with this version of the ziglang package, which bundles clang for every target.
COMPILER_VERSION: Final = "0.15.2"
COMPILER_PROGRAM: Final = "zig.exe" if os.name == "nt" else "zig"
# One run of the compiler times out after this many seconds.
COMPILE_S: Final = 1800.0

PROCESSORS: Final = {
    "avx512-vnni": ("x86_64", "x86_64_v4+avx512vnni-prefer_256_bit"),
    "avx2-vnni": ("x86_64", "x86_64_v3+avxvnni"),
    # This variant uses AVX2's multiply instructions with AVX-512 registers.
    "avx2-wide": ("x86_64", "x86_64_v4-prefer_256_bit"),
    "avx2": ("x86_64", "x86_64_v3"),
    "neon-dot": ("aarch64", "generic+dotprod"),
    "neon": ("aarch64", "generic"),
}
"""Maps each kernel set, best first, to the compiler's names for its architecture and CPU."""

_CPUINFO: Final = Path("/proc/cpuinfo")
# This maps each kernel set to the flag in /proc/cpuinfo that it requires.
_CPU_FLAGS: Final = {
    "avx512-vnni": "avx512_vnni",
    "avx2-vnni": "avx_vnni",
    "avx2-wide": "avx512f",
    "avx2": "avx2",
    "neon-dot": "asimddp",
    "neon": "asimd",
}
# This maps ``sys.platform`` to the compiler's name for the system and the suffix of its shared libraries.
_SYSTEMS: Final = {"linux": ("linux-none", ".so"), "darwin": ("macos.11.0", ".dylib"), "win32": ("windows-gnu", ".dll")}
_COMMON_SOURCES: Final = (
    "operators.c",
    "hyper_connections.c",
    "scans.c",
    "cache.c",
    "ranking.c",
    "selection.c",
    "noise.c",
    "fingerprint.c",
)
# These are the source files of the optimised SIMD kernels.
TUNED: Final = ("products.c", "attention.c", "attention_split.c", "indexer.c", "node_filter.c", *_COMMON_SOURCES)
# These are the source files of the scalar reference kernels.
SCALAR: Final = ("scalar_products.c", "scalar_attention.c", "scalar_indexer.c", *_COMMON_SOURCES)
# These compiler flags keep floating-point results identical on all targets.
EXACT: Final = ("-std=gnu11", "-ffp-contract=off", "-fno-math-errno", "-fno-strict-aliasing")
WARNINGS: Final = ("-Wall", "-Wextra", "-Wshadow", "-Wvla", "-Wdouble-promotion", "-Werror", "-Wno-pass-failed")
# These flags build without the C library. On Windows, a stack frame of 4 kB or more needs a C library function, so such
# frames are rejected.
_FREESTANDING: Final = ("-ffreestanding", "-fvisibility=hidden", "-fno-stack-protector", "-Wframe-larger-than=4000")


@dataclass(frozen=True, slots=True)
class Target:
    """A build target of the kernels: one of `PROCESSORS`, and a system as ``sys.platform`` names it."""

    kernels: str
    system: str

    @property
    def name(self) -> str:
        """The kernel set's name in ``/status``. Variants that differ only in register width have the same name."""
        return self.kernels.removesuffix("-wide")

    @property
    def file(self) -> str:
        return f"{self.kernels}{_SYSTEMS[self.system][1]}"

    @property
    def path(self) -> Path:
        return BUILT / self.file

    @property
    def flags(self) -> list[str]:
        architecture, cpu = PROCESSORS[self.kernels]
        cpu = "apple_m1" if (architecture, self.system) == ("aarch64", "darwin") else cpu
        # Without an explicit install name, a macOS library would embed its temporary path.
        own_name = ["-install_name", self.file] if self.system == "darwin" else []
        return ["-target", f"{architecture}-{_SYSTEMS[self.system][0]}", "-mcpu", cpu, *own_name]


TARGETS: Final = (
    *(Target(kernels, "linux") for kernels in PROCESSORS),
    *(Target(kernels, "win32") for kernels in ("avx512-vnni", "avx2-vnni", "avx2", "neon-dot")),
    *(Target(kernels, "darwin") for kernels in ("avx2", "neon-dot")),
)
BY_FILE: Final = {target.file: target for target in TARGETS}


@functools.cache
def source_mark() -> str:
    """Return the version string compiled into each library: a hash of the C files that ignores line endings."""
    texts = (path.read_text(encoding="utf-8") for path in sorted(SOURCES.rglob("*.[ch]")))
    return "meshd-kernels-" + hashlib.sha256("".join(texts).encode()).hexdigest()[:16]


def _options(target: Target) -> list[str]:
    """Return the compiler options for ``target``, excluding all paths."""
    options = [*target.flags, "-OReleaseFast", "-fstrip", "-fomit-frame-pointer", "-fno-compiler-rt"]
    return [*options, "-cflags", *EXACT, *WARNINGS, *_FREESTANDING, f'-DSOURCE_MARK="{source_mark()}"', "--"]


@contextmanager
def _temporary_file_for(path: Path) -> Iterator[Path]:
    """Yield a temporary path whose file then atomically replaces ``path``, which a running node may have mapped."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with staging_folder(path.parent) as scratch:
        draft = scratch / path.name
        yield draft
        draft.replace(path)


def compiler_folder() -> Path:
    """Return the compiler's folder in the user's cache."""
    return cache_folder() / f"ziglang-{COMPILER_VERSION}"


def compiler() -> Path | None:
    """Return the path of the compiler in the user's cache or in the installed ziglang package, or None."""
    folders = [compiler_folder()]
    if (package := importlib.util.find_spec("ziglang")) and package.origin:
        installed = Path(package.origin).parent
        if installed.with_name(f"ziglang-{COMPILER_VERSION}.dist-info").exists():
            folders.append(installed)
    return next(filter(os.path.isfile, (folder / COMPILER_PROGRAM for folder in folders)), None)


def compile_c(target: Target, sources: Iterable[Path], output: Path, *, program: bool = False) -> None:
    """Compile a shared library, or an executable if ``program`` is set, without linking the C library.

    Raises OSError or SubprocessError.
    """
    if (zig := compiler()) is None:
        raise FileNotFoundError(f"the compiler is missing: ziglang {COMPILER_VERSION}")
    kind = ["build-exe"] if program else ["build-lib", "-dynamic"]
    # The build runs in a temporary folder, because the compiler writes extra files next to its output.
    with _temporary_file_for(output) as made:
        scratch = made.parent
        places = ["--cache-dir", scratch, "--global-cache-dir", scratch, f"-femit-bin={made}", "--name", "kernels"]
        command = [zig, *kind, *places, *_options(target), *sources, SOURCES / "freestanding.c"]
        subprocess.run(list(map(str, command)), check=True, timeout=COMPILE_S)  # noqa: S603  # This runs the compiler without a shell.


def is_current(path: Path) -> bool:
    """Whether ``path`` is a library built from the current source. A checkout may contain a stale one."""
    try:
        library = path.read_bytes()
    except OSError:  # The file is missing, or is readable only by another user.
        return False
    return source_mark().encode() in library


def installed(target: Target) -> Path | None:
    """Return the path of the target's library if it was installed with meshd, or None."""
    return next(filter(is_current, (target.path, SHIPPED / target.file)), None)


def find(target: Target) -> Path | None:
    """Return the path of the target's library in the installation or in the user's cache, or None."""
    return installed(target) or next(filter(is_current, [cached_path(target)]), None)


def targets_of(system: str, architecture: str) -> list[Target]:
    """Return the targets for all CPUs of an architecture, the best first."""
    return [target for target in TARGETS if (target.system, PROCESSORS[target.kernels][0]) == (system, architecture)]


def _of_this_python() -> list[Target]:
    if sys.maxsize < 1 << 32:
        return []
    # On Windows on ARM, platform.machine() reports ARM even to an emulated x86 Python.
    machine = sysconfig.get_platform().removeprefix("win-") if os.name == "nt" else platform.machine()
    system = "linux" if sys.platform == "android" else sys.platform
    return targets_of(system, {"amd64": "x86_64", "arm64": "aarch64"}.get(machine, machine))


def _cpu_flags() -> list[str]:
    """Return the words of /proc/cpuinfo, which include the CPU flags, or an empty list if the flags are unavailable."""
    words = _CPUINFO.read_text(encoding="utf-8", errors="replace").split() if os.access(_CPUINFO, os.R_OK) else []
    is_arm = platform.machine() in ("aarch64", "arm64")
    # Ignore flags that belong to another architecture, because an emulator may report those of its host.
    return words if ("asimd" if is_arm else "sse2") in words else []


def own_targets() -> list[Target]:
    """Return the targets that this device may be able to run, the best first."""
    flags = _cpu_flags()
    return [target for target in _of_this_python() if not flags or _CPU_FLAGS[target.kernels] in flags]


def best_targets() -> list[Target]:
    """Return the best target for this device, or all candidates if the CPU flags are unavailable."""
    return own_targets()[:1] if _cpu_flags() else own_targets()


def cache_folder() -> Path:
    """Return the folder in which this user's installations share their libraries. It may be deleted at any time."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111  # Path.expanduser raises without a home folder.
    return Path(caches, "meshd", "kernels")


def cached_path(target: Target) -> Path:
    """Return the cache path of a target's library, which contains a hash of all build inputs."""
    recipe = COMPILER_VERSION, TUNED, _options(target)
    return cache_folder() / hashlib.sha256(repr(recipe).encode()).hexdigest()[:16] / target.file


def cached(target: Target) -> Path:
    """Return the path of a target's library in the cache, compiling it if needed. Raises OSError or SubprocessError."""
    path = cached_path(target)
    if not is_current(path):
        compile_c(target, [SOURCES / name for name in TUNED], path)
    return path


def store(path: Path, library: bytes) -> Path:
    """Write a library to ``path`` atomically and return the path. Raises OSError."""
    with _temporary_file_for(path) as draft:
        draft.write_bytes(library)
    return path


def build(targets: Iterable[Target]) -> None:
    """Add any missing libraries for ``targets`` to the package. Raises the same errors as `compile_c`."""
    for target in targets:
        if installed(target) is None:
            store(target.path, cached(target).read_bytes())
