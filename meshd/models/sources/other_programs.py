"""Imports models from Ollama, LM Studio and the Hugging Face cache.

Such a model is read and recorded as an ordinary GGUF file or folder. This module adds compatibility checks, imports
Modelfile settings, and detects when the program's copy has changed. All calls block, and may raise ModelRefused,
StateError, StoreFull or OSError.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from meshd.errors import MeshdError, ModelRefused
from meshd.models.catalog import is_short_name
from meshd.models.download.huggingface.hub import SMALL_FILES
from meshd.models.download.huggingface.hub_search import about
from meshd.models.download.other_stores import OLLAMA, FoundModel
from meshd.models.dtypes import GGUF
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.manifest import Provenance
from meshd.models.gguf.architectures import SECTION
from meshd.models.gguf.embedder import is_embedder
from meshd.models.gguf.ollama_dialect import ollama_mark, patched_by_ollama
from meshd.models.gguf.reader import open_gguf
from meshd.models.names import is_imported, without_host
from meshd.models.presets import NO_PRESET, set_preset
from meshd.models.sources.folder import FolderSource
from meshd.models.sources.gguf_file import STANDARD_GGUF_HINT, GgufFileSource, refuse_unusable
from meshd.models.sources.source import Source
from meshd.models.sources.table import remembered_source
from meshd.models.storage.store import ModelStore, StoredModel

# The names of Ollama's blob files start with this prefix.
_BLOB: Final = "sha256-"


def found_source(found: FoundModel, *, quantised: bool) -> Source:
    """Return a source that imports a model found in another program's store."""
    kind = GgufFileSource if found.gguf else FolderSource
    return kind(
        found.name, str(found.path), found.commit, quantised=quantised, projector=found.projector, hashes=found.hashes
    )


def is_import(stored: StoredModel, given: str) -> bool:
    """Return whether a model was imported from a GGUF file under the name ``given``, which may also exist on the Hub."""
    typed = without_host(given).removesuffix(":latest").lower()
    return GgufFileSource.has_made(stored.manifest) and (stored.name.lower() == typed or is_imported(stored.name))


def is_complete(found: FoundModel, endpoint: str | None) -> bool:
    """Return whether another program's model can be copied as it is.

    This is false if the Hugging Face cache lacks some of the repository's small files, because the model would get a
    different digest than on other devices. `HubRepository.stream` then still reads the weights from the cache.
    """
    lacking = {name for name in (*SMALL_FILES, "modules.json") if not (found.path / name).is_file()}
    try:
        return found.gguf or not lacking.intersection(about(found.repository, found.commit, endpoint).files)
    except MeshdError:  # The Hub is unavailable, so the cached files are the best option.
        return True


def reject_degraded_import(found: FoundModel, *, has_template: bool) -> None:
    """Raise ModelRefused if a model imported from Ollama would give degraded output in meshd.

    That is the case if the GGUF relies on Ollama's load-time patches, or if it has a catalog name but lacks a chat
    template.
    """
    if found.ollama is None:
        return
    found.ollama.preset()  # This reports a damaged Modelfile before the weights are copied.
    model = open_gguf(found.path)
    refuse_unusable(model)
    if part := patched_by_ollama(model.metadata):
        raise ModelRefused(
            f"Ollama corrects {part} while it loads the file, and llama.cpp does not; {STANDARD_GGUF_HINT}"
        )
    has_template = has_template or bool(model.metadata.get("tokenizer.chat_template"))
    if is_short_name(found.name) and not has_template and not is_embedder(model.metadata):
        raise ModelRefused("its GGUF has no chat template")


def import_preset(found: FoundModel, model: StoredModel, store: ModelStore, warn: Callable[[str], None]) -> None:
    """Save an Ollama model's Modelfile settings as the imported model's preset, and warn about unsupported settings."""
    if found.ollama is None:
        return
    with disk_errors(found.path):
        preset, left_out = found.ollama.preset()
    if set_preset(store, model.name, model.spec.digest, preset):
        parts = {
            "system prompt": bool(preset.system),
            "example messages": bool(preset.messages),
            "parameters": preset.parameters != NO_PRESET.parameters,
        }
        taken = " and ".join(part for part, is_set in parts.items() if is_set) or "empty settings"
        warn(f"{model.name} takes the {taken} of its Modelfile")
    if left_out:
        warn(f"left out of Ollama's {found.name}: {'; '.join(left_out)}")


def warn_if_ollama_format(model: StoredModel, warn: Callable[[str], None]) -> None:
    """Warn if a stored model uses Ollama's non-standard GGUF format, which earlier versions accepted."""
    try:
        stored = read_json(model.path / "config.json")[SECTION]["metadata"]
    except (MeshdError, OSError, KeyError):
        return
    if mark := ollama_mark({key: value for key, (_, value) in stored.items()}):
        warn(
            f"{model.name} is in Ollama's own dialect of GGUF ({mark}), so it answers worse than it should: "
            f"`meshd rm {model.name}` and a new pull replace it"
        )


def was_copied_from(model: StoredModel, found: FoundModel) -> bool:
    """Return whether a stored model was copied from the other program's model, and not from a file of the user's."""
    file = model.manifest.source.removeprefix("gguf:")
    if found.owner == OLLAMA:
        return file.startswith(_BLOB)
    source = remembered_source(model.path)
    return source is not None and Path(source.place) == found.path and not found.commit


def has_changed(model: StoredModel, found: FoundModel, store: ModelStore, *, quantised: bool) -> bool:
    """Return whether another program's files have changed since the model was imported. Raises OSError."""
    if found.owner != OLLAMA:
        receipt = store.receipt(found_source(found, quantised=quantised).fingerprint())
        return not receipt.is_file() or receipt.read_bytes() != model.spec.digest.encode()
    projector = model.manifest.projector
    has_new_projector = found.projector and found.projector.name != f"{_BLOB}{projector and projector.sha256}"
    keeps_projector = model.spec.dtype not in GGUF or "projector" in (model.manifest.origin or Provenance()).own
    return model.manifest.source != f"gguf:{found.path.name}" or bool(has_new_projector and not keeps_projector)
