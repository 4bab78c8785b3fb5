"""The queue in which requests wait for a slot, before they are tokenized, run or forwarded.

A waiting request costs only its connection and its body: it has no timer, and holds nothing in a worker or on a link.
The queue needs no stall timeout, because every running request has one. The caller limits the queue's length.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from meshd.chain.entry.request_limit import has_slot
from meshd.errors import DeadlineExceeded


class RequestQueue:
    """Shares ``slots`` between tenants, by the rule of `has_slot`.

    A tenant's requests start in order of arrival. A free slot goes to the tenant with the fewest running requests, and
    round-robin among equals.
    """

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._running = Counter[str]()
        self._waiting: dict[str, deque[trio.Event]] = {}

    @asynccontextmanager
    async def slot(self, tenant: str, deadline_s: float | None) -> AsyncIterator[None]:
        """Wait for a slot, and hold it until the context exits. Raises DeadlineExceeded after ``deadline_s``."""
        started = trio.Event()
        self._waiting.setdefault(tenant, deque()).append(started)
        try:
            self._fill_slots()
            if not started.is_set():
                with trio.move_on_after(math.inf if deadline_s is None else max(0.0, deadline_s)) as waiting:
                    await started.wait()
                if waiting.cancelled_caught:
                    raise DeadlineExceeded("the request's deadline expired while it was queued behind other requests")
            yield
        finally:
            self._leave(tenant, started)

    def _leave(self, tenant: str, started: trio.Event) -> None:
        if started.is_set():
            self._running -= Counter([tenant])
            self._fill_slots()
            return
        self._waiting[tenant].remove(started)
        if not self._waiting[tenant]:
            del self._waiting[tenant]

    def _fill_slots(self) -> None:
        while eligible := [tenant for tenant in self._waiting if has_slot(self._running, tenant, self._slots)]:
            tenant = min(eligible, key=self._running.__getitem__)
            requests = self._waiting.pop(tenant)
            requests.popleft().set()
            self._running[tenant] += 1
            if requests:
                self._waiting[tenant] = requests
