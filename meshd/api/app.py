"""The HTTP application: the route table, request checks and handlers.

Checks run in this order: Host and Origin, path, method, the key's right. Then `connection` reads the body and the handler runs. A
request that this node cannot own is forwarded to one that can. The only state is what tenants hold: requests, event streams
and the memory of their bodies.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Awaitable, Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import dropwhile

import trio

from meshd.api import chain_api, sse, tensors, tokens, views
from meshd.api.assets import asset, assets
from meshd.api.body import EntryModel, announced, not_ready, owner, read_keep_alive, sees
from meshd.api.budget import Budget
from meshd.api.completion_request import read_chat, read_completion
from meshd.api.connection import RequestPlan, ResponseStyle
from meshd.api.dialects import anthropic, ollama, responses, service
from meshd.api.dialects.reply import Json, ReplyStamp
from meshd.api.dialects.request import Translation
from meshd.api.embeddings import EmbeddingRoutes, require_task
from meshd.api.fields import Fields, read_json
from meshd.api.guards import Guards, Right, stranger
from meshd.api.intake import Intake, read_body
from meshd.api.message import (
    Handler,
    HeadedWriter,
    Headers,
    Request,
    Response,
    Writer,
    error_response,
    json_response,
    with_headers,
)
from meshd.api.model_cards import ModelCard, under_both_names, with_known
from meshd.api.node import ApiModel, ApiNode, OnDemand
from meshd.api.openai import CHAT, COMPLETION, NotServed, answer_openai, model_json, models_json
from meshd.api.parameters import CHAIN, OPENAI, Dialect, read_parameters, unread
from meshd.api.pictures import PICTURE_BODY_BYTES
from meshd.api.sse import stream_events
from meshd.api.views import RoomDocument, targets
from meshd.chain.context import advertised_context
from meshd.errors import MethodNotAllowed, ModelNotFound, NoOtherEntry, NotFound, NotReady, StageUnavailable
from meshd.inference.text.text import TemplateFacts
from meshd.models.catalog import is_short_name
from meshd.models.names import find_model, nearest_model
from meshd.models.typed_names import label
from meshd.routing.gone import explained
from meshd.vocabulary import is_model_name

_Owned = Callable[[Fields, EntryModel, ApiModel, Request, Writer], Awaitable[Response | None]]

MAX_REQUESTS = 256
MAX_EVENT_STREAMS = 32
LOOK_S = 0.25
_ON_ITS_WAY = ("starting", "loading", "proving")
_KEEP_ALIVE_IGNORED = ("X-Mesh-Ignored", "keep_alive")  # only an admin decides which models stay loaded
_CHATS = ("/chain", "/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat", "/api/generate")
TYPED_MODEL = "x-mesh-typed-model"  # the caller's short name for the model, which older entries may not know
_MODEL_PATH = "/v1/models/"
_FOR_APPS = ("/v1/", "/api/", "/tokenize/", "/detokenize/", "/health/")  # paths that clients append to a base URL


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP route. ``live``: an endless stream, so there is no HEAD. ``health``: answered on a reserve connection,
    as all admin routes are. ``body_bytes`` None: JSON, within the server's own limit."""

    method: str
    path: str
    needs: Right
    handler: Handler
    health: bool = False
    live: bool = False
    body_bytes: int | None = None


class WrongMethod(MethodNotAllowed):
    """A 405 with an Allow header."""

    def __init__(self, message: str, allow: str) -> None:
        super().__init__(message)
        self.headers: Headers = (("Allow", allow),)


