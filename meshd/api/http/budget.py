"""Quotas on resources that API keys share fairly. Pure. Context managers take and release every amount, so none can leak.

The rule is the dynamic threshold of packet switches (Choudhury and Hahne, 1998): a tenant may hold only as much as it leaves
free. One busy tenant gets half, and the next one still finds room. The owner is exempt, and has a reserve of its own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from meshd.errors import Busy

OWNER: Final = ""  # the tenant of the room's own key
_RESERVE: Final = 8  # one part in so many is the owner's alone


class Budget:
    """A limited resource, such as bytes of memory or request slots, that tenants share. ``what`` names it in the refusal."""

    def __init__(self, limit: int, what: str) -> None:
        self._limit = limit
        self._what = what
        self._held = Counter[str]()
        self.used = 0

    @contextmanager
    def share(self, tenant: str = OWNER, amount: int = 0) -> Iterator[Share]:
        """Yield a share of ``amount`` that is released on exit. Raises Busy."""
        share = Share(self, tenant)
        try:
            share.grow(amount)
            yield share
        finally:
            share.release()

    def give_back(self, tenant: str, amount: int) -> None:
        """Release an ``amount`` that the tenant reserved with `take`."""
        self.used -= amount
        self._held[tenant] -= amount
        if not self._held[tenant]:
            del self._held[tenant]

    def take(self, tenant: str, amount: int) -> None:
        """Reserve ``amount``, or raise Busy."""
        free = self._limit - self.used - amount
        if free < 0:
            raise Busy(f"this node has run out of {self._what}; try again later")
        if amount and tenant != OWNER and self._held[tenant] + amount > free - self._limit // _RESERVE:
            raise Busy(f"this client has used its share of the node's {self._what}; the rest is reserved for others")
        self.used += amount
        self._held[tenant] += amount


class Share:
    """The amount of a `Budget` that one request has reserved."""

    def __init__(self, budget: Budget, tenant: str) -> None:
        self._budget, self._tenant = budget, tenant
        self.taken = 0

    def grow(self, amount: int) -> None:
        """Reserve ``amount`` more of the budget, or raise Busy and leave the share unchanged."""
        self._budget.take(self._tenant, amount)
        self.taken += amount

    def release(self) -> None:
        """Return the whole reserved amount to the budget."""
        self._budget.give_back(self._tenant, self.taken)
        self.taken = 0
