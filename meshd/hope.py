"""Hope: how long a request waits for nodes that may only have a hiccup. Pure. Times are monotonic seconds."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from meshd.directory import Member

HOPE_S: Final = 15.0  # people prefer such a pause to an error
GRACE_S: Final = 5.0
RETURN_S: Final = 0.25  # between a loss and the next try; what is heard sooner may have been sent before it


class Hope:
    """A wait of `HOPE_S` from the first loss, which lasts at least `GRACE_S` longer than gossip awaits a lost node.

    Nobody waits for a node whose process is known to have ended.
    """

    def __init__(self) -> None:
        self._until = -math.inf

    def begin(self, now: float) -> None:
        """Begin to wait after a loss, unless a wait has begun."""
        if self._until == -math.inf:
            self._until = now + HOPE_S

    def reset(self) -> None:
        """End the wait, because the request has advanced."""
        self._until = -math.inf

    def extend(self, by_s: float) -> None:
        self._until += by_s

    def lasts(self, lost: Iterable[Member | None], now: float) -> bool:
        """Whether to go on waiting for the ``lost`` members."""
        expected = [member for member in lost if member is not None and member.may_return]
        if any(member.awaited for member in expected):
            self._until = max(self._until, now + GRACE_S)
        return bool(expected) and now < self._until