class App:
    """The application that `HttpServer` serves. ``on_demand`` has the models that no node serves until they are asked for."""

    def __init__(
        self,
        node: ApiNode,
        guards: Guards | None = None,
        *,
        more_routes: Iterable[Route] = (),
        on_demand: OnDemand | None = None,
    ) -> None:
        self._node, self._on_demand = node, on_demand
        self.guards = guards or Guards()
        self._owned = Budget(MAX_REQUESTS, "requests")
        self._streams = Budget(MAX_EVENT_STREAMS, "event streams")
        self._intake = Intake()
        self._room = RoomDocument(node, lambda: self.in_flight, on_demand)
        self._assets = assets()
        self._created = int(time.time())
        self._routes: dict[str, dict[str, Route]] = {}
        for route in (*self._table(), *more_routes):
            self._routes.setdefault(route.path, {})[route.method] = route

    @property
    def in_flight(self) -> int:
        """Requests that this node owns or forwards now."""
        return self._owned.used

    @property
    def routes(self) -> list[Route]:
        """The route table."""
        return [route for methods in self._routes.values() for route in methods.values()]

    def _table(self) -> list[Route]:
        read, infer, admin, none = Right.READ, Right.INFER, Right.ADMIN, Right.NONE
        wire, embeddings = tensors.BODY_BYTES, EmbeddingRoutes()
        embedding = partial(self._owner, dialect=OPENAI, task="embedding")
        rerank = self._owner(embeddings.rerank, OPENAI, task="rerank")
        return [
            *(Route("GET", path, none, self._asset) for path in self._assets),
            Route("GET", "/healthz", none, self._healthz, health=True),
            Route("GET", "/readyz", none, self._readyz, health=True),
            Route("GET", "/health", none, self._health, health=True),
            Route("GET", "/status", read, self._status, health=True),
            Route("GET", "/mesh/caller", read, _caller),
            Route("GET", "/mesh/peers", read, self._peers),
            Route("GET", "/mesh/hive", read, self._hive),
            Route("GET", "/mesh/model", read, self._model),
            Route("GET", "/mesh/room", read, self._whole_room),
            Route("GET", "/mesh/targets", read, self._targets),
            Route("GET", "/metrics", read, self._metrics),
            Route("GET", "/events", read, self._events, live=True),
            Route("GET", "/v1/routing", read, self._routing),
            Route("GET", "/v1/models", read, self._models),
            Route("GET", _MODEL_PATH, read, self._one_model),
            Route("POST", "/chain", infer, self._owner(self._chain, CHAIN, chain_api.deadline_s)),
            Route("POST", "/v1/chat/completions", infer, self._owner(self._chat, OPENAI)),
            Route("POST", "/v1/completions", infer, self._owner(self._completion, OPENAI)),
            Route("POST", "/v1/responses", infer, self._translated(responses.read_response)),
            Route("POST", "/v1/messages", infer, self._translated(anthropic.read_messages)),
            Route("POST", "/v1/messages/count_tokens", infer, partial(service.count_tokens, self._dispatch)),
            Route("POST", "/api/chat", infer, self._translated(ollama.read_chat)),
            Route("POST", "/api/generate", infer, self._translated(ollama.read_generate)),
            Route("POST", "/v1/embeddings", infer, embedding(embeddings.openai)),
            Route("POST", "/api/embed", infer, partial(service.passed_through, embedding(embeddings.ollama))),
            Route("POST", "/api/embeddings", infer, partial(service.passed_through, embedding(embeddings.legacy))),
            Route("POST", "/v1/rerank", infer, rerank),
            Route("POST", "/v2/rerank", infer, rerank),
            Route("POST", "/api/show", read, self._ollama_show),
            Route("GET", "/api/tags", read, self._ollama_tags),
            Route("GET", "/api/ps", read, self._ollama_ps),
            Route("GET", "/api/version", read, self._ollama_version),
            Route("POST", "/tokenize", infer, self._owner(tokens.tokenize, OPENAI, task=None)),
            Route("POST", "/detokenize", infer, self._owner(tokens.detokenize, OPENAI, task=None)),
            Route("POST", "/embed", infer, self._embed, body_bytes=wire),
            Route("POST", "/forward", infer, self._forward, body_bytes=wire),
            Route("POST", "/lm-head", infer, self._lm_head, body_bytes=wire),
            Route("POST", "/admin/drain", admin, self._drain),
            Route("POST", "/admin/resume", admin, self._resume),
            Route("POST", "/admin/stop", admin, self._stop),
        ]

    # --- before the handler -------------------------------------------------------------------------------------------

    def style(self, head: Request) -> ResponseStyle:
        """Return the error format of the request's dialect, and its CORS headers."""
        return ResponseStyle(service.error_format(self._canonical(head.path)), self.guards.cors(head))

    def plan(self, head: Request, authority: str | None) -> RequestPlan:
        """Return a request's handler and body limit. Raises Forbidden, NotFound, WrongMethod, Unauthorized."""
        if allowed := self.guards.preflight(head):
            return RequestPlan(0, partial(_preflight, allowed), tenant=stranger(head))
        self.guards.page(head, authority)
        path = self._canonical(head.path)
        route = self._find(replace(head, path=path))
        caller = self.guards.access.caller(head, route.needs)

        async def answer(request: Request, writer: Writer) -> Response | None:
            known = replace(request, path=path, tenant=caller.tenant, right=caller.right, proven=caller.proven)
            return await self._run(route, known, writer)

        def recheck() -> None:
            self.guards.access.confirm(caller, head, route.needs)

        with_pictures = path in _CHATS and self._room_sees()
        return RequestPlan(
            PICTURE_BODY_BYTES if with_pictures else route.body_bytes,
            answer,
            health=route.health or route.needs is Right.ADMIN,
            live=route.live,
            tenant=caller.tenant if route.needs or caller.keyed else stranger(head),
            recheck=recheck if caller.keyed else None,
        )

    def _room_sees(self) -> bool:
        """Whether any model takes pictures, be it on another node or not loaded. A body does not name its model in advance."""
        models = self._node.models()
        offers = (offer for member in models[0].directory().members.values() for offer in member.advert.offers)
        offered = any(map(sees, models)) or any(offer.projector for offer in offers)
        return offered or (self._on_demand is not None and self._on_demand.sees())

    async def _run(self, route: Route, request: Request, writer: Writer) -> Response | None:
        async with self._intake.admitted(request) if route.body_bytes is None else nullcontext():
            return await route.handler(request, writer)

    def _canonical(self, path: str) -> str:
        """Return the path that a client means whose base URL has a slash or a ``/v1`` too many or too few, else ``path``."""
        bare = "/" + "/".join(dropwhile("v1".__eq__, filter(None, path.split("/"))))
        for meant in (bare, f"/v1{bare}"):
            if meant in self._routes and f"{meant}/".startswith(_FOR_APPS):
                return meant
        return f"/v1{bare}" if f"/v1{bare}".startswith(_MODEL_PATH) else path

    def _find(self, head: Request) -> Route:
        path = _MODEL_PATH if head.path.startswith(_MODEL_PATH) else head.path
        methods = self._routes.get(path)
        if methods is None:
            meant = nearest_path(head.path, self._routes)
            host = _plain(head.headers.get("host", "127.0.0.1:8090"))
            hint = f"use http://{host}{meant}" if meant else "GET / lists what there is"
            raise NotFound(f"no such path: {head.path[:200]}; {hint}")
        route = methods.get("GET" if head.method == "HEAD" else head.method)
        if route is None or (route.live and head.method == "HEAD"):
            allow = ", ".join(sorted(methods) + (["HEAD"] if "GET" in methods and not methods["GET"].live else []))
            hint = f"{head.method} is not possible on {head.path[:200]}, only {allow}"
            if path == "/chain":
                hint = chain_api.GET_HINT.format(host=_plain(head.headers.get("host", "127.0.0.1:8090")))
            raise WrongMethod(hint, allow)
        return route

    async def take_over(self, request: Request, writer: Writer) -> Response | None:
        """Answer a forwarded request. The forwarding node has checked its key and applied its rights. Raises MeshdError."""
        route = self._find(request)
        if route.needs is not Right.INFER:
            raise NotFound(f"{request.path[:200]} is not passed on")
        return await self._run(route, replace(request, passed_on=True, right=Right.ADMIN), writer)

    # --- requests that an entry owns ----------------------------------------------------------------------------------

    def _owner(
        self,
        run: _Owned,
        dialect: Dialect,
        deadline_s: Callable[[Fields], float | None] = lambda _fields: None,
        *,
        task: str | None = "",
    ) -> Handler:
        """Return a handler that parses the body, runs or forwards the request, and counts it meanwhile.

        A request with a deadline waits for a starting node, and any generation for an idle model to load. A stream
        sends keep-alives during the wait. ``task``: the `Offer.task` that the model must have; None if any will do, unloaded.
        """

        async def handler(request: Request, writer: Writer) -> Response | None:
            fields = await read_body(request.body)
            model, limit_s, began = fields.text("model"), deadline_s(fields), trio.current_time()
            if not model and task is not None and (model := await self._default_for(task)):
                fields = fields.replaced({"model": model})
                request = replace(request, body=fields.encoded())
            named: list[tuple[str, str]] = []  # headers that are known once the parameters are read
            if fields.given("keep_alive") and request.right < Right.ADMIN:
                fields = fields.replaced({"keep_alive": None})
                request = replace(request, body=fields.encoded())  # an entry that takes it over does not know the right
                named.append(_KEEP_ALIVE_IGNORED)
            keep_s = read_keep_alive(fields, strict=False)

            async def answer(way_out: Writer) -> Response | None:
                woken = await self._wake(model, None if limit_s is None else limit_s - request.waited_s)
                while True:
                    asked, meant = request.later(trio.current_time() - began), self._meant(woken)
                    left_s = None if limit_s is None else limit_s - asked.waited_s
                    if (local := self._local(meant)) and (own := owner(local, request.tenant)):
                        typed = request.headers.get(TYPED_MODEL, model) if request.passed_on else model
                        own = replace(own, spec=replace(own.spec, name=label(own.spec.name, typed)))
                        require_task(own, task)
                        read, ignored = (fields, []) if task else read_parameters(fields, dialect, own.text.template)
                        named.extend([("X-Mesh-Ignored", ", ".join(ignored))] if ignored else [])
                        async with nullcontext() if task is None else local.using(keep_s, left_s):
                            return await run(read, own, local, request.later(trio.current_time() - began), way_out)
                    try:
                        return await self._pass_on(self._in_full(asked, fields, meant), way_out, meant, left_s)
                    except (NoOtherEntry, StageUnavailable):
                        if (
                            request.passed_on
                            or not left_s
                            or left_s < 0.0
                            or (local or self._first).facts().state not in _ON_ITS_WAY
                        ):
                            raise
                    await trio.sleep(LOOK_S)

            with self._owned.share(request.tenant, 1):
                if not (task == "" and fields.flag("stream")):
                    return with_headers(await answer(writer), tuple(named))
                every_s = sse.every_s(request.headers)
                return await sse.beating(
                    HeadedWriter(writer, named),
                    answer,
                    every_s=every_s,
                    deaf=(self._local(self._meant(model)) or self._first).deaf,
                )

        return handler

    async def _default_for(self, task: str) -> str:
        """Return the model for a request that names none; "" for this node's first, or if no model has that task."""
        if not task and self._first.embedder() is None:
            return ""
        return next((card.hive.model for card in await self._cards() if card.hive.task == task), "")

    async def _wake(self, model: str, deadline_s: float | None) -> str:
        return await self._on_demand.wake(model, deadline_s) if self._on_demand else model

    def _in_full(self, request: Request, fields: Fields, meant: str) -> Request:
        """Return the request with the room's name in place of a short one, which an older node may not know."""
        typed = fields.text("model")
        name = next((hive.model for hive in self._hives() if meant in (hive.model, hive.digest)), typed)
        if name == typed or not is_short_name(typed):
            return request
        headers = {**request.headers, TYPED_MODEL: typed}
        return replace(request, body=fields.replaced({"model": name}).encoded(), headers=headers)

    async def _pass_on(self, request: Request, writer: Writer, model: str, deadline_s: float | None) -> Response | None:
        """Forward the request: this node has no tokenizer, or serves another model."""
        digest = self._digest_of(model) if model else ""
        local = self._local(model) or self._first
        if self._node.pass_on is None or request.passed_on:
            raise not_ready(local)
        passed = replace(request, passed_on=True)
        try:
            return await self._node.pass_on(passed, writer, digest=digest, deadline_s=deadline_s)
        except NoOtherEntry:
            if owner(local) is not None:  # of another model
                raise
            raise not_ready(local) from None  # this node's own reason is the one to fix

    @property
    def _first(self) -> ApiModel:
        return self._node.models()[0]

    def _local(self, model: str) -> ApiModel | None:
        """Return this node's model of that name or digest; its first for ""."""
        for each in self._node.models():
            if model in ("", each.name) or ((spec := each.spec()) and spec.digest == model):
                return each
        return None

    def _meant(self, model: str) -> str:
        """Return the room's name for a model alias (see `find_model`), else ``model``."""
        return model if self._local(model) else find_model(model, self._names()) or model

    def _hives(self) -> list[views.Hive]:
        return views.known_models(self._node.models())

    def _names(self) -> list[str]:
        return [hive.model for hive in self._hives()]

    def _named(self, model: str) -> list[views.Hive]:
        """Return the models of that name or digest. Raises NoOtherEntry while it is being fetched, else ModelNotFound."""
        if meant := [hive for hive in self._hives() if model in (hive.model, hive.digest)]:
            return meant
        if model and (local := self._local(model)):
            raise not_ready(local)
        hint = nearest_model(model[:200], self._names()) or "; GET /v1/models lists what is"
        raise NotServed(model, hint)

    def _digest_of(self, model: str) -> str:
        """Return the model's digest. Raises StageUnavailable if it lacks layers that no request would load."""
        meant = self._named(model)
        for hive in meant:
            if hive.whole or hive.on_demand:
                return hive.digest
        if (local := self._local(model)) and owner(local) is None and (spec := local.spec()):
            return spec.digest  # the owning entry decides which layers are worth waiting for
        raise explained(StageUnavailable(list(meant[0].missing)), self._first.directory(), meant[0].digest)

    def _queried(self, request: Request) -> str:
        """Return the digest that ``?model=`` means; "" without it."""
        model = request.query.get("model")
        return self._named(self._meant(model))[0].digest if model else ""

    async def _chain(
        self, fields: Fields, own: EntryModel, node: ApiModel, request: Request, writer: Writer
    ) -> Response | None:
        asked = await chain_api.read(fields, own, node, request)
        return await chain_api.answer_chain(asked, own, node, request, writer)

    async def _chat(
        self, fields: Fields, own: EntryModel, node: ApiModel, request: Request, writer: Writer
    ) -> Response | None:
        wanted = await read_chat(fields, own, node, request.tenant)
        return await answer_openai(CHAT, wanted, own, node, writer, recorder=request.recorder)

    async def _completion(
        self, fields: Fields, own: EntryModel, node: ApiModel, request: Request, writer: Writer
    ) -> Response | None:
        wanted = await read_completion(fields, own, node, request.tenant)
        return await answer_openai(COMPLETION, wanted, own, node, writer, recorder=request.recorder)

    # --- other dialects -----------------------------------------------------------------------------------------------

    def _translated(self, read: Callable[[Fields, ReplyStamp], Translation | Json]) -> Handler:
        """Return a dialect's handler. ``read`` returns a finished document if there is nothing to generate."""

        async def handler(request: Request, writer: Writer) -> Response | None:
            fields = await read_body(request.body)
            model = fields.text("model") or await self._default_for("") or next(iter(self._names()), "")
            keep_s = read_keep_alive(fields, strict=request.path.startswith("/api/"))
            translation = read(fields, ReplyStamp(uuid.uuid4().hex, time.time(), model))
            if isinstance(translation, Translation):
                translation = replace(translation, ignored=(*translation.ignored, *unread(fields)))
                return await service.answer(self._dispatch, translation, request, writer)
            if keep_s is None or request.right is Right.ADMIN:
                return json_response(translation | await self._preload(model, keep_s, request.tenant))
            if keep_s:
                await self._preload(model, None, request.tenant)
            return json_response(translation, headers=(_KEEP_ALIVE_IGNORED,))

        return handler

    async def _preload(self, model: str, keep_s: float | None, tenant: str) -> Json:
        """Ollama's request without a prompt: load the model, or with a keep-alive of 0 let it go."""
        if keep_s == 0 and not self._local(self._meant(model)) and not (await self._card(model)).hive.whole:
            return {"done_reason": "unload"}
        model = self._meant(model if keep_s == 0 else await self._wake(model, None))
        self._digest_of(model)  # raises unless the model is served
        local = self._local(model)
        if local is not None and (keep_s != 0 or self._named(model)[0].whole):
            with self._owned.share(tenant, 1):
                async with local.using(keep_s, None):
                    pass
        return {"done_reason": "unload"} if keep_s == 0 else {}

    async def _dispatch(self, request: Request, writer: Writer) -> Response | None:
        return await self._run(self._find(request), request, writer)

    async def _ollama_tags(self, _request: Request, _writer: Writer) -> Response:
        return json_response({"models": [card.tag() for card in under_both_names(await self._cards())]})

    async def _ollama_ps(self, _request: Request, _writer: Writer) -> Response:
        return json_response(
            {"models": [card.running() for card in self._labelled(self._served_cards()) if card.hive.whole]}
        )

    async def _ollama_show(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body)
        return json_response((await self._card(fields.text("model") or fields.text("name"))).shown())

    async def _ollama_version(self, _request: Request, _writer: Writer) -> Response:
        return json_response({"version": ollama.API_VERSION, "meshd": self._first.facts().version})

    def _served_cards(self) -> list[ModelCard]:
        """Return the models that nodes offer, and that are loaded or that a request would load."""
        held = partial(advertised_context, self._node.models()[0].directory())
        cards = {
            hive.digest: ModelCard(hive, self._created, held_context=held(hive.digest, hive.num_layers))
            for hive in self._hives()
            if hive.whole or hive.idle
        }
        for local in self._node.models():
            if (spec := announced(local)) and (card := cards.get(spec.digest)):
                facts, template = local.facts(), text.template if (text := local.text()) else TemplateFacts()
                expires = time.time() + max(facts.expires_s, 0.0)
                cards[spec.digest] = ModelCard(
                    card.hive, card.created, spec, facts.quantisation, template, expires, sees=sees(local)
                )
        return list(cards.values())

    async def _cards(self) -> list[ModelCard]:
        """Return all that apps may ask for, the loaded models first."""
        known = await self._on_demand.known() if self._on_demand else ()
        cards = with_known(self._served_cards(), known, self._created)
        return sorted(self._labelled(cards), key=lambda card: not card.hive.whole)

    def _labelled(self, cards: list[ModelCard]) -> list[ModelCard]:
        shown = self._on_demand.shown_names([card.hive.model for card in cards]) if self._on_demand else {}
        return [replace(card, typed=shown.get(card.hive.model, "")) for card in cards]

    async def _card(self, name: str) -> ModelCard:
        """Raises ModelNotFound."""
        cards = await self._cards()
        meant = model_json([card.hive for card in cards], name)["id"]
        return next(card for card in cards if card.hive.model == meant)

    # --- the room -----------------------------------------------------------------------------------------------------

    async def _asset(self, request: Request, _writer: Writer) -> Response:
        return await asset(self._assets[request.path])

    async def _healthz(self, _request: Request, _writer: Writer) -> Response:
        # The date lets `meshd doctor` find clocks that are wrong.
        return json_response(
            {"status": "ok"}, headers=(("Date", time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime())),)
        )

    async def _readyz(self, request: Request, _writer: Writer) -> Response:
        try:
            digest = self._queried(request)
        except ModelNotFound:
            if request.right >= Right.READ:
                raise
            raise ModelNotFound("that model is not served here", param="model") from None  # hints name other models
        directory, facts, spec = self._view(digest)
        hive = views.hive_of(directory, facts, digest or views.room_digest(directory, spec), spec)
        if not (hive.whole or hive.idle):  # only a request loads an idle model, so a load balancer must send it
            gone = StageUnavailable(list(hive.missing)) if hive.missing else NotReady("this room has no model yet")
            gaps = [gap.json() for gap in hive.missing]
            return error_response(gone, beside={"status": hive.status, "missing": gaps})
        return json_response({"status": "ready", "model": hive.model, "min_replicas": hive.min_replicas, "missing": []})

    async def _health(self, request: Request, writer: Writer) -> Response:
        """Readiness, as llama.cpp's server and vLLM report it."""
        ready = await self._readyz(request, writer)
        return json_response({"status": "ok"}) if ready.status == 200 else ready

    async def _status(self, _request: Request, _writer: Writer) -> Response:
        return json_response(views.status_json(self._node.models(), self.in_flight))

    async def _peers(self, request: Request, _writer: Writer) -> Response:
        return json_response(views.peers_json(views.members_of(self._node.models(), self._queried(request))))

    async def _hive(self, request: Request, _writer: Writer) -> Response:
        digest = self._queried(request)
        return json_response(views.hive_json(*self._view(digest), digest))

    async def _model(self, request: Request, _writer: Writer) -> Response:
        local = self._queried_here(request)
        if (spec := local.spec()) is None:
            raise NotReady("this node has no model yet")
        return json_response(views.model_json(local.facts(), spec))

    def _queried_here(self, request: Request) -> ApiModel:
        if (local := self._local(self._queried(request))) is None:
            raise ModelNotFound("only other nodes serve that model; GET /mesh/peers lists them", param="model")
        return local

    async def _whole_room(self, request: Request, _writer: Writer) -> Response:
        body = self._room.body(self._queried(request), events=request.query.get("events") == "1")
        return Response(200, body, (("Content-Type", "application/json"),))

    async def _targets(self, _request: Request, _writer: Writer) -> Response:
        directory = views.members_of(self._node.models())
        members = [member for _, member in sorted(directory.members.items())]
        return json_response(targets(members, lambda member: directory.label(member.node_id)))

    async def _routing(self, request: Request, _writer: Writer) -> Response:
        return json_response(self._node.routing(self._meant(request.query.get("model", "")) or None))

    async def _models(self, _request: Request, _writer: Writer) -> Response:
        cards = under_both_names(await self._cards())
        listed = models_json([card.hive for card in cards])
        models = [model | card.v1_fields() for model, card in zip(listed["data"], cards, strict=True)]
        return json_response(listed | {"data": models, "has_more": False})

    async def _one_model(self, request: Request, _writer: Writer) -> Response:
        name = request.path.removeprefix(_MODEL_PATH)
        if not is_model_name(name):
            raise ModelNotFound(f"{name[:200]!r} is not a model's name", param="model")
        card = await self._card(name)
        card = replace(card, typed="") if name == card.hive.model else card
        return json_response(models_json([card.hive])["data"][0] | card.v1_fields())

    def _view(self, digest: str) -> views.View:
        return views.view_of(self._node.models(), digest)

    async def _metrics(self, _request: Request, _writer: Writer) -> Response:
        return self._node.metrics()

    async def _events(self, request: Request, writer: Writer) -> None:
        with self._streams.share(request.tenant, 1):
            await stream_events(self._node.events, request, writer)

    # --- tools and administration -------------------------------------------------------------------------------------

    async def _embed(self, request: Request, _writer: Writer) -> Response:
        return await tensors.embed(self._queried_here(request).engine(), request)

    async def _forward(self, request: Request, _writer: Writer) -> Response:
        return await tensors.forward(self._queried_here(request).engine(), request)

    async def _lm_head(self, request: Request, _writer: Writer) -> Response:
        return await tensors.lm_head(self._queried_here(request).engine(), request)

    async def _drain(self, request: Request, _writer: Writer) -> Response:
        _no_body(request)
        await self._node.drain()
        return json_response({"state": self._first.facts().state})

    async def _resume(self, request: Request, _writer: Writer) -> Response:
        _no_body(request)
        await self._node.resume()
        return json_response({"state": self._first.facts().state})

    async def _stop(self, request: Request, _writer: Writer) -> Response:
        _no_body(request)
        self._node.stop()
        return json_response({"state": "draining"})


