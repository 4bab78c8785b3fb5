"""The HTTP application: the route table, request checks and handlers.

Checks run in this order: Host and Origin, path, method, HTTPS, and the API key's rights. Then `connection` reads the
body and the handler runs. Requests that need a model go through `dispatch`. The only state is each tenant's resource
usage: requests, event streams and memory for request bodies.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import partial
from itertools import dropwhile
from typing import Protocol

from meshd.api import tensors, tokens
from meshd.api.assets import asset, assets
from meshd.api.attachments.images import IMAGE_BODY_BYTES
from meshd.api.attachments.pdf_service import PdfService
from meshd.api.dialects import anthropic, ollama, responses, service
from meshd.api.dialects.ollama_create import BLOBS_PATH, PULL_FIRST
from meshd.api.dialects.ollama_fields import OLLAMA_PREFIX, normalized, unread_headers
from meshd.api.dialects.recent_items import RecentItems
from meshd.api.dialects.reply import Json, ReplyStamp
from meshd.api.dialects.request import Translation
from meshd.api.dispatch import KEEP_ALIVE_IGNORED, Dispatcher
from meshd.api.embeddings import EmbeddingRoutes
from meshd.api.fields import Fields, read_json
from meshd.api.generation import chain_api
from meshd.api.generation.completion_request import read_chat, read_completion
from meshd.api.generation.openai import CHAT, COMPLETION, answer_openai
from meshd.api.generation.overflow import log_truncated
from meshd.api.generation.system_prefix import AGENT_HEADER
from meshd.api.http.budget import Budget
from meshd.api.http.connection import RequestPlan, ResponseStyle
from meshd.api.http.guards import Access, Guards, Right, anonymous_tenant
from meshd.api.http.intake import Intake, read_body
from meshd.api.http.message import (
    Handler,
    Headers,
    Request,
    Response,
    Writer,
    dump_json,
    json_response,
    with_headers,
)
from meshd.api.http.sse import padded, stream_events
from meshd.api.node import ApiNode, OnDemand
from meshd.api.parsing.body import EntryModel, read_keep_alive, sees
from meshd.api.parsing.parameters import CHAIN, OPENAI, unread
from meshd.api.parsing.truncation import OLDEST_TURNS
from meshd.api.room.model_lookup import ModelLookup
from meshd.api.room.room_routes import MODEL_PATH, RoomRoutes
from meshd.errors import Forbidden, MethodNotAllowed, NotFound
from meshd.hosting.hosted_model import HostedModel
from meshd.vocabulary import HTTPS_HEADER, Endpoint

MAX_EVENT_STREAMS = 32
# Requests to these paths may contain images, so they get a larger body limit if any model accepts images.
_CHAT_PATHS = ("/chain", "/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat", "/api/generate")
_OLLAMA_BANNER = Response(200, b"Ollama is running", (("Content-Type", "text/plain; charset=utf-8"),))
# Clients append these paths to a configured base URL, so mistakes in that URL, such as an extra /v1, are corrected for
# them.
_CLIENT_PATH_PREFIXES = ("/v1/", "/api/", "/tokenize/", "/detokenize/", "/health/")


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP route.

    ``live`` marks an endless stream, which does not support HEAD. ``health`` lets the route use the connections
    reserved for health checks, as all admin routes can. ``body_bytes`` limits the body size, and None means a JSON body
    within the server's default limit.
    """

    method: str
    path: str
    needs: Right
    handler: Handler
    health: bool = False
    live: bool = False
    body_bytes: int | None = None


class WrongMethod(MethodNotAllowed):
    """An HTTP 405 error, whose Allow header lists the supported methods."""

    def __init__(self, message: str, allow: str) -> None:
        super().__init__(message)
        self.headers: Headers = (("Allow", allow),)


class HttpsRequired(Forbidden):
    """Raised for an unencrypted request to a route that needs an API key.

    This is an error because a redirect would let the client keep sending its key unencrypted.
    """

    code = "https_required"


class HttpsUrls(Protocol):
    """Builds URLs that are valid for this node's HTTPS certificate, from the addresses at which it was reached."""

    def url(self, *addresses: Endpoint) -> str: ...


