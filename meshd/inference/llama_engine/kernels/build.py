"""Compiles the kernels: for this device (``make kernels``), or for every kind of device (``make kernels-all``).

Building meshd's wheel compiles all, with the compiler of the package ``ziglang``. The wheel then runs everywhere, so invites,
fleets and upgrades carry the kernels too, and only a device that installs from source needs that package. The same source gives
the same bytes, so checkouts share them in the user's cache. This module imports nothing of meshd, because it runs before meshd's
dependencies are there.
"""

from __future__ import annotations

import argparse
import functools
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

SOURCES: Final = Path(__file__).absolute().with_name("c")
BUILT: Final = SOURCES.with_name("built")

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
    def path(self) -> Path:
        return BUILT / f"{self.kernels}{_SYSTEMS[self.system][1]}"

    @property
    def flags(self) -> list[str]:
        architecture, processor = PROCESSORS[self.kernels]
        processor = "apple_m1" if (architecture, self.system) == ("aarch64", "darwin") else processor
        own_name = ["-install_name", self.path.name] if self.system == "darwin" else []  # or it is a temporary path
        return ["-target", f"{architecture}-{_SYSTEMS[self.system][0]}", "-mcpu", processor, *own_name]


TARGETS: Final = (
    *(Target(kernels, "linux") for kernels in PROCESSORS),
    *(Target(kernels, "win32") for kernels in ("avx512-vnni", "avx2-vnni", "avx2", "neon-dot")),
    *(Target(kernels, "darwin") for kernels in ("avx2", "neon-dot")),
)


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
    with tempfile.TemporaryDirectory(prefix=".", dir=path.parent) as scratch:
        draft = Path(scratch, path.name)
        yield draft
        draft.replace(path)


def compile_c(target: Target, sources: Iterable[Path], output: Path, *, program: bool = False) -> None:
    """Build a library, or a ``program``, without the C library. Raises CalledProcessError."""
    kind = ["build-exe"] if program else ["build-lib", "-dynamic"]
    with _draft_of(output) as made:  # the compiler leaves other files beside its own
        scratch = made.parent
        places = ["--cache-dir", scratch, "--global-cache-dir", scratch, f"-femit-bin={made}", "--name", "kernels"]
        zig = [sys.executable, "-P", "-m", "ziglang"]
        command = [*zig, *kind, *places, *_options(target), *sources, SOURCES / "freestanding.c"]
        subprocess.run(list(map(str, command)), check=True)  # noqa: S603  # a compiler, and no shell


def is_current(path: Path) -> bool:
    """Whether there is a library at ``path`` that was built of this source. A checkout may have one of an earlier commit."""
    return os.path.isfile(path) and source_mark().encode() in path.read_bytes()  # noqa: PTH113 - Path's fails on another user's folder


def missing(targets: Iterable[Target] = TARGETS) -> list[Target]:
    """Return the ``targets`` whose libraries are not in this package, or are out of date."""
    return [target for target in targets if not is_current(target.path)]


def own_targets() -> list[Target]:
    """Return the targets that this device can run. Where no file names its instructions, those are all of its system."""
    of_system = [target for target in TARGETS if target.system == sys.platform]
    if not _CPUINFO.exists():
        return of_system
    flags = _CPUINFO.read_text(encoding="utf-8").split()
    return [target for target in of_system if _CPU_FLAGS[target.kernels] in flags]


def cache_folder() -> Path:
    """Return the folder in which this user's checkouts share their libraries. It may be deleted at any time."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111 - Path's fails without a home
    return Path(caches, "meshd", "kernels")


def cached_path(target: Target) -> Path:
    """Return the place of a target's library in the cache, which is named by all that its bytes depend on."""
    from importlib import metadata  # noqa: PLC0415 - every engine imports this module, and none compiles

    recipe = metadata.version("ziglang"), TUNED, _options(target)
    return cache_folder() / hashlib.sha256(repr(recipe).encode()).hexdigest()[:16] / target.path.name


def cached(target: Target) -> Path:
    """Return a target's library in the cache, and compile it if it is not there. Raises CalledProcessError."""
    path = cached_path(target)
    if not is_current(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        compile_c(target, [SOURCES / name for name in TUNED], path)
    return path


def _build_one(target: Target) -> None:
    """Put a target's library into the package. An installation only reads the cache, and so leaves nothing in it."""
    if not is_current(kept := cached_path(target)):
        compile_c(target, [SOURCES / name for name in TUNED], target.path)
        return
    with _draft_of(target.path) as draft:
        shutil.copy(kept, draft)


def build(targets: Sequence[Target] = TARGETS, *, fill_cache: bool = False) -> None:
    """Give the package the libraries of the ``targets`` that it lacks. Raises CalledProcessError."""
    BUILT.mkdir(exist_ok=True)
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        if fill_cache:
            list(pool.map(cached, missing(targets)))
        list(pool.map(_build_one, missing(targets)))


def main() -> None:
    """Build what the command line asks for."""
    parser = argparse.ArgumentParser(description="Compile meshd's kernels, or take them from the user's cache.")
    parser.add_argument("--own", action="store_true", help="only those that this device runs")
    parser.add_argument("--fill-cache", action="store_true", help="keep what is compiled for other checkouts")
    asked = parser.parse_args()
    build(own_targets() if asked.own else TARGETS, fill_cache=asked.fill_cache)


if __name__ == "__main__":
    main()
