"""The sources of guesses behind ``--draft``, and the life of the small model among them.

The small model takes only memory that layers leave, and gives it back when they need it. Without it, answers are merely
slower, so each of its troubles is a warning and is tried again.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from meshd.chain.drafts import Drafts, DraftSource, Wake, prompt_lookup
from meshd.chain.head_drafts import own_head
from meshd.chain.model_drafts import DraftModel
from meshd.chain.request import GenerationRequest
from meshd.config import Config
from meshd.directory import Roster
from meshd.errors import DoesNotFit, EngineFailed, MeshdError, ModelNotFound, ModelRefused
from meshd.hosting import model
from meshd.hosting.load_stage import log_worker_line
from meshd.hosting.replica import NodeMemory
from meshd.hosting.serving import ServingService
from meshd.inference.hash_engine import HashEngine
from meshd.inference.served import ServedModel
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.kv_budget import kv_bytes_for
from meshd.models.catalog import ListedModel, sibling_of
from meshd.models.hash_draft import parse_hash_draft
from meshd.models.hash_model import HashModel, is_hash_model
from meshd.models.store import LocalModel, ModelStore
from meshd.routing.splits import Guessing
from meshd.vocabulary import MB

log = logging.getLogger(__name__)

CONTEXT: Final = 8192  # of the small model at most; its state for more would outweigh the model itself
KEPT_S: Final = 300.0  # after the last request, on a node without layers
LOOK_S: Final = 0.5
STORE_LOOK_S: Final = 3.0
FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 120.0
_PADDING: Final = 128  # models of one family pad their vocabulary differently
_USELESS: Final = 0.1  # a share of right guesses, once there were `_JUDGED`
_JUDGED: Final = 50


class DraftService:
    """``sources`` is the table that the entry asks. Run it in a nursery."""

    def __init__(self, config: Config, roster: Roster, served: ServedModel, memory: NodeMemory) -> None:
        own = (own_head,) if config.draft == "auto" else ()
        self.sources: Sequence[DraftSource] = () if config.draft == "off" else (*own, self._small_model, prompt_lookup)
        self._config, self._roster, self._served, self._memory = config, roster, served, memory
        self._name = config.draft
        self._loaded: DraftModel | None = None
        self._asked_at = trio.current_time()
        self._trouble = ""
        self._pause_s = FIRST_PAUSE_S  # before the next load; it grows until a loaded model has guessed

    @property
    def warnings(self) -> tuple[str, ...]:
        """For ``/status``."""
        loaded, trouble = self._loaded, self._trouble
        if loaded is not None and loaded.tried >= _JUDGED and loaded.right < _USELESS * loaded.tried:
            trouble = f"only {loaded.right} of its {loaded.tried} guesses were right"
        of_head = self._served.engine.health().draft_warning if self._served.engine else ""
        return tuple(
            filter(None, (of_head, trouble and f"the draft model {self._name} does not speed answers up: {trouble}"))
        )

    def guessing(self) -> Guessing:
        """What the small model promises, for the choice of a route."""
        return Guessing(self._loaded.chance, self._loaded.guess_s) if self._loaded else Guessing()

    async def run(self, serving: ServingService) -> None:
        """Keep the small model loaded while it is of use, until cancelled."""
        if self._name == "off":
            return
        large = await serving.found()
        if self._name == "auto":
            if large.draft_head is not None or (sibling := sibling_of(large.spec.name)) is None:
                return
            self._name = await self._await_sibling(sibling, large, serving)
        while True:
            while not self._wanted or self._served.stage.loading is not None:
                await trio.sleep(LOOK_S)
            async with trio.open_nursery() as nursery:
                try:
                    await self._keep(nursery, large, serving.placement.gpu)
                except MeshdError as error:
                    if error.message != self._trouble:
                        log.warning("draft model %s: %s", self._name, error.message)
                    self._trouble = error.message
                nursery.cancel_scope.cancel()
            await trio.sleep(self._pause_s)
            self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)

    async def _await_sibling(self, sibling: ListedModel, large: LocalModel, serving: ServingService) -> str:
        """The name of the sibling's GGUF, once that is stored and can pay. On one processor, nothing is idle."""
        store = ModelStore(self._config.store)
        while True:
            if serving.placement.gpu or len(self._roster.directory.holders(large.spec.digest)) > 1:
                with suppress(MeshdError):  # a store that cannot be read is the served model's to report
                    for name in filter(sibling.is_in, store.names()):
                        if (found := store.find(name)) is not None and found.quantisation:
                            return name
            await trio.sleep(STORE_LOOK_S)

    @property
    def _wanted(self) -> bool:
        return self._served.engine is not None or trio.current_time() < self._asked_at + KEPT_S

    def _small_model(self, request: GenerationRequest, wake: Wake) -> Drafts | None:
        self._asked_at = trio.current_time()
        return self._loaded(request, wake) if self._loaded else None

    async def _keep(self, nursery: trio.Nursery, large: LocalModel, gpu: str) -> None:
        """Load the small model and return when it is no longer wanted. Raises MeshdError."""
        if is_hash_model(self._name):
            await self._offer(_rehearsal(self._name, large.rehearsal, nursery), 0)
            return
        small = (await self._find()).within(min(CONTEXT, large.spec.context))
        spec = small.spec
        if small.folder is None or abs(spec.vocab_size - large.spec.vocab_size) > _PADDING:
            raise ModelRefused(f"it has {spec.vocab_size} tokens, and {large.spec.name} has {large.spec.vocab_size}")
        kv_bytes = kv_bytes_for(spec, spec.whole, spec.context)
        size_bytes = model.footprint_of(small).size_bytes(spec.whole) + kv_bytes
        if size_bytes > self._memory.left_bytes:
            raise _no_room(size_bytes)
        with self._memory.lent(size_bytes):
            options = WorkerOptions(
                dtype=spec.dtype,
                threads=self._config.threads or 0,
                deterministic=False,
                kv_bytes=kv_bytes,
                gpu=gpu,
                background=True,
            )
            engine = await WorkerEngine.spawn(
                nursery, small.folder, spec, spec.whole, generation=0, log=log_worker_line, options=options
            )
            await self._offer(DraftModel(engine, nursery, large.spec.vocab_size), size_bytes)

    async def _find(self) -> LocalModel:
        config, store = replace(self._config, model=self._name, dtype="auto"), ModelStore(self._config.store)
        if (found := model.named(config, store)) is None and not config.offline and config.draft != "auto":
            self._trouble = "it is being fetched"
            await model.fetch(self._name, config, log.info)
            found = model.named(config, store)
        if found is None:
            raise ModelNotFound(f"this device does not have it; `meshd pull {self._name}` fetches it")
        return found

    async def _offer(self, loaded: DraftModel, size_bytes: int) -> None:
        self._loaded, self._trouble = loaded, ""
        try:
            while self._wanted:
                if size_bytes and self._memory.left_bytes < 0:
                    raise _no_room(size_bytes)
                if not (health := loaded.engine.health()).alive:
                    raise EngineFailed(f"its process has ended: {health.reason}")
                await trio.sleep(LOOK_S)
        finally:
            self._loaded, loaded.closed = None, True
            self._pause_s = FIRST_PAUSE_S if loaded.tried else self._pause_s
            with trio.CancelScope(shield=True):
                await loaded.engine.aclose()


def _no_room(size_bytes: int) -> DoesNotFit:
    return DoesNotFit(f"it takes {size_bytes // MB} MB, and the layers leave less of this node's --capacity-mb")


def _rehearsal(name: str, large: HashModel | None, nursery: trio.Nursery) -> DraftModel:
    """The rehearsal model guesses for itself, and some of the guesses are spoilt."""
    if large is None:
        raise ModelRefused("it guesses only for the rehearsal model")
    draft, spec = parse_hash_draft(name), large.spec
    engine = HashEngine(spec, spec.whole, seed=large.seed, step_ms=draft.step_ms)
    return DraftModel(engine, nursery, spec.vocab_size, lambda choice: draft.guess(choice.position, choice.token))
