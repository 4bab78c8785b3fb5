"""Chooses between meshd's kernels and llama.cpp's for a model, and warns where llama.cpp's are used."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import tensors_are_known
from meshd.inference.llama_engine.kernels.build import Target
from meshd.inference.llama_engine.kernels.native import Kernels, working_kernels
from meshd.inference.llama_engine.library import used_features
from meshd.inference.worker.calls.messages import LIBRARY_KERNELS


@dataclass(frozen=True, slots=True)
class KernelChoice:
    """The kernels that compute a model. ``kernels`` are meshd's own. Without them, ``reason`` says why.

    ``passed_over`` says why faster ones of meshd's are not used.
    """

    kernels: Kernels | None
    reason: str = ""
    passed_over: Sequence[str] = ()

    @property
    def name(self) -> str:
        return self.kernels.name if self.kernels else LIBRARY_KERNELS

    def warnings(self, inexact: Collection[str]) -> list[str]:
        """Return warnings if llama.cpp's kernels, or lesser ones of meshd's, compute all or part of the model.

        ``inexact`` is what the library computes although meshd's kernels are used.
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
    """Return the kernels for this device. ``setting`` is that of ``--kernels``, and ``supply`` compiles missing ones."""
    if gpu:  # the stage warns of all that a GPU changes
        if supply is not None and setting != LIBRARY_KERNELS:
            with suppress(EngineFailed):  # its filter of nodes needs them, and warns without them
                working_kernels(used_features(), supply)
        return KernelChoice(None)
    if setting == LIBRARY_KERNELS:
        return KernelChoice(None, "`--kernels library` is set")
    if not tensors_are_known():
        return KernelChoice(None, "they need another build of llama.cpp, which `meshd install` installs")
    try:
        kernels, faults = working_kernels(used_features(), supply)
    except EngineFailed as error:
        return KernelChoice(None, error.message)
    return KernelChoice(kernels, passed_over=faults)
