"""Parses the output of the processes that list and test GPUs.

Both the installer and the node use this module, so it imports no third-party packages.
"""

from __future__ import annotations

import json
import re
import signal
from typing import Final

from meshd.system.device import Gpu

# A GPU test times out after this many seconds. The limit is long because a driver compiles the kernels on first use.
TRIAL_S: Final = 120.0
BUSY: Final = "busy"  # A GPU test prints this line if other programs were using the CPU.
# The error message of a failed GPU process is truncated to this many characters.
_MAX_CAUSE_CHARS: Final = 200
_OUT_OF_MEMORY: Final = re.compile(
    r"out.?of.?(device|host)?.?memory(?!\?)"
    r"|insufficient memory"  # Metal uses this wording.
    r"|resource allocation failed|BLAS_STATUS_ALLOC_FAILED",  # cuBLAS and hipBLAS use this wording.
    re.IGNORECASE,
)
_DEVICE_LOST: Final = re.compile(
    r"device.?lost"  # Vulkan and SYCL use this wording.
    r"|launch timed out|GPU (hang|timeout)",  # CUDA, ROCm and Metal use these.
    re.IGNORECASE,
)


def gpus_in(output: str) -> list[Gpu]:
    """Parse the JSON list of GPUs in a GPU detection process's output, ignoring any lines that a driver printed."""
    found = re.search(r'^\[\{"name".*\}\]', output, re.MULTILINE)
    return [Gpu(**fields) for fields in json.loads(found[0])] if found else []


def is_out_of_memory(reason: str) -> bool:
    """Whether an error message is a GPU driver's report of running out of memory.

    The text "out of memory?" with a question mark does not match, because meshd itself writes that when it suspects a
    lack of system RAM.
    """
    return _OUT_OF_MEMORY.search(reason) is not None


def is_device_lost(reason: str) -> bool:
    """Whether an error message says that a driver has reset its GPU, as it does when one kernel runs for too long."""
    return _DEVICE_LOST.search(reason) is not None


def cause_in(output: str, status: int) -> str:
    """Return the message that best explains why a process with this ``output`` exited with ``status``."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    # The first error line is the useful one, because CUDA prints the cause first and its location afterwards.
    errors = [line for line in lines if re.search(r"error: \S", line, re.IGNORECASE)]
    killed = status < 0 and -status != signal.SIGABRT  # Of all signals, only SIGABRT is preceded by an error message.
    if errors:
        cause = errors[0]
    elif killed:
        cause = f"it crashes ({signal.strsignal(-status)})"
    elif lines:
        cause = re.sub(r"^what\(\): *|^\S+:\d+: ", "", lines[-1])
    else:
        cause = f"it ends with status {status}"
    return cause[:_MAX_CAUSE_CHARS].rstrip(".")
