"""The devices that ``meshd plan`` divides a model among: those of the room, or this one, with their memories and speeds."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import trio
import typer

from meshd import config
from meshd.cli.shared.common import state_dir
from meshd.cli.shared.reach import foreign_urls, reach
from meshd.cli.shared.reports import listed_in, peers_of
from meshd.errors import LocalError
from meshd.hosting.replica import placement
from meshd.models.names import find_model
from meshd.models.sizes.experts import read_bytes
from meshd.models.storage.store import LocalModel
from meshd.status.documents import PeerEntry
from meshd.vocabulary import MB, Capability, ModelSpec, NodeStatus


class ThisDevice:
    """What a node would find here for ``model``. Nothing is tried or timed before it is asked for."""

    def __init__(self, state: Path | None, model: LocalModel) -> None:
        self._state = state
        self._model = model

    @cached_property
    def settings(self) -> config.Config:
        return config.as_given(["--state-dir", str(state_dir(self._state))])

    @cached_property
    def capability(self) -> Capability:
        logging.getLogger("meshd").addHandler(logging.NullHandler())  # else the warning would come twice
        found = trio.run(placement.place, self.settings, self._model, placement.on_processor(self.settings))
        if found.warning:
            typer.echo(found.warning, err=True)
        return found.capability

    @cached_property
    def ram_mb_per_s(self) -> int:
        """0 if the model's engine cannot be timed without loading it."""
        return trio.run(placement.processor_speed, self.settings, self._model)


def taking_part(url: Sequence[str] | None, state: Path | None, model: str) -> tuple[list[PeerEntry], str]:
    """The room's nodes that would take part, and the name of this device's. There are none while no node runs."""
    foreign = foreign_urls(url, state)
    room = reach(foreign, state_dir(state))
    if room is None:
        typer.echo("no node runs on this device, so the plan is for it alone; --nodes describes others", err=True)
        return [], config.as_given(["--state-dir", str(state_dir(state))]).name or config.default_name()
    with room:
        document = peers_of(room)
        listed = listed_in(room) or {}
    row = listed.get(find_model(model.partition(",")[0], listed) or "")
    left_out = {node.name: node.reason for node in (row.left_out if row else ())}
    left_out |= {peer.name: "it is drained" for peer in document.present if peer.state == NodeStatus.DRAINING}
    for name, reason in left_out.items():
        typer.echo(f"{name} takes no part: {reason}", err=True)
    peers = [peer for peer in document.present if peer.name not in left_out]
    if not peers:
        raise LocalError("no device of the room takes part; --nodes describes others")
    return peers, document.me.name if document.me and not foreign else ""


def capabilities(peers: Sequence[PeerEntry], own_name: str, here: ThisDevice) -> list[Capability]:
    """Those of `taking_part`. A node looks for its GPUs only once it has a model, so this device may have to do that now."""
    found = []
    for peer in peers:
        has_not_looked = peer.name == own_name and not peer.models
        found.append(here.capability if has_not_looked and here.capability.gpus else peer.capability)
    return found or [here.capability]


def as_served(can: Capability, peer: PeerEntry, spec: ModelSpec) -> Capability:
    """With the speed at which the node computes this model now, if it has not timed its memory."""
    if can.ram_mb_per_s or peer.digest != spec.digest or not peer.layer_ms > 0:
        return can
    layer_mb = (read_bytes(spec, spec.whole) - spec.head_bytes) / spec.num_layers / MB
    return replace(can, ram_mb_per_s=max(1, round(layer_mb / peer.layer_ms * 1000)))
