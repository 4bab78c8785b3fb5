"""Test-loads a llama.cpp library: ``python -m meshd.install.trial FOLDER [--bindings]``.

This runs in a separate process, because a library built for another CPU crashes with an illegal instruction. It runs a
computation on the CPU and each GPU, and prints how many GPUs work and why the others fail. Without ``--bindings`` it
needs only the standard library.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshd.errors import EngineFailed
from meshd.inference.gpu_trial import TRIAL_S, cause_in, gpus_in
from meshd.inference.llama_engine import devices
from meshd.inference.llama_engine.gpu import device_trial
from meshd.install import shell
from meshd.system.python import module_command

# A library must report this version, which is that of the pinned llama.cpp release (`location.RELEASE`).
VERSION: Final = "1.0.0"


def check_cpu() -> None:
    """Load the library and run a test computation on the CPU. Exit with the reason on failure."""
    *_, llama = [devices.shared_library(name) for name in ("ggml-base", "ggml", "llama")]
    if not hasattr(llama, "llama_version"):
        sys.exit(f"it lacks llama_version, so it is not llama.cpp {VERSION}")
    llama.llama_version.restype = ctypes.c_char_p
    version = llama.llama_version().decode()
    if version.partition("-")[0] != VERSION:
        sys.exit(f"it is llama.cpp {version}, and meshd needs {VERSION}")
    try:
        device_trial.check(devices.processor())
    except EngineFailed as error:
        sys.exit(error.message)


def gpu_faults() -> Iterator[str]:
    """Yield why each GPU does not work, or "" for one that does."""
    if not devices.llama_may_have_gpus():
        return
    listed = shell.run(module_command(devices.__name__), timeout_s=TRIAL_S)
    if listed.code:
        yield f"its GPUs cannot be listed: {_cause(listed)}"
        return
    for gpu in gpus_in(listed.text):
        done = shell.run(module_command(device_trial.__name__, gpu.name, "0"), timeout_s=TRIAL_S)
        yield f"{gpu} does not compute: {_cause(done)}" if done.code else ""


def _cause(done: shell.CommandResult) -> str:
    # Remove the interpreter's path, with which a timeout message starts.
    return cause_in(done.text.replace(f"{sys.executable}: ", ""), done.code)


if __name__ == "__main__":
    os.environ["LLAMA_CPP_LIB_PATH"] = str(Path(sys.argv[1]).absolute())
    check_cpu()
    if "--bindings" in sys.argv:  # Importing the bindings checks that the library exports every function.
        importlib.import_module("meshd.inference.llama_engine.bindings")
    faults = list(gpu_faults())
    sys.stdout.write(f"\ngpus={faults.count('')}\n")
    sys.stdout.writelines(f"fault={fault}\n" for fault in faults if fault)
