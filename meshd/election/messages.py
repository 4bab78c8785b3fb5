"""The messages of the election: before a node leaves layers, it asks their replicas to stay. Claims travel in adverts."""

from __future__ import annotations

from msgspec import field

from meshd.links.codec import Payload, Size
from meshd.vocabulary import LayerRange


class HoldRequest(Payload, frozen=True):
    """Asks a replica to stay on ``layers``. ``ask_id`` is the sender's counter."""

    KIND = "election.hold"

    ask_id: Size = field(name="ask")
    layers: LayerRange = field(name="range")


class HoldAnswer(Payload, frozen=True):
    """The answer to the `HoldRequest` with that ``ask_id``."""

    KIND = "election.hold"

    ask_id: Size = field(name="ask")
    granted: bool
