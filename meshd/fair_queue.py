"""A queue that runs one job at a time and is shared fairly between API keys.

The owner has priority and waits for at most one guest job. Guests are served round-robin, however many jobs each has
queued.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

import trio

from meshd.errors import Busy

LINGER_S: Final = 3.0
"""How long guests' jobs are held back after a job of the cluster's owner, whose request may submit another job next."""


class FairQueue:
    """A fair job queue with ``limit`` slots for the tenant ``owner``, and another ``limit`` shared by all guests.

    ``what`` describes the jobs in the Busy error message.
    """

    def __init__(self, limit: int, what: str, *, owner: str) -> None:
        self._limit = limit
        self._what = what
        self._owner = owner
        self._held = Counter[str]()
        self._working = trio.Lock()
        self._next_guest = trio.Lock()
        # A lock per guest lets only that guest's oldest job compete for the next turn.
        self._lines = WeakValueDictionary[str, trio.Lock]()
        self._kept_until = -math.inf

    @asynccontextmanager
    async def turn(self, tenant: str) -> AsyncIterator[None]:
        """Wait for the tenant's turn and hold it while the job runs. Raises Busy if the tenant's quota is full."""
        self._check_share(tenant)
        self._held[tenant] += 1
        try:
            async with self._owners_turn() if tenant == self._owner else self._guests_turn(tenant):
                yield
        finally:
            self._held -= Counter([tenant])

    def _check_share(self, tenant: str) -> None:
        """Raise Busy if the tenant's quota is full. A guest's quota is the number of guest slots that are still free."""
        of_guests = self._held.total() - self._held[self._owner]
        most = self._limit if tenant == self._owner else self._limit - of_guests
        if self._held[tenant] >= most:
            raise Busy(
                f"{self._held.total()} {self._what} are already queued on this node, and this client has used its share"
            )

    @asynccontextmanager
    async def _owners_turn(self) -> AsyncIterator[None]:
        async with self._working:
            try:
                yield
            finally:
                self._kept_until = trio.current_time() + LINGER_S

    @asynccontextmanager
    async def _guests_turn(self, tenant: str) -> AsyncIterator[None]:
        line = self._lines.setdefault(tenant, trio.Lock())
        async with line, self._next_guest:
            while True:
                await trio.sleep_until(self._kept_until)
                async with self._working:
                    if trio.current_time() >= self._kept_until:
                        yield
                        return