class App:
    """The application that `HttpServer` serves. ``on_demand`` manages the models that are loaded on first request."""

    def __init__(
        self,
        node: ApiNode,
        guards: Guards | None = None,
        *,
        more_routes: Iterable[Route] = (),
        on_demand: OnDemand | None = None,
        pdfs: PdfService | None = None,
        https: HttpsUrls | None = None,
        proof_headers: Callable[[Request, Access], Headers] = lambda _request, _access: (),
        max_sessions: int | None = None,
    ) -> None:
        self._https = https
        self._proof_headers = proof_headers
        self._node = node
        self._on_demand = on_demand
        self.guards = guards or Guards()
        self._streams = Budget(MAX_EVENT_STREAMS, "event streams")
        self._intake = Intake()
        self._lookup = ModelLookup(node, on_demand)
        self._dispatcher = Dispatcher(node, self._lookup, on_demand, pdfs or PdfService(), max_sessions)
        self._room = RoomRoutes(node, self._lookup, lambda: self.in_flight, on_demand)
        self._assets = assets()
        self._routes: dict[str, dict[str, Route]] = {}
        for route in (*self._table(), *more_routes):
            self._routes.setdefault(route.path, {})[route.method] = route

    @property
    def in_flight(self) -> int:
        """The number of requests that this node is currently running, forwarding or queueing."""
        return self._dispatcher.in_flight

    @property
    def routes(self) -> list[Route]:
        """The route table."""
        return [route for methods in self._routes.values() for route in methods.values()]

    def _table(self) -> list[Route]:
        read, infer, admin, none = Right.READ, Right.INFER, Right.ADMIN, Right.NONE
        room = self._room
        wire, embeddings = tensors.BODY_BYTES, EmbeddingRoutes()
        with_model = self._dispatcher.handler
        embedding = partial(with_model, dialect=OPENAI, task="embedding")
        read_response = partial(responses.read_response, recent=RecentItems())
        rerank = with_model(embeddings.rerank, OPENAI, task="rerank")
        return [
            Route("GET", "/", none, self._front_page),
            *(Route("GET", path, none, self._asset) for path in self._assets if path != "/"),
            Route("GET", "/healthz", none, room.healthz, health=True),
            Route("GET", "/readyz", none, room.readyz, health=True),
            Route("GET", "/health", none, room.health, health=True),
            Route("GET", "/status", read, room.status, health=True),
            Route("GET", "/mesh/caller", read, self._caller),
            Route("GET", "/mesh/peers", read, room.peers),
            Route("GET", "/mesh/hive", read, room.hive),
            Route("GET", "/mesh/model", read, room.model),
            Route("GET", "/mesh/room", read, room.whole_room),
            Route("GET", "/mesh/targets", read, room.targets),
            Route("GET", "/metrics", read, room.metrics),
            Route("GET", "/events", read, self._events, live=True),
            Route("GET", "/v1/routing", read, room.routing),
            Route("GET", "/v1/models", read, room.models),
            Route("GET", MODEL_PATH, read, room.one_model),
            Route("POST", "/chain", infer, with_model(self._chain, CHAIN, chain_api.patience_s)),
            Route("POST", "/v1/chat/completions", infer, with_model(self._chat, OPENAI)),
            Route("POST", "/v1/completions", infer, with_model(self._completion, OPENAI)),
            Route("POST", "/v1/responses", infer, self._translated(read_response)),
            Route("POST", "/v1/messages", infer, self._translated(anthropic.read_messages)),
            Route("POST", "/v1/messages/count_tokens", infer, partial(service.count_tokens, self._dispatch)),
            Route("POST", "/api/chat", infer, self._translated(ollama.read_chat)),
            Route("POST", "/api/generate", infer, self._translated(ollama.read_generate)),
            Route("POST", "/v1/embeddings", infer, embedding(embeddings.openai)),
            Route("POST", "/api/embed", infer, partial(service.passed_through, embedding(embeddings.ollama))),
            Route("POST", "/api/embeddings", infer, partial(service.passed_through, embedding(embeddings.legacy))),
            Route("POST", "/v1/rerank", infer, rerank),
            Route("POST", "/v2/rerank", infer, rerank),
            Route("POST", "/api/show", read, room.ollama_show),
            Route("GET", "/api/tags", read, room.ollama_tags),
            Route("GET", "/api/ps", read, room.ollama_ps),
            Route("GET", "/api/version", read, room.ollama_version),
            Route("POST", "/tokenize", infer, with_model(tokens.tokenize, OPENAI, task=None)),
            Route("POST", "/detokenize", infer, with_model(tokens.detokenize, OPENAI, task=None)),
            Route("POST", "/embed", infer, self._embed, body_bytes=wire),
            Route("POST", "/forward", infer, self._forward, body_bytes=wire),
            Route("POST", "/lm-head", infer, self._lm_head, body_bytes=wire),
            Route("POST", "/admin/drain", admin, self._drain),
            Route("POST", "/admin/resume", admin, self._resume),
            Route("POST", "/admin/stop", admin, self._stop),
        ]

    # --- checks that run before the handler ---------------------------------------------------------------------------

    def style(self, head: Request) -> ResponseStyle:
        """Return the error format of the requested API, and the headers that every response to this request needs.

        The headers cover CORS, the HTTPS requirement, and the proof that this node knows the client's API key.
        """
        https = ((HTTPS_HEADER, "required"),) if head.exposed else ()
        headers = self._proof_headers(head, self.guards.access) or self.guards.cors(head)
        return ResponseStyle(service.error_format(self._canonical(head.path)), (*headers, *https))

    def plan(self, head: Request, authority: str | None) -> RequestPlan:
        """Return a request's handler and body limit. Raises Forbidden, NotFound, WrongMethod, Unauthorized."""
        if allowed := self.guards.preflight(head):
            return RequestPlan(0, partial(_preflight, allowed), tenant=anonymous_tenant(head))
        # Skip the Host and Origin checks for a health check whose sender has shown that it knows a valid API key, as
        # another node's dashboard does.
        allows_any_origin = ("Access-Control-Allow-Origin", "*") in self._proof_headers(head, self.guards.access)
        if not allows_any_origin:
            self.guards.page(head, authority)
        path = self._canonical(head.path)
        route = self._find(replace(head, path=path))
        if head.exposed and route.needs:
            raise HttpsRequired(f"this node answers other devices only by HTTPS: use {self._url(head)}")
        caller = self.guards.access.caller(head, route.needs)

        async def answer(request: Request, writer: Writer) -> Response | None:
            if route.needs is Right.INFER and (agent := request.headers.get(AGENT_HEADER)):
                self._room.count_request(agent)
            known = replace(request, path=path, tenant=caller.tenant, right=caller.right, proven=caller.proven)
            return await self._run(route, known, writer)

        def recheck() -> None:
            self.guards.access.confirm(caller, head, route.needs)

        return RequestPlan(
            lambda: IMAGE_BODY_BYTES if path in _CHAT_PATHS and self._room_accepts_images() else route.body_bytes,
            answer,
            health=route.health or route.needs is Right.ADMIN,
            live=route.live,
            tenant=caller.tenant if route.needs or caller.keyed else anonymous_tenant(head),
            recheck=recheck if caller.keyed else None,
            queue=self._dispatcher.queue_space if route.needs is Right.INFER and route.method == "POST" else None,
        )

    def _url(self, request: Request) -> str:
        """Return the base URL at which the client can reach this node. An HTTPS URL uses a host that the certificate covers."""
        origin = _origin(request)
        if self._https is None or request.scheme != "https":
            return origin
        try:
            called = Endpoint.parse(origin.removeprefix("https://"), 443)
        except ValueError:
            return origin
        return self._https.url(called, Endpoint(request.local, called.port))

    def _room_accepts_images(self) -> bool:
        """Return whether any model accepts images, including unloaded models and those on other nodes.

        The body size limit must be chosen before the request's model is known.
        """
        models = self._node.models()
        offers = (offer for member in models[0].directory().members.values() for offer in member.advert.offers)
        offered = any(map(sees, models)) or any(offer.projector for offer in offers)
        return offered or (self._on_demand is not None and self._on_demand.sees())

    async def _run(self, route: Route, request: Request, writer: Writer) -> Response | None:
        async with self._intake.admitted(request) if route.body_bytes is None else nullcontext():
            return await route.handler(request, writer)

    def _canonical(self, path: str) -> str:
        """Correct a path whose base URL has an extra or missing slash or ``/v1``. Other paths are returned unchanged."""
        bare = "/" + "/".join(dropwhile("v1".__eq__, filter(None, path.split("/"))))
        for meant in (bare, f"/v1{bare}"):
            if meant in self._routes and f"{meant}/".startswith(_CLIENT_PATH_PREFIXES):
                return meant
        return f"/v1{bare}" if f"/v1{bare}".startswith(MODEL_PATH) else path

    def _find(self, head: Request) -> Route:
        path = MODEL_PATH if head.path.startswith(MODEL_PATH) else head.path
        methods = self._routes.get(path)
        if path.startswith(BLOBS_PATH):
            raise NotFound(f"meshd takes no files from Ollama's clients. {PULL_FIRST}")
        if methods is None:
            meant = nearest_path(head.path, self._routes)
            hint = f"use {self._url(head)}{meant}" if meant else "in a browser, GET / lists what there is"
            raise NotFound(f"no such path: {head.path[:200]}; {hint}")
        route = methods.get("GET" if head.method == "HEAD" else head.method)
        if route is None or (route.live and head.method == "HEAD"):
            allow = ", ".join(sorted(methods) + (["HEAD"] if "GET" in methods and not methods["GET"].live else []))
            hint = f"{head.method} is not possible on {head.path[:200]}, only {allow}"
            if path == "/chain":
                hint = chain_api.GET_HINT.format(origin=self._url(head))
            raise WrongMethod(hint, allow)
        return route

    async def take_over(self, request: Request, writer: Writer) -> Response | None:
        """Handle a forwarded request, which the forwarding node has already authorised. Raises MeshdError."""
        route = self._find(request)
        if route.needs is not Right.INFER:
            raise NotFound(f"{request.path[:200]} cannot be forwarded to another node")
        return await self._run(route, replace(request, passed_on=True, right=Right.ADMIN), writer)

    # --- generation requests that run on this node --------------------------------------------------------------------

    async def _chain(
        self, fields: Fields, own: EntryModel, node: HostedModel, request: Request, writer: Writer
    ) -> Response | None:
        asked = await chain_api.read(fields, own, node, request)
        return await chain_api.answer_chain(asked, own, node, request, writer)

    async def _chat(
        self, fields: Fields, own: EntryModel, node: HostedModel, request: Request, writer: Writer
    ) -> Response | None:
        wanted = await read_chat(fields, own, node, request.tenant, request.headers.get(AGENT_HEADER, ""))
        if OLDEST_TURNS in wanted.ignored:
            log_truncated(self._node.events, node, own.spec.context, len(wanted.generations[0].prompt))
        return await answer_openai(CHAT, wanted, own, node, writer, recorder=request.recorder)

    async def _completion(
        self, fields: Fields, own: EntryModel, node: HostedModel, request: Request, writer: Writer
    ) -> Response | None:
        wanted = await read_completion(fields, own, node, request.tenant)
        return await answer_openai(COMPLETION, wanted, own, node, writer, recorder=request.recorder)

    # --- APIs that are translated to chat completions -----------------------------------------------------------------

    def _translated(self, read: Callable[[Fields, ReplyStamp], Translation | Json]) -> Handler:
        """Return the handler for an API, such as Anthropic's, whose requests are translated to chat completions.

        ``read`` translates a request, or returns the final response if there is nothing to generate.
        """

        async def handler(request: Request, writer: Writer) -> Response | None:
            fields = await read_body(request.body)
            is_ollama = request.path.startswith(OLLAMA_PREFIX)
            if is_ollama:
                fields = normalized(fields)
            model = fields.text("model") or await self._lookup.default_name(request)
            keep_s = read_keep_alive(fields, strict=is_ollama)
            translation = read(fields, ReplyStamp(uuid.uuid4().hex, time.time(), model, request.tenant))
            if isinstance(translation, Translation):
                translation = replace(translation, ignored=(*translation.ignored, *unread(fields)))
                return await service.answer(self._dispatch, translation, request, writer)
            response = await padded(writer, partial(self._preload, translation, model, keep_s, request))
            return with_headers(response, unread_headers(fields))

        return handler

    async def _preload(
        self, done: Json, model: str, keep_s: float | None, request: Request, writer: Writer
    ) -> Response | None:
        if keep_s == 0 and request.right is Right.ADMIN:
            return await self._unload(done, model, request, writer)
        if keep_s is None or request.right is Right.ADMIN:
            await self._dispatcher.preload(model, keep_s, request)
            return json_response(done)
        if keep_s:
            await self._dispatcher.preload(model, None, request)
        return json_response(done, headers=(KEEP_ALIVE_IGNORED,))

    async def _unload(self, done: Json, model: str, request: Request, writer: Writer) -> Response | None:
        """Unload the weights that ``model`` refers to, under whichever name and on whichever node they are served."""
        served = self._lookup.served_name(model)
        if served is not None and await self._dispatcher.is_loaded_elsewhere(served):
            order = replace(request, body=dump_json({"model": served, "keep_alive": 0}))
            response = await service.passed_through(partial(self._dispatcher.pass_on, model=served), order, writer)
            if response is None or response.status != 200:
                return response
        elif served is not None:
            await self._dispatcher.preload(served, 0, request)
        return json_response(done | {"done_reason": "unload"})

    async def _dispatch(self, request: Request, writer: Writer) -> Response | None:
        return await self._run(self._find(request), request, writer)

    # --- the dashboard's files and events -----------------------------------------------------------------------------

    async def _front_page(self, request: Request, writer: Writer) -> Response:
        """Return the dashboard to a browser. Other clients get the banner that they use to detect an Ollama server."""
        is_browser = "text/html" in request.headers.get("accept", "")
        if is_browser and request.exposed:  # Redirect to HTTPS before the page can send an API key.
            return Response(307, headers=(("Location", f"{self._url(request)}/"),))
        page = await self._asset(request, writer) if is_browser else _OLLAMA_BANNER
        return replace(page, headers=(*page.headers, ("Vary", "Accept")))

    async def _asset(self, request: Request, _writer: Writer) -> Response:
        return await asset(self._assets[request.path])

    async def _events(self, request: Request, writer: Writer) -> None:
        with self._streams.share(request.tenant, 1):
            await stream_events(self._node.events, request, writer)

    # --- tools and administration -------------------------------------------------------------------------------------

    async def _embed(self, request: Request, _writer: Writer) -> Response:
        return await tensors.embed(self._lookup.queried_here(request).engine(), request)

    async def _forward(self, request: Request, _writer: Writer) -> Response:
        return await tensors.forward(self._lookup.queried_here(request).engine(), request)

    async def _lm_head(self, request: Request, _writer: Writer) -> Response:
        return await tensors.lm_head(self._lookup.queried_here(request).engine(), request)

    async def _caller(self, request: Request, _writer: Writer) -> Response:
        url = {"url": self._url(request)} if request.certificate and not request.is_from_https_proxy else {}
        return json_response({"right": request.right.name.lower(), "proven": request.proven, **url})

    async def _drain(self, request: Request, _writer: Writer) -> Response:
        _no_body(request)
        await self._node.drain()
        return json_response({"state": self._lookup.first.facts().state})

    async def _resume(self, request: Request, _writer: Writer) -> Response:
        _no_body(request)
        await self._node.resume()
        return json_response({"state": self._lookup.first.facts().state})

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
    return next(iter(get_close_matches("/" + "/".join(words), known, 1, cutoff=0.85)), None)


async def _preflight(allowed: Headers, _request: Request, _writer: Writer) -> Response:
    return Response(200, headers=allowed)


def _no_body(request: Request) -> None:
    """Require an empty body or a JSON object, although the body is unused."""
    if request.body.strip():
        read_json(request.body)


def _origin(request: Request) -> str:
    """Return the base URL from the Host header if it is safe to paste into a shell, or else the default address."""
    host = request.headers.get("host", "")
    if not (host and host.isascii() and all(char.isalnum() or char in ".:-[]" for char in host)):
        host = "127.0.0.1:8090"
    if request.exposed and not host.rpartition(":")[2].isdecimal():
        host += ":80"
    return f"{request.scheme}://{host}"
