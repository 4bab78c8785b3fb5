"""Forecasts the context length of models that are pulled but not yet served. Only a node with the files can do this."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from meshd.planning.footprint import Footprint
from meshd.planning.forecast import plan_models
from meshd.planning.room import Room


class ExpectedContexts:
    """Context forecasts for pulled models. ``tokens`` maps the digest of each model that fits to its context length."""

    def __init__(self) -> None:
        self._planned: dict[str, tuple[object, int]] = {}  # Each forecast is stored with the inputs that produced it.

    @property
    def tokens(self) -> dict[str, int]:
        return {digest: tokens for digest, (_, tokens) in self._planned.items() if tokens}

    def replan(self, pulled: Sequence[Footprint], loaded: Sequence[Footprint], room_for: Callable[[str], Room]) -> None:
        """Update one pulled model's context length forecast, assuming that it shares memory with the ``loaded`` models.

        A store may contain hundreds of models, so each call plans only one, and new models go first. ``room_for``
        returns the devices that would serve the model with a given digest.
        """
        beside = [(room_for(each.spec.digest).with_binding_disk_limits(each), each) for each in loaded]
        models = {each.spec.digest: each for each in pulled}
        self._planned = {digest: known for digest, known in self._planned.items() if digest in models}
        for digest in [*(digest for digest in models if digest not in self._planned), *self._planned]:
            wanted = [*beside, (room_for(digest).with_binding_disk_limits(models[digest]), models[digest])]
            if digest not in self._planned or self._planned[digest][0] != wanted:
                self._planned.pop(digest, None)  # Reinserting at the end updates the models in round-robin order.
                self._planned[digest] = wanted, plan_models(wanted)[-1].context
                return
