"""Resolves the model names in requests, and lists the models that clients can use."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial

from meshd.api.generation.openai import NotServed, model_json
from meshd.api.http.message import Request, Right
from meshd.api.node import ApiNode, OnDemand
from meshd.api.parsing.body import announced, not_ready, owner, sees
from meshd.api.room.model_cards import ModelCard, with_known
from meshd.chain.context import advertised_context
from meshd.chain.entry.replicas import arriving, awaits_placement
from meshd.chain.routing.offline_holders import explained
from meshd.errors import ModelNotFound, StageUnavailable
from meshd.hosting.hosted_model import HostedModel
from meshd.hosting.reports.hive import Hive, View, known_models, view_of
from meshd.inference.text.text import TemplateFacts
from meshd.models.names import find_model, nearest_model
from meshd.models.presets import NO_PRESET, Preset


class ModelLookup:
    """Resolves model names, short names and digests. ``on_demand`` manages the models that load on first request."""

    def __init__(self, node: ApiNode, on_demand: OnDemand | None) -> None:
        self._node, self._on_demand = node, on_demand
        self._created = int(time.time())

    @property
    def first(self) -> HostedModel:
        """This node's default model, used when a request does not name one."""
        return self._node.models()[0]

    def local(self, model: str) -> HostedModel | None:
        """Return the local model with this name or digest. An empty string selects the default model."""
        for each in self._node.models():
            if model in ("", each.name) or ((spec := each.spec()) and spec.digest == model):
                return each
        return None

    def meant(self, model: str) -> str:
        """Resolve an alias to the model's name in the cluster (see `find_model`). An unknown name is returned unchanged."""
        if self.local(model) or self._is_offered(model):
            return model
        starting = [each.name for each in self._node.models() if each.name and each.spec() is None]
        return find_model(model, list(dict.fromkeys([*self.names(), *starting]))) or model

    def _is_offered(self, model: str) -> bool:
        """Whether a member offers a model with exactly this name or digest. This is much cheaper than `hives`."""
        members = (member for member in self.first.directory().members.values() if member.is_here)
        return any(
            model in (offer.model, offer.digest) for member in members for offer in member.advert.offers if offer.digest
        )

    def served_name(self, model: str) -> str | None:
        """Resolve an alias without loading its model. See `OnDemand.served_name`."""
        return self._on_demand.served_name(model) if self._on_demand and not self.local(model) else model

    async def until_known(self, model: str) -> None:
        """Wait until a starting node knows whether the model exists."""
        if self._on_demand:
            await self._on_demand.until_known(model)

    def hives(self) -> list[Hive]:
        """Return the layer coverage of every model that a member advertises."""
        return known_models(self._node.models())

    def names(self) -> list[str]:
        return [hive.model for hive in self.hives()]

    def named(self, model: str) -> list[Hive]:
        """Return the models with this name or digest. Raises NoOtherEntry during a download, or ModelNotFound."""
        if meant := [hive for hive in self.hives() if model in (hive.model, hive.digest)]:
            return meant
        if model and (local := self.local(model)):
            raise not_ready(local)
        hint = nearest_model(model[:200], self.names()) or "; GET /v1/models lists what is"
        raise NotServed(model, hint)

    def digest_of(self, model: str) -> str:
        """Return the model's digest. Raises StageUnavailable if layers are missing and cannot be loaded on demand."""
        meant = self.named(model)
        for hive in meant:
            if hive.answers or hive.on_demand:
                return hive.digest
        if (local := self.local(model)) and owner(local) is None and (spec := local.spec()):
            # The node to which the request is forwarded decides whether to wait for the missing layers.
            return spec.digest
        raise explained(StageUnavailable(list(meant[0].missing)), self.first.directory(), meant[0].digest)

    def queried(self, request: Request) -> str:
        """Return the digest of the model in the ``?model=`` query parameter, or "" if the parameter is absent."""
        model = request.query.get("model")
        return self.named(self.meant(model))[0].digest if model else ""

    def queried_here(self, request: Request) -> HostedModel:
        """Return the local model that the ``?model=`` query parameter selects. Raises ModelNotFound."""
        if (local := self.local(self.queried(request))) is None:
            raise ModelNotFound("only other nodes serve that model; GET /mesh/peers lists them", param="model")
        return local

    def view(self, digest: str) -> View:
        return view_of(self._node.models(), digest)

    async def default_for(self, task: str, request: Request) -> str:
        """Return the default model for ``task``. Return "" to use this node's first model, or if no model supports it."""
        if not task and self.first.embedder() is None:
            return ""
        return next((card.hive.model for card in await self.cards(request, coming=True) if card.hive.task == task), "")

    async def default_name(self, request: Request) -> str:
        """Return the name of the default chat model, which may be a local model that is still loading."""
        starting = self.first.name if self.first.facts().state.is_on_its_way else ""
        return await self.default_for("", request) or starting or next(iter(self.names()), "")

    def served_cards(self, *, coming: bool = False) -> list[ModelCard]:
        """Return the advertised models that are loaded or can be loaded on demand.

        ``coming`` also includes models that are still loading. Model lists omit those, because scripts poll the lists
        for readiness.
        """
        held = partial(advertised_context, self._node.models()[0].directory())
        cards = {
            hive.digest: ModelCard(hive, self._created, held_context=held(hive.digest, hive.num_layers))
            for hive in self.hives()
            if hive.answers or hive.idle or (coming and self._is_loading(hive))
        }
        for local in self._node.models():
            if (spec := announced(local)) and (card := cards.get(spec.digest)):
                facts, template = local.facts(), text.template if (text := local.text()) else TemplateFacts()
                expires = time.time() + max(facts.expires_s, 0.0)
                cards[spec.digest] = ModelCard(
                    card.hive,
                    card.created,
                    spec,
                    facts.quantisation,
                    template,
                    expires,
                    sees=sees(local),
                    generic_tools=text is not None and template.tools is None,
                )
        return list(cards.values())

    def _is_loading(self, hive: Hive) -> bool:
        """Whether nodes are loading the missing layers, or have yet to choose their layers."""
        directory, facts, spec = self.view(hive.digest)
        directory = directory.focused(hive.digest)
        if (
            spec is not None
            and spec.digest == hive.digest
            and (facts.state.is_on_its_way or awaits_placement(directory, spec))
        ):
            return True
        return arriving(directory, hive.digest, hive.missing) is not None

    async def cards(self, request: Request | None = None, *, coming: bool = False) -> list[ModelCard]:
        """Return the cards of all models that clients may request, the loaded ones first.

        Guests see only the models that they are allowed to load.
        """
        is_guest = request is not None and request.right is Right.INFER
        known = await self._on_demand.known(unlisted=not is_guest) if self._on_demand else ()
        cards = with_known(self.served_cards(coming=coming), known, self._created)
        return sorted(self.labelled(cards), key=lambda card: not card.hive.whole)

    def labelled(self, cards: list[ModelCard]) -> list[ModelCard]:
        """Return the model cards with their display names set to the short names that users typed."""
        shown = self._on_demand.shown_names([card.hive.model for card in cards]) if self._on_demand else {}
        return [replace(card, typed=shown.get(card.hive.model, "")) for card in cards]

    def with_ollama_names(self, cards: list[ModelCard]) -> list[ModelCard]:
        """Return the cards with the Hugging Face host in their names, where the user originally included it."""
        spelled = self._on_demand.hub_names([card.hive.model for card in cards]) if self._on_demand else {}
        return [replace(card, typed=spelled.get(card.hive.model, card.typed)) for card in cards]

    async def preset(self, model: str, digest: str) -> Preset:
        """Return the system prompt and default parameters that are saved under the name ``model``."""
        return await self._on_demand.preset(model, digest) if self._on_demand else NO_PRESET

    async def card(self, name: str) -> ModelCard:
        """Return one model's metadata. Raises ModelNotFound, or NoOtherEntry while the model is being fetched."""
        await self.until_known(name)
        cards = await self.cards(coming=True)
        local = self.local(self.meant(name))
        is_on_its_way = local is not None and local.facts().state.is_on_its_way
        if local and is_on_its_way and find_model(name, [card.hive.model for card in cards]) is None:
            raise not_ready(local)
        meant = model_json([card.hive for card in cards], name)["id"]
        return next(card for card in cards if card.hive.model == meant)
