"""Describes models for the model lists of the OpenAI, Anthropic and Ollama APIs. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from meshd.api.dialects.ollama import shown_template, timestamp
from meshd.api.parsing.parameters import reasons
from meshd.gossip.room_list.messages import ListEntry
from meshd.hosting.reports.hive import Hive
from meshd.inference.text.text import TemplateFacts
from meshd.models.dtypes import DTYPES, file_format
from meshd.models.names import HUB_NAMES, quantisation_in, with_tag
from meshd.vocabulary import LayerRange, ModelSpec

_FAMILY: Final = (
    # Clients use the architecture name as a key into model_info. This placeholder is used because `ModelSpec` lacks the
    # real name.
    "mesh"
)
# /api/ps reports this time, in the year 2200, as the expiry of a model that is never unloaded.
_NEVER_EXPIRES_UNIX_S: Final = 7_258_118_400


@dataclass(frozen=True, slots=True)
class ModelCard:
    """The metadata of one model for the APIs' model lists.

    ``created`` is this node's start time in Unix seconds. ``known`` supplies the details if this node has no ``spec``
    for the model.
    """

    hive: Hive
    created: int
    spec: ModelSpec | None = None
    quantisation: str | None = None
    template: TemplateFacts = field(default_factory=TemplateFacts)
    expires: float = math.inf  # The model will be unloaded at this Unix time, in seconds.
    known: ListEntry | None = None
    held_context: int = 0  # This is the context length that other nodes advertise.
    sees: bool = False  # This is true if the model accepts images.
    # This is true if the chat template lacks tool support, so that meshd uses its generic tool prompt.
    generic_tools: bool = False
    typed: str = ""  # This is the model name as the user typed it.

    @property
    def name(self) -> str:
        return self.typed or self.hive.model

    @property
    def _context(self) -> int | None:
        return self.spec.context if self.spec else self.held_context or (self.known.context if self.known else None)

    def v1_fields(self) -> dict[str, Any]:
        """Return the model's names, creation time, context length and task for ``/v1/models``.

        Clients look for the context under several names.
        """
        name = self.hive.model
        return {
            "id": self.name,
            "created": self.created,
            "aliases": [alias for alias in (name, HUB_NAMES.get(name)) if alias not in (None, self.name)],
            **({"full_name": name} if name != self.name else {}),
            **dict.fromkeys(("context_length", "max_model_len", "max_input_tokens"), self._context),
            **({"task": self.hive.task} if self.hive.task else {}),
            "type": "model",
            "display_name": self.name,
            "created_at": timestamp(self.created),
        }

    def tag(self) -> dict[str, Any]:
        """Return the model's entry for ``/api/tags``."""
        return {
            "name": with_tag(self.name),
            "model": with_tag(self.name),
            "modified_at": timestamp(self.created),
            "size": self.spec.weight_bytes(self.spec.whole)
            if self.spec
            else self.known.size_bytes
            if self.known
            else 0,
            "digest": self.hive.digest,
            "details": self._details(),
        }

    def running(self) -> dict[str, Any]:
        """Return the model's entry for ``/api/ps``."""
        return self.tag() | {
            "expires_at": timestamp(min(self.expires, _NEVER_EXPIRES_UNIX_S)),
            "size_vram": 0,
            "context_length": self._context,
        }

    def shown(self) -> dict[str, Any]:
        """Return the response to ``POST /api/show``, without the preset's fields."""
        sizes = {"block_count": self.hive.num_layers}
        if self._context:
            sizes["context_length"] = self._context
        if spec := self.spec:
            sizes |= {
                "embedding_length": spec.hidden_size,
                "vocab_size": spec.vocab_size,
            }
        general = {"general.architecture": _FAMILY, "general.basename": self.hive.model}
        abilities = {
            "tools": not self.template.fault,
            "insert": self.template.infills,
            "thinking": reasons(self.template),
            "vision": self.sees or self.hive.sees or bool(self.known and self.known.sees),
        }
        able = [self.hive.task] if self.hive.task else ["completion", *filter(abilities.get, abilities)]
        return {
            "template": shown_template(able),
            "modified_at": timestamp(self.created),
            "details": self._details(),
            "model_info": general | {f"{_FAMILY}.{name}": size for name, size in sizes.items()},
            "capabilities": able,
            **({"generic_tools": True} if self.generic_tools else {}),
        }

    def _details(self) -> dict[str, Any]:
        dtype = self.spec.dtype if self.spec else self.known.dtype if self.known else ""
        return {
            "parent_model": "",
            "format": file_format(dtype) if self.spec or dtype in DTYPES else "",
            "family": _FAMILY,
            "families": [_FAMILY],
            "parameter_size": "",
            "quantization_level": self.quantisation or quantisation_in(self.hive.model) or dtype.upper(),
        }


def under_both_names(cards: Sequence[ModelCard]) -> list[ModelCard]:
    """Return the cards, listing each model under both its short and full names, because apps may look for either."""
    return [*cards, *(replace(card, typed="") for card in cards if card.name != card.hive.model)]


def with_known(served: Sequence[ModelCard], known: Sequence[ListEntry], created: int) -> list[ModelCard]:
    """Return the cards of the served models, plus cards for the models and aliases that can be loaded on demand."""
    cards = {card.hive.digest: card for card in served}
    meanings = {each.name: each.digest for each in known}
    found = {
        (card.hive.model, digest): card
        for digest, card in cards.items()
        if meanings.get(card.hive.model, digest) == digest
    }
    for each in known:
        gap = (LayerRange(0, max(each.num_layers, 1)),)
        unserved = ModelCard(Hive(each.name, each.digest, each.num_layers, (), (), (), gap, idle=True), created)
        card = cards.get(each.digest, unserved)
        hive = replace(card.hive, model=each.name, task=card.hive.task or each.task)
        quantisation = card.quantisation or each.quantisation
        found[each.name, each.digest] = replace(card, hive=hive, quantisation=quantisation, known=each)
    return list(found.values())
