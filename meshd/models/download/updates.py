"""Shared code for updating stored models: where to look for a newer version, and which user overrides to keep."""

from __future__ import annotations

from enum import Enum, auto

from meshd.models.download.variant import Variant
from meshd.models.storage.given_parts import given_parts
from meshd.models.storage.store import StoredModel


class Update(Enum):
    """Selects where a pull looks for a newer version of a model that is already stored."""

    LOCAL = auto()  # The pull looks for a newer version only in other programs on this device, such as Ollama.
    ANYWHERE = auto()  # The pull also checks the Hugging Face Hub.
    # This is like `ANYWHERE`, but if the model is up to date, the pull does not verify it or fetch missing files.
    ONLY = auto()


def unchecked_warning(model: StoredModel, why: str) -> str:
    """Return the warning shown when the update check for a model was not possible."""
    return f"could not look for a newer {model.name}, so the stored one stays: {why}"


def user_overrides(model: StoredModel) -> Variant | None:
    """Return the user-supplied chat template and projector, to carry over to an update. Raises UsageError."""
    own = given_parts(model)
    return Variant.of(None, own.get("template"), own.get("projector"))
