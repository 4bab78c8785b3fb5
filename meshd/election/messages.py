"""The election messages, with which a node asks other replicas to keep the layers that it wants to unload.

Claims need no message, because they are part of the advertisement.
"""

from __future__ import annotations

from msgspec import field

from meshd.links.codec import Payload, Size
from meshd.vocabulary import LayerRange


class HoldRequest(Payload, frozen=True):
    """Asks a replica to keep ``layers`` loaded. ``ask_id`` is the sender's request id."""

    KIND = "election.hold"

    ask_id: Size = field(name="ask")
    layers: LayerRange = field(name="range")


class HoldAnswer(Payload, frozen=True):
    """The response to the `HoldRequest` with the same ``ask_id``."""

    KIND = "election.hold"

    ask_id: Size = field(name="ask")
    granted: bool
