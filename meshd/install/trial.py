"""Test-loads a llama.cpp library: ``python -m meshd.install.trial FOLDER [--bindings] [--KIND]``.

This runs in a separate process, because a library built for another CPU crashes with an illegal instruction. It runs a
computation on the CPU and each GPU, and prints how many GPUs work and why the others fail. Without ``--bindings`` it
needs only the standard library.

``KIND`` is a `llama.BuildKind`. An unpinned library must pass the conformance check. Any other will count as the pin, so
it must have that version, and an unofficial build must also have the pin's graph and state format for a tiny model.
"""

from __future__ import annotations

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
from meshd.inference.llama_engine.location import SIGNATURE, VERSION
from meshd.install import shell
from meshd.system.python import module_command

_OTHER_LIBRARIES: Final = "`meshd install gguf --llama` takes other builds"


def check_cpu(*, pinned: bool) -> None:
    """Load the library and run a test computation on the CPU. Exit with the reason on failure."""
    version = devices.library_version()
    if not version:
        sys.exit(f"it lacks llama_version, so it is older than llama.cpp {VERSION}")
    if pinned and version != VERSION:
        sys.exit(f"it is llama.cpp {version}, and meshd needs {VERSION}; {_OTHER_LIBRARIES}")
    try:
        device_trial.check(devices.processor())
    except EngineFailed as error:
        sys.exit(error.message)


def check_conformance(folder: Path) -> None:
    """Print the features that the library lacks. Exit with the reason if it is refused."""
    from meshd.inference.llama_engine.conformance.verdict import check  # noqa: PLC0415  # This needs meshd's dependencies.

    verdict = check(folder)
    if verdict.refusal:
        sys.exit(verdict.refusal)
    sys.stdout.writelines(f"\nlost={warning}\n" for warning in verdict.warnings)


def check_signature() -> None:
    """Exit with the reason if the library is a modified build of the pinned release."""
    from meshd.inference.llama_engine.conformance.signature import probe_signature  # noqa: PLC0415  # This needs the bindings.
    from meshd.inference.llama_engine.conformance.verdict import assume  # noqa: PLC0415  # This needs meshd's dependencies.

    assume([])  # The pin needs no conformance check, but this build is not in the pin's folder yet.
    if probe_signature() != SIGNATURE:
        sys.exit(f"its graphs or saved states differ from those of llama.cpp {VERSION}; {_OTHER_LIBRARIES}")


def gpu_faults() -> Iterator[str]:
    """Yield why each GPU or GPU backend does not work, or "" for a GPU that does."""
    if not devices.llama_may_have_gpus():
        return
    listed = shell.run(module_command(devices.__name__), timeout_s=TRIAL_S)
    if listed.code:
        yield f"its GPUs cannot be listed: {_cause(listed)}"
        return
    yield from (line for line in listed.text.splitlines() if devices.UNLOADABLE in line)
    for gpu in gpus_in(listed.text):
        done = shell.run(module_command(device_trial.__name__, gpu.name, "0"), timeout_s=TRIAL_S)
        yield f"{gpu} does not compute: {_cause(done)}" if done.code else ""


def _cause(done: shell.CommandResult) -> str:
    # Remove the interpreter's path, with which a timeout message starts.
    return cause_in(done.text.replace(f"{sys.executable}: ", ""), done.code)


if __name__ == "__main__":
    os.environ["LLAMA_CPP_LIB_PATH"] = str(Path(sys.argv[1]).absolute())
    check_cpu(pinned="--unpinned" not in sys.argv)
    if "--bindings" in sys.argv:
        if "--unpinned" in sys.argv:
            check_conformance(Path(sys.argv[1]))
        elif "--unofficial" in sys.argv:
            check_signature()
        else:  # Importing the bindings checks that the library exports every function.
            importlib.import_module("meshd.inference.llama_engine.bindings")
    faults = list(gpu_faults())
    sys.stdout.write(f"\ngpus={faults.count('')}\n")
    sys.stdout.writelines(f"fault={fault}\n" for fault in faults if fault)
