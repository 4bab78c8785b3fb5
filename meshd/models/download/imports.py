"""What a pull checks and takes along when it copies a model from this disk. Blocking; only pulls import it.

Errors: ModelRefused, StateError, StoreFull, OSError.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from meshd.errors import MeshdError, ModelRefused
from meshd.models.catalog import is_short_name
from meshd.models.download.huggingface.hub import SMALL_FILES
from meshd.models.download.huggingface.hub_search import about
from meshd.models.download.other_stores import FoundModel
from meshd.models.download.source_hashes import require_stated
from meshd.models.download.sources import Source
from meshd.models.files import Progress, disk_errors
from meshd.models.formats.checkpoint import SINGLE_FILE, read_checkpoint, read_json
from meshd.models.gguf.architectures import SECTION
from meshd.models.gguf.embedder import is_embedder
from meshd.models.gguf.ollama_dialect import mended_by_ollama, ollama_mark
from meshd.models.gguf.reader import Gguf, gguf_parts, open_gguf
from meshd.models.names import is_imported, without_host
from meshd.models.presets import NO_PRESET, set_preset
from meshd.models.storage.store import ModelStore, StoredModel

_SMALL: Final = (".json", ".jinja", ".txt", ".model")
_USUAL_FILE: Final = "`meshd search WORDS` finds the model's usual GGUF"


def source_of(found: FoundModel, *, quantised: bool) -> Source:
    """Another program's model as a source."""
    return Source(
        "gguf" if found.gguf else "folder",
        found.name,
        str(found.path),
        found.commit,
        quantised=quantised,
        projector=found.projector,
        hashes=found.hashes,
    )


def is_import(stored: StoredModel, given: str) -> bool:
    """Whether a model was made of a GGUF file and has the name ``given``, which on the hub may mean another model."""
    typed = without_host(given).removesuffix(":latest").lower()
    return stored.manifest.source.startswith("gguf:") and (stored.name.lower() == typed or is_imported(stored.name))


def is_complete(found: FoundModel, endpoint: str | None) -> bool:
    """False if the hub has small files that its cache lacks: the model would get another digest than on other devices.

    Its weights are then read from the cache all the same, by `HubRepository.stream`."""
    lacking = {name for name in (*SMALL_FILES, "modules.json") if not (found.path / name).is_file()}
    try:
        return found.gguf or not lacking.intersection(about(found.repository, found.commit, endpoint).files)
    except MeshdError:  # without the hub, this is the best there is
        return True


def refuse_damaged(source: Source, tell: Progress) -> None:
    """Compare the files of a local source with the hashes that are stated for them. Sidecars follow when they are chosen."""
    place = Path(source.place)
    if source.kind == "gguf":
        require_stated(gguf_parts(place), source.hashes, tell)
    elif (place / "config.json").is_file():
        files = [file for file in (*place.glob("*"), *place.glob("*/*")) if file.is_file()]
        require_stated([file for file in files if file.suffix in _SMALL or file.name == SINGLE_FILE], {}, tell)
        weights = {tensor.file for tensor in read_checkpoint(place).tensors.values()} - {SINGLE_FILE}
        require_stated([place / name for name in sorted(weights)], {}, tell)


def refuse_dialect(model: Gguf) -> None:
    """Refuse a file that only Ollama computes as it was meant."""
    if mark := ollama_mark(model.metadata, (tensor.name for tensor in model.tensors)):
        raise ModelRefused(f"it is in Ollama's own dialect of GGUF ({mark}), which llama.cpp misreads; {_USUAL_FILE}")


def refuse_worse(found: FoundModel, *, has_template: bool) -> None:
    """Refuse a model of Ollama that would answer worse here than there, or than the catalog's file of that name."""
    if found.ollama is None:
        return
    found.ollama.preset()  # damage there is told before the copy
    model = open_gguf(found.path)
    refuse_dialect(model)
    if part := mended_by_ollama(model.metadata):
        raise ModelRefused(f"Ollama corrects {part} while it loads the file, and llama.cpp does not; {_USUAL_FILE}")
    has_template = has_template or bool(model.metadata.get("tokenizer.chat_template"))
    if is_short_name(found.name) and not has_template and not is_embedder(model.metadata):
        raise ModelRefused("its GGUF has no chat template")


def take_preset(found: FoundModel, model: StoredModel, store: ModelStore, warn: Callable[[str], None]) -> None:
    """Give the copy of Ollama's model what its Modelfile sets, and name what is left out."""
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


def warn_of_dialect(model: StoredModel, warn: Callable[[str], None]) -> None:
    """Earlier versions have stored such files."""
    try:
        stored = read_json(model.path / "config.json")[SECTION]["metadata"]
    except (MeshdError, OSError, KeyError):
        return
    if mark := ollama_mark({key: value for key, (_, value) in stored.items()}):
        warn(
            f"{model.name} is in Ollama's own dialect of GGUF ({mark}), so it answers worse than it should: "
            f"`meshd rm {model.name}` and a new pull replace it"
        )
