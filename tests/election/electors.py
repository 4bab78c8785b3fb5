"""An elector in a small room, driven by hand."""

from __future__ import annotations

from random import Random
from typing import Any

from meshd.election.effects import Effect, Load
from meshd.election.elector import Elector
from meshd.election.room_view import RoomView
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import Advert, LayerRange, ModelSpec
from tests.planning.specs import node, spec

S = ElectionSettings()


class Play:
    """One elector, told about a room by hand."""

    def __init__(
        self,
        number: int,
        *adverts: Advert,
        held: LayerRange | None = None,
        settings: ElectionSettings = S,
        model: ModelSpec | None = None,
    ) -> None:
        self.number, self.now = number, 0.0
        self.elector = Elector(node(number), model or spec(), settings, rng=Random(1), now=0.0, resume=held)
        self.sent: list[Effect] = []
        if held is not None:
            self.room(*(a for a in adverts if a.node_id == node(number)))
            self.until(Load)
            self.elector.loaded(held, self.now)
        self.room(*adverts)

    def room(self, *adverts: Advert, suspects: frozenset[Any] = frozenset()) -> None:
        admitted = frozenset(a.node_id for a in adverts if a.offer.layers)
        self.elector.room(RoomView(adverts, admitted, suspects), self.now)

    def until(self, kind: type) -> Any:
        """Let time run until an effect of that kind."""
        for _ in range(300):
            before = self.elector.deadline()
            self.now = max(self.now, before)
            effects = self.elector.tick(self.now)
            assert effects or self.elector.deadline() > before, "a tick at its deadline makes progress"
            for effect in effects:
                if isinstance(effect, kind):
                    return effect
        raise AssertionError(f"no {kind.__name__}")
