"""Shared code for finding a model's optional files (sidecars, see `sidecars.py`) and adding them to a stored model.

This module is imported only during a pull. Its functions block, and may raise ModelRefused, LocalError or OSError.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import ClassVar, Final

from meshd.errors import LocalError, ModelNotFound
from meshd.models.download.huggingface.hub_choice import is_gguf_model
from meshd.models.formats.manifest import SidecarRecord
from meshd.models.formats.sidecars import Sidecar
from meshd.models.gguf.reader import gguf_name
from meshd.models.names import quantisation_in
from meshd.models.source_watch import SourceTouched
from meshd.models.sources.source import FilesBeside, PullContext, Source
from meshd.models.storage.later_sidecar import add_sidecar
from meshd.models.storage.store import StoredModel
from meshd.vocabulary import LayerRange

_GENERIC_NAME_PARTS: Final = re.compile(r"mmproj|mtp|model|[^a-z0-9]")


class SidecarSource(ABC):
    """The base class for fetching one kind of optional model file (sidecar), such as a vision projector.

    ``CURE`` is the advice shown to the user if that file is missing and the model's ``source`` does not have it either.
    """

    SIDECAR: ClassVar[Sidecar]
    CURE: ClassVar[str]

    def __init__(self, source: Source, context: PullContext) -> None:
        self._source = source
        self._context = context

    @abstractmethod
    def bring(self, model: Path, folder: Path) -> SidecarRecord | None:
        """Fetch the optional file for the model stored at ``model`` into ``folder``, and return its hash and size.

        Returns None if the source has no such file.
        """

    def complete(self, model: StoredModel, layers: LayerRange | None, *, seeks_new: bool) -> StoredModel:
        """Fetch this sidecar file for a stored model if its manifest lists the file but its folder lacks it.

        If ``seeks_new`` is true, also look for a sidecar that the manifest does not list yet.
        """
        sidecar = self.SIDECAR
        wanted, seeks_new = sidecar.record_in(model.manifest), seeks_new and layers is None
        unused = layers is not None and not layers.covers(sidecar.layer_of(model.spec))
        if unused or (sidecar.is_in(model.path, wanted) if wanted else not seeks_new):
            return model
        with self._context.store.new_folder() as scratch:
            try:
                with self._context.watch.guarding(()):
                    found = self.bring(model.path, scratch)
            except (LocalError, ModelNotFound) as error:
                if wanted is not None or isinstance(error, SourceTouched):
                    raise
                return model  # The manifest does not list this optional file, so an unreachable source is not an error.
            if found is None or (wanted not in (None, found) and not seeks_new):
                if wanted is not None:
                    self._context.warn(
                        f"{model.name} lacks its {sidecar}, and its source has no such file: {self.CURE}"
                    )
                return model
            add_sidecar(model.path, sidecar, found, scratch)
        return self._context.store.get(model.name)


def named_after(model: str, candidates: Iterable[str], files: FilesBeside) -> list[str]:
    """Return the file names in ``candidates`` that may belong to the model file ``model``, judging by their names.

    If the repository contains only one model, all candidates are returned.
    """
    if files.are_published_together and is_alone(model, files.names()):
        return list(candidates)
    return [name for name in candidates if name_similarity(name, model) >= 0]


def is_alone(model: str, names: Iterable[str]) -> bool:
    """Return whether all model files in ``names`` are quantisations of ``model``."""
    return {_family(name) for name in names if is_gguf_model(name)} <= {_family(model)}


def name_similarity(name: str, model: str) -> int:
    """Score how well the name of an optional file, such as a vision projector, matches a model's file name.

    Returns -1 if the file is named after another model.
    """
    theirs, own = _family(name), _family(model)
    return len(theirs) if theirs in own or own in theirs else -1


def _family(name: str) -> str:
    """Return a file name without its quantisation and generic words such as "mmproj"."""
    stem = gguf_name(Path(PurePosixPath(name).name)).lower()
    return _GENERIC_NAME_PARTS.sub("", stem.replace((quantisation_in(stem) or "").lower(), ""))
