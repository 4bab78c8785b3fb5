"""Finds the projector of a model that is pulled: in its repository, beside its file, or in its checkpoint.

A projector does not say which model it belongs to. So one beside a file must fit both by name and by the width of its rows, and
one that does not is named in a warning. Blocking; only pulls import it. Errors: ModelRefused, UsageError, LocalError, OSError.
"""

from __future__ import annotations

import contextlib
import re
import shutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any, Final

from meshd import system
from meshd.errors import LocalError, ModelNotFound, ModelRefused
from meshd.models import backup
from meshd.models.files import Progress, disk_errors
from meshd.models.gguf.architectures import SECTION
from meshd.models.gguf.picture_input import why_no_pictures
from meshd.models.gguf.reader import Gguf, gguf_name, open_gguf
from meshd.models.hub import HubRepository
from meshd.models.hub_choice import is_gguf_model
from meshd.models.manifest import ProjectorRecord, write_manifest
from meshd.models.names import plain_quantisation, quantisation_in
from meshd.models.projector import PROJECTOR_FILE, has_projector, record_of
from meshd.models.quantize.projector import convert_projector
from meshd.models.sources import Source
from meshd.models.store import ModelStore, StoredModel
from meshd.models.tokenizer_json import read_json
from meshd.vocabulary import LayerRange

_BEST_FIRST: Final = ("F16", "BF16", "Q8_0", "F32")  # an encoder loses more by quantisation than a language model
_HEADER_BYTES: Final = 1 << 20
_UNSTATED_WIDTH: Final = (
    None,
    "mlp",
    "ldp",
    "ldpv2",
    "resampler",
    "adapter",
)  # these name the width of CLIP's own rows
_FILLER: Final = re.compile(r"mmproj|model|[^a-z0-9]")

_Config = Mapping[str, Any]


