"""``llama-cpp-python`` as ``lib``, bound to this device's library. Import it from here: it loads the library at its import."""

from __future__ import annotations

import importlib
import os
import sys
from typing import Any

from meshd.inference.llama_engine.location import library_folder


def _import() -> Any:
    folder, system = library_folder(), sys.platform
    variables = {name: str(folder) for name in ("LLAMA_CPP_LIB_PATH", "MTMD_CPP_LIB") if folder}
    os.environ.update({name: os.environ.get(name) or value for name, value in variables.items()})
    if system != "android":
        return importlib.import_module("llama_cpp")
    # The package's loader refuses the name that Python has for Android since 3.13. Its dependencies must see the true one.
    for dependency in ("ctypes", "multiprocessing", "uuid", "numpy", "jinja2", "diskcache"):
        importlib.import_module(dependency)
    vars(sys)["platform"] = "linux"
    try:
        return importlib.import_module("llama_cpp")
    finally:
        vars(sys)["platform"] = system


lib: Any = _import()
