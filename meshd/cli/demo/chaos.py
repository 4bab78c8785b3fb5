"""``meshd demo --chaos``: injects random faults into a room whose nodes have elected their layers."""

from __future__ import annotations

import random
from typing import Final

import typer

from meshd.cli.chaos.box import FaultTarget
from meshd.cli.chaos.experiment import Experiment, Workload, trace
from meshd.cli.chaos.schedule import FaultPlan
from meshd.cli.chaos.show import ChaosDisplay, summary
from meshd.cli.demo.steps import TIMEOUT_S, say
from meshd.cli.shared.common import console, styled
from meshd.cli.shared.reports import peers_of
from meshd.errors import LocalError
from meshd.vocabulary import LayerRange

_REPLICAS: Final = 2  # A node that returns may elect other layers, but the room restores this many replicas.


def inject_faults(struck: FaultTarget, prompt: str, max_tokens: int, seconds: float) -> None:
    """Inject random faults while all entry nodes are under load, always keeping one replica of each layer range."""
    places = _elected(struck)
    say(f"{seconds:g} s of chaos: {', '.join(struck.kinds)}")
    real = not struck.room.model.startswith("hash:")
    load = Workload(
        [prompt, prompt.upper()],
        max_tokens=max_tokens,
        clients=2 if real else 4,
        calm_s=5.0,
        after_s=5.0,
        patience_s=300.0,
    )
    plan = FaultPlan(seconds, kinds=struck.kinds, settle_s=20.0 if real else 6.0)
    seed = random.SystemRandom().randrange(1 << 16)
    with ChaosDisplay(console, places) as show:
        report = Experiment(struck, places, plan, load, seed=seed, heard=show.heard, replicas=_REPLICAS).run()
    for line in summary(report):
        typer.echo(line)
    faults = report.faults()
    for outcome, asked in faults[:3]:
        typer.echo(f"{outcome}: {trace(report, asked, struck)}", err=True)
    if faults or report.hanging:
        raise LocalError(
            f"{len(faults) + report.hanging} requests failed the test: they got neither the expected "
            f"response nor HTTP 503 during a real outage (seed {seed}); please report this as a bug"
        )
    styled("every response matches the run without faults", fg="green")


def _elected(struck: FaultTarget) -> dict[str, LayerRange | None]:
    """Return the layers that each node loads or holds, once every layer has its replicas."""
    with struck.inside():
        struck.room.wait(replicas=_REPLICAS, timeout_s=TIMEOUT_S)
        with struck.room.client() as client:
            peers = [peer for peer in peers_of(client).present if peer.name in struck.room.nodes]
    peers.sort(key=lambda peer: peer.name)
    return {peer.name: peer.loading.layers if peer.loading else peer.layers for peer in peers}
