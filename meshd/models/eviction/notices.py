"""Notices of eviction, which keep two nodes from each relying on the other's copy. Blocking. Errors: StoreFull, StateError.

A node first puts a *notice* beside a file: an empty file with a random token in its name. Then it asks for a promise, and deletes
the file only if its notice is still there. A neighbour that promises a file first takes down all notices on its own copy.

So the neighbour can lose its copy only under a later notice, for which it needs a later promise. Such a chain ends at a disk that
has the file. This needs no clock, so it holds however long a node freezes, and a crash leaves nothing that would block anybody.
A neighbour that sees the asker's own notice has the same folder, as on a NAS, and is no second copy.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from meshd.models.eviction.gate import LayerFile
from meshd.models.files import disk_errors
from meshd.models.storage import backup
from meshd.models.storage.own_files import NOTICE, spare_mark
from meshd.system.deletion import delete_own, entries


def post(folder: Path, names: Collection[str], token: str) -> None:
    """Post an eviction notice on each of these files of a model, replacing any earlier notice."""
    take_down(folder, names)
    with disk_errors(folder):
        for name in names:
            _notice(folder / name, token).touch()


def is_posted(folder: Path, names: Iterable[str], token: str) -> bool:
    """Return whether any of these files has an eviction notice with this token."""
    with disk_errors(folder):
        return any(_notice(folder / name, token).exists() for name in names)


def take_down(folder: Path, names: Collection[str]) -> None:
    """Cancel all eviction notices on these files. A file that is there afterwards stays until a new notice is posted."""
    with disk_errors(folder):
        found = [
            path for path in entries(folder.resolve()) if (said := NOTICE.fullmatch(path.name)) and said[1] in names
        ]
        if found:
            with backup.locked(folder):  # a deletion that has begun ends first
                delete_own(folder.resolve(), found)


def carry_out(folder: Path, going: Iterable[LayerFile], token: str) -> Iterator[LayerFile]:
    """Delete and yield the files chosen for eviction, skipping finished files whose notice was cancelled."""
    with disk_errors(folder), backup.changing(folder):
        for file in going:
            notice = _notice(file.path, token)
            if notice.exists() or not file.is_finished:
                # The notice goes last, since `take_down` takes no lock where it finds none.
                delete_own(file.path.parent, [file.path, spare_mark(file.path), notice])
                yield file
        os.utime(folder.parent)  # by which daemons notice a change


def _notice(path: Path, token: str) -> Path:
    return path.with_name(f"{path.name}.{token}.notice")
