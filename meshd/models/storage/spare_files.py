"""The files of a model that were fetched only as spares, and so may be evicted when the disk is needed. Blocking.

Each has an empty *mark* beside it, which is made before the file comes. A file that was there before gets none, and one that is
pulled or loaded into memory loses it. Errors: ModelRefused, StoreFull, StateError.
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
    """Mark the files that ``layers`` need and the folder lacks."""
    with disk_errors(folder):
        model = open_folder(folder)
        absent = set(model.anatomy.names(layers)) - model.checkpoint.tensors.keys()
        for file, names in model.anatomy.files().items():
            if not absent.isdisjoint(names):
                spare_mark(folder / file).touch()


def unmark_spare(folder: Path, layers: LayerRange) -> None:
    """Remove the spare marks from the files of ``layers``, which are wanted for their own sake from now on."""
    with disk_errors(folder):
        if not _marked(folder):
            return
        wanted = files_of_all(folder, [layers])
        delete_own(folder, [spare_mark(path) for path in _marked(folder) if path.name in wanted])
        notices.take_down(folder, wanted)


def spare_bytes(folder: Path) -> int:
    """Return the size of the files that are marked as spares."""
    with disk_errors(folder):
        return size_of(_marked(folder))


def stored(folder: Path, in_use: Iterable[LayerRange] = ()) -> list[LayerFile]:
    """Return the spare files that are on the disk, flagging those that the layers ``in_use`` need."""
    with disk_errors(folder):
        paths = [path for path in _marked(folder) if is_real_file(path)]
        needed = files_of_all(folder, in_use) if paths else ()
        return [LayerFile(path, size_of([path]), is_in_use=path.name in needed) for path in paths]


def spare_layers(folder: Path) -> int:
    """The number of layers that are here only as spares."""
    return sum(file.path.name.startswith("layer-") for file in stored(folder))


def _marked(folder: Path) -> list[Path]:
    """Return the paths of the files marked as spares, whether they are downloaded or not."""
    marks = (path for path in entries(folder) if SPARE_MARK.fullmatch(path.name) and is_real_file(path))
    return [mark.with_suffix("") for mark in marks]
