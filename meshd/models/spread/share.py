"""Stores one node's part of a download that is spread across the room.

It is an ordinary partial download (`downloads.py`). Files are append-only and flushed after each chunk, so their sizes
show the progress, and no other state has to survive a restart. All calls block, and may raise ModelRefused, StoreFull
or StateError.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from meshd import system
from meshd.errors import StateError
from meshd.models.files import Progress, disk_errors
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, QSPEC_FILE, read_capped
from meshd.models.formats.digest import damaged_tensors, verify_small_files
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.formats.spec import open_folder
from meshd.models.storage import backup, downloads
from meshd.models.storage.layer_files import files_of
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.shard import METADATA_FILES, IncomingShard, free_name, shard_key
from meshd.models.storage.store import ModelStore
from meshd.system.deletion import delete_own, entries
from meshd.vocabulary import LayerRange


class KeptShare:
    """This device's part of a download of the model ``name``. ``version`` identifies the source files."""

    def __init__(self, store: ModelStore, name: str, version: str) -> None:
        self._store = store
        self._name = name
        self._key = f"share {version}"

    @contextlib.contextmanager
    def opened(self) -> Iterator[Path]:
        """Yield the folder with this device's part of the download, and protect it from deletion while the block runs."""
        with self._store.downloads.running(self._key, self._name) as folder, disk_errors(self._store.root):
            yield folder

    def sizes(self) -> dict[str, int]:
        """Return the sizes of the layers' files, by name."""
        with self.opened() as folder:
            return {path.name: path.stat().st_size for path in entries(folder) if LAYER_FILE.fullmatch(path.name)}

    def write(self, name: str, at: int, data: bytes) -> None:
        """Truncate a file at offset ``at``, append ``data`` and flush."""
        with self.opened() as folder, (folder / name).open("ab") as file:
            self._store.require_space(len(data))
            if file.tell() < at:
                raise StateError(f"{name} has {file.tell()} of the {at} bytes that were sent: it was deleted here")
            file.truncate(at)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())

    def read(self, name: str, at: int, size_bytes: int) -> bytes:
        with self.opened() as folder, (folder / name).open("rb") as file:
            file.seek(at)
            return file.read(size_bytes)

    def check(self, layers: LayerRange, progress: Progress) -> Path:
        """Verify ``layers`` against the manifest, and return the folder.

        Damaged files are deleted so that they are sent again, and StateError is raised.
        """
        with self.opened() as folder:
            manifest = verify_small_files(folder)
            model = open_folder(folder)
            names = model.anatomy.names(layers)
            present = [model.checkpoint.tensors[name] for name in names if name in model.checkpoint.tensors]
            wrong = {*names} - {tensor.name for tensor in present}
            wrong.update(damaged_tensors(folder, manifest, present, progress))
            files = [file for file, members in model.anatomy.files().items() if wrong.intersection(members)]
            delete_own(folder, [folder / file for file in files])
        if files:
            raise StateError(f"its disk has not kept {', '.join(files[:3])} intact")
        return folder

    def install(self, digest: str, ranges: Iterable[LayerRange]) -> None:
        """Install the model with the layer ``ranges`` that `check` verified. Layers already in the store are kept."""
        with self.opened() as folder:
            if not (folder / MANIFEST_FILE).is_file() and self._store.by_digest(digest) is not None:
                return  # This is a repeated request, and the model is already installed.
            manifest = read_capped(folder / MANIFEST_FILE, JSON_CAP_BYTES)
            companions = {name: (folder / name).read_bytes() for name in METADATA_FILES if (folder / name).is_file()}
            with self._store.downloads.running(shard_key(digest), self._name):
                shard = IncomingShard(self._store, digest, manifest, companions)
                stored = shard.install(free_name(self._store, self._name, digest), None, qspec=folder / QSPEC_FILE)
            anatomy = open_folder(folder).anatomy
            files = {file for layers in ranges for file in files_of(anatomy, layers)}
            with backup.changing(stored.path):
                for file in sorted(files):
                    if not (stored.path / file).exists():
                        (folder / file).rename(stored.path / file)
                system.flush(stored.path)
            downloads.discard(folder)

    def discard(self) -> None:
        with self.opened() as folder:
            downloads.discard(folder)
