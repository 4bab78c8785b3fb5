"""Retries layers that fail on a GPU, with less GPU memory, with smaller batches or on the other devices.

A GPU counts as failed if a load or a self-check fails on it, or if its engine dies twice in a short time. A single
crash is tolerated, because after system sleep a driver often works again in a new process. The GPU is tried again when
the node or the model restarts.

An error does not identify which of several GPUs failed. GPUs are therefore excluded starting from the last, and if the
first fails on its own, the others are tried again without it. An engine that runs out of GPU memory is retried a few
times with a lower limit, and one whose GPU the driver has reset is retried with smaller batches.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Final, Protocol

import trio

from meshd.errors import DoesNotFit, EngineFailed, UsageError
from meshd.hosting.replica.placement import Placement
from meshd.inference.engine import Engine
from meshd.inference.gpu_trial import is_device_lost, is_out_of_memory
from meshd.inference.supervisor import Loader
from meshd.models.sizes.offload import OOM_BACKOFF_FACTOR, GpuLimit
from meshd.vocabulary import LayerRange

# A GPU is no longer used if its engine crashes or hangs twice within this time.
REPEATED_FAILURE_WINDOW_S: Final = 600.0
MAX_OOM_RETRIES: Final = 4
_MAX_RESET_RETRIES: Final = 2
_LOG: Final = logging.getLogger("meshd")


class Placing(Protocol):
    """A function that chooses the devices for one model, as `placement.place` does.

    Raises UsageError if ``--device`` allows only GPUs that have ``faults``.
    """

    def __call__(self, faults: Mapping[str, str] | None = None) -> Awaitable[Placement]: ...


class GpuFallback:
    """A `Loader` that starts with ``placement``, and after a GPU failure uses less GPU memory or other devices.

    ``on_move`` is called with each new placement before it is used. ``occupied_mb`` returns the latest engine's usage
    of each GPU. A reduced limit must be below that to have any effect.
    """

    def __init__(
        self,
        placement: Placement,
        *,
        loader_for: Callable[[Placement], Loader],
        place: Placing,
        on_move: Callable[[Placement], None],
        occupied_mb: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        self._placement = placement
        self._loader_for = loader_for
        self._place = place
        self._on_move = on_move
        self._occupied_mb = occupied_mb
        self._faults: dict[str, str] = {}
        # These GPUs were excluded after a multi-GPU failure, and may not be the cause.
        self._suspects: dict[str, str] = {}
        self._oom_retries = 0
        self._lost_at = -math.inf
        self._repeated_loss = ""

    def lost(self, reason: str) -> None:
        """Record that the engine has crashed or hung."""
        if self._reduce_gpu_limits(reason):
            return
        now = trio.current_time()
        is_repeated = self._placement.gpu and now - self._lost_at < REPEATED_FAILURE_WINDOW_S
        if not self._reduce_batches(reason) and is_repeated:
            self._repeated_loss = reason
        self._lost_at = now

    async def __call__(self, layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
        if self._repeated_loss:
            await self._leave_gpu(f"failed twice while it computed: {self._repeated_loss}")
        while True:
            try:
                return await self._loader_for(self._placement)(layers, generation, progress)
            except DoesNotFit as error:
                if not (self._faults or self._suspects):
                    raise
                raise DoesNotFit(f"{error.message}; {self._placement.warning}") from None
            except EngineFailed as error:
                if not self._placement.gpu:
                    raise
                if not self._reduce_gpu_limits(error.message):
                    await self._leave_gpu(f"failed: {error.message}")

    def _reduce_gpu_limits(self, reason: str) -> bool:
        """Lower the GPUs' memory limits after an out-of-memory failure, and return whether they were lowered.

        The node's total capacity is unchanged, because the weights that move to RAM only need to be memory-mapped.
        """
        before = self._placement
        if not (before.gpus and is_out_of_memory(reason)) or self._oom_retries >= MAX_OOM_RETRIES:
            return False
        self._oom_retries += 1
        occupied_mb = self._occupied_mb()
        gpus = tuple(
            replace(gpu, size_mb=int(OOM_BACKOFF_FACTOR * occupied_mb.get(gpu.name, gpu.size_mb)))
            for gpu in before.gpus
        )
        sizes = ", ".join(f"{gpu.size_mb} MB of {gpu.name}" for gpu in gpus)
        self._limit(gpus, f"the engine takes at most {sizes}, because the GPU ran out of memory: {reason}")
        return True

    def _reduce_batches(self, reason: str) -> bool:
        """Give the next engine smaller batches if the driver has reset a GPU, and return whether it gets them."""
        before = self._placement
        can_shrink = not before.is_undivided and any(gpu.resets < _MAX_RESET_RETRIES for gpu in before.gpus)
        if not (can_shrink and is_device_lost(reason)):
            return False
        gpus = tuple(replace(gpu, resets=gpu.resets + 1) for gpu in before.gpus)
        self._limit(gpus, f"prefill uses smaller batches on {before.gpu}, because the driver reset the GPU: {reason}")
        return True

    def _limit(self, gpus: tuple[GpuLimit, ...], warning: str) -> None:
        _LOG.warning("%s", warning)
        self._placement = replace(self._placement, gpus=gpus, warning=warning)
        self._on_move(self._placement)

    async def _leave_gpu(self, fault: str) -> None:
        """Move the layers from a GPU that has failed to the other devices.

        Raises EngineFailed if ``--device`` allows no other device. The next load then tries this one again.
        """
        self._repeated_loss = ""
        self._lost_at = -math.inf
        *others, last = self._placement.gpus
        faults = dict(self._faults)
        suspects = {**self._suspects, last.name: fault} if others else {}
        if not others:
            faults[last.name] = fault
        try:
            self._placement = await self._place(faults | suspects)
        except UsageError as error:
            raise EngineFailed(error.message) from None
        self._faults = faults
        self._suspects = suspects
        self._oom_retries = 0
        self._on_move(self._placement)
