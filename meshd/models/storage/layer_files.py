"""Tracks the layer files and disk space of a model that is only partly stored on this device.

A node keeps the layers that it served before, since it may be assigned them again. They are deleted only when its
current layers do not fit on the disk. A complete copy never needs more space, and so never loses a layer. All calls
block, and may raise ModelRefused, StoreFull or StateError.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from meshd.models.eviction.gate import LayerFile
from meshd.models.files import disk_errors, usable_bytes
from meshd.models.formats.spec import TensorGroups, open_folder
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.shard import METADATA_FILES, shard_key
from meshd.models.storage.store import ModelStore
from meshd.status.coverage import missing
from meshd.system.deletion import entries, is_real_file, size_of
from meshd.vocabulary import MB, LayerRange, ModelSpec

# The ``st_blocks`` field of a file's status counts blocks of this size.
_BLOCK_BYTES: Final = 512
# This much disk space is set aside for the headers of a model's layer files.
_HEADERS_BYTES: Final = MB


def files_of(anatomy: TensorGroups, layers: LayerRange) -> list[str]:
    """Return the names of the files that serving ``layers`` needs."""
    names = set(anatomy.names(layers))
    return [file for file, members in anatomy.files().items() if not names.isdisjoint(members)]


def held_layers(folder: Path) -> tuple[LayerRange, ...]:
    """Return the layer ranges whose files are in a model's folder."""
    with disk_errors(folder):
        return open_folder(folder).held()


def disk_budget(folder: Path, spec: ModelSpec) -> int | None:
    """Return how many bytes of a model's weights fit on the disk, or None if the whole model fits.

    Sizes are those in ``spec``, and layers that are already stored are included.
    """
    whole_bytes = spec.stored_bytes(spec.whole)
    with disk_errors(folder):
        free_bytes = _free_bytes(folder)
        if free_bytes >= whole_bytes:
            return None
        held_bytes = sum(map(spec.stored_bytes, held_layers(folder)))
        budget = held_bytes + sum(map(_written_bytes, _incoming(folder))) + free_bytes
    return None if budget >= whole_bytes else budget


def short_bytes(folder: Path, spec: ModelSpec, layers: LayerRange) -> int:
    """Return how many bytes must be freed before the missing files of ``layers`` fit on the disk."""
    with disk_errors(folder):
        model = open_folder(folder)
        # If all layers are present, no space is needed. The size calculation below could say otherwise, because files
        # on a compressing file system look smaller than they are.
        if not missing(model.held(), layers):
            return 0
        needed = files_of(model.anatomy, layers)
        begun = (path for path in (*entries(folder), *_incoming(folder)) if path.name in needed)
        return max(spec.stored_bytes(layers) - sum(map(_written_bytes, begun)) - _free_bytes(folder), 0)


def other_layers(folder: Path, ranges: Iterable[LayerRange]) -> list[LayerFile]:
    """Return the complete and partial layer files that ``ranges`` do not need."""
    with disk_errors(folder):
        needed = files_of_all(folder, ranges)
        finished = [path for path in entries(folder) if LAYER_FILE.fullmatch(path.name) and is_real_file(path)]
        others = (path for path in (*_incoming(folder), *finished) if path.name not in needed)
        return [LayerFile(path, _written_bytes(path), is_finished=path in finished) for path in others]


def files_of_all(folder: Path, ranges: Iterable[LayerRange]) -> set[str]:
    """Return the names of the files that several ranges of the model in ``folder`` need."""
    anatomy = open_folder(folder).anatomy
    return {file for layers in ranges if layers.end <= len(anatomy.layers) for file in files_of(anatomy, layers)}


def _free_bytes(folder: Path) -> int:
    """Return the disk space available for a model's weights, less the copy of its config and tokenizer that a fetch makes."""
    return max(usable_bytes(folder) - size_of(folder / name for name in METADATA_FILES) - _HEADERS_BYTES, 0)


def _incoming(folder: Path) -> list[Path]:
    """Return the layer files of a running or interrupted fetch."""
    download = ModelStore(folder.parent).downloads.path(shard_key(folder.name.removeprefix("m-")))
    return [path for path in entries(download) if LAYER_FILE.fullmatch(path.name)]


def _written_bytes(path: Path) -> int:
    """Return how much of a file has been written.

    A partial file already has its full length, and is sparse where the file system supports that.
    """
    status = path.stat()
    return min(status.st_size, _BLOCK_BYTES * getattr(status, "st_blocks", status.st_size))