class ProjectorSource:
    """Where the projector of ``source`` may come from."""

    def __init__(
        self,
        source: Source,
        repository: HubRepository | None,
        store: ModelStore,
        tell: Progress,
        warn: Callable[[str], None],
    ) -> None:
        self._source, self._repository, self._store, self._tell, self._warn = source, repository, store, tell, warn

    def bring(self, model: Path, folder: Path, given: Path | None = None) -> ProjectorRecord | None:
        """Put the projector for the ``model`` folder into ``folder``, if it has one. ``given`` is the user's choice."""
        config, target = read_json(model / "config.json"), folder / PROJECTOR_FILE
        if SECTION not in config:
            if given is not None:
                raise ModelRefused("--mmproj goes with a GGUF model, which llama.cpp computes")
            if "vision_config" in config:
                self._warn("a checkpoint reads only text; for pictures, pull a GGUF of it or add --quantize Q8_0")
            return None
        place = Path(self._source.place)
        if given is not None and (fault := _fault(open_gguf(given), config)):
            raise ModelRefused(f"{given.name} cannot be used: {fault}")
        target.unlink(missing_ok=True)  # it may be a hard link to that of a stored model
        if given is not None or self._source.kind == "gguf":
            if path := given or self._beside(place, config):
                self._store.require_room(path.stat().st_size)
                shutil.copyfile(path, target)
        elif self._source.mixture:
            convert_projector(self._repository or place, target, self._tell)
        elif self._repository is not None:
            self._download(self._repository, config, target)
        return record_of(target) if target.is_file() else None

    def complete(self, model: StoredModel, layers: LayerRange | None, *, looks_for_new: bool) -> StoredModel:
        """Give a stored model the projector that it lacks: that of its manifest, or a new one where it has none."""
        wanted, looks_for_new = model.manifest.projector, looks_for_new and layers is None
        if (layers and layers.start) or (has_projector(model.path, wanted) if wanted else not looks_for_new):
            return model
        with self._store.new_folder() as scratch:
            try:
                found = self.bring(model.path, scratch)
            except (LocalError, ModelNotFound):
                if wanted is not None:
                    raise
                return model  # a stored model can be checked without its source
            if found is None or (wanted not in (None, found) and not looks_for_new):
                if wanted is not None:
                    self._warn(
                        f"{model.name} lacks its projector, and its source has no such file: --mmproj FILE gives it"
                    )
                return model
            write_manifest(scratch, replace(model.manifest, projector=found))
            with disk_errors(self._store.root), backup.changing(model.path):
                for file in sorted(scratch.iterdir(), key=lambda file: file.name != PROJECTOR_FILE):
                    system.flush(file)
                    system.replace(file, model.path / file.name)
        return self._store.get(model.name)

    def _beside(self, model: Path, config: _Config) -> Path | None:
        names: list[str] = []
        with contextlib.suppress(OSError):  # a folder that may not be listed
            names = [entry.name for entry in model.parent.iterdir() if entry.is_file()]
        chosen = self._choose(names, model.name, config, lambda name: open_gguf(model.parent / name))
        return model.parent / chosen if chosen else None

    def _download(self, repository: HubRepository, config: _Config, target: Path) -> None:
        def header(name: str) -> Gguf:
            remote = repository.require(name)
            with self._store.new_folder() as scratch:
                head = scratch / PurePosixPath(name).name
                head.write_bytes(b"".join(repository.stream(remote, 0, min(_HEADER_BYTES, remote.size_bytes))))
                return open_gguf(head, {head: remote.size_bytes})

        names = [name for name in repository.names() if not _is_projector(name) or repository.require(name).size_bytes]
        if not any(map(_is_projector, names)):
            return
        model = repository.gguf_models()[repository.choose_gguf(self._source.tag)][0]
        if chosen := self._choose(names, model, config, header):
            remote = repository.require(chosen)
            self._store.require_room(repository.lacking_bytes([remote]) + remote.size_bytes)
            shutil.copyfile(repository.fetch([remote], self._tell)[0], target)

    def _choose(self, names: Iterable[str], model: str, config: _Config, header: Callable[[str], Gguf]) -> str | None:
        names, own = list(names), _family(model)
        alone = {_family(name) for name in names if is_gguf_model(name)} <= {own}

        def order(name: str) -> tuple[int, int, str]:
            kind = plain_quantisation(PurePosixPath(name).name)
            related = _related(_family(name), own)
            return -len(_family(name)) if related else 1, (*_BEST_FIRST, kind).index(kind), name

        faults = []
        for name in sorted(filter(_is_projector, names), key=order):
            if not _related(_family(name), own) and not (alone and self._repository):
                continue
            try:
                fault = _fault(header(name), config)
            except ModelRefused as error:
                fault = error.message
            if not fault:
                return name
            faults.append(f"{name}: {fault}")
        if faults:
            self._warn(f"this model will read only text, no pictures ({faults[0]})")
        elif alone and (others := sorted(filter(_is_projector, names))):
            self._warn(f"{others[0]} is named after another model, so it is left out; --mmproj FILE takes it")
        return None


def _is_projector(name: str) -> bool:
    file = PurePosixPath(name).name.lower()
    return "mmproj" in file and file.endswith(".gguf") and not file.startswith(".")


def _family(name: str) -> str:
    """A file's name without its quantisation and without the words that any projector has."""
    stem = gguf_name(Path(PurePosixPath(name).name)).lower()
    return _FILLER.sub("", stem.replace((quantisation_in(stem) or "").lower(), ""))


def _related(one: str, other: str) -> bool:
    return one in other or other in one


def _fault(projector: Gguf, config: _Config) -> str:
    """Why the model with this config cannot see through this file; "" if it can."""
    about, width = projector.metadata, config["hidden_size"]
    kind = about.get("clip.vision.projector_type") or about.get("clip.projector_type")
    if about.get("general.architecture") != "clip" or not about.get("clip.has_vision_encoder"):
        return "it is no projector for pictures"
    if any(tensor.name.startswith("v.deepstack.") for tensor in projector.tensors):
        return "it feeds several layers of the model (DeepStack, as in Qwen3-VL), which meshd does not support"
    if kind not in _UNSTATED_WIDTH and (own := about.get("clip.vision.projection_dim") or width) != width:
        return f"its rows have {own} values and the model's {width}, so it belongs to another model"
    return why_no_pictures({key: value for key, (_, value) in config[SECTION]["metadata"].items()}, kind)
