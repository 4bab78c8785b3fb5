"""Tracks the layer files that were fetched only for failover (spares), and so may be evicted to free disk space.

Each has an empty marker file next to it, created before the download. Existing files are never marked, and a file loses
its marker when it is pulled or loaded into memory. All calls block, and may raise ModelRefused, StoreFull or
StateError.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from meshd.models.eviction import notices
from meshd.models.eviction.gate import LayerFile
from meshd.models.files import disk_errors
from meshd.models.formats.spec import open_folder
from meshd.models.storage.layer_files import files_of_all
from meshd.models.storage.own_files import SPARE_MARK, spare_mark
from meshd.system.deletion import delete_own, entries, is_real_file, size_of
from meshd.vocabulary import LayerRange


def mark_spare(folder: Path, layers: LayerRange) -> None:
    """Mark the files of ``layers`` that are not downloaded yet as needed only for failover (spares)."""
    with disk_errors(folder):
        model = open_folder(folder)
        absent = set(model.anatomy.names(layers)) - model.checkpoint.tensors.keys()
        for file, names in model.anatomy.files().items():
            if not absent.isdisjoint(names):
                spare_mark(folder / file).touch()


def unmark_spare(folder: Path, layers: LayerRange) -> None:
    """Stop treating the files of ``layers`` as stored only for failover (spares), and cancel their pending eviction."""
    with disk_errors(folder):
        if not _marked(folder):
            return
        wanted = files_of_all(folder, [layers])
        delete_own(folder, [spare_mark(path) for path in _marked(folder) if path.name in wanted])
        notices.take_down(folder, wanted)


def spare_bytes(folder: Path) -> int:
    """Return the total size in bytes of the layer files that are stored only for failover (spares)."""
    with disk_errors(folder):
        return size_of(_marked(folder))


def stored(folder: Path, in_use: Iterable[LayerRange] = ()) -> list[LayerFile]:
    """Return the layer files stored only for failover (spares). Those needed by the ranges ``in_use`` are flagged."""
    with disk_errors(folder):
        paths = [path for path in _marked(folder) if is_real_file(path)]
        needed = files_of_all(folder, in_use) if paths else ()
        return [LayerFile(path, size_of([path]), is_in_use=path.name in needed) for path in paths]


def spare_layers(folder: Path) -> int:
    """Return the number of layers that are stored only for failover (spares)."""
    return sum(file.path.name.startswith("layer-") for file in stored(folder))


def _marked(folder: Path) -> list[Path]:
    """Return the paths of the layer files marked as needed only for failover, whether they are downloaded or not."""
    marks = (path for path in entries(folder) if SPARE_MARK.fullmatch(path.name) and is_real_file(path))
    return [mark.with_suffix("") for mark in marks]
