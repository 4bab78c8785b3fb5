"""Finds local models in Ollama, LM Studio and the Hugging Face cache, to avoid downloading them.

Their folders are never modified. Unreadable or incomplete models are ignored. All calls block.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from meshd.errors import MeshdError, ModelNotFound
from meshd.models.catalog import BUILT_IN, hub_names, listed, row_of, title_of, with_quantisation
from meshd.models.download.huggingface.hub_choice import choose_gguf, gguf_models, is_projector
from meshd.models.download.ollama_store import OllamaModel, ollama_models
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, parse_json_untrusted, read_capped, read_checkpoint
from meshd.models.gguf.reader import gguf_parts
from meshd.models.names import without_host
from meshd.models.side_files import is_side_file
from meshd.vocabulary import is_model_name

OLLAMA: Final = "Ollama"
LM_STUDIO: Final = "LM Studio"
# Messages use this name for the local Hugging Face cache.
HUB_CACHE: Final = "the hub's cache"

_OLLAMA_SERVICE_FOLDERS: Final = ("/usr/share/ollama/.ollama/models", "/var/lib/ollama/models")
_VISION_CAPABILITIES: Final = ("completion", "vision")
_READ_ERRORS: Final = (OSError, MeshdError, ValueError, KeyError, TypeError, AttributeError, RuntimeError)


@dataclass(frozen=True, slots=True)
class FoundModel:
    """A model in another program's store. ``path`` is a GGUF or a checkpoint folder, and ``name`` is its name in meshd."""

    owner: str
    name: str
    path: Path
    size_bytes: int
    gguf: bool = True
    repository: str = ""  # The repository and commit are set only for models in the Hugging Face cache.
    commit: str = ""
    capabilities: tuple[str, ...] = ()  # The capabilities are inferred without reading the weights.
    ollama: OllamaModel | None = None
    # These are the expected file hashes from LM Studio's download history. The other programs name their files by hash.
    hashes: Mapping[Path, str] = field(default_factory=dict)

    @property
    def projector(self) -> Path | None:
        """The vision projector file of an Ollama model, or None.

        Other programs store the projector next to the model file. Raises ModelRefused.
        """
        return next(iter(self.ollama.blobs("projector")), None) if self.ollama else None

    @property
    def can(self) -> Sequence[str]:
        """The model's capabilities from the catalog, or the inferred ``capabilities`` if the catalog does not list it."""
        return row.capabilities if (row := row_of(self.name)) else self.capabilities

    @property
    def engine(self) -> str:
        """The name of the engine that would run the model. An embedding checkpoint is converted to a GGUF."""
        return "llama" if self.gguf or {"embedding", "rerank"} & set(self.can) else "torch"


def found_models() -> list[FoundModel]:
    """Return all models found in other programs' stores."""
    found = [model for root in _ollama_roots() for model in _of_ollama(root)]
    hashes = _lm_studio_hashes()
    for root in _lm_studio_roots():
        for folder in _folders(root, "*/*"):
            models = _ggufs(LM_STUDIO, f"{folder.parent.name}/{folder.name}", folder)
            found += [replace(model, hashes=hashes) for model in models]
    for folder in _folders(hub_cache(), "models--*"):
        found += _of_hub_cache(folder)
    return [model for model in found if is_model_name(model.name)]


def find_elsewhere(given: str, *, quantised: bool) -> FoundModel | None:
    """Return the model in another program's store that matches the name the user typed, if any.

    If ``quantised`` is true, a short name refers to a GGUF. An exact match for the Hub's model keeps its Hub name. Any
    other match for a short name, such as Ollama's model or another publisher's GGUF, gets the typed name. A name with
    ``@`` always refers to the Hub.
    """
    typed = without_host(given.strip()).removesuffix(":latest")
    if not is_model_name(typed) or "@" in typed:
        return None
    found, (row, quantisation) = found_models(), with_quantisation(typed)
    if row is not None and row.checkpoint_mb and not quantised and not quantisation:
        checkpoint = _in_repository(row.repository, [model for model in found if not model.gguf])
        return replace(checkpoint, name=BUILT_IN) if checkpoint and row.name == BUILT_IN else checkpoint
    same = _in_repository((hub_names(typed) or (typed,))[0], found)
    # The name of meshd's built-in model must not resolve to another publisher's weights, so only an exact match counts.
    if same or typed.lower() == BUILT_IN:
        return same
    ollamas = [model for model in found if model.owner == OLLAMA and _is_same_ollama_name(typed, model.name)]
    ollamas.sort(key=lambda model: model.name.lower() != typed.lower())
    alike = [model for model in found if row and model.gguf and title_of(model.name.partition(":")[0]) == row.title]
    other = next(iter(ollamas), None) or _choose([model for model in alike if "/" in model.name], quantisation)
    return other and replace(other, name=typed)


def hub_cache() -> Path:
    """Return the Hugging Face cache folder, which ``huggingface_hub`` and llama.cpp download into."""
    caches = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    home = os.environ.get("HF_HOME") or f"{caches}/huggingface"
    return _path(os.environ.get("HF_HUB_CACHE") or os.environ.get("HUGGINGFACE_HUB_CACHE") or f"{home}/hub")


def cached_file(repository: str, etag: str, size_bytes: int) -> Path | None:
    """Return the path of a complete file in the Hugging Face cache, which names files by ETag, or None."""
    path = hub_cache() / f"models--{repository.replace('/', '--')}" / "blobs" / etag
    with suppress(OSError):
        if etag.isalnum() and path.stat().st_size == size_bytes and os.access(path, os.R_OK):
            return path
    return None


