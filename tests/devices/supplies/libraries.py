"""llama.cpp, built and packed like its official archives: the kernels of each processor are a library of their own.

As a program, it prints this machine's archive as a value for `llama_archive`.
"""

import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

from meshd.inference.llama_engine.location import RELEASE
from tests.devices.supplies import debian
from tests.devices.supplies.cache import cached, llama_source, run

OPTIONS = (
    *(
        "-DBUILD_SHARED_LIBS=ON",
        "-DGGML_BACKEND_DL=ON",
        "-DGGML_CPU_ALL_VARIANTS=ON",
        "-DGGML_NATIVE=OFF",
        "-DGGML_CCACHE=OFF",
    ),
    *(f"-DLLAMA_BUILD_{part}=OFF" for part in ("COMMON", "TESTS", "TOOLS", "EXAMPLES", "SERVER", "APP")),
    "-DCMAKE_BUILD_TYPE=Lane",  # no flags of its own
    "-DCMAKE_BUILD_WITH_INSTALL_RPATH=ON",
    "-DCMAKE_INSTALL_RPATH=$ORIGIN",
)
# Kinds of processor, the best last, each with the flag in /proc/cpuinfo that it needs.
VARIANTS = {
    "x86_64": {"x64": "sse2", "haswell": "avx2", "skylakex": "avx512bw"},
    "aarch64": {"armv8.0_1": "asimd", "armv8.2_2": "asimddp"},
}
# Most files of libllama spend half of their time on the same headers. `project()` reads this, before the target exists.
PRECOMPILE = """cmake_language(DEFER CALL target_precompile_headers llama PRIVATE
    "${CMAKE_CURRENT_SOURCE_DIR}/src/llama-model.h" <algorithm> <cmath> <map> <sstream>)
"""
# A part with /fast is made without those that it depends on, which would be the kernels for all processors.
LLAMA = ("ggml/fast", "llama/fast")
MTMD = ("vendor-hash", "mtmd/fast")


@dataclass(frozen=True)
class Target:
    """Another system, Debian's cross compiler for it, and the kinds of processor that get kernels."""

    system: str
    processor: str
    package: str
    prefix: str
    variants: tuple[str, ...]
    flags: str = ""


ARM = Target("Linux", "aarch64", "g++-aarch64-linux-gnu", "aarch64-linux-gnu", tuple(VARIANTS["aarch64"]))
# GCC does not align Windows' stack for AVX.
_MINGW_FLAGS = "-Wa,-mbig-obj,-muse-unaligned-vector-move"
_MINGW_RUNTIME = ("libstdc++-6.dll", "libgcc_s_seh-1.dll", "libgomp-1.dll", "libwinpthread-1.dll")
WINDOWS = Target("Windows", "AMD64", "g++-mingw-w64-ucrt64", "x86_64-w64-mingw32ucrt", ("haswell",), _MINGW_FLAGS)


def _kernels(variants):
    return ("ggml-base", *(f"ggml-cpu-{variant}" for variant in variants))


def compile_into(folder, source, root, options, script, *steps):
    """Compile ``source`` into ``folder / "bin"``, reusing what is up to date there.

    Each step has the compiler's flags and the parts that get them. Without a ``root``, the tools are this machine's.
    """
    jobs = os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or os.cpu_count()

    def tool(*command):
        return [str(word) for word in (debian.within(root, *command) if root else command)]

    (folder / "script.cmake").write_text(script)
    options = (*options, f"-DCMAKE_PROJECT_llama.cpp_INCLUDE={folder / 'script.cmake'}")
    for flags, parts in steps:
        languages = [f"-DCMAKE_{language}_FLAGS=-w {flags}" for language in ("C", "CXX")]
        run(*tool("cmake", "-G", "Unix Makefiles", "-S", source, "-B", folder, *options, *languages))
        for part in parts:
            print(f"== compiling llama.cpp's {part.removesuffix('/fast')}", file=sys.stderr)
            subprocess.run(tool("make", "-sC", folder, f"-j{jobs}", part), stdout=sys.stderr, check=True)
    shutil.copy(source / "LICENSE", folder / "bin")


@cached
def _compiled(folder, *recipe):
    compile_into(folder, *recipe)


@cached
def _archive(folder, libraries, runtime):
    with tarfile.open(folder / "llama.tar.gz", "w:gz", compresslevel=1) as tar:
        for file in (*libraries.iterdir(), *runtime):
            tar.add(file, f"llama-{RELEASE}/{file.name}")


def _built(root, options, steps, runtime=()):
    compiled = _compiled(llama_source(), root, (*OPTIONS, *options), PRECOMPILE, *steps)
    return _archive(compiled / "bin", runtime) / "llama.tar.gz"


def archive(target):
    """Return the path of an archive for another system. Only its kernels are optimised, which saves most of the time."""
    root = debian.unpacked_root("amd64", "cmake", "make", target.package)
    cross = (
        f"-DCMAKE_SYSTEM_NAME={target.system}",
        f"-DCMAKE_SYSTEM_PROCESSOR={target.processor}",
        f"-DCMAKE_C_COMPILER={target.prefix}-gcc",
        f"-DCMAKE_CXX_COMPILER={target.prefix}-g++",
    )
    steps = ((f"-O1 -DNDEBUG {target.flags}", _kernels(target.variants)), (f"-O0 {target.flags}", LLAMA))
    lacking = _MINGW_RUNTIME if target.system == "Windows" else ()
    return _built(root, cross, steps, tuple(next(root.glob(f"usr/**/{name}")) for name in lacking))


def own_archive():
    """Return the path of an archive for this Linux and this processor, whose kernels are optimised like the official ones."""
    flags = Path("/proc/cpuinfo").read_text().split()
    *_, best = (variant for variant, flag in VARIANTS[platform.machine()].items() if flag in flags)
    steps = (("-O3 -DNDEBUG", _kernels([best])), ("-O2 -DNDEBUG", (*LLAMA, *MTMD)))
    return _built(None, ("-DLLAMA_BUILD_MTMD=ON",), steps)


if __name__ == "__main__":
    path = own_archive()
    print(f"{path}#sha256={hashlib.sha256(path.read_bytes()).hexdigest()}")
