"""How long a request waits for a node that cannot take it yet, where no other node can either."""

from __future__ import annotations

import math
from typing import Final

from meshd.api import chain_api
from meshd.api.fields import Fields
from meshd.api.model_lookup import ModelLookup
from meshd.api.node import ApiModel
from meshd.status.model import ModelState

STALL_S: Final = 150.0  # without progress
SEARCH_S: Final = 15.0  # for a model that the node neither has nor fetches


def chain_patience_s(fields: Fields) -> float | None:
    """How long ``POST /chain`` waits for starts and loads: until its deadline, with ``wait`` as apps do, or not at all."""
    waits = fields.flag("wait")
    return chain_api.deadline_s(fields) or (math.inf if waits else None)


class StartWait:
    """The wait of one request."""

    def __init__(self) -> None:
        self._progress: object = None
        self._progressed_at = 0.0

    def goes_on(self, lookup: ModelLookup, local: ApiModel | None, left_s: float | None, now: float) -> bool:
        """``left_s``: until the request's deadline. With an infinite one it waits while there is progress, with None never."""
        model = local or lookup.first
        facts = model.facts()
        adopts = facts.state == ModelState.OBSERVER and model.spec() is None and bool(lookup.hives())
        if left_s is None or left_s <= 0.0 or not (adopts or facts.state.is_on_its_way):
            return False
        if left_s < math.inf and not adopts:
            return True
        me = model.directory().me
        progress = model.spec(), facts.pull, me.advert.offer.loading if me else None
        if progress != self._progress:
            self._progress = progress
            self._progressed_at = now
        return now - self._progressed_at < (STALL_S if any(progress) else SEARCH_S)
