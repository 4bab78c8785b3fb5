"""Detects and configures the GPUs that torch can use, and interprets their errors.

``python -m meshd.inference.torch_engine.devices`` prints the GPUs as JSON, and explains on stderr why any was skipped.
The daemon runs it as a subprocess (`hosting/replica/placement.py`), because a driver takes memory and may crash.
"""

from __future__ import annotations

import json
import platform
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Final

import torch
from torch import nn
from torch.nn import functional

from meshd.errors import Busy
from meshd.system.device import Gpu

HOST: Final = torch.device("cpu")
# These out-of-memory messages come from torch and Metal, cuBLAS, and Intel's driver, respectively.
_OUT_OF_MEMORY_MESSAGES: Final = ("out of memory", "ALLOC_FAILED", "OUT_OF_DEVICE_MEMORY")


def gpus() -> Iterator[Gpu]:
    """Yield each GPU that passes a test computation. Torch also lists GPUs for which its build has no kernels."""
    kind = torch.accelerator.current_accelerator(check_available=True)
    for index in range(torch.get_device_module(kind).device_count() if kind else 0):
        device = torch.device(kind.type, index)
        try:
            rows = torch.ones(1, 1, 64, 64, dtype=torch.bfloat16).to(device)
            functional.scaled_dot_product_attention(rows @ rows, rows, rows).cpu()
            yield _described(device)
        except (RuntimeError, TypeError) as error:  # macOS versions without bf16 raise TypeError.
            sys.stderr.write(f"{device} does not compute: {first_line(error)}\n")


def _described(device: torch.device) -> Gpu:
    module = torch.get_device_module(device)
    if device.type == "mps":
        free_bytes = module.recommended_max_memory() - module.driver_allocated_memory()
        return Gpu(str(device), "mps", f"Metal of macOS {platform.mac_ver()[0]}", free_bytes, integrated=True)
    facts = module.get_device_properties(device.index)
    # CUDA and XPU use different names for this attribute.
    integrated = any(getattr(facts, name, False) for name in ("is_integrated", "is_integrated_gpu"))
    backend = "rocm" if torch.version.hip else device.type
    return Gpu(str(device), backend, facts.name, module.mem_get_info(device.index)[0], integrated)


def select(name: str) -> torch.device:
    """Configure torch in this process to use the GPU ``name``, and return that device."""
    device = torch.device(name)
    if device.type in ("cuda", "xpu"):
        torch.get_device_module(device).set_device(device)
    if device.type == "cuda":
        products = torch.backends.cuda.matmul  # Matmuls accumulate in float32, as they do on the CPU.
        products.allow_bf16_reduced_precision_reduction = products.allow_fp16_reduced_precision_reduction = False
        torch.backends.cuda.enable_cudnn_sdp(False)  # cuDNN attention would build a plan for every new sequence length.
    return device


def identity(device: torch.device) -> tuple[str, ...]:
    """Return a GPU's type and model name, or an empty tuple for the CPU.

    Together with torch's version, these determine which kernels run.
    """
    return () if device == HOST else (device.type, _described(device).model)


def move(root: nn.Module, device: torch.device) -> None:
    """Move parameters and buffers. Unlike ``Module.to``, this keeps tied weights tied on every kind of device."""
    moved = {old: nn.Parameter(old.detach().to(device), requires_grad=False) for old in root.parameters()}
    for module in root.modules():
        module._parameters.update({name: moved[old] for name, old in module._parameters.items() if old is not None})
        module._buffers.update({name: old.to(device) for name, old in module._buffers.items() if old is not None})


def is_full(error: Exception) -> bool:
    """True if ``error`` means that a GPU is out of memory."""
    return any(words in str(error) for words in _OUT_OF_MEMORY_MESSAGES)


def first_line(error: Exception) -> str:
    """Return an error's first line, without the debugging advice that torch appends."""
    return str(error).partition("\n")[0]


@contextmanager
def guarded(device: torch.device) -> Iterator[None]:
    """Handle GPU errors that occur inside this ``with`` block.

    Running out of memory raises Busy, so that the session moves to a replica. After most other errors, the driver
    rejects all further work from the process. The worker then exits, and its node starts a new one.
    """
    try:
        yield
    except RuntimeError as error:
        if is_full(error):
            raise Busy(f"full: {device} is out of memory; close other programs on it or lower --capacity-mb") from None
        try:
            torch.ones(1).to(device).neg().cpu()
        except RuntimeError:
            raise SystemExit(f"{device} is lost: {first_line(error)}") from None
        raise


if __name__ == "__main__":
    json.dump([asdict(gpu) for gpu in gpus()], sys.stdout)
