"""Compiles meshd's kernels before the package is built. Everything else is in pyproject.toml."""

import importlib.util
import subprocess
import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

KERNELS = Path(__file__).parent / "meshd/inference/llama_engine/kernels/build.py"


class BuildWithKernels(build_py):
    """Without a compiler for this device, meshd is built all the same. Its nodes then say that they lack the kernels.

    A wheel gets the kernels of every device. An editable installation is a developer's, and gets only this device's.
    """

    def run(self) -> None:
        has_compiler = importlib.util.find_spec("ziglang") is not None
        command = [sys.executable, "-P", KERNELS, *(["--own", "--fill-cache"] if self.editable_mode else [])]
        if not has_compiler or subprocess.call(command) != 0:  # noqa: S603  # our own script
            self.warn("meshd's kernels cannot be compiled here; llama.cpp's slower ones will be used")
        super().run()


setup(cmdclass={"build_py": BuildWithKernels})
