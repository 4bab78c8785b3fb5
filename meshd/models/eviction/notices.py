"""Eviction notices, which stop two nodes from each deleting a file because the other has a copy.

A node first creates a *notice* next to the file: an empty marker with a random token in its name. It then asks a peer
to promise to keep its copy, and deletes the file only if the notice still exists. Before promising, the peer removes
all notices on its own copy. The peer can therefore delete its copy only under a later notice, which needs a later
promise, so every chain of promises ends at a disk that has the file.

The protocol uses no clock, so it is safe however long a node freezes, and a crash leaves nothing that blocks other
nodes. A peer that sees the requester's own notice shares its folder, as on a NAS, and does not count as a second copy.

All calls block, and may raise StoreFull or StateError.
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
    """Create an eviction notice (a marker of intent to delete) for each named file, replacing any earlier notice."""
    take_down(folder, names)
    with disk_errors(folder):
        for name in names:
            _notice(folder / name, token).touch()


def is_posted(folder: Path, names: Iterable[str], token: str) -> bool:
    """Return whether any of these files has an eviction notice (a marker of intent to delete) tagged with ``token``."""
    with disk_errors(folder):
        return any(_notice(folder / name, token).exists() for name in names)


def take_down(folder: Path, names: Collection[str]) -> None:
    """Remove all eviction notices for these files, which cancels their pending deletion.

    A file that still exists after this call cannot be evicted until a new notice is created.
    """
    with disk_errors(folder):
        found = [
            path for path in entries(folder.resolve()) if (said := NOTICE.fullmatch(path.name)) and said[1] in names
        ]
        if found:
            with backup.locked(folder):  # Taking the lock waits for any deletion in progress.
                delete_own(folder.resolve(), found)


def carry_out(folder: Path, going: Iterable[LayerFile], token: str) -> Iterator[LayerFile]:
    """Delete the files in ``going``, and yield each deleted file.

    A complete file is skipped if its eviction notice (a marker file) is gone, because removing the notice cancels the
    deletion.
    """
    with disk_errors(folder), backup.changing(folder):
        for file in going:
            notice = _notice(file.path, token)
            if notice.exists() or not file.is_finished:
                # The notice file is deleted last. While it exists, a concurrent `take_down` waits for the folder's
                # lock, and so cannot return in the middle of this deletion.
                delete_own(file.path.parent, [file.path, spare_mark(file.path), notice])
                yield file
        os.utime(folder.parent)  # Daemons watch this timestamp to detect changes to the store.


def _notice(path: Path, token: str) -> Path:
    return path.with_name(f"{path.name}.{token}.notice")