def _is_same_ollama_name(typed: str, ollamas: str) -> bool:
    """Return whether two Ollama names mean the same model, as ``llama3.2`` and ``llama3.2:3b`` do in the catalog."""
    (family, _, tag), (its_family, _, its_tag) = typed.lower().partition(":"), ollamas.lower().partition(":")
    return family == its_family and (tag == its_tag or (listed(typed) is not None and listed(typed) is listed(ollamas)))


def _in_repository(name: str, found: list[FoundModel]) -> FoundModel | None:
    place, _, tag = name.partition(":")
    own = [model for model in found if "/" in place and model.name.partition(":")[0].lower() == place.lower()]
    checkpoint = None if tag else next((model for model in own if not model.gguf), None)
    return checkpoint or _choose([model for model in own if model.gguf and model.owner != OLLAMA], tag)


def _choose(models: list[FoundModel], wanted: str) -> FoundModel | None:
    by_tag = {model.name.partition(":")[2]: model for model in reversed(models)}
    with suppress(ModelNotFound):
        return by_tag[choose_gguf({tag: [model.path.name] for tag, model in by_tag.items()}, wanted, "")]
    return None


def _ollama_roots() -> list[Path]:
    named = os.environ.get("OLLAMA_MODELS")
    return list(map(_path, [named] if named else ["~/.ollama/models", *_OLLAMA_SERVICE_FOLDERS]))


def _of_ollama(root: Path) -> Iterator[FoundModel]:
    for name, model in ollama_models(root).items():
        with suppress(*_READ_ERRORS):
            weights = model.blobs("model")[-1]
            can = _VISION_CAPABILITIES if model.blobs("projector") else ()
            yield FoundModel(OLLAMA, name, weights, weights.stat().st_size, capabilities=can, ollama=model)


def _lm_studio_homes() -> list[Path]:
    homes = [_path("~/.lmstudio"), _path("~/.cache/lm-studio")]
    with suppress(*_READ_ERRORS):
        homes.insert(0, _path(_path("~/.lmstudio-home-pointer").read_text(encoding="utf-8").strip()))
    return homes


def _lm_studio_hashes() -> dict[Path, str]:
    """Return the SHA-256 of each file in LM Studio's download history."""
    hashes = {}
    for home in _lm_studio_homes():
        with suppress(*_READ_ERRORS):
            jobs = _json(home / ".internal/download-jobs-info.json")["jobs"]
            for task in (task for job in jobs for task in job.get("tasks") or ()):
                with suppress(*_READ_ERRORS):
                    hashes[Path(task["request"]["savePath"]).resolve()] = task["request"]["sha256"].lower()
    return hashes


def _lm_studio_roots() -> list[Path]:
    homes = _lm_studio_homes()
    roots = [home / "models" for home in homes]
    for home in homes:
        with suppress(*_READ_ERRORS):
            roots.append(_path(_json(home / "settings.json")["downloadsFolder"]))
    return [root for root in dict.fromkeys(roots) if root.is_absolute()]


def _of_hub_cache(folder: Path) -> list[FoundModel]:
    """Return the models of a cached repository, from the snapshot of ``main`` or else from its only snapshot."""
    repository = folder.name.removeprefix("models--").replace("--", "/", 1)
    snapshots, main = _folders(folder / "snapshots", "*"), ""
    with suppress(*_READ_ERRORS):
        main = (folder / "refs/main").read_text(encoding="utf-8").strip()
    snapshot = next((each for each in snapshots if each.name == main or len(snapshots) == 1), None)
    if snapshot is None:
        return []
    found = _ggufs(HUB_CACHE, repository, snapshot)
    with suppress(*_READ_ERRORS):
        if (snapshot / "config.json").is_file() and not (checkpoint := read_checkpoint(snapshot)).absent:
            size_bytes = sum(tensor.size_bytes for tensor in checkpoint.tensors.values())
            can = _checkpoint_capabilities(snapshot)
            found.append(FoundModel(HUB_CACHE, repository, snapshot, size_bytes, gguf=False, capabilities=can))
    return [replace(model, repository=repository, commit=snapshot.name) for model in found]


def _checkpoint_capabilities(folder: Path) -> tuple[str, ...]:
    """Infer a checkpoint's capabilities from its config.

    The result is empty for the many unsupported models in the Hugging Face cache, such as speech models.
    """
    config = _json(folder / "config.json")
    classes = str(config.get("architectures"))
    if "ForSequenceClassification" in classes:
        return ("rerank",) if len(config.get("id2label") or ()) == 1 else ()
    if (folder / "modules.json").is_file():
        return ("embedding",)
    has_decoder = "text_config" in config and "ForConditionalGeneration" in classes
    return ("completion",) if has_decoder or "ForCausalLM" in classes or "LMHeadModel" in classes else ()


def _ggufs(owner: str, repository: str, folder: Path) -> list[FoundModel]:
    found = []
    with suppress(OSError):
        names = [file.relative_to(folder).as_posix() for file in folder.rglob("*.gguf")]
        can = _VISION_CAPABILITIES if any(map(is_projector, names)) else ()
        for tag, files in gguf_models(names).items():
            with suppress(*_READ_ERRORS):
                size_bytes = sum(part.stat().st_size for part in gguf_parts(folder / files[0]))
                found.append(FoundModel(owner, f"{repository}:{tag}", folder / files[0], size_bytes, capabilities=can))
    return found


def _folders(root: Path, pattern: str) -> list[Path]:
    with suppress(OSError):
        found = (path for path in root.glob(pattern) if not is_side_file(path.relative_to(root).as_posix()))
        return sorted(filter(os.path.isdir, found))
    return []


def _json(path: Path) -> dict[str, Any]:
    return parse_json_untrusted(read_capped(path, JSON_CAP_BYTES), path.name)


def _path(text: str) -> Path:
    return Path(os.path.expanduser(text))  # noqa: PTH111 - Path.expanduser raises if the user has no home
