"""The libraries of meshd's kernels: which there are, where they lie, and how one is compiled.

One compiler makes them for every device, and the same source gives the same bytes. So any device can compile for any other, and
installations share libraries in the user's cache. `meshd.install.kernels` decides when. This needs only the standard library.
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
BUILT: Final = SOURCES.with_name("built")
IN_WHEEL: Final = f"meshd-{__version__}.dist-info/kernels"
"""Where a wheel that a node has packed holds them. There they are no part of the build's hash, for older nodes too."""
SHIPPED: Final = SOURCES.parents[4] / IN_WHEEL

COMPILER_VERSION: Final = "0.15.2"  # of the package ziglang, which has clang for every target
COMPILER_PROGRAM: Final = "zig.exe" if os.name == "nt" else "zig"
COMPILE_S: Final = 1800.0

PROCESSORS: Final = {
    "avx512-vnni": ("x86_64", "x86_64_v4+avx512vnni-prefer_256_bit"),
    "avx2-vnni": ("x86_64", "x86_64_v3+avxvnni"),
    "avx2-wide": ("x86_64", "x86_64_v4-prefer_256_bit"),  # AVX2's products in the registers of AVX-512
    "avx2": ("x86_64", "x86_64_v3"),
    "neon-dot": ("aarch64", "generic+dotprod"),
    "neon": ("aarch64", "generic"),
}
"""Each set of kernels, the best first, with the compiler's names for its architecture and processor."""

_CPUINFO: Final = Path("/proc/cpuinfo")
_CPU_FLAGS: Final = {
    "avx512-vnni": "avx512_vnni",
    "avx2-vnni": "avx_vnni",
    "avx2-wide": "avx512f",
    "avx2": "avx2",
    "neon-dot": "asimddp",
    "neon": "asimd",
}
_SYSTEMS: Final = {"linux": ("linux-none", ".so"), "darwin": ("macos.11.0", ".dylib"), "win32": ("windows-gnu", ".dll")}
_COMMON: Final = ("operators.c", "cache.c", "noise.c", "fingerprint.c")
TUNED: Final = ("products.c", "attention.c", "node_filter.c", *_COMMON)
SCALAR: Final = ("scalar_products.c", "scalar_attention.c", *_COMMON)
EXACT: Final = ("-std=gnu11", "-ffp-contract=off", "-fno-math-errno", "-fno-strict-aliasing")
WARNINGS: Final = ("-Wall", "-Wextra", "-Wshadow", "-Wvla", "-Wdouble-promotion", "-Werror", "-Wno-pass-failed")
# Windows wants a function of the C library for a frame of 4 kB or more.
_FREESTANDING: Final = ("-ffreestanding", "-fvisibility=hidden", "-fno-stack-protector", "-Wframe-larger-than=4000")


@dataclass(frozen=True, slots=True)
class Target:
    """A build target of the kernels: one of `PROCESSORS`, and a system as ``sys.platform`` names it."""

    kernels: str
    system: str

    @property
    def name(self) -> str:
        """What ``/status`` calls these kernels: the instructions that multiply, whatever their width."""
        return self.kernels.removesuffix("-wide")

    @property
    def file(self) -> str:
        return f"{self.kernels}{_SYSTEMS[self.system][1]}"

    @property
    def path(self) -> Path:
        return BUILT / self.file

    @property
    def flags(self) -> list[str]:
        architecture, processor = PROCESSORS[self.kernels]
        processor = "apple_m1" if (architecture, self.system) == ("aarch64", "darwin") else processor
        own_name = ["-install_name", self.file] if self.system == "darwin" else []  # or it is a temporary path
        return ["-target", f"{architecture}-{_SYSTEMS[self.system][0]}", "-mcpu", processor, *own_name]


TARGETS: Final = (
    *(Target(kernels, "linux") for kernels in PROCESSORS),
    *(Target(kernels, "win32") for kernels in ("avx512-vnni", "avx2-vnni", "avx2", "neon-dot")),
    *(Target(kernels, "darwin") for kernels in ("avx2", "neon-dot")),
)
BY_FILE: Final = {target.file: target for target in TARGETS}


@functools.cache
def source_mark() -> str:
    """Return the version string that is compiled into each library: a hash of the C files, whatever their line ends."""
    texts = (path.read_text(encoding="utf-8") for path in sorted(SOURCES.rglob("*.[ch]")))
    return "meshd-kernels-" + hashlib.sha256("".join(texts).encode()).hexdigest()[:16]


def _options(target: Target) -> list[str]:
    """Return what the compiler is told about a target and the source, without any path."""
    options = [*target.flags, "-OReleaseFast", "-fstrip", "-fomit-frame-pointer", "-fno-compiler-rt"]
    return [*options, "-cflags", *EXACT, *WARNINGS, *_FREESTANDING, f'-DSOURCE_MARK="{source_mark()}"', "--"]


