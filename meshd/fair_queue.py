"""A queue that runs one piece of work at a time, shared fairly between API keys.

The owner goes first, and so waits for at most one piece of a guest. Guests take turns, however many pieces each has sent.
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
"""A request may have several pieces, one after another. So guests wait this long for the owner's next one."""


class FairQueue:
    """A fair work queue with ``limit`` places for the tenant ``owner``, and as many for all guests together.

    ``what`` names the work in the refusal.
    """

    def __init__(self, limit: int, what: str, *, owner: str) -> None:
        self._limit = limit
        self._what = what
        self._owner = owner
        self._held = Counter[str]()
        self._working = trio.Lock()
        self._next_guest = trio.Lock()
        self._lines = WeakValueDictionary[str, trio.Lock]()  # only the first piece of each guest waits to be next
        self._kept_until = -math.inf

    @asynccontextmanager
    async def turn(self, tenant: str) -> AsyncIterator[None]:
        """Wait until this tenant's piece may be worked on. Raises Busy."""
        self._check_share(tenant)
        self._held[tenant] += 1
        try:
            async with self._owners_turn() if tenant == self._owner else self._guests_turn(tenant):
                yield
        finally:
            self._held -= Counter([tenant])

    def _check_share(self, tenant: str) -> None:
        """Raise Busy if the tenant has its share of the queue. A guest may hold only as many places as it leaves free."""
        of_guests = self._held.total() - self._held[self._owner]
        most = self._limit if tenant == self._owner else self._limit - of_guests
        if self._held[tenant] >= most:
            raise Busy(f"{self._held.total()} {self._what} wait for this node already, and this caller has its share")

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
