"""A package index for devices that have no route out, filled from the index that pip uses here."""

import re
import sys
import tomllib
from pathlib import Path

from meshd.install import bootstrap, compiler, llama
from tests.devices.supplies.cache import cached, llama_source, run
from tests.released.checkout import export

ROOT = Path(__file__).parents[3]
PYTHON = "3.13"  # Debian 13 has this version. Devices use it unless the installer fetches a Python for them.
# pip chooses wheels for another system, but not dependencies.
BINDINGS_NEED = ("diskcache", "typing-extensions")
WINDOWS_NEEDS = ("psutil", "colorama", "cffi")


def _linux(architecture):
    tags = ("manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 42)))
    return tuple(f"{tag}_{architecture}" for tag in tags)


PLATFORMS = {"x86_64": _linux("x86_64"), "aarch64": _linux("aarch64"), "windows": ("win_amd64",)}


@cached
def _wheels(folder, python, platforms, requirements, constraints):
    (folder / "constraints.txt").write_text(constraints)
    run(
        *(
            sys.executable,
            "-m",
            "pip",
            "download",
            "--dest",
            folder,
            "--only-binary",
            ":all:",
            "--python-version",
            python,
        ),
        *(f"--platform={platform}" for platform in platforms),
        *("--constraint", folder / "constraints.txt", *requirements),
    )


def wheels(system, checkout=ROOT, python=PYTHON):
    """Return the files that an installation on one of `PLATFORMS` asks for."""
    project = tomllib.loads((checkout / "pyproject.toml").read_text())["project"]
    pip = "==".join(bootstrap.PIP_WHEEL.split("-")[:2])
    requirements = (*project["dependencies"], *BINDINGS_NEED, pip, *(WINDOWS_NEEDS if system == "windows" else ()))
    folder = _wheels(python, PLATFORMS[system], requirements, (checkout / "constraints.txt").read_text())
    return [*folder.glob("*.whl"), llama_source().parents[2] / llama.SOURCE.name]


def installers_wheels():
    """Return what a bare Linux on x86 may ask for besides: uv, an OpenMP runtime, and the tools that build a checkout."""
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    folders = (
        _wheels(PYTHON, ("musllinux_1_1_x86_64",), (f"uv=={bootstrap.UV_VERSION}",), ""),
        _wheels(PYTHON, PLATFORMS["x86_64"], (*tools, compiler.REQUIREMENT), ""),
        _openmp(llama.OPENMP_PROVIDER),
    )
    return [wheel for folder in folders for wheel in folder.glob("*.whl")]


@cached
def _openmp(folder, _requirement):
    llama.openmp_runtime(folder)


@cached
def release(folder, commit):
    """The checkout of an earlier commit, with its wheel in ``dist``."""
    export(commit, folder, ".")
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", folder / "dist", folder)


def publish(folder, files):
    """Lay files out as a simple repository (PEP 503), whose pages are a web server's listings."""
    for file in files:
        project = folder / re.sub(r"[_.]+", "-", file.name.partition("-")[0]).lower()
        project.mkdir(parents=True, exist_ok=True)
        if not (project / file.name).exists():
            (project / file.name).symlink_to(file)
