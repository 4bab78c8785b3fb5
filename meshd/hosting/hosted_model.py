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
from meshd.inference.images import Vision
from meshd.inference.pooling import TokenInput
from meshd.inference.text.text import Text
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.status.documents import Finding, MemoryReport, ReadingRow, ReadPrompt
from meshd.status.model import ModelState, ModelStatus, Reason
from meshd.vocabulary import Health, ModelSpec, NodeId, Stride


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """The status of this node that its advertisement does not include.

    - ``status`` describes one model, and ``quantisation`` describes the GGUF file being served.
    - ``mesh`` is the listen address for gossip and links.
    - ``mesh_ids`` lists the public ids of the mesh keys in use, sending key first. Key rotation waits on these ids.
    - ``owned`` counts the requests for which this is the entry node, and ``relayed`` counts the sessions that pass
      through its layers. Both are zero on a drained node, although it may still forward requests.
    """

    status: ModelStatus = field(default=ModelStatus(ModelState.STARTING))
    name: str = ""
    version: str = ""
    uptime_s: float = 0.0
    kv_sessions: int = 0
    owned: int = 0
    relayed: int = 0
    reading: Sequence[ReadingRow] = ()
    last_read: Sequence[ReadPrompt] = ()
    # This maps each discovery channel to its state.
    channels: Mapping[str, str] = field(default_factory=lambda: {"mdns": "off", "beacon": "off"})
    mesh: str = ""
    mesh_ids: tuple[str, ...] = ()
    room_url: str | None = None
    quantisation: str | None = None
    stride: Stride = 1
    may_have_q8: bool = False
    deterministic: bool = True
    draft: str = "auto"  # `draft` and `offline` mirror the node's settings.
    offline: bool = False
    cache_disk_mb: int | None = 0  # None means that the size is chosen automatically.
    warnings: tuple[str, ...] = ()
    damage: Sequence[Reason] = ()  # These are the warnings about damaged model files.
    home_unreachable: Finding | None = None
    counters: Mapping[str, int] = field(default_factory=dict)
    health: Health = field(default_factory=Health)
    expires_s: float = math.inf  # The model's keep-alive expires in this many seconds.
    pull: tuple[str, float] | None = None  # This is the phase and progress of a pull from the model's source.
    partner: NodeId | None = None  # This is the other node of a tensor-parallel pair.
    yields: bool = False  # This is True if the node gives up work while other programs need the device (``--yield``).
    yield_reason: str = ""  # This explains why the node is currently yielding to other programs.
    memory: Callable[[], MemoryReport] | None = field(default=None, compare=False)  # This says where the memory is.
    # This function takes the digest of a model on the room's model list, and returns the reason why each node does not
    # serve that model, keyed by node name. It returns None if the model is not listed.
    left_out: Callable[[str], Mapping[str, Reason] | None] = field(default=lambda _digest: None, compare=False)
    without_architecture: Callable[[str], Mapping[str, Reason]] = field(default=lambda _digest: {}, compare=False)

    @property
    def state(self) -> ModelState:
        """The state of the node itself."""
        return self.status.state.of_node


class Embeddings(Protocol):
    """Computes embeddings on the room's replicas of an embedding model."""

    async def pool(self, inputs: Sequence[TokenInput], tenant: str) -> list[bytes]:
        """Run the embedding model on the inputs, and return the result for each input as packed float32 values.

        Raises StageUnavailable, DeadlineExceeded, EngineFailed.
        """
        ...


class HostedModel(Protocol):
    """The interface for serving one model on this node. Its `directory` shows only what the members advertise for that model."""

    name: str  # The name is empty on a node without a model.
    chain: Chain
    embeddings: Embeddings
    vision: Vision | None
    # If this is True, requests keep their KV cache on one route by default, instead of running statelessly (the ``kv``
    # option).
    sticky: bool
    rng: random.Random  # This generates seeds for requests that specify none.

    def directory(self) -> Directory: ...

    def facts(self) -> NodeFacts: ...

    def text(self) -> Text | None:
        """Return the tokenizer, or None while this node must forward requests (no tokenizer yet, draining or failed)."""
        ...

    def spec(self) -> ModelSpec | None: ...

    def embedder(self) -> EmbedderSpec | None:
        """Return the embedding model's spec, or None for a generative model."""
        ...

    def engine(self) -> Engine | None: ...

    def seems_partitioned(self) -> bool:
        """Return whether requests are waiting for peers while this node receives nothing from any of them."""
        ...

    def using(self, keep_s: float | None, deadline_s: float | None) -> AbstractAsyncContextManager[None]:
        """Keep the model loaded during a request and for ``keep_s`` afterwards. If it is unloaded, wait for it to load.

        If ``deadline_s`` is infinite, the wait continues as long as loading makes progress. Raises DeadlineExceeded or
        StageUnavailable, or NotReady if an operator unloads the model in the meantime.
        """
        ...
