"""Compiles meshd's kernels and records its commit time. All other build settings are in pyproject.toml."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.egg_info import egg_info

ROOT = Path(__file__).absolute().parent
sys.path.insert(0, str(ROOT))

from meshd.inference.llama_engine.kernels import build  # noqa: E402 - from this folder
from meshd.install import build_order, compiler  # noqa: E402 - as well
from meshd.install.terminal import say  # noqa: E402 - as well


def compile_own() -> bool:
    """Compile the best kernels for this device unless they are cached, and return whether they are available.

    This runs in a subprocess, because downloading the compiler imports part of pip, which breaks setuptools.
    """
    command = [sys.executable, "-m", "meshd.install.kernels", "best"]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))}
    with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, errors="replace") as job:  # noqa: S603 - our own module
        for line in job.stderr:
            say(line.rstrip())
    return job.returncode == 0


def requirements() -> list[str]:
    """Return the compiler as a build requirement if meshd cannot download it itself.

    That happens, for example, with a package index that only the installing tool knows about.
    """
    installer_asks = "egg_info" in sys.argv
    if not installer_asks or compiler.own_wheel() is None or compile_own():
        return []
    say(f"asking the installer for {compiler.REQUIREMENT}")
    return [compiler.REQUIREMENT]


def has_a_cache() -> bool:
    """Whether the user's cache can be written. A container's user may have no home."""
    with contextlib.suppress(OSError):
        build.cache_folder().mkdir(parents=True, exist_ok=True)
    return os.access(build.cache_folder(), os.W_OK)


class BuildWithKernels(build_py):
    """A build step that adds this device's best kernels, and any others already compiled (as by `make wheel`).

    Without a compiler the build still succeeds, and nodes report that the kernels are missing.
    """

    def run(self) -> None:
        if not compile_own():
            say("meshd is built without its kernels; llama.cpp's slower ones will be used")
        build.build(filter(build.find, build.TARGETS))
        super().run()


class MetadataWithCommitTime(egg_info):
    """A build step that adds the commit time to the metadata. A copy without git's files takes it from SOURCE_DATE_EPOCH."""

    def run(self) -> None:
        super().run()
        dated = build_order.commit_time(ROOT) or build_order.parse_commit_time(os.environ.get("SOURCE_DATE_EPOCH", ""))
        Path(self.egg_info, build_order.COMMIT_TIME_FILE).write_text(str(dated), encoding="ascii")


if not has_a_cache():
    os.environ["XDG_CACHE_HOME"] = str(ROOT / "build/cache")
setup(cmdclass={"build_py": BuildWithKernels, "egg_info": MetadataWithCommitTime}, setup_requires=requirements())
