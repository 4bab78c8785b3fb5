"""A real backend without a GPU: llama.cpp's for Vulkan, on Mesa's software device. The tools come from conda-forge."""

import os
import shlex
import shutil

from tests.devices.supplies.cache import cached, llama_source, run

PACKAGES = ("mesa-lavapipe=26.2", "libvulkan-headers=1.4", "libvulkan-loader=1.4", "shaderc=2026", "spirv-headers=1.4")
OPTIONS = (
    *("-DGGML_VULKAN=ON", "-DGGML_BACKEND_DL=ON", "-DBUILD_SHARED_LIBS=ON", "-DGGML_NATIVE=OFF", "-DGGML_CPU=OFF"),
    *(f"-DLLAMA_BUILD_{part}=OFF" for part in ("COMMON", "TESTS", "TOOLS", "EXAMPLES", "APP")),
    *("-DCMAKE_BUILD_TYPE=Release", "-DCMAKE_C_FLAGS_RELEASE=-DNDEBUG", "-DCMAKE_CXX_FLAGS_RELEASE=-DNDEBUG"),
)
# Saves most of the time: it denies the optional extensions, each of which adds hundreds of shaders, and optimises nothing.
QUICK_GLSLC = r"""#!/bin/sh
for last; do :; done
case "$last" in */feature-tests/*) sed -n 's/^#extension \(\w*\).*/extension not supported: \1/p' "$last" >&2; exit 1;; esac
for word; do shift; [ "$word" = -O ] || set -- "$@" "$word"; done
exec GLSLC "$@"
"""


@cached
def _vulkan_tools(folder, packages):
    assert shutil.which("micromamba"), "this platform test needs micromamba, to fetch Mesa from conda-forge"
    places = ("--no-rc", "--root-prefix", folder / "mamba", "--prefix", folder / "env")
    # With another home, micromamba leaves no list of environments in the user's.
    variables = {**os.environ, "HOME": str(folder)}
    run("micromamba", "create", "--yes", *places, "--override-channels", "-c", "conda-forge", *packages, env=variables)
    shutil.rmtree(folder / "mamba")


@cached
def _vulkan_backend(folder, source, tools, options, glslc_script):
    glslc = folder / "glslc"
    glslc.write_text(glslc_script.replace("GLSLC", shlex.quote(str(tools / "bin/glslc"))))
    glslc.chmod(0o755)
    places = (f"-DCMAKE_PREFIX_PATH={tools}", f"-DVulkan_GLSLC_EXECUTABLE={glslc}")
    jobs = os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or os.cpu_count()
    run("cmake", "-S", source, "-B", folder / "build", *options, *places)
    run("cmake", "--build", folder / "build", "--target", "ggml-vulkan", f"-j{jobs}")
    shutil.copy(folder / "build/bin/libggml-vulkan.so", folder)  # it runs with the ggml of the tests
    shutil.rmtree(folder / "build")


def vulkan_environment():
    """Return the variables with which llama.cpp finds the software device as Vulkan0."""
    tools = _vulkan_tools(PACKAGES) / "env"
    folder = _vulkan_backend(llama_source(), tools, OPTIONS, QUICK_GLSLC)
    return {
        "MESHD_DEVICE": "",
        "GGML_BACKEND_PATH": str(folder / "libggml-vulkan.so"),
        "GGML_VK_VISIBLE_DEVICES": "0",  # by default it passes over a software device
        "VK_DRIVER_FILES": str(next(tools.glob("share/vulkan/icd.d/lvp_*.json"))),
        "MESA_SHADER_CACHE_DIR": str(folder / "shaders"),
    }
