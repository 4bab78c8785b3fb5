"""llama.cpp for other systems, laid out like its official archives: the kernels of each processor are a library of their own."""

import os
import tarfile
from dataclasses import dataclass

from tests.lanes import debian
from tests.lanes.cache import cached, llama_source, run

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
# Only the kernels are optimised: that saves most of the compiler's time.
KERNEL_FLAGS = "-O1 -DNDEBUG"


@dataclass(frozen=True)
class Target:
    """A system, Debian's cross compiler for it, and the kinds of processor that get kernels."""

    system: str
    processor: str
    package: str
    prefix: str
    variants: tuple[str, ...]
    flags: str = ""


ARM = Target("Linux", "aarch64", "g++-aarch64-linux-gnu", "aarch64-linux-gnu", ("armv8.0_1", "armv8.2_2"))
# GCC does not align Windows' stack for AVX.
_MINGW_FLAGS = "-Wa,-mbig-obj,-muse-unaligned-vector-move"
_MINGW_RUNTIME = ("libstdc++-6.dll", "libgcc_s_seh-1.dll", "libgomp-1.dll", "libwinpthread-1.dll")
WINDOWS = Target("Windows", "AMD64", "g++-mingw-w64-ucrt64", "x86_64-w64-mingw32ucrt", ("haswell",), _MINGW_FLAGS)


def _compiler(target):
    return debian.unpacked_root("amd64", "cmake", "make", target.package)


@cached
def _compiled(folder, source, target, options, kernel_flags):
    root = _compiler(target)
    cross = (
        f"-DCMAKE_SYSTEM_NAME={target.system}",
        f"-DCMAKE_SYSTEM_PROCESSOR={target.processor}",
        f"-DCMAKE_C_COMPILER={target.prefix}-gcc",
        f"-DCMAKE_CXX_COMPILER={target.prefix}-g++",
    )
    jobs = os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or os.cpu_count()

    def make(flags, *parts):
        """A part with /fast is made without those that it depends on, which would be the kernels for all processors."""
        languages = [f"-DCMAKE_{language}_FLAGS={flags} {target.flags}" for language in ("C", "CXX")]
        run(*debian.within(root, "cmake", "-S", source, "-B", folder, *cross, *options, *languages))
        for part in parts:
            run(*debian.within(root, "make", "-C", folder, f"-j{jobs}", part))

    make(kernel_flags, "ggml-base", *(f"ggml-cpu-{variant}" for variant in target.variants))
    make("-O0", "ggml/fast", "llama/fast")


@cached
def _archive(folder, libraries, target):
    """Pack the libraries, and for Windows the compiler's own, which a Linux has already."""
    runtime = []
    if target.system == "Windows":
        runtime = [next(_compiler(target).glob(f"usr/**/{name}")) for name in _MINGW_RUNTIME]
    with tarfile.open(folder / "llama.tar.gz", "w:gz", compresslevel=1) as tar:
        for file in (*libraries.iterdir(), *runtime):
            tar.add(file, file.name)


def archive(target):
    """Return the path of an archive for `llama_archive`."""
    return _archive(_compiled(llama_source(), target, OPTIONS, KERNEL_FLAGS) / "bin", target) / "llama.tar.gz"
