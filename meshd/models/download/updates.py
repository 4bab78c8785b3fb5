"""Shared code for updating stored models: where to look for a newer one, and which user-given parts to keep."""

from __future__ import annotations

from enum import Enum, auto

from meshd.models.download.variant import Variant
from meshd.models.storage.given_parts import given_parts
from meshd.models.storage.store import StoredModel


class Update(Enum):
    """Where a pull of a stored model looks for a newer one."""

    LOCAL = auto()  # only in the stores of other programs
    ANYWHERE = auto()  # on the hub too
    ONLY = auto()  # as `ANYWHERE`, but without a newer one the stored model is neither checked nor completed


def unchecked_warning(model: StoredModel, why: str) -> str:
    """The warning for a model that may be out of date."""
    return f"could not look for a newer {model.name}, so the stored one stays: {why}"


def own_parts(model: StoredModel) -> Variant | None:
    """The template and projector that the user gave the model, which its successor gets too. Raises UsageError."""
    own = given_parts(model)
    return Variant.of(None, own.get("template"), own.get("projector"))