def nearest_path(path: str, known: Iterable[str]) -> str | None:
    """Return the known path closest to a wrong one, or None.

    Handles a missing or extra prefix (``/v1``), extra slashes, wrong case and typos.
    """
    words = [word for word in path[:200].lower().split("/") if word]
    found = []
    for each in known:
        parts = each.strip("/").split("/")
        if words and parts != [""] and (words[-len(parts) :] == parts or parts[-len(words) :] == words):
            found.append((abs(len(parts) - len(words)), len(each), each))
    if found:
        return min(found)[2]
    from difflib import get_close_matches  # noqa: PLC0415 - only a mistyped path needs it

    return next(iter(get_close_matches("/" + "/".join(words), known, 1, cutoff=0.85)), None)


async def _caller(request: Request, _writer: Writer) -> Response:
    return json_response({"right": request.right.name.lower(), "proven": request.proven})


async def _preflight(allowed: Headers, _request: Request, _writer: Writer) -> Response:
    return Response(200, headers=allowed)


def _no_body(request: Request) -> None:
    """Require an empty body or a JSON object, although the body is unused."""
    if request.body.strip():
        read_json(request.body)


def _plain(host: str) -> str:
    """A Host that can be pasted into a shell."""
    return host if all(char.isalnum() or char in ".:-[]" for char in host) else "127.0.0.1:8090"
