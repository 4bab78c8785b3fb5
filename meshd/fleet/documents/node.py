"""The response to ``read_node``: the parts of a node's status documents that `mass-equip` uses.

`meshd.status.documents` needs msgspec, which the administrator's machine may lack. This module is therefore
mass-equip's only parser for these documents, and accepts every meshd version. A test checks that both parsers agree.
Each ``read`` method raises KeyError, TypeError or ValueError for unexpected JSON. Layer ranges are ``[start, end]``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from meshd.status.model import ModelState, ModelStatus
from meshd.status.translator import status_in

_Json = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenModel:
    """The name, layers and state of one model on the queried node."""

    model: str
    layers: list[int] | None
    state: ModelState
    is_pulling: bool

    @classmethod
    def read(cls, found: _Json) -> Self:
        state = ModelState(found["state"])
        return cls(model=found["model"], layers=found["layers"], state=state, is_pulling=bool(found.get("pull")))


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenStatus:
    """A node's own state, from ``GET /status``.

    ``model``, ``layers`` and ``judged`` (the model's status) describe the node's first model. Nodes that run meshd's
    first release do not report ``models``.
    """

    node_id: str
    name: str
    version: str
    model: str | None
    layers: list[int] | None
    judged: ModelStatus
    models: Sequence[SeenModel]
    mesh_ids: list[str]

    @classmethod
    def read(cls, found: _Json) -> Self:
        return cls(
            node_id=found["node_id"],
            name=found["name"],
            version=found["version"],
            model=found["model"],
            layers=found["layers"],
            judged=status_in(found),
            models=[SeenModel.read(each) for each in found.get("models", ())],
            mesh_ids=found.get("mesh_ids", []),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenStage:
    """The layers that a node holds of one model."""

    model: str
    digest: str
    layers: list[int]
    admitted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenPeer:
    """A member of the room, as ``GET /mesh/peers`` lists it.

    ``layers``, ``is_loading``, ``is_idle`` and ``admitted`` are about its first model.
    """

    node_id: str
    state: str
    epoch: int
    mesh: str | None
    http: str | None
    engine: str | None
    layers: list[int] | None
    is_loading: bool
    is_idle: bool
    admitted: bool | None
    objection: str  # This explains why the peer has not passed verification, if the reason is known.
    stages: Sequence[SeenStage]

    @classmethod
    def read(cls, found: _Json) -> Self:
        models = found.get("models", ())
        stages = [
            SeenStage(
                model=each["model"],
                digest=each["digest"],
                layers=each["layers"],
                admitted=bool(each.get("admitted", found["admitted"])),
            )
            # The first release describes its single model in the peer's top-level fields.
            for each in models or [found]
            if each["layers"]
        ]
        return cls(
            node_id=found["node_id"],
            state=found["state"],
            epoch=found.get("epoch", 0),
            mesh=found["mesh"],
            http=found.get("http_direct") or found["http"],
            engine=found.get("engine"),
            layers=found["layers"],
            is_loading=bool(found["loading"]),
            is_idle=bool(models) and ModelState(models[0]["state"]).is_unloaded,
            admitted=found["admitted"],
            objection=found["incompatible"] or found.get("admission", ""),
            stages=stages,
        )

    @property
    def is_alive(self) -> bool:
        return self.state == "alive"

    @property
    def is_present(self) -> bool:
        return self.state not in ("dead", "left")

    @property
    def url(self) -> str:
        """The URL at which other machines reach the peer's HTTP API.

        If the peer listens on a wildcard address, the host is taken from its mesh address.
        """
        scheme, _, address = str(self.http).rpartition("://")
        host, _, port = address.rpartition(":")
        if host in ("", "0.0.0.0", "[::]"):
            host = str(self.mesh).rpartition(":")[0]
        return f"{scheme or 'http'}://{host}:{port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenHive:
    """The room's layer coverage for one model, from ``GET /mesh/hive``. ``status`` is a readable summary."""

    model: str | None
    digest: str | None
    status: str
    min_replicas: int
    missing: list[list[int]]
    idle: bool
    is_loading: bool

    @classmethod
    def read(cls, found: _Json) -> Self:
        return cls(
            model=found["model"],
            digest=found["digest"],
            status=found["status"],
            min_replicas=found["min_replicas"],
            missing=found["missing"],
            idle=found.get("idle", False),
            is_loading=bool(found["loading"]),
        )

    @property
    def can_answer(self) -> bool:
        """Whether every layer of the model has a replica, or the model is idle and a request would load it."""
        return self.min_replicas > 0 or self.idle


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenNode:
    """A responding node's status, peers and layer coverage.

    ``hive`` is the coverage of its first model. In a room with several models, ``hives`` covers all of the node's
    models.
    """

    status: SeenStatus
    me: SeenPeer
    peers: Sequence[SeenPeer]
    hive: SeenHive
    hives: Sequence[SeenHive]

    @classmethod
    def read(cls, found: _Json) -> Self:
        return cls(
            status=SeenStatus.read(found["status"]),
            me=SeenPeer.read(found["self"]),
            peers=[SeenPeer.read(each) for each in found["peers"]],
            hive=SeenHive.read(found["hive"]),
            hives=[SeenHive.read(each) for each in found.get("hives", ())],
        )

    @property
    def worst_hive(self) -> SeenHive:
        """The coverage of the first model that cannot be served, or of the first model if all can."""
        return min([self.hive, *self.hives], key=lambda hive: hive.can_answer)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReading:
    """The result of querying a device's node.

    ``pid`` is None if no daemon is running. If ``node`` is None, ``silent`` gives the reason and ``last_words`` holds
    the last log lines.
    """

    pid: int | None
    node: SeenNode | None
    silent: str
    last_words: str

    @classmethod
    def read(cls, found: _Json) -> Self:
        has_joined = bool(found.get("self"))  # Just after startup, a node is not yet in its own member list.
        return cls(
            pid=found["pid"],
            node=SeenNode.read(found) if has_joined else None,
            silent="" if has_joined else found.get("silent") or "meshd is starting",
            last_words=found.get("last_words", "").strip(),
        )
