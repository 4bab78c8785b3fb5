"""Chooses between meshd's kernels and llama.cpp's for a model, and warns where llama.cpp's are used."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import tensors_are_known
from meshd.inference.llama_engine.kernels.native import Kernels, kernels_for
from meshd.inference.llama_engine.kernels.packed import PACKED_TYPES
from meshd.inference.llama_engine.library import used_features
from meshd.inference.worker.calls.messages import LIBRARY_KERNELS
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.gguf.tensor_types import TYPES


@dataclass(frozen=True, slots=True)
class KernelChoice:
    """The kernels that compute a model. ``kernels`` are meshd's own. Without them, ``reason`` says why."""

    kernels: Kernels | None
    reason: str = ""

    @property
    def name(self) -> str:
        return self.kernels.name if self.kernels else LIBRARY_KERNELS

    def warnings(self, inexact: Collection[str]) -> list[str]:
        """Return a warning if llama.cpp's kernels compute all or part of the model in place of meshd's.

        ``inexact`` is what the library computes although meshd's kernels are used.
        """
        cost = "a replica with another kind of processor may give other tokens"
        if self.reason:
            return [f"llama.cpp's kernels are used in place of meshd's, which is slower, and {cost}: {self.reason}"]
        if inexact:
            return [f"meshd has no kernel for this model's {', '.join(inexact)}, so llama.cpp's is used, and {cost}"]
        return []


def choose_kernels(folder: Path, setting: str, gpu: str) -> KernelChoice:
    """The kernels for the model stored in ``folder``. ``setting`` is that of ``--kernels``."""
    if gpu:  # the stage warns of all that a GPU changes
        return KernelChoice(None)
    if setting == LIBRARY_KERNELS:
        return KernelChoice(None, "`--kernels library` says so")
    if not tensors_are_known():
        return KernelChoice(None, "they need another build of llama.cpp, which `meshd install` brings")
    sizes = _bytes_by_type(folder)
    others = sorted(name for name in sizes if TYPES[name] not in PACKED_TYPES)
    # Beside meshd's kernels the library repacks nothing, which would make such a model slower.
    if 2 * sum(sizes[name] for name in others) > sizes.total():
        return KernelChoice(None, f"most of this model's weights are {', '.join(others)}")
    try:
        return KernelChoice(kernels_for(used_features()))
    except EngineFailed as error:
        return KernelChoice(None, error.message)


def _bytes_by_type(folder: Path) -> Counter[str]:
    types = read_facts(folder).types
    sizes = Counter[str]()
    for name, record in read_manifest(folder).tensors.items():
        if name.startswith("blk."):
            sizes[types[name]] += math.prod(record.shape)  # a stored row is counted in bytes
    return sizes
