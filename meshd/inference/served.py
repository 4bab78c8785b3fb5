"""This node's state for a model that it serves. `hosting` updates it; the other services read it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from meshd.background import BackgroundScheduler
from meshd.inference.engine import Engine
from meshd.inference.supervisor import OBSERVER, StageState
from meshd.inference.text.text import Text
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.models.sizes.kv_budget import kv_type_of
from meshd.models.storage.store import LocalModel
from meshd.signals import Signal
from meshd.vocabulary import (
    CAPABILITY_VERSION,
    FIRST_SPARE_GENERATION,
    MAX_STORED,
    LayerRange,
    Loading,
    ModelSpec,
    Offer,
    Spare,
    SpareDisk,
)


@dataclass(slots=True)
class ServedModel:
    """This node's files, tokenizer and engines for one model.

    Every part is None until this node has it. ``changed`` is emitted after a change that peers should learn of.
    """

    local: LocalModel | None = None
    text: Text | None = None  # This tokenizes and detokenizes text for the model.
    engine: Engine | None = None  # The engine is set only while it is able to run.
    stage: StageState = OBSERVER
    claim: Loading | None = None  # This node has announced to its peers that it will load these layers.
    changed: Signal[[]] = field(default_factory=Signal)
    # All models of a node share this scheduler.
    background: BackgroundScheduler = field(default_factory=BackgroundScheduler)
    store_changed: Signal[[]] = field(default_factory=Signal)  # Files or free space on the disk may have changed.
    copies: bool = False  # This enables KV replication (``--copies``).
    splits: bool = False  # If set, the node may run just some of a request's layers although it holds all of them.
    projector: str = ""  # This holds the SHA-256 of the model's vision projector, once the file has been verified.
    no_projector: str = ""  # This explains why the model's vision projector is missing on this node.
    # These are the verified spares (engines that run layers from disk), keyed by their generation number.
    spares: dict[int, Engine] = field(default_factory=dict)
    spares_coming: tuple[LayerRange, ...] = ()
    spare_disk: SpareDisk | None = None
    # ``no_spare`` explains why this node offers no fallback layers that run from disk (spares). ``stored`` lists the
    # layer ranges on its disk.
    no_spare: str = ""
    stored: tuple[LayerRange, ...] = ()
    can_spare: bool = False  # The settings and the model's format allow spares.
    # If set, a user has allowed layers that do not fit in memory to run from disk as spares.
    may_overflow: bool = False
    # If set, the cluster once held the whole model in memory, but now has to run some layers from disk.
    has_lost_memory: bool = False
    # ``trial`` tracks this node's progress in recording a new model's reference outputs. ``no_trial`` gives the reason
    # if this node cannot record them.
    trial: float | None = None
    no_trial: str = ""
    held_context: int = 0  # See `Offer.held_context`.
    awaited_context: int = 0  # See `Offer.awaited_context`.
    # If set, new requests get at most this context length, because the KV cache shrinks for another model.
    context_limit: int = 0
    lasting_tokens: int = 0  # See `Offer.lasting_tokens`.
    awake_tokens: int = 0  # See `Offer.awake_tokens`.

    @property
    def overflows(self) -> bool:
        """Whether layers that no node holds in memory may run from disk (see `Offer`)."""
        return self.may_overflow or self.has_lost_memory

    @property
    def spec(self) -> ModelSpec | None:
        return self.local.spec if self.local else None

    @property
    def embedder(self) -> EmbedderSpec | None:
        return self.local.embedder if self.local else None

    @property
    def layout(self) -> str:
        """This node's KV replication format, or an empty string if it does not replicate."""
        return self.layout_of(self.engine) if self.engine else ""

    def layout_of(self, engine: Engine) -> str:
        return engine.info.layout if self.copies else ""

    @property
    def engines(self) -> list[Engine]:
        """The model's engines on this node: first the in-memory engine, then the spares that run from disk."""
        return [*([self.engine] if self.engine else []), *self.spares.values()]

    def engine_for(self, generation: int) -> Engine | None:
        """Return the engine that a route refers to by its ``generation`` number.

        This is either a spare, which runs from disk, or the in-memory engine. The latter may have restarted since the
        route was chosen, and so have a newer generation.
        """
        return self.spares.get(generation) if generation >= FIRST_SPARE_GENERATION else self.engine

    def engine_with(self, layers: LayerRange) -> Engine | None:
        """Return the first engine that holds all of ``layers``, preferring the in-memory one, or None."""
        return next((engine for engine in self.engines if engine.info.layers.covers(layers)), None)

    @property
    def offered_projector(self) -> str:
        """The shortened hash of the vision projector that this node advertises, or "".

        Only a node that has the first layer, in memory or as a spare, advertises it.
        """
        return self.projector[:16] if any(engine.info.layers.start == 0 for engine in self.engines) else ""

    def take_model(self, local: LocalModel) -> None:
        self.local = local

    def take_text(self, text: Text) -> None:
        self.text = text

    def take_stage(self, engine: Engine | None, stage: StageState, claim: Loading | None) -> None:
        self.engine = engine
        self.stage = stage
        self.claim = claim

    def take_spares(self, spares: Iterable[Engine], coming: Iterable[LayerRange], disk: SpareDisk | None) -> None:
        self.spares = {engine.info.generation: engine for engine in spares}
        self.spares_coming = tuple(coming)
        self.spare_disk = disk

    def allow_spares(self, *, allowed: bool) -> None:
        self.can_spare = allowed

    def take_stored(self, stored: Iterable[LayerRange], no_spare: str = "") -> None:
        self.stored = tuple(sorted(sorted(stored, key=len)[-MAX_STORED:]))
        self.no_spare = no_spare

    def allow_overflow(self, *, allowed: bool) -> None:
        if allowed != self.may_overflow:
            self.may_overflow = allowed
            self.changed.emit()

    def note_memory(self, *, lost: bool) -> None:
        if lost != self.has_lost_memory:
            self.has_lost_memory = lost
            self.changed.emit()

    def note_trial(self, share: float | None) -> None:
        if share != self.trial:
            self.trial = share
            self.changed.emit()

    def note_no_trial(self, code: str) -> None:
        if code != self.no_trial:
            self.no_trial = code
            self.changed.emit()

    def hold_context(self, tokens: int) -> None:
        if tokens != self.held_context:
            self.held_context = tokens
            self.changed.emit()

    def await_context(self, tokens: int) -> None:
        if tokens != self.awaited_context:
            self.awaited_context = tokens
            self.changed.emit()

    def take_awake_tokens(self, tokens: int) -> None:
        """Advertise the context that the node holds while all of its spares serve."""
        if tokens != self.awake_tokens:
            self.awake_tokens = tokens
            self.changed.emit()

    def take_lasting_tokens(self, tokens: int) -> None:
        """Advertise the context that the engine holds while no spare borrows its memory."""
        if tokens != self.lasting_tokens:
            self.lasting_tokens = tokens
            self.changed.emit()

    def limit_context(self, tokens: int) -> None:
        if tokens != self.context_limit:
            self.context_limit = tokens
            self.changed.emit()

    def take_projector(self, sha256: str) -> None:
        self.projector = sha256
        self.no_projector = ""
        self.changed.emit()

    def miss_projector(self, why: str) -> None:
        self.no_projector = why

    def _offered_spare(self, engine: Engine) -> Spare:
        info = engine.info
        speeds = info.layer_ms_1, info.layer_ms_64
        kv_tokens = max(1, min(info.kv_tokens, info.spec.context))
        return Spare(info.layers, info.generation, info.arith, self.layout_of(engine), *speeds, kv_tokens)

    def offers(self) -> tuple[Offer, ...]:
        """Return this model's entry for the node's advertisement, or nothing if the node does not have the model."""
        if self.local is None:
            return ()
        spec, loading = self.local.spec, self.stage.loading or (self.claim and replace(self.claim, progress=0.0))
        offer = Offer(
            spec.name,
            spec.digest,
            spec.dtype,
            num_layers=spec.num_layers,
            loading=loading,
            capability_version=CAPABILITY_VERSION,
            task=self.local.task,
            projector=self.offered_projector,
            spares=(*map(self._offered_spare, self.spares.values()), *map(Spare, self.spares_coming)),
            spare_disk=self.spare_disk,
            no_spare=self.no_spare,
            can_spare=self.can_spare and self.engine is None,
            stored=self.stored,
            overflows=self.overflows,
            divided=self.local.divided,
            kv_type=kv_type_of(spec),
            trial=self.trial,
            no_trial=self.no_trial,
            held_context=self.held_context,
            awaited_context=self.awaited_context,
        )
        if self.engine is None:
            return (offer,)
        info = self.engine.info
        # A GPU engine, which is never deterministic, does not offer to run only part of its layers. That would cost as
        # much as running all of them.
        splits = self.splits and info.deterministic and info.layout
        return (
            replace(
                offer,
                dtype=info.dtype,
                arith=info.arith,
                layers=self.stage.layers,
                generation=info.generation,
                layout=self.layout,
                kv_tokens=max(1, min(info.kv_tokens, self.context_limit or spec.context)),
                lasting_tokens=self.lasting_tokens if self.spares else 0,
                awake_tokens=self.awake_tokens,
                split_tokens=info.kv_tokens if splits else 0,
            ),
        )
