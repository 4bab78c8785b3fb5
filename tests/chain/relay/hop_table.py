"""A hop table alone, and what it sends."""

from __future__ import annotations

from meshd.chain.effects import Compute, Send
from meshd.chain.effects import HopEffect as Effect
from meshd.chain.relay.hops import (
    HeldLayers,
    HopTable,
)
from meshd.vocabulary import LayerRange, NodeId
from tests.chain.steps import B


def hops(**limits: int) -> HopTable:
    table = HopTable(B, **limits)
    table.held = HeldLayers("d", LayerRange(2, 10), 7)
    return table


def compute(effects: list[Effect]) -> Compute:
    (job,) = effects
    assert isinstance(job, Compute)
    return job


def sent(effects: list[Effect]) -> list[tuple[NodeId, object]]:
    return [(effect.to, effect.message) for effect in effects if isinstance(effect, Send)]
