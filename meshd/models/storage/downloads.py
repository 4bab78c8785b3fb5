"""Unfinished downloads in the store: what a pull, a fetch from neighbours or a recording has so far. Blocking.

Each has a folder in ``partial/`` that stays when its process ends, so that the next one continues. A note in it has the model's
names, by which it is listed and deleted. Whoever works on it shares its lock, and a deletion needs that lock for itself.
Errors: StoreFull, StateError.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import StoreFull
from meshd.models.files import FileLock, disk_errors
from meshd.models.storage import own_files
from meshd.models.storage.store_folder import StoreFolder
from meshd.system.deletion import delete_own, entries, is_real_file, is_real_folder, size_of
from meshd.vocabulary import MB

_ID_CHARS: Final = 12
_LOCK_WAIT_S: Final = 600.0  # for a deletion to end


class _Note(msgspec.Struct):
    """The record in a download's folder: the model's names and a process id.

    ``pid``: the process that worked on it last. It may have left temporary folders too.
    """

    names: list[str] = []
    pid: int = 0


@dataclass(frozen=True, slots=True)
class PartialDownload:
    """An unfinished download in the store.

    ``names``: what the model was called, the most exact one last. Earlier versions noted none.
    """

    folder: Path
    names: tuple[str, ...]
    size_bytes: int
    running: bool

    @property
    def id(self) -> str:
        """The id by which a user deletes it, as a digest deletes a model."""
        return self.folder.name[:_ID_CHARS]

    @property
    def name(self) -> str:
        return self.names[-1] if self.names else self.id

    def document(self) -> dict[str, Any]:
        """Return the download as the API and ``--json`` show it."""
        return {"name": self.name, "id": self.id, "bytes": self.size_bytes, "running": self.running}


class PartialDownloads:
    """The unfinished downloads of one store.

    A ``key`` is any text that is the same each time that the same thing is downloaded.
    """

    def __init__(self, store: StoreFolder) -> None:
        self._store = store
        self._root = store.root
        self._partial = store.root / "partial"
        self._finished: set[Path] = set()

    def path(self, key: str) -> Path:
        """Where the folder of a download is, or would be."""
        return self._partial / hashlib.sha256(key.encode()).hexdigest()[:24]

    def folder(self, key: str) -> Path:
        """The folder of a download, made if need be."""
        folder = self.path(key)
        self._store.make()
        with disk_errors(self._root):
            folder.mkdir(parents=True, exist_ok=True)
        return folder

    @contextlib.contextmanager
    def running(self, key: str, name: str) -> Iterator[Path]:
        """Work on a download of the model ``name`` inside this block. Nothing deletes it meanwhile."""
        folder = self.path(key)
        self._store.make()
        try:
            with self._lock(folder).held(_LOCK_WAIT_S, shared=True):
                self.add_name(key, name)
                yield folder
        finally:
            with contextlib.suppress(OSError, StoreFull):
                if folder in self._finished and folder.is_dir():
                    self._finished.discard(folder)
                    self._delete(folder)
                self._delete_if_empty(folder)

    def finish(self, key: str) -> None:
        """Delete what is left of a download, at the end of `running`. If another node still works on it, that one will."""
        folder = self.path(key)
        if self._lock(folder).is_held():
            self._finished.add(folder)
        else:
            with contextlib.suppress(OSError):
                discard(folder)

    def add_name(self, key: str, name: str) -> None:
        """Note one more name of a running download. A full disk loses the note, and then its id names it."""
        folder = self.path(key)
        names = [each for each in _read_note(folder).names if each != name]
        self._store.make()
        with contextlib.suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            (folder / own_files.DOWNLOAD_FILE).write_bytes(msgspec.json.encode(_Note([*names, name], os.getpid())))

    def all(self) -> list[PartialDownload]:
        """Return the downloads that take disk space, running or not."""
        self._store.check()
        with disk_errors(self._root):
            found = [
                PartialDownload(folder, tuple(_read_note(folder).names), self._size_of(folder), self._runs(folder))
                for folder in self._folders()
            ]
        return sorted((each for each in found if each.size_bytes), key=lambda each: each.name)

    def delete(self, download: PartialDownload) -> int:
        """Delete a download unless it runs. Returns the bytes freed."""
        with disk_errors(self._root):
            return download.size_bytes if self._delete(download.folder) else 0

    def sweep(self) -> None:
        """Delete the folders of killed processes that had not downloaded anything yet. Raises OSError."""
        for folder in self._folders():
            if not self._lock(folder).is_held():  # a pull would wait for its own lock
                self._delete_if_empty(folder)
        self._delete_stale_progress()

    def _delete_stale_progress(self) -> None:
        """Delete the files in which killed pulls told their progress (`download.shared_progress`)."""
        files = self._root.glob(f"pull-{'[0-9a-f]' * 24}.progress")
        delete_own(self._root, [file for file in files if not FileLock(file.with_suffix(".lock")).is_held()])

    def _delete_if_empty(self, folder: Path) -> None:
        if is_real_file(folder / own_files.DOWNLOAD_FILE) and not self._size_of(folder):
            self._delete(folder)

    def _delete(self, folder: Path) -> bool:
        if self._may_be_an_earlier_versions(folder):
            return False
        with self._lock(folder).if_free() as is_free:
            if is_free:
                delete_own(self._root, self._temporary_files(folder))
                discard(folder)
                self._delete_stale_progress()
        return is_free

    def _runs(self, folder: Path) -> bool:
        return self._lock(folder).is_held() or self._may_be_an_earlier_versions(folder)

    def _may_be_an_earlier_versions(self, folder: Path) -> bool:
        """Return whether an earlier version may be working on a download.

        An earlier version writes no note, and holds only the lock of its pull.
        """
        if is_real_file(folder / own_files.DOWNLOAD_FILE):
            return False
        return is_pulling(self._root)

    def _size_of(self, folder: Path) -> int:
        files = {*own_files.of_download(folder), *self._temporary_files(folder)}
        return size_of(files - {folder / own_files.DOWNLOAD_FILE})

    def _temporary_files(self, folder: Path) -> list[Path]:
        left = filter(own_files.is_abandoned, self._root.glob(f"new-{_read_note(folder).pid}-*"))
        return [path for each in left for path in own_files.of_temporary(each)]

    def _folders(self) -> list[Path]:
        names = (path.name for path in entries(self._partial.resolve()))
        return [
            self._partial / name
            for name in names
            if own_files.DOWNLOAD_FOLDER.fullmatch(name) and is_real_folder(self._partial / name)
        ]

    def _lock(self, folder: Path) -> FileLock:
        return FileLock(self._root / f"download-{folder.name}.lock")


def is_pulling(root: Path) -> bool:
    """Whether any pull into that store runs."""
    return any(FileLock(path).is_held() for path in root.glob("pull-*.lock"))


def describe(download: Mapping[str, Any]) -> str:
    """A `PartialDownload.document` as a sentence."""
    size_mb = -(-download["bytes"] // MB)
    if download["running"]:
        return f"{download['name']} is being downloaded: {size_mb} MB so far"
    return f"an unfinished download of {download['name']} takes {size_mb} MB: `meshd rm {download['id']}` deletes it"


def discard(folder: Path) -> None:
    """Delete what the caller has downloaded into a folder of its own. Raises OSError."""
    delete_own(folder.parent, own_files.of_download(folder))


def _read_note(folder: Path) -> _Note:
    try:
        return msgspec.json.decode((folder / own_files.DOWNLOAD_FILE).read_bytes(), type=_Note)
    except (OSError, msgspec.DecodeError, UnicodeError):
        return _Note()
