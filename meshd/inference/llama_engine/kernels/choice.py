"""Chooses between meshd's kernels and llama.cpp's for a model, and warns where llama.cpp's are used."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.conformance.assumptions import REMEDY
from meshd.inference.llama_engine.conformance.verdict import supports_kernels
from meshd.inference.llama_engine.kernels.build import Target
from meshd.inference.llama_engine.kernels.native import Kernels, working_kernels
from meshd.inference.llama_engine.library import used_features
from meshd.inference.worker.calls.messages import LIBRARY_KERNELS


@dataclass(frozen=True, slots=True)
class KernelChoice:
    """The kernels chosen for a model.

    ``kernels`` is None if llama.cpp's are used, and ``reason`` then explains why. ``passed_over`` lists the reasons why
    faster meshd kernel sets were rejected.
    """

    kernels: Kernels | None
    reason: str = ""
    passed_over: Sequence[str] = ()

    @property
    def name(self) -> str:
        return self.kernels.name if self.kernels else LIBRARY_KERNELS

    def warnings(self, inexact: Collection[str]) -> list[str]:
        """Return warnings if any part of the model falls back to llama.cpp's kernels or to a slower meshd set.

        ``inexact`` names the operators and weight types for which meshd has no kernel.
        """
        cost = "a replica with another kind of CPU may give other tokens"
        if self.reason:
            return [f"llama.cpp's kernels are used in place of meshd's, which is slower, and {cost}: {self.reason}"]
        found = [f"meshd's kernels for {self.name} are used, which are slower: {why}" for why in self.passed_over[:1]]
        if inexact:
            found.append(
                f"meshd has no kernel for this model's {', '.join(inexact)}, so llama.cpp's is used, and {cost}"
            )
        return found


def choose_kernels(setting: str, gpu: str, supply: Callable[[Target], None] | None = None) -> KernelChoice:
    """Choose the kernels for this device. ``setting`` is the ``--kernels`` value, and ``supply`` compiles missing ones."""
    if gpu:  # No reason is recorded, because the stage issues its own GPU warnings.
        if supply is not None and setting != LIBRARY_KERNELS:
            # A GPU also needs the kernel library, which contains the filter for graph callbacks (`NodeFilter`). A
            # separate warning is issued if the library is missing.
            with suppress(EngineFailed):
                working_kernels(used_features(), supply)
        return KernelChoice(None)
    if setting == LIBRARY_KERNELS:
        return KernelChoice(None, "`--kernels library` is set")
    try:
        kernels, faults = working_kernels(used_features(), supply)
    except EngineFailed as error:
        return KernelChoice(None, error.message)
    if not supports_kernels():
        return KernelChoice(None, f"this llama.cpp does not work with them; {REMEDY}")
    return KernelChoice(kernels, passed_over=faults)
