"""Tells whether the source of a stored model has a newer one. Blocking; only pulls import it."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path

from meshd.errors import LocalError, ModelNotFound
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.imports import source_of
from meshd.models.download.other_stores import OLLAMA, FoundModel
from meshd.models.download.sources import Source, fingerprint
from meshd.models.download.variant import Variant
from meshd.models.dtypes import GGUF
from meshd.models.formats.manifest import Provenance
from meshd.models.formats.sidecars import PROJECTOR
from meshd.models.repair import remembered_source
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.tokenizer.tokenizer_json import TEMPLATE_FILE

_BLOB = "sha256-"


class Update(Enum):
    """Where a pull of a stored model looks for a newer one."""

    LOCAL = auto()  # only in the stores of other programs
    ANYWHERE = auto()  # on the hub too
    ONLY = auto()  # as `ANYWHERE`, but without a newer one the stored model is neither checked nor completed


def could_not_look(model: StoredModel, why: str) -> str:
    """The warning for a model that may be out of date."""
    return f"could not look for a newer {model.name}, so the stored one stays: {why}"


def is_newer_on_hub(model: StoredModel, source: Source, store: ModelStore, warn: Callable[[str], None]) -> bool:
    """Whether the files that the model was made of have changed. A commit that changes only other files is no reason to pull."""
    manifest = model.manifest
    origin = manifest.origin or Provenance()
    if not (manifest.revision or manifest.source.startswith("hub:")):
        warn(could_not_look(model, f"it was made of another file, and `meshd pull {model.name}@main` takes the hub's"))
        return False
    if origin.revision:
        warn(f"{model.name} stays at its revision {origin.revision}; `meshd pull {model.name}@main` takes the newest")
    try:
        with store.new_folder() as scratch:
            repository = HubRepository(source.place, scratch, source.endpoint, origin.revision, patient=False)
            if not origin.etags:  # an earlier version has pulled it, or it came from the hub's cache
                return repository.find_commit() not in (manifest.revision, origin.revision or "main")
            for name in origin.etags:
                repository.describe(name)
    except (LocalError, ModelNotFound) as error:
        warn(could_not_look(model, error.message))
        return False
    if not any(repository.etags.values()):
        warn(could_not_look(model, f"{repository.endpoint} has none of its files"))
        return False
    return repository.etags != origin.etags


def was_copied_from(model: StoredModel, found: FoundModel) -> bool:
    """Whether the model is a copy of what that program had under this name, and not of a file of the user's."""
    file = model.manifest.source.removeprefix("gguf:")
    if found.owner == OLLAMA:
        return file.startswith(_BLOB)
    source = remembered_source(model.path)
    return source is not None and Path(source.place) == found.path and not found.commit


def has_changed(model: StoredModel, found: FoundModel, store: ModelStore, *, quantised: bool) -> bool:
    """Whether another program's files differ from those of which the model was copied. Raises OSError."""
    if found.owner != OLLAMA:
        receipt = store.receipt(fingerprint(source_of(found, quantised=quantised)))
        return not receipt.is_file() or receipt.read_bytes() != model.spec.digest.encode()
    projector = model.manifest.projector
    has_new_projector = found.projector and found.projector.name != f"{_BLOB}{projector and projector.sha256}"
    keeps_projector = model.spec.dtype not in GGUF or "projector" in (model.manifest.origin or Provenance()).own
    return model.manifest.source != f"gguf:{found.path.name}" or bool(has_new_projector and not keeps_projector)


def own_parts(model: StoredModel) -> Variant | None:
    """The template and projector that the user gave the model, which its successor gets too. Raises UsageError."""
    own = (model.manifest.origin or Provenance()).own
    template = model.path / TEMPLATE_FILE
    projector = model.path / PROJECTOR.file
    has_template = template.is_file() and ("template" in own or model.spec.dtype in GGUF)  # a GGUF brings no such file
    has_projector = projector.is_file() and "projector" in own
    return Variant.of(None, template if has_template else None, projector if has_projector else None)