@contextmanager
def _draft_of(path: Path) -> Iterator[Path]:
    """Yield a path in a scratch folder, whose file then replaces ``path``. A running node may have that one mapped."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with staging_folder(path.parent) as scratch:
        draft = scratch / path.name
        yield draft
        draft.replace(path)


def compiler_folder() -> Path:
    """Return the place in the user's cache for the compiler."""
    return cache_folder() / f"ziglang-{COMPILER_VERSION}"


def compiler() -> Path | None:
    """Return the compiler's program, if the cache has a copy or this Python has the package."""
    folders = [compiler_folder()]
    if (package := importlib.util.find_spec("ziglang")) and package.origin:
        installed = Path(package.origin).parent
        if installed.with_name(f"ziglang-{COMPILER_VERSION}.dist-info").exists():
            folders.append(installed)
    return next(filter(os.path.isfile, (folder / COMPILER_PROGRAM for folder in folders)), None)


def compile_c(target: Target, sources: Iterable[Path], output: Path, *, program: bool = False) -> None:
    """Build a library, or a ``program``, without the C library. Raises OSError, SubprocessError."""
    if (zig := compiler()) is None:
        raise FileNotFoundError(f"the compiler is missing: ziglang {COMPILER_VERSION}")
    kind = ["build-exe"] if program else ["build-lib", "-dynamic"]
    with _draft_of(output) as made:  # the compiler leaves other files beside its own
        scratch = made.parent
        places = ["--cache-dir", scratch, "--global-cache-dir", scratch, f"-femit-bin={made}", "--name", "kernels"]
        command = [zig, *kind, *places, *_options(target), *sources, SOURCES / "freestanding.c"]
        subprocess.run(list(map(str, command)), check=True, timeout=COMPILE_S)  # noqa: S603  # a compiler, and no shell


def is_current(path: Path) -> bool:
    """Whether there is a library at ``path`` that was built of this source. A checkout may have one of an earlier commit."""
    try:
        library = path.read_bytes()
    except OSError:  # It is missing, or only another user may read it.
        return False
    return source_mark().encode() in library


def installed(target: Target) -> Path | None:
    """Return a target's library, if it has come with this meshd."""
    return next(filter(is_current, (target.path, SHIPPED / target.file)), None)


def find(target: Target) -> Path | None:
    """Return a target's library, if it has come with this meshd or was compiled later."""
    return installed(target) or next(filter(is_current, [cached_path(target)]), None)


def targets_of(system: str, architecture: str) -> list[Target]:
    """Return the targets for all processors of an architecture, the best first."""
    return [target for target in TARGETS if (target.system, PROCESSORS[target.kernels][0]) == (system, architecture)]


def _of_this_python() -> list[Target]:
    if sys.maxsize < 1 << 32:
        return []
    # Windows on ARM names the processor also to a Python for x86.
    machine = sysconfig.get_platform().removeprefix("win-") if os.name == "nt" else platform.machine()
    system = "linux" if sys.platform == "android" else sys.platform
    return targets_of(system, {"amd64": "x86_64", "arm64": "aarch64"}.get(machine, machine))


def _cpu_flags() -> list[str]:
    """Return the words among which the system names this processor's instructions; none if it does not."""
    words = _CPUINFO.read_text(encoding="utf-8", errors="replace").split() if os.access(_CPUINFO, os.R_OK) else []
    is_arm = platform.machine() in ("aarch64", "arm64")
    return words if ("asimd" if is_arm else "sse2") in words else []  # an emulator may show its host's


def own_targets() -> list[Target]:
    """Return the targets that this device may be able to run, the best first."""
    flags = _cpu_flags()
    return [target for target in _of_this_python() if not flags or _CPU_FLAGS[target.kernels] in flags]


def best_targets() -> list[Target]:
    """Return the target that this device will run, or all candidates if the system does not tell."""
    return own_targets()[:1] if _cpu_flags() else own_targets()


def cache_folder() -> Path:
    """Return the folder in which this user's installations share their libraries. It may be deleted at any time."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111 - Path's fails without a home
    return Path(caches, "meshd", "kernels")


def cached_path(target: Target) -> Path:
    """Return the place of a target's library in the cache, which is named by all that its bytes depend on."""
    recipe = COMPILER_VERSION, TUNED, _options(target)
    return cache_folder() / hashlib.sha256(repr(recipe).encode()).hexdigest()[:16] / target.file


def cached(target: Target) -> Path:
    """Return a target's library in the cache, and compile it if it is not there. Raises as `compile_c` does."""
    path = cached_path(target)
    if not is_current(path):
        compile_c(target, [SOURCES / name for name in TUNED], path)
    return path


def store(path: Path, library: bytes) -> Path:
    """Write a library to ``path`` in one step, and return that. Raises OSError."""
    with _draft_of(path) as draft:
        draft.write_bytes(library)
    return path


def build(targets: Iterable[Target]) -> None:
    """Give the package the libraries of the ``targets`` that it lacks. Raises as `compile_c` does."""
    for target in targets:
        if installed(target) is None:
            store(target.path, cached(target).read_bytes())
