"""Compiles the kernels for every kind of device: ``make kernels``.

Building meshd's wheel does this, with the compiler of the package ``ziglang``. The wheel then runs everywhere, so invites, fleets
and upgrades carry the kernels too, and only a device that installs from source needs that package. The same source gives the
same bytes. This module imports nothing of meshd, because it runs before meshd's dependencies are there.
"""

from __future__ import annotations

import functools
import hashlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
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


def compile_c(target: Target, sources: Iterable[Path], output: Path, *, program: bool = False) -> None:
    """Build a library, or a ``program``, without the C library. Raises CalledProcessError."""
    kind = ["build-exe"] if program else ["build-lib", "-dynamic"]
    options = [*target.flags, "-OReleaseFast", "-fstrip", "-fomit-frame-pointer", "-fno-compiler-rt"]
    c_options = ["-cflags", *EXACT, *WARNINGS, *_FREESTANDING, f'-DSOURCE_MARK="{source_mark()}"', "--"]
    with tempfile.TemporaryDirectory(
        prefix=".", dir=output.parent
    ) as scratch:  # the compiler leaves other files beside its own
        made = Path(scratch, output.name)
        places = ["--cache-dir", scratch, "--global-cache-dir", scratch, f"-femit-bin={made}", "--name", "kernels"]
        zig = [sys.executable, "-P", "-m", "ziglang"]
        command = [*zig, *kind, *options, *places, *c_options, *sources, SOURCES / "freestanding.c"]
        subprocess.run(list(map(str, command)), check=True)  # noqa: S603  # a compiler, and no shell
        made.replace(output)


def is_current(path: Path) -> bool:
    """Whether there is a library at ``path`` that was built of this source. A checkout may have one of an earlier commit."""
    return path.is_file() and source_mark().encode() in path.read_bytes()


def build(targets: Sequence[Target] = TARGETS) -> None:
    """Compile the ``targets`` whose libraries are missing or out of date. Raises CalledProcessError."""
    BUILT.mkdir(exist_ok=True)
    missing = [target for target in targets if not is_current(target.path)]
    sources = [SOURCES / name for name in TUNED]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(lambda target: compile_c(target, sources, target.path), missing))


if __name__ == "__main__":
    build()
