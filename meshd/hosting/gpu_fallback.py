"""GPU fallback: when a model's layers fail on their GPU, they move to the next best device.

A GPU has failed if a load or a self-check fails on it, or if its engine is lost twice in a short time. One loss proves little: a
driver that has slept often works again in a new process. The GPU is tried again when the node or the model starts anew.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol

import trio

from meshd.errors import DoesNotFit, EngineFailed, UsageError
from meshd.hosting.placement import Placement
from meshd.inference.engine import Engine
from meshd.inference.supervisor import Loader
from meshd.vocabulary import LayerRange

REPEATED_S: Final = 600.0


class Placing(Protocol):
    """`placement.place` for one model. Raises UsageError if ``--device`` allows only GPUs that have ``faults``."""

    def __call__(self, faults: Mapping[str, str] | None = None) -> Awaitable[Placement]: ...


class GpuFallback:
    """A `Loader` that begins with ``placement``. ``on_move`` is told of a new one before it is used."""

    def __init__(
        self,
        placement: Placement,
        *,
        loader_for: Callable[[Placement], Loader],
        place: Placing,
        on_move: Callable[[Placement], None],
    ) -> None:
        self._placement = placement
        self._loader_for = loader_for
        self._place = place
        self._on_move = on_move
        self._faults: dict[str, str] = {}
        self._lost_at = -math.inf
        self._repeated_loss = ""

    def lost(self, reason: str) -> None:
        """Take note that the engine has died or hangs."""
        now = trio.current_time()
        if self._placement.gpu and now - self._lost_at < REPEATED_S:
            self._repeated_loss = reason
        self._lost_at = now

    async def __call__(self, layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
        if self._repeated_loss:
            await self._leave_gpu(f"failed twice while it computed: {self._repeated_loss}")
        while True:
            try:
                return await self._loader_for(self._placement)(layers, generation, progress)
            except DoesNotFit as error:
                if not self._faults:
                    raise
                raise DoesNotFit(f"{error.message}; {self._placement.warning}") from None
            except EngineFailed as error:
                if not self._placement.gpu:
                    raise
                await self._leave_gpu(f"failed: {error.message}")

    async def _leave_gpu(self, fault: str) -> None:
        """Raises EngineFailed if ``--device`` allows no other device. The next load then tries this one again."""
        self._repeated_loss = ""
        self._lost_at = -math.inf
        faults = {**self._faults, self._placement.gpu: fault}
        try:
            self._placement = await self._place(faults)
        except UsageError as error:
            raise EngineFailed(error.message) from None
        self._faults = faults
        self._on_move(self._placement)
