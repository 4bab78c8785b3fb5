"""Shared code for updating stored models: where to look for a newer one, and which user-given parts to keep."""

from __future__ import annotations

from enum import Enum, auto

from meshd.models.download.variant import Variant
from meshd.models.storage.given_parts import given_parts
from meshd.models.storage.store import StoredModel


class Update(Enum):
    """Where a pull of a stored model looks for a newer one."""

    LOCAL = auto()  # The pull checks only other programs' stores.
    ANYWHERE = auto()  # The pull also checks the Hugging Face Hub.
    ONLY = auto()  # This is like `ANYWHERE`, but an up-to-date model is neither verified nor completed.


def unchecked_warning(model: StoredModel, why: str) -> str:
    """Return the warning shown when the update check for a model was not possible."""
    return f"could not look for a newer {model.name}, so the stored one stays: {why}"


def own_parts(model: StoredModel) -> Variant | None:
    """Return the user-supplied chat template and projector, to carry over to an update. Raises UsageError."""
    own = given_parts(model)
    return Variant.of(None, own.get("template"), own.get("projector"))
