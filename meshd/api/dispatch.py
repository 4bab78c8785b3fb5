"""Dispatches inference requests. This node runs a request if it can be its entry node, and forwards it otherwise.

A request whose layers are all at a remote site is also forwarded, so that it crosses the WAN once instead of once per
token.

Every generation request waits for an idle model to load. Requests also wait for node startup and other loads until
their deadline or, if the deadline is infinite, for as long as there is progress. A request without a deadline fails
immediately instead. Keep-alives are sent during the wait, which `meshd.hosting.room_list.readiness` implements.

A request then waits for a slot in its model's `RequestQueue`, so a burst never reaches the limits of later stages.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from weakref import WeakValueDictionary

import trio

from meshd.api.attachments.pdf_service import PdfService
from meshd.api.dialects.ollama_fields import OLLAMA_PREFIX, normalized
from meshd.api.embeddings import require_task
from meshd.api.fields import Fields
from meshd.api.generation.overflow import log_refused
from meshd.api.http import sse
from meshd.api.http.budget import Budget
from meshd.api.http.guards import Right
from meshd.api.http.intake import read_body
from meshd.api.http.message import Handler, HeadedWriter, Request, Response, Writer, with_headers
from meshd.api.node import ApiNode, OnDemand
from meshd.api.parsing.body import EntryModel, announced, not_ready, owner, read_keep_alive
from meshd.api.parsing.parameters import Dialect
from meshd.api.parsing.presets import read_with_preset
from meshd.api.request_queue import RequestQueue
from meshd.api.resume import EntriesLost, ResumedWriter
from meshd.api.room.model_lookup import ModelLookup
from meshd.errors import ContextLengthExceeded, NoOtherEntry, Reloading, StageUnavailable
from meshd.hosting.hosted_model import HostedModel
from meshd.models.catalog import is_short_name
from meshd.models.typed_names import label
from meshd.planning.away import has_current_entry, runs_far_away
from meshd.vocabulary import DEFAULT_SESSIONS

_Run = Callable[[Fields, EntryModel, HostedModel, Request, Writer], Awaitable[Response | None]]

# A node runs, forwards or queues at most this many requests. A guest's share of 672 (see `Budget`) still covers the 512
# requests that Ollama queues, beside those that run.
MAX_REQUESTS = 1536
# This response header tells a non-admin client that its keep_alive was ignored. Only an admin may decide which models
# stay loaded.
KEEP_ALIVE_IGNORED = ("X-Mesh-Ignored", "keep_alive")
# When a request is forwarded, this header carries the model name as the client typed it. The body then has the full
# name, because older nodes may not recognise short names.
TYPED_MODEL_HEADER = "x-mesh-typed-model"


@dataclass(frozen=True, slots=True)
class _Operation:
    """The handler and options of an HTTP route that needs a model. `Dispatcher.handler` explains the fields."""

    run: _Run
    dialect: Dialect
    deadline_s: Callable[[Fields], float | None]
    task: str | None


@dataclass(frozen=True, slots=True)
class _Call:
    """One request whose body has been read."""

    request: Request
    fields: Fields
    model: str  # This is the model name that the client sent, or the default model.
    deadline_s: float | None
    keep_s: float | None
    began: float
    headers: list[tuple[str, str]]  # These are response headers. Parsing the parameters may add more.

    def request_now(self) -> Request:
        """Return the request with its waiting time updated to now."""
        return self.request.later(trio.current_time() - self.began)

    def left_s(self, request: Request) -> float | None:
        """Return the seconds until the deadline, less the time that ``request`` has waited; None without a deadline."""
        if self.deadline_s is None:
            return None
        return self.deadline_s - request.waited_s


class Dispatcher:
    """Queues the requests that need a model, and runs or forwards them. ``max_sessions`` is the node's setting."""

    def __init__(
        self, node: ApiNode, lookup: ModelLookup, on_demand: OnDemand | None, pdfs: PdfService, max_sessions: int | None
    ) -> None:
        self._node = node
        self._lookup = lookup
        self._on_demand = on_demand
        self._pdfs = pdfs
        self.queue_space = Budget(MAX_REQUESTS, "queue space")
        # Requests beyond an explicit --max-sessions must not wait, so extra slots let them reach the `RequestLimit` that
        # refuses them.
        self._generation_slots = DEFAULT_SESSIONS + (max_sessions or 0)
        self._queues = WeakValueDictionary[tuple[str, str | None, bool], RequestQueue]()

    @property
    def in_flight(self) -> int:
        """The number of requests that this node is currently running, forwarding or queueing."""
        return self.queue_space.used

    def handler(
        self,
        run: _Run,
        dialect: Dialect,
        deadline_s: Callable[[Fields], float | None] = lambda _fields: math.inf,
        *,
        task: str | None = "",
    ) -> Handler:
        """Return a route handler that calls ``run`` if this node is the request's entry node.

        ``deadline_s`` returns how long a request may wait. ``task`` is the `Offer.task` that the model must support. An
        empty string means generation, and None accepts any model without loading it.
        """
        return partial(self._handle, _Operation(run, dialect, deadline_s, task))

    async def preload(self, model: str, keep_s: float | None, request: Request) -> None:
        """Load a model, or unload it if the keep-alive is 0, as an Ollama request without a prompt does."""
        if keep_s != 0:
            model = await self._ready(model, request, math.inf)
            await self._lookup.until_known(model)
        while True:
            if self._on_demand:
                await self._on_demand.until_reloaded(model, math.inf)
            with suppress(Reloading):
                await self._keep_loaded(model, keep_s, request)
                return

    async def _keep_loaded(self, model: str, keep_s: float | None, request: Request) -> None:
        unloads = keep_s == 0
        if unloads and not await self._may_be_loaded(model):
            return
        model = self._lookup.meant(model)
        local = self._lookup.local(model)
        if local is not None and (not unloads or self._lookup.named(model)[0].whole):
            with self.queue_space.share(request.tenant, 1):
                async with local.using(keep_s, math.inf):
                    pass
            if unloads and self._on_demand:
                self._on_demand.unload(local.name)
        self._lookup.digest_of(model)  # This call raises an error if no node serves the model.

    async def is_loaded_elsewhere(self, model: str) -> bool:
        """Whether the model is fully loaded in the cluster, but not served by this node. Raises ModelNotFound."""
        return self._lookup.local(self._lookup.meant(model)) is None and await self._may_be_loaded(model)

    async def pass_on(self, request: Request, writer: Writer, *, model: str) -> Response | None:
        """Forward a request as it is to a node that serves the model."""
        return await self._pass_on(request, writer, self._lookup.meant(model), None)

    async def _may_be_loaded(self, model: str) -> bool:
        """Whether this node serves the model, or all of the model's layers are loaded in the cluster."""
        if self._lookup.local(self._lookup.meant(model)):
            return True
        card = await self._lookup.card(model)
        return card.hive.whole

    async def _handle(self, operation: _Operation, request: Request, writer: Writer) -> Response | None:
        call = await self._read(operation, request)
        with self.queue_space.share(request.tenant, 1):
            streams = operation.task == "" and call.fields.flag("stream")
            answer = partial(self._answer, operation, call)
            headed = HeadedWriter(writer, call.headers)
            if not streams:
                response = await (sse.padded(headed, answer) if _is_padded(operation, call) else answer(writer))
                return with_headers(response, tuple(call.headers))
            every_s = sse.every_s(request.headers)
            local = self._lookup.local(self._lookup.meant(call.model)) or self._lookup.first
            return await sse.beating(headed, answer, every_s=every_s, deaf=local.seems_partitioned)

    async def _read(self, operation: _Operation, request: Request) -> _Call:
        """Parse the request body. Defaults and restrictions are written back into it, in case it is forwarded."""
        fields = await read_body(request.body)
        is_ollama = request.path.startswith(OLLAMA_PREFIX)
        if is_ollama and (canonical := normalized(fields)).document.keys() != fields.document.keys():
            fields = canonical
            request = replace(request, body=fields.encoded())
        model = fields.text("model")
        deadline_s = operation.deadline_s(fields)
        began = trio.current_time()
        if not model and operation.task is not None:
            model = await self._lookup.default_for(operation.task, request)
            if model:
                fields = fields.replaced({"model": model})
                request = replace(request, body=fields.encoded())
        headers: list[tuple[str, str]] = []
        if fields.given("keep_alive") and request.right < Right.ADMIN:
            fields = fields.replaced({"keep_alive": None})
            request = replace(request, body=fields.encoded())
            headers.append(KEEP_ALIVE_IGNORED)
        keep_s = read_keep_alive(fields, strict=is_ollama)
        return _Call(request, fields, model, deadline_s, keep_s, began, headers)

    async def _answer(self, operation: _Operation, call: _Call, writer: Writer) -> Response | None:
        """Wait until the model is served and has a free slot, and return the response."""
        served_as = await self._ready(call.model, call.request, call.left_s(call.request))
        queue = self._queue_for(operation, call.request, served_as)
        async with queue.slot(call.request.tenant, call.left_s(call.request_now())):
            return await self._run_or_forward(operation, call, served_as, writer)

    def _queue_for(self, operation: _Operation, request: Request, model: str) -> RequestQueue:
        """Return the queue for a model and a task.

        Requests from peers have their own queue. Two nodes that forward to each other could otherwise deadlock.
        """
        meant = self._lookup.meant(model)
        local = self._lookup.local(meant)
        key = local.name if local else meant, operation.task, request.passed_on
        slots = self._generation_slots if operation.task == "" else DEFAULT_SESSIONS
        return self._queues.setdefault(key, RequestQueue(slots))

    async def _run_or_forward(
        self, operation: _Operation, call: _Call, served_as: str, writer: Writer
    ) -> Response | None:
        """Wait until this node or another entry node can run the request, and return the response."""
        start = self._node.start_wait()
        while True:
            if self._on_demand:
                await self._on_demand.until_reloaded(served_as, call.left_s(call.request_now()))
            request = call.request_now()
            meant = self._lookup.meant(served_as)
            left_s = call.left_s(request)
            local = self._lookup.local(meant)
            if local and (own := owner(local, request.tenant)):
                if _should_forward_to_remote_site(operation, request, local, own):
                    try:
                        return await self._pass_on(
                            self._with_full_model_name(request, call.fields, meant), writer, meant, left_s
                        )
                    except (NoOtherEntry, StageUnavailable):
                        # Fall back to coordinating the request on this node, which can work out which pipeline stages
                        # to wait for.
                        pass
                    except EntriesLost as lost:
                        return await self._resume_here(operation, call, local, writer, lost)
                try:
                    return await self._run_here(operation, call, local, own, writer)
                except Reloading:
                    continue
            try:
                return await self._pass_on(
                    self._with_full_model_name(request, call.fields, meant), writer, meant, left_s
                )
            except (NoOtherEntry, StageUnavailable):
                if request.passed_on or not await start.wait_for_change(meant, local, left_s):
                    raise
            except EntriesLost as lost:
                # This node may have loaded the model since it forwarded the request.
                if (local := self._lookup.local(meant)) is None:
                    raise
                return await self._resume_here(operation, call, local, writer, lost)

    async def _run_here(
        self, operation: _Operation, call: _Call, local: HostedModel, own: EntryModel, writer: Writer
    ) -> Response | None:
        """Wait for the model to load, and run the request with this node as its coordinator (entry node). Raises Reloading."""
        own = await self._as_named(call, own, local)
        fields = _parameters(operation, call, own)
        left_s = call.left_s(call.request_now())
        try:
            async with nullcontext() if operation.task is None else local.using(call.keep_s, left_s):
                own = _with_current_context(own, local)
                return await operation.run(fields, own, local, call.request_now(), writer)
        except ContextLengthExceeded as error:
            if operation.task == "":
                log_refused(self._node.events, local, own.spec.context, error)
            raise

    async def _resume_here(
        self, operation: _Operation, call: _Call, local: HostedModel, writer: Writer, lost: EntriesLost
    ) -> Response | None:
        """Finish a request on this node after the remote nodes to which it was forwarded have become unreachable.

        Raises the error ``lost`` if this node cannot run the request.
        """
        own = owner(local, call.request.tenant)
        if own is None or _should_forward_to_remote_site(operation, call.request, local, own):
            raise lost
        resumed = ResumedWriter(writer, lost.journal)
        call = replace(call, request=replace(call.request, recorder=resumed.recorder))
        try:
            response = await self._run_here(operation, call, local, own, resumed)
        except StageUnavailable as gap:
            raise lost from gap
        resumed.recorder.check_replayed()
        return response

    async def _ready(self, model: str, request: Request, deadline_s: float | None) -> str:
        if not self._on_demand:
            return model
        # A forwarded request may not add models, because the original client's rights are unknown here.
        may_list = request.right is Right.ADMIN and not request.passed_on
        return await self._on_demand.ready(model, deadline_s, may_list=may_list)

    async def _as_named(self, call: _Call, own: EntryModel, local: HostedModel) -> EntryModel:
        """Return the model labelled with the name that the client used, and with that name's default settings (preset)."""
        typed = call.model
        if call.request.passed_on:
            typed = call.request.headers.get(TYPED_MODEL_HEADER, call.model)
        preset = await self._lookup.preset(typed or local.name, own.spec.digest)
        spec = replace(own.spec, name=label(own.spec.name, typed))
        return replace(own, spec=spec, pdfs=self._pdfs, preset=preset)

    def _with_full_model_name(self, request: Request, fields: Fields, meant: str) -> Request:
        """Expand a short model name in the request to the full name, because older nodes may not recognise short names."""
        typed = fields.text("model")
        if typed == meant or not is_short_name(typed):
            return request
        name = next((hive.model for hive in self._lookup.hives() if meant in (hive.model, hive.digest)), typed)
        if name == typed:
            return request
        headers = {**request.headers, TYPED_MODEL_HEADER: typed}
        return replace(request, body=fields.replaced({"model": name}).encoded(), headers=headers)

    async def _pass_on(self, request: Request, writer: Writer, model: str, deadline_s: float | None) -> Response | None:
        """Forward the request to another entry node, for example because this node does not serve the model."""
        digest = self._lookup.digest_of(model) if model else ""
        local = self._lookup.local(model) or self._lookup.first
        if self._node.pass_on is None or request.passed_on:
            raise not_ready(local)
        passed = replace(request, passed_on=True)
        if deadline_s == math.inf:
            deadline_s = None
        try:
            return await self._node.pass_on(passed, writer, digest=digest, deadline_s=deadline_s)
        except NoOtherEntry:
            if owner(local) is not None:  # This node is ready to serve requests, but only for a different model.
                raise
            raise not_ready(local) from None  # Report why this node is not ready, because that is the problem to fix.


