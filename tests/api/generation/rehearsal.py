"""A chain that answers as the rehearsal model does."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from tests.chain.room import open_room, spec


class Rehearsal:
    """A chain of one node with the rehearsal model."""

    def context_length(self, spec: Any) -> int:
        return spec.context

    def prewarm(self, next_turn: Any) -> None:
        """Its room ends with each request."""

    @asynccontextmanager
    async def generate(self, request: Any) -> AsyncIterator[Any]:
        async with open_room() as room:
            node = await room.add(1, spec().whole, step_ms=0.0)
            async with node.service.generate(request) as events:
                yield events
