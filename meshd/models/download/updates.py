"""Shared code for updating stored models: where to look for a newer one, and which user-given parts to keep."""

from __future__ import annotations

from enum import Enum, auto

from meshd.models.download.variant import Variant
from meshd.models.dtypes import GGUF
from meshd.models.formats.manifest import Provenance
from meshd.models.formats.sidecars import PROJECTOR
from meshd.models.storage.store import StoredModel
from meshd.models.tokenizer.tokenizer_json import TEMPLATE_FILE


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
    own = (model.manifest.origin or Provenance()).own
    template = model.path / TEMPLATE_FILE
    projector = model.path / PROJECTOR.file
    has_template = template.is_file() and ("template" in own or model.spec.dtype in GGUF)  # a GGUF brings no such file
    has_projector = projector.is_file() and "projector" in own
    return Variant.of(None, template if has_template else None, projector if has_projector else None)
