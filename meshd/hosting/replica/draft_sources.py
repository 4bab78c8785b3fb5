"""Provides the sources of draft tokens for ``--draft``, and loads and unloads the draft model.

The draft model uses only leftover memory, and is unloaded when layers or a replicated KV cache need it. Decoding is
merely slower without it, so its failures are warnings and are retried. A node with ``--draft auto`` and no draft model
of its own loads the one that another entry node requests, fetching it from peers.

If both models are GGUF, the draft model shares the worker process of the node's layers
(`inference/worker/colocated.py`). Otherwise it runs in a separate low-priority process.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from meshd.background_policy import BackgroundJob
from meshd.chain.drafts.draft_peers import INVITE_TIMEOUT_S, DraftPeers
from meshd.chain.drafts.drafter import BeginLine, LocalDrafter
from meshd.chain.drafts.guesses import Drafts, DraftSource, Wake
from meshd.chain.drafts.head_drafts import own_head
from meshd.chain.drafts.lookup import LookupDrafts
from meshd.chain.drafts.model_drafts import DraftModel
from meshd.chain.drafts.remote_drafter import DraftInvite, Ready, serve_drafts
from meshd.chain.drafts.spellings import respell
from meshd.chain.request import GenerationRequest
from meshd.chain.routing.cost import DraftEstimate
from meshd.chain.routing.draft_plan import DEFAULT_ACCEPTANCE_RATE
from meshd.config import Config
from meshd.directory import Roster
from meshd.errors import Busy, DoesNotFit, EngineFailed, MeshdError, ModelNotFound, ModelRefused, NotReady
from meshd.hosting import model
from meshd.hosting.replica.load_stage import Weights, log_worker_line
from meshd.hosting.replica.replica import NodeMemory
from meshd.hosting.replica.serving import ServingService
from meshd.hosting.wakeup import Wakeup
from meshd.inference.engine import Engine
from meshd.inference.engines import ENGINES, engine_of
from meshd.inference.served import ServedModel
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.links.interface import Links, Message, Stream
from meshd.memory_ledger import ledger
from meshd.models.catalog import draft_model_of, helps_on_shared_cpu
from meshd.models.hash_draft import parse_hash_draft
from meshd.models.hash_model import HashModel, is_hash_model
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sizes.experts import read_bytes
from meshd.models.sizes.offload import GpuLimit
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.models.storage.store_thread import in_store_thread
from meshd.planning.node_memory import draft_size
from meshd.ticks import next_tick, tick
from meshd.vocabulary import MB, ModelSpec, NodeId, Route

log = logging.getLogger(__name__)

# The node drafts for at most this many concurrent requests from other entry nodes.
MAX_REMOTE_DRAFT_STREAMS: Final = 32
# The draft model is unloaded after this long without a request if the node holds no layers of the target model, or if
# it loaded the draft model only for a peer.
KEEP_ALIVE_S: Final = 300.0
# The service checks the draft model's health and memory at this interval.
POLL_S: Final = 0.5
# The store is searched for a suitable draft model after each change, and otherwise at this interval.
STORE_POLL_S: Final = 30.0
INITIAL_BACKOFF_S: Final = 1.0
MAX_BACKOFF_S: Final = 120.0
# A slow device loads a draft model at about this rate.
_LOAD_BYTES_PER_S: Final = 20 * MB
# The draft and target vocabularies may differ by this many tokens, because models of one family pad them differently.
_MAX_VOCAB_DIFFERENCE: Final = 128
# A warning is shown if the draft model's acceptance rate is below this value after `_MIN_DRAFT_SAMPLES` draft tokens.
_MIN_ACCEPTANCE_RATE: Final = 0.1
_MIN_DRAFT_SAMPLES: Final = 50


class DraftService:
    """Provides one model's sources of draft tokens, and keeps its draft model loaded.

    The entry node gets its draft tokens from ``sources``. Run the service in a nursery.
    """

    def __init__(
        self, config: Config, roster: Roster, links: Links, *, served: ServedModel, memory: NodeMemory, fetcher: Fetcher
    ) -> None:
        own = (own_head,) if config.draft == "auto" else ()
        self.sources: Sequence[DraftSource] = () if config.draft == "off" else (*own, self._small_model, self._lookup)
        self._config, self._roster, self._links = config, roster, links
        self._served, self._memory, self._fetcher, self._store = (
            served,
            memory,
            fetcher,
            ModelStore(config.store, config.state),
        )
        self._name = "" if config.draft in ("auto", "off") else config.draft  # This names the node's own draft model.
        # This id identifies the draft model to peers (`DraftInvite`). It is empty until the model is known.
        self._model_id = self._name if is_hash_model(self._name) else ""
        self._invited_to = ""  # This is the draft model that a peer requested, if this node has none of its own.
        self._first_invited = trio.Event()
        self._loaded: LocalDrafter | None = None
        # This holds the draft model's acceptance statistics and the peers that can run it. It is None if no draft model
        # is expected to be available.
        self._draft_providers: tuple[DraftModel, DraftPeers] | None = None
        self._nursery: trio.Nursery | None = None  # This is set while `run` is active.
        self._asked_at = trio.current_time()
        self._lines = trio.CapacityLimiter(MAX_REMOTE_DRAFT_STREAMS)
        self._problem = ""
        self._awaits_pause = False
        self._off_gpu = ""  # This holds a warning while the draft model cannot use its GPU.
        self._host: WorkerEngine | None = None  # This is the engine whose process most recently hosted the draft model.
        # The delay between attempts to load the draft model doubles until a loaded model has produced draft tokens.
        self._pause_s = INITIAL_BACKOFF_S
        self._wakeup = Wakeup()  # This fires when `_wanted` may have changed, and when a load finishes.
        self._routes_or_store_changed = Wakeup()
        self._routes_or_store_changed.follow_routes(roster)
        served.store_changed.subscribe(self._routes_or_store_changed.set)
        roster.changed.subscribe(self._wakeup.set)
        served.changed.subscribe(self._wakeup.set)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings about speculative decoding, for ``/status``."""
        problem = self._problem if self._name and not self.draft_estimate().nodes else ""
        problem = self._load_delay() or problem
        if (
            self._draft_providers
            and (known := self._draft_providers[0]).tried >= _MIN_DRAFT_SAMPLES
            and known.right < _MIN_ACCEPTANCE_RATE * known.tried
        ):
            problem = f"only {known.right} of its {known.tried} draft tokens were accepted"
        of_model = (
            problem and f"the draft model {self._name or 'of another node'} does not speed up generation: {problem}"
        )
        of_head = self._served.engine.health().draft_warning if self._served.engine else ""
        return tuple(filter(None, (of_head, of_model, self._off_gpu)))

    def _load_delay(self) -> str:
        """Return why the draft model's load is postponed; "" if it is not, or if another node drafts meanwhile."""
        if self.draft_estimate().nodes:
            return ""
        if self._awaits_pause:
            return "its load waits for a pause between requests"
        if self._name and self._memory.wanted_back():
            return "it stays unloaded while the device's owner needs the memory"
        return ""

    def draft_estimate(self) -> DraftEstimate:
        """Return the expected acceptance rate and cost of drafting, which are used to choose a route.

        The estimate is for the draft model if one is ready, and otherwise for the target model's own draft head.
        """
        if self._draft_providers is not None and (ready := self._draft_providers[1].ready((), self._loaded)):
            return DraftEstimate(self._draft_providers[0].chance, next(iter(ready.values())).time.seconds, tuple(ready))
        has_head = own_head in self.sources and self._served.local is not None and self._served.local.draft_head
        return DraftEstimate(DEFAULT_ACCEPTANCE_RATE, is_head=True) if has_head else DraftEstimate()

    async def run(self, serving: ServingService) -> None:
        """Keep the draft model loaded while it is of use, until cancelled."""
        if self._config.draft == "off":
            return
        large = await serving.started()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await self._keep_model(large, serving, nursery)
            finally:
                self._nursery = None

    async def _keep_model(self, large: LocalModel, serving: ServingService, nursery: trio.Nursery) -> None:
        if self._name or (large.draft_head is None and draft_model_of(large.spec.name)):
            self._draft_providers = DraftModel(nursery), DraftPeers(self._roster, self._links, large.spec, nursery)
            nursery.start_soon(self._await_sibling, large, serving)
        else:
            await self._first_invited.wait()
        while True:
            await self._wakeup.until(lambda: self._wanted and self._served.stage.loading is None)
            await self._try_to_keep(large, serving.placement.gpus)
            await trio.sleep(self._pause_s)
            self._pause_s = min(2 * self._pause_s, MAX_BACKOFF_S) if self._name else INITIAL_BACKOFF_S

    async def serve(self, _peer: NodeId, message: Message, stream: Stream) -> None:
        """Handle a peer's request to load a draft model or to generate draft tokens."""
        if message.kind == DraftInvite.KIND:
            drafter = await self._accept(DraftInvite.read_untrusted(message))
            await stream.send(Ready(drafter.time.seconds).message())
            await stream.end()
            return
        begin = BeginLine.read_untrusted(message)
        self._note_request()
        if self._loaded is None or self._served.spec is None:
            raise NotReady("this node has no draft model loaded")
        if not self._lines.available_tokens:
            raise Busy(f"this node is already drafting for {MAX_REMOTE_DRAFT_STREAMS} requests")
        async with self._lines:
            await serve_drafts(self._loaded, begin, stream, self._served.spec.context)

    async def _accept(self, invite: DraftInvite) -> LocalDrafter:
        """Accept a peer's invitation to draft for it, and return the drafter once the draft model is loaded.

        Raises MeshdError.
        """
        if self._roster.health.yielding:
            raise NotReady("this node is yielding to other programs")
        if self._config.draft == "auto" and not (self._name or self._invited_to):
            self._invited_to, self._model_id, self._problem = invite.model, invite.model, ""
        if not (self._name or self._invited_to) or invite.model not in ("", self._model_id):
            raise NotReady("this node has no such draft model")
        self._note_request()
        self._first_invited.set()
        with trio.move_on_after(INVITE_TIMEOUT_S):
            await self._wakeup.until(lambda: self._loaded is not None or bool(self._problem) or not self._wanted)
        if self._loaded is None:
            raise NotReady(f"the draft model is not loaded here: {self._problem or 'that takes too long'}")
        return self._loaded

    async def _await_sibling(self, large: LocalModel, serving: ServingService) -> None:
        """Use a small model of the same family as the draft model, once it is stored and can speed up decoding."""
        while not self._name and (sibling := draft_model_of(large.spec.name)):
            changed = self._routes_or_store_changed.upcoming
            has_idle_time = serving.placement.gpus or len(self._roster.directory.holders(large.spec.digest)) > 1
            kernels = self._served.engine.info.kernels if self._served.engine else ""
            if (has_idle_time or helps_on_shared_cpu(large.spec.name, kernels)) and not self._wanted:
                # An unreadable store is ignored here, because the target model's services report it.
                with suppress(MeshdError):
                    found = await in_store_thread(model.stored_sibling, sibling, self._store)
                    self._name = found.name if found and not self._wanted else ""
                self._wakeup.set()
            with trio.move_on_at(next_tick(STORE_POLL_S)):
                await changed.wait()

    def _note_request(self) -> None:
        self._asked_at = trio.current_time()
        self._wakeup.set()

    @property
    def _wanted(self) -> bool:
        if self._memory.wanted_back():
            return False
        lately = self._lines.borrowed_tokens > 0 or trio.current_time() < self._asked_at + KEEP_ALIVE_S
        if self._name:
            return lately or self._served.engine is not None
        return lately and bool(self._invited_to) and not self._roster.health.yielding

    def _lookup(self, _request: GenerationRequest, _wake: Wake, _route: Route) -> Drafts:
        """Return a source of draft tokens that uses prompt lookup decoding. This method is a `DraftSource`."""
        over = trio.Event()
        return LookupDrafts(lambda ids, add: self._respell(ids, add, over), over.set)

    def _respell(self, ids: Sequence[int], add: Callable[[Sequence[int]], None], over: trio.Event) -> None:
        if self._nursery is not None and self._served.text is not None:
            self._nursery.start_soon(respell, self._served.text, ids, add, over)

    def _small_model(self, request: GenerationRequest, wake: Wake, route: Route) -> Drafts | None:
        self._note_request()
        if self._draft_providers is None:
            return None
        known, peers = self._draft_providers
        peers.seek(route, self._loaded, self._model_id, own_is_coming=self._wanted and not self._problem)
        return known.begin(request, wake, peers.ready(route, self._loaded))

    async def _try_to_keep(self, large: LocalModel, gpus: tuple[GpuLimit, ...]) -> None:
        async with trio.open_nursery() as nursery:
            try:
                await self._keep(nursery, large, gpus)
            except MeshdError as error:
                if error.message != self._problem:
                    log.warning("draft model %s: %s", self._name or self._invited_to, error.message)
                self._problem = error.message
            finally:
                self._memory.gpus.release(self)
                self._off_gpu = ""
            nursery.cancel_scope.cancel()
        if not self._name:
            self._invited_to = self._model_id = ""
        self._wakeup.set()

    async def _keep(self, nursery: trio.Nursery, large: LocalModel, gpus: tuple[GpuLimit, ...]) -> None:
        """Load the draft model, and return when it is no longer wanted. Raises MeshdError."""
        if is_hash_model(self._model_id):
            await self._offer(_synthetic_drafter(self._model_id, large.rehearsal), 0)
            return
        if self._name:
            small = await self._find()
        elif self._memory.left_bytes <= 0:
            raise DoesNotFit("this node has no memory to spare")
        else:
            stored = await in_store_thread(model.by_digest, self._invited_to, self._store)
            small = stored or await self._fetcher.fetch_metadata(self._invited_to)
        if small.folder is None or abs(small.spec.vocab_size - large.spec.vocab_size) > _MAX_VOCAB_DIFFERENCE:
            raise ModelRefused(
                f"it has {small.spec.vocab_size} tokens, and {large.spec.name} has {large.spec.vocab_size}"
            )
        self._model_id = small.spec.digest
        size = draft_size(model.footprint_of(small), large.spec.context, self._memory.unused_bytes)
        self._check_memory(size.size_bytes, more_bytes=size.size_bytes)
        spec = small.within(size.context).spec
        await Weights(self._fetcher, None).ensure(small, spec.whole, lambda _share: None)
        await self._await_pause(spec)
        if not self._wanted:
            return
        self._check_memory(size.size_bytes, more_bytes=size.size_bytes)
        with self._memory.lent(size.size_bytes):
            options = WorkerOptions(
                dtype=spec.dtype,
                threads=self._config.threads or 0,
                deterministic=False,
                kernels=self._config.kernels,
                kv_bytes=size.kv_bytes,
                gpus=self._granted(gpus, spec),
                background=True,
                yields=bool(self._config.yield_),
            )
            engine: Engine
            if host := self._host_for(spec):
                self._host = host
                engine = await host.host(small.folder, spec, options)
            else:
                engine = await WorkerEngine.spawn(
                    nursery, small.folder, spec, spec.whole, generation=0, log=log_worker_line, options=options
                )
            log.info("draft model %s: loaded", self._name or self._invited_to)
            await self._offer(LocalDrafter(engine, large.spec.vocab_size), size.size_bytes, host)

    async def _await_pause(self, small: ModelSpec) -> None:
        """Wait until the worker that the draft model would share is idle, because loading blocks its decode steps."""
        if self._host_for(small) is None:
            return
        self._awaits_pause = True
        cost_s = read_bytes(small, small.whole) / _LOAD_BYTES_PER_S
        async with self._served.background.turn(BackgroundJob.DRAFT_LOAD, cost_s):
            self._awaits_pause = False

    def _check_memory(self, size_bytes: int, *, more_bytes: int) -> None:
        """Raise DoesNotFit unless the node can give draft models ``more_bytes`` of additional memory."""
        takes = f"it takes {size_bytes // MB} MB"
        if more_bytes > self._memory.left_bytes:
            raise DoesNotFit(f"{takes}, and the layers leave less of this node's --capacity-mb")
        if more_bytes > ledger().obtainable_bytes:
            raise DoesNotFit(f"{takes}, and other programs need that memory")
        if not self._memory.can_lend(more_bytes):
            raise DoesNotFit(f"{takes}, which a long conversation of the last hour needs to survive a node failure")

    def _granted(self, gpus: tuple[GpuLimit, ...], small: ModelSpec) -> tuple[GpuLimit, ...]:
        """Reserve memory for the draft model on the first GPU and return its limit, or an empty tuple if the GPU is full."""
        granted = self._memory.gpus.grant(self, gpus[:1], small, small.whole)
        if gpus and not granted:
            full = self._memory.gpus.divided
            self._off_gpu = f"the draft model {small.name} runs on the CPU, because other models fill {full}"
            log.warning("%s", self._off_gpu)
        return granted

    def _host_for(self, small: ModelSpec) -> WorkerEngine | None:
        """Return the engine whose process the draft model should share, or None to use a separate process.

        After the shared process has crashed, the draft model runs separately, because it may have caused the crash.
        """
        engine = self._served.engine
        if not isinstance(engine, WorkerEngine) or (self._host is not None and self._host.has_crashed):
            return None
        are_gguf = engine_of(small.dtype) is engine_of(engine.info.spec.dtype) is ENGINES["llama"]
        return engine if are_gguf else None

    async def _find(self) -> LocalModel:
        config = replace(self._config, model=self._name, dtype="auto")
        found = await in_store_thread(model.named, config, self._store)
        if found is None and not config.offline and config.draft != "auto":
            self._problem = "it is being fetched"
            self._wakeup.set()
            await model.fetch(self._name, config, lambda line: log.info("%s", line.text))
            found = await in_store_thread(model.named, config, self._store)
            self._problem = ""
        if found is None:
            raise ModelNotFound(f"this device does not have it; `meshd pull {self._name}` fetches it")
        return found

    async def _offer(self, loaded: LocalDrafter, size_bytes: int, host: WorkerEngine | None = None) -> None:
        """Keep the loaded draft model available until it is no longer wanted or should move to a different process."""
        self._loaded = loaded
        self._problem = ""
        self._wakeup.set()
        try:
            while self._wanted and self._host_for(loaded.engine.info.spec) is host:
                if size_bytes:
                    self._check_memory(size_bytes, more_bytes=0)
                if not (health := loaded.engine.health()).alive:
                    raise EngineFailed(f"its process has ended: {health.reason}")
                await tick(POLL_S)
        finally:
            self._loaded = None
            loaded.close()
            self._pause_s = INITIAL_BACKOFF_S if loaded.has_drafted else self._pause_s
            with trio.CancelScope(shield=True):
                await loaded.engine.aclose()


def _synthetic_drafter(name: str, large: HashModel | None) -> LocalDrafter:
    """Return a drafter that runs the synthetic test model and deliberately gets some draft tokens wrong."""
    if large is None:
        raise ModelRefused("it drafts only for the synthetic test model")
    draft, spec = parse_hash_draft(name), large.spec
    from meshd.inference.hash_engine.engine import HashEngine  # noqa: PLC0415 - It loads the whole worker loop.

    engine = HashEngine(spec, spec.whole, seed=large.seed, step_ms=draft.step_ms)
    return LocalDrafter(engine, spec.vocab_size, lambda choice: draft.guess(choice.position, choice.token))
