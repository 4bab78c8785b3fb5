"""The interface through which requests and status reports use one model on this node."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Protocol

from meshd.chain.request import Chain
from meshd.directory import Directory
from meshd.inference.engine import Engine
from meshd.inference.pictures import Vision
from meshd.inference.pooling import TokenInput
from meshd.inference.text.text import Text
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.status.documents import Finding, ReadingRow, ReadPrompt
from meshd.status.model import ModelState, ModelStatus, Reason
from meshd.vocabulary import Health, ModelSpec, NodeId, Stride


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """This node's status beyond its advert. ``status``: that of one model.
    ``mesh``: where gossip and links listen. ``mesh_ids``: the public names of the mesh keys in use, sending key
    first; a rotation waits for them. ``quantisation``: of the GGUF that is served. ``owned``: requests that this node answers
    itself; ``relayed``: sessions that run through its layers. A drained node has neither, though it may still forward
    requests."""

    status: ModelStatus = field(default=ModelStatus(ModelState.STARTING))
    name: str = ""
    version: str = ""
    uptime_s: float = 0.0
    kv_sessions: int = 0
    owned: int = 0
    relayed: int = 0
    reading: Sequence[ReadingRow] = ()
    last_read: Sequence[ReadPrompt] = ()
    channels: Mapping[str, str] = field(default_factory=lambda: {"mdns": "off", "beacon": "off"})  # their states
    mesh: str = ""
    mesh_ids: tuple[str, ...] = ()
    quantisation: str | None = None
    stride: Stride = 1
    may_have_q8: bool = False
    deterministic: bool = True
    draft: str = "auto"  # these two are its settings
    offline: bool = False
    cache_disk_mb: int | None = 0  # None: auto
    warnings: tuple[str, ...] = ()
    damage: Sequence[Reason] = ()  # the warnings that are about damaged files of a model
    home_unreachable: Finding | None = None
    counters: Mapping[str, int] = field(default_factory=dict)
    health: Health = field(default_factory=Health)
    expires_s: float = math.inf  # until the model's keep-alive is over
    pull: tuple[str, float] | None = None  # the stage and progress of a pull from the model's source
    partner: NodeId | None = None  # in tensor parallelism
    yields: bool = False  # --yield
    yield_reason: str = ""  # why it steps back now
    # For a digest on the room's list: why nodes take no part in it, by their names. None for other digests.
    left_out: Callable[[str], Mapping[str, Reason] | None] = field(default=lambda _digest: None, compare=False)

    @property
    def state(self) -> ModelState:
        """The state of the node itself."""
        return self.status.state.of_node


class Embeddings(Protocol):
    """Computes an embedder's inputs on the room's replicas."""

    async def pool(self, inputs: Sequence[TokenInput], tenant: str) -> list[bytes]:
        """Compute the inputs, and return each one's result as float32.

        Raises StageUnavailable, DeadlineExceeded, EngineFailed.
        """
        ...


class HostedModel(Protocol):
    """The node as the server of one model. Its directory is focused on that model."""

    name: str  # "" on a node without a model
    chain: Chain
    embeddings: Embeddings
    vision: Vision | None
    sticky: bool  # the default of a request's ``kv``
    rng: random.Random  # draws the seeds of requests without one

    def directory(self) -> Directory: ...

    def facts(self) -> NodeFacts: ...

    def text(self) -> Text | None:
        """The tokenizer; None while this node cannot own requests (none yet, draining, failed) and forwards them."""
        ...

    def spec(self) -> ModelSpec | None: ...

    def embedder(self) -> EmbedderSpec | None:
        """Return the model's description as an embedder; None for a model that generates."""
        ...

    def engine(self) -> Engine | None: ...

    def deaf(self) -> bool:
        """True while requests wait for other nodes, but this node hears from none of them."""
        ...

    def using(self, keep_s: float | None, deadline_s: float | None) -> AbstractAsyncContextManager[None]:
        """Keep the model loaded for a request and ``keep_s`` beyond. If it is idle, wait until the room has loaded it.

        With an infinite ``deadline_s``, wait for every load of its layers that advances.
        Raises DeadlineExceeded, StageUnavailable, and NotReady if an operator unloads it meanwhile.
        """
        ...
