"""Read-only handlers for health, status, the room and its models. `app.py` defines their paths and rights."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from msgspec import UNSET, structs

from meshd.api.dialects import ollama
from meshd.api.dialects.ollama_fields import read_ollama_json, unread_headers
from meshd.api.generation.openai import models_json
from meshd.api.http.guards import Right
from meshd.api.http.message import Request, Response, Writer, error_response, json_response
from meshd.api.node import ApiNode, OnDemand
from meshd.api.parsing.presets import parameters_of, shown_by_ollama
from meshd.api.room.model_cards import under_both_names
from meshd.api.room.model_lookup import ModelLookup
from meshd.api.room.room_document import RoomDocumentCache, targets
from meshd.errors import ModelNotFound, NotReady, StageUnavailable
from meshd.hosting.reports import views
from meshd.hosting.reports.hive import hive_of, room_digest
from meshd.models.modelfile import modelfile_text
from meshd.models.names import with_tag
from meshd.status.documents import StatusDocument, to_json
from meshd.vocabulary import is_model_name

# This is the URL prefix of the route that describes a single model.
MODEL_PATH = "/v1/models/"
# /status reports request counts for at most this many coding agents, whose names are truncated to the length below.
_MAX_AGENTS: Final = 16
_MAX_AGENT_CHARS: Final = 32


class RoomRoutes:
    """The handlers that show health, status, the room and its models.

    ``in_flight`` returns the number of requests that this node is running or forwarding.
    """

    def __init__(
        self, node: ApiNode, lookup: ModelLookup, in_flight: Callable[[], int], on_demand: OnDemand | None
    ) -> None:
        self._node, self._lookup, self._in_flight = node, lookup, in_flight
        self._on_demand = on_demand
        self._room = RoomDocumentCache(node, self._status, on_demand)
        # This counts the requests of each coding agent, with the most recently active agent last.
        self._agent_requests: dict[str, int] = {}

    def count_request(self, agent: str) -> None:
        """Count a request from an agent that `meshd launch` started, for ``/status``."""
        name = agent[:_MAX_AGENT_CHARS]
        self._agent_requests[name] = self._agent_requests.pop(name, 0) + 1
        if len(self._agent_requests) > _MAX_AGENTS:
            del self._agent_requests[next(iter(self._agent_requests))]

    async def healthz(self, _request: Request, _writer: Writer) -> Response:
        # The Date header lets `meshd doctor` detect clock skew between devices.
        return json_response(
            {"status": "ok"}, headers=(("Date", time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime())),)
        )

    async def readyz(self, request: Request, _writer: Writer) -> Response:
        try:
            digest = self._lookup.queried(request)
        except ModelNotFound:
            if request.right >= Right.READ:
                raise
            # The original error's hint would reveal other model names to an unauthorised client.
            raise ModelNotFound("that model is not served here", param="model") from None
        directory, facts, spec = self._lookup.view(digest)
        hive = hive_of(directory, facts, digest or room_digest(directory, spec), spec)
        # A model that loads on demand counts as ready. Otherwise a load balancer would never send the request that
        # loads it.
        if not (hive.answers or hive.idle):
            gone = StageUnavailable(list(hive.missing)) if hive.missing else NotReady("this room has no model yet")
            gaps = [gap.json() for gap in hive.missing]
            return error_response(gone, beside={"status": hive.status, "missing": gaps})
        return json_response({"status": "ready", "model": hive.model, "min_replicas": hive.min_replicas, "missing": []})

    async def health(self, request: Request, writer: Writer) -> Response:
        """Report readiness in the same way as llama-server and vLLM."""
        ready = await self.readyz(request, writer)
        return json_response({"status": "ok"}) if ready.status == 200 else ready

    async def status(self, _request: Request, _writer: Writer) -> Response:
        return json_response(to_json(self._status()))

    def _status(self) -> StatusDocument:
        status = views.status_document(self._node.models(), self._in_flight())
        ready_in_s = self._on_demand.ready_in_s() if self._on_demand else {}
        return structs.replace(status, agent_requests=self._agent_requests, ready_in_s=ready_in_s or UNSET)

    async def peers(self, request: Request, _writer: Writer) -> Response:
        members = views.members_of(self._node.models(), self._lookup.queried(request))
        return json_response(to_json(views.peers_document(members)))

    async def hive(self, request: Request, _writer: Writer) -> Response:
        digest = self._lookup.queried(request)
        return json_response(to_json(views.hive_document(*self._lookup.view(digest), digest)))

    async def model(self, request: Request, _writer: Writer) -> Response:
        local = self._lookup.queried_here(request)
        if (spec := local.spec()) is None:
            raise NotReady("this node has no model yet")
        return json_response(views.model_json(local.facts(), spec))

    async def whole_room(self, request: Request, _writer: Writer) -> Response:
        body = self._room.body(self._lookup.queried(request), events=request.query.get("events") == "1")
        return Response(200, body, (("Content-Type", "application/json"),))

    async def targets(self, _request: Request, _writer: Writer) -> Response:
        directory = views.members_of(self._node.models())
        members = [member for _, member in sorted(directory.members.items())]
        return json_response(targets(members, lambda member: directory.label(member.node_id)))

    async def routing(self, request: Request, _writer: Writer) -> Response:
        return json_response(self._node.routing(self._lookup.meant(request.query.get("model", "")) or None))

    async def models(self, request: Request, _writer: Writer) -> Response:
        cards = under_both_names(await self._lookup.cards(request))
        listed = models_json([card.hive for card in cards])
        models = [model | card.v1_fields() for model, card in zip(listed["data"], cards, strict=True)]
        return json_response(listed | {"data": models, "has_more": False})

    async def one_model(self, request: Request, _writer: Writer) -> Response:
        name = request.path.removeprefix(MODEL_PATH)
        if not is_model_name(name):
            raise ModelNotFound(f"{name[:200]!r} is not a model's name", param="model")
        card = await self._lookup.card(name)
        card = replace(card, typed="") if name == card.hive.model else card
        document = models_json([card.hive])["data"][0] | card.v1_fields()
        if parameters := parameters_of(await self._lookup.preset(card.hive.model, card.hive.digest)):
            document["default_parameters"] = parameters
        return json_response(document)

    async def metrics(self, _request: Request, _writer: Writer) -> Response:
        return self._node.metrics()

    async def ollama_tags(self, request: Request, _writer: Writer) -> Response:
        cards = self._lookup.with_ollama_names(await self._lookup.cards(request))
        return json_response({"models": [card.tag() for card in under_both_names(cards)]})

    async def ollama_ps(self, _request: Request, _writer: Writer) -> Response:
        cards = self._lookup.with_ollama_names(self._lookup.labelled(self._lookup.served_cards()))
        return json_response({"models": [card.running() for card in cards if card.hive.answers]})

    async def ollama_show(self, request: Request, _writer: Writer) -> Response:
        fields = read_ollama_json(request.body)
        card = await self._lookup.card(fields.text("model") or fields.text("name"))
        preset = await self._lookup.preset(card.hive.model, card.hive.digest)
        modelfile = modelfile_text(with_tag(card.name), card.hive.digest, preset)
        return json_response(
            card.shown() | shown_by_ollama(preset) | {"modelfile": modelfile}, headers=unread_headers(fields)
        )

    async def ollama_version(self, _request: Request, _writer: Writer) -> Response:
        return json_response({"version": ollama.API_VERSION, "meshd": self._lookup.first.facts().version})
