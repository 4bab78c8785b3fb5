"""Exposes ``llama-cpp-python`` as ``lib``, bound to the llama.cpp build installed on this device.

Always import the package from here, because it chooses its shared library at import time.
"""

from __future__ import annotations

import importlib
import os
import sys
from typing import Any

from meshd.inference.llama_engine.devices import preload_libraries
from meshd.inference.llama_engine.location import library_folder


def import_bound(module: str, variable: str) -> Any:
    """Import a bindings module that reads its library folder from the environment variable ``variable``.

    The variable is set only during the import. Otherwise a child process would treat it as a user override, and keep
    using the old library after an upgrade.
    """
    folder = preload_libraries() if library_folder() else None
    if folder is None or os.environ.get(variable):
        return importlib.import_module(module)
    os.environ[variable] = str(folder)
    try:
        return importlib.import_module(module)
    finally:
        del os.environ[variable]


def _import() -> Any:
    system = sys.platform
    if system != "android":
        return import_bound("llama_cpp", "LLAMA_CPP_LIB_PATH")
    # llama-cpp-python rejects the platform name "android", which Python reports since 3.13, so the name is temporarily
    # changed to "linux". The package's dependencies are imported first, so that they see the real name.
    for dependency in ("ctypes", "multiprocessing", "uuid", "numpy", "jinja2", "diskcache"):
        importlib.import_module(dependency)
    vars(sys)["platform"] = "linux"
    try:
        return import_bound("llama_cpp", "LLAMA_CPP_LIB_PATH")
    finally:
        vars(sys)["platform"] = system


lib: Any = _import()
