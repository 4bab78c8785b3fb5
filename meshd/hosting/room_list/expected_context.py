"""The context that a pulled model would have in this room. No node serves it yet, so only one that has its files can tell."""

from __future__ import annotations

from collections.abc import Sequence

from meshd.planning.footprint import Footprint
from meshd.planning.forecast import plan_models
from meshd.planning.settings import ElectionSettings


class ExpectedContexts:
    """``tokens`` has the context by digest, for the models that the room could hold."""

    def __init__(self, settings: ElectionSettings) -> None:
        self._settings = settings
        self._planned: dict[str, tuple[object, int]] = {}  # with the room that it was planned for

    @property
    def tokens(self) -> dict[str, int]:
        return {digest: tokens for digest, (_, tokens) in self._planned.items() if tokens}

    def look(self, pulled: Sequence[Footprint], loaded: Sequence[Footprint], capacities_mb: Sequence[int]) -> None:
        """Plan beside the ``loaded`` models. A store may have hundreds, so each call plans one, and new ones first."""
        room = [each.spec.digest for each in loaded], sorted(capacities_mb)
        self._planned = {d: self._planned[d] for each in pulled if (d := each.spec.digest) in self._planned}
        new = [each for each in pulled if each.spec.digest not in self._planned]
        stale = [each for each in pulled if each not in new and self._planned[each.spec.digest][0] != room]
        for each in [*new, *stale][:1]:
            planned = plan_models([*loaded, each], capacities_mb, self._settings)[-1]
            self._planned[each.spec.digest] = room, planned.context
