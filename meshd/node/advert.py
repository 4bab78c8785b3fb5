"""What this node says of itself: one pure function from what it is and holds to its advert."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from meshd import __version__
from meshd.directory import Directory
from meshd.election.service import shown
from meshd.eventlog import EventLog
from meshd.inference.engine import Engine, EngineInfo
from meshd.inference.supervisor import StageState
from meshd.models.store import LocalModel
from meshd.node.placement import Placement
from meshd.vocabulary import Advert, Capability, Endpoint, Health, LayerRange, Loading, ModelSpec, NodeId, Offer


@dataclass(frozen=True, slots=True)
class Self:
    """The facts that do not change while the daemon runs."""

    node_id: NodeId
    name: str
    epoch: int
    http: Endpoint
    wire: int
    former: NodeId | None = None


def advert_of(
    me: Self,
    placement: Placement,
    *,
    addresses: tuple[Endpoint, ...],
    served: LocalModel | None,
    held: StageState,
    claim: Loading | None,
    info: EngineInfo | None,
    entry: bool,
    draining: bool,
) -> Advert:
    """The advert as of now; gossip gives it its incarnation. Layers stand in it only while they can be run."""
    ready = info is not None and held.state == "ready"
    return Advert(
        node_id=me.node_id,
        name=me.name,
        epoch=me.epoch,
        incarnation=0,
        addresses=addresses,
        http=me.http,
        version=__version__,
        wire=me.wire,
        capability=Capability(
            device=placement.device,
            capacity_mb=placement.capacity_mb,
            layer_ms_1=info.layer_ms_1 if info else 0.0,
            layer_ms_64=info.layer_ms_64 if info else 0.0,
        ),
        entry=entry,
        draining=draining,
        former=me.former,
        offers=(
            Offer(
                model=served.spec.name if served else "",
                digest=served.spec.digest if served else "",
                dtype=info.dtype if info else served.spec.dtype if served else "",
                arith=info.arith if info else "",
                num_layers=served.spec.num_layers if served else 0,
                layers=held.layers if ready else None,
                generation=info.generation if info else 0,
                loading=shown(held.loading, claim),
            ),
        ),
    )


# --- status -----------------------------------------------------------------------------------------------------------
# What this node tells of itself on ``/status``: pure functions of its parts' states.

LOOKING: Final = "the model is not here: looking for it among the neighbours"  # with --offline, for as long as it takes


def state_of(held: StageState, *, draining: str, named: bool, found: bool, pinned: bool, why: str) -> tuple[str, str]:
    """(state, reason). ``draining``: why it does, "" if not; ``named``: a model was asked for; ``found``: it is here;
    ``pinned``: layers were asked for."""
    if draining:
        return "draining", draining
    if held.loading is not None and held.loading.stage == "proving":
        return "proving", held.reason
    if held.state != "observer":
        return held.state, held.reason
    if named and not found:
        return ("starting" if not why or why.startswith("fetching") else "failed"), why or LOOKING
    if found and pinned:
        return "starting", why
    return "observer", why or (
        "holds no layers yet" if found else "no model named (--model NAME), and none in the room yet"
    )


def settled(state: str, reason: str, *, expects: bool) -> bool:
    """True once it is known what this node is for: it serves layers, or stays an entry without any. ``expects``: it has a model
    or a room to join, so an observer that only waits for its election or for the room's model is not there yet."""
    return state == "ready" or (state == "observer" and not (expects and reason.endswith("yet")))


def with_work(health: Health, engine: Engine | None, in_flight: int) -> Health:
    """The device's health completed with what meshd does on it."""
    if engine is None:
        return replace(health, in_flight=in_flight)
    work = engine.health()
    return replace(
        health,
        in_flight=in_flight,
        queue_depth=work.queue_depth,
        tokens_per_s=work.tokens_per_s,
        kv_used_mb=work.kv_used_bytes >> 20,
        kv_total_mb=work.kv_total_bytes >> 20,
    )


# --- the listening and ready lines ------------------------------------------------------------------------------------
# The lines by which a node says where it is and what it serves: `listening` once, `ready` for each thing it is ready for.

_OPENING: Final = "for a room with others: `meshd key new`, or `meshd key add` with their key, then start it again"


class Announcer:
    """``told`` is what it last was ready for, "" before that."""

    def __init__(self, log: EventLog, where: Callable[[], tuple[Endpoint, Endpoint]]) -> None:
        """``where``: the HTTP and the mesh address at which this node is reached now."""
        self.told = ""
        self._log = log
        self._where = where

    def listening(self, *, alone: bool) -> None:
        """``alone``: no other device can reach it, so the line says how they get in."""
        hint = f"this device only; {_OPENING}" if alone else None
        url, mesh = self._addresses()
        text = f"{url} mesh {mesh}" + (f" ({hint})" if hint else "")
        self._log.emit("listening", text=text, http=url, mesh=mesh, hint=hint)

    def _addresses(self) -> tuple[str, str]:
        http, mesh = self._where()
        return f"http://{http}", str(mesh)

    def ready(
        self,
        state: tuple[str, str],
        spec: ModelSpec | None,
        layers: LayerRange | None,
        directory: Directory,
        *,
        expects: bool,
    ) -> None:
        """Say it if ``state`` (state, reason) is one to stay in and this was not said last. ``expects``: see `settled`."""
        what = f"{spec.name if spec else 'no model'} {layers or 'no layers'}"
        if what == self.told or not settled(*state, expects=expects):
            return
        self.told = what
        healthy = sum(member.state == "alive" for member in directory.peers)
        url, mesh = self._addresses()
        text = f"{what} {url} mesh {mesh} {healthy} healthy peer{'' if healthy == 1 else 's'}"
        # A node that stays an entry looks like one that serves, but for this.
        reason = state[1] if layers is None else ""
        if reason:
            text += f"; {reason}"
        self._log.emit(
            "ready",
            text=text,
            http=url,
            mesh=mesh,
            layers=layers.json() if layers else None,
            reason=reason or None,
        )
