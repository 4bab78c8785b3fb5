"""Quotas that share resources fairly between API keys. Context managers release every reservation.

The rule is the dynamic threshold used in packet switches (Choudhury and Hahne, 1998): a tenant may hold only as much as
it leaves free. One busy tenant gets half, so the next tenant still finds capacity. The room's owner is exempt and has a
reserve.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from meshd.errors import Busy
from meshd.memory_ledger import ledger
from meshd.vocabulary import MB

OWNER: Final = ""  # This is the tenant name of the cluster's owner, who uses the cluster's own API key.
_OWNER_RESERVE_DIVISOR: Final = 8  # One eighth of each budget is reserved for the owner.
# The memory that a node always leaves free covers this much of a `MemoryBudget`.
_UNCHECKED_BYTES: Final = 8 * MB


class Budget:
    """A limited resource that tenants share, such as memory or request slots. ``what`` names it in error messages."""

    def __init__(self, limit: int, what: str) -> None:
        self._limit = limit
        self._what = what
        self._held = Counter[str]()
        self.used = 0

    @contextmanager
    def share(self, tenant: str = OWNER, amount: int = 0) -> Iterator[Share]:
        """Reserve ``amount`` for a tenant until the context exits. Raises Busy."""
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
        if amount and tenant != OWNER and self._held[tenant] + amount > free - self._limit // _OWNER_RESERVE_DIVISOR:
            raise Busy(f"this client has used its share of the node's {self._what}; the rest is reserved for others")
        self.used += amount
        self._held[tenant] += amount


class MemoryBudget(Budget):
    """A budget of bytes that the daemon holds for requests. Beyond a few megabytes, the machine must also have them free."""

    def take(self, tenant: str, amount: int) -> None:
        super().take(tenant, amount)
        if amount and self.used > _UNCHECKED_BYTES:
            try:
                ledger().take_buffer("the request", amount)
            except Busy:
                self.give_back(tenant, amount)
                raise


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
