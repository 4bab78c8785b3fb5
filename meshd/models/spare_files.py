"""The files of a model that were fetched only as spares, and so may go when the disk is needed. Blocking.

Each has an empty *mark* beside it, which is made before the file comes. A file that was there before gets none, and one that is
pulled or loaded into memory loses it. Only marked files are deleted here. Errors: ModelRefused, StoreFull, StateError.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from pathlib import Path

from meshd.errors import MeshdError
from meshd.models import backup
from meshd.models.files import disk_errors
from meshd.models.own_files import SPARE_MARK, is_model_folder
from meshd.models.spec import Anatomy, open_folder
from meshd.system.deletion import delete_own, entries, is_real_file, size_of
from meshd.vocabulary import LayerRange


def mark_spare(folder: Path, layers: LayerRange) -> None:
    """Mark the files that ``layers`` need and the folder lacks."""
    with disk_errors(folder):
        stored = open_folder(folder)
        absent = set(stored.anatomy.names(layers)) - stored.checkpoint.tensors.keys()
        for file in _files_with(stored.anatomy, absent):
            _mark_of(folder / file).touch()


def unmark_spare(folder: Path, layers: LayerRange) -> None:
    """The files of ``layers`` are wanted for their own sake from now on."""
    with disk_errors(folder):
        if not _marked(folder):
            return
        wanted = _files_of(folder, [layers])
        with backup.locked(folder):  # a deletion that has begun ends first
            delete_own(folder, [_mark_of(path) for path in _marked(folder) if path.name in wanted])


def spare_bytes(folder: Path) -> int:
    """The size of the marked files."""
    with disk_errors(folder):
        return size_of(_marked(folder))


def delete_spares(folder: Path, but: Iterable[LayerRange] = ()) -> None:
    """Delete the marked files, except those that the layers ``but`` need."""
    with disk_errors(folder):
        if not _marked(folder):
            return
        staying = _files_of(folder, but)
        if all(path.name in staying for path in _marked(folder)):
            return
        with backup.changing(folder):
            going = [path for path in _marked(folder) if path.name not in staying]
            delete_own(folder, [*going, *map(_mark_of, going)])


def give_way(root: Path, short_bytes: int) -> None:
    """Free so many bytes of a store by deleting spares, those of the model with the most first. None go if all are too few."""
    sizes = {folder: spare_bytes(folder) for folder in entries(root) if is_model_folder(folder)}
    if sum(sizes.values()) < short_bytes:
        return
    for folder in sorted(sizes, key=lambda folder: -sizes[folder]):
        if short_bytes <= 0:
            return
        with contextlib.suppress(MeshdError):  # whoever needs the room finds out what is free
            delete_spares(folder)
            short_bytes -= sizes[folder]


def _marked(folder: Path) -> list[Path]:
    """The files that have a mark, whether they have come or not."""
    marks = (path for path in entries(folder) if SPARE_MARK.fullmatch(path.name) and is_real_file(path))
    return [mark.with_suffix("") for mark in marks]


def _mark_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.spare")


def _files_of(folder: Path, ranges: Iterable[LayerRange]) -> set[str]:
    if not (ranges := list(ranges)):
        return set()
    anatomy = open_folder(folder).anatomy
    return _files_with(anatomy, {name for layers in ranges for name in anatomy.names(layers)})


def _files_with(anatomy: Anatomy, tensors: Collection[str]) -> set[str]:
    return {file for file, names in anatomy.files().items() if any(name in tensors for name in names)}