def _should_forward_to_remote_site(
    operation: _Operation, request: Request, local: HostedModel, own: EntryModel
) -> bool:
    """Return whether to forward a request to the remote site that holds its layers, instead of running it here.

    Requests that need no layers, such as tokenization, always run locally.
    """
    if operation.task is None or request.passed_on:
        return False
    directory = local.directory()
    return runs_far_away(directory, own.spec.digest) and has_current_entry(directory, own.spec.digest)


def _is_padded(operation: _Operation, call: _Call) -> bool:
    """Return whether this node should send whitespace keep-alives while a non-streaming response is pending.

    Forwarded requests are padded by the forwarding node. Requests with a deadline are not padded, so that they can
    still get a 504 status. Tokenize requests are not padded, because they may be the first step of a stream.
    """
    return operation.task is not None and not call.request.passed_on and call.deadline_s in (None, math.inf)


def _with_current_context(own: EntryModel, local: HostedModel) -> EntryModel:
    """Return the model with the room's context length, if that has grown while the request waited for a load."""
    spec = announced(local)
    if spec is None or spec.context <= own.spec.context:
        return own
    return replace(own, spec=replace(own.spec, context=spec.context))


def _parameters(operation: _Operation, call: _Call, own: EntryModel) -> Fields:
    """Return the request's parameters normalised for this model, and list the ignored ones in a response header.

    Raises CallerError if the model does not support the operation's task.
    """
    require_task(own, operation.task)
    if operation.task:
        return call.fields
    fields, ignored = read_with_preset(call.fields, operation.dialect, own.text.template, own.preset)
    if ignored:
        call.headers.append(("X-Mesh-Ignored", ", ".join(ignored)))
    return fields
