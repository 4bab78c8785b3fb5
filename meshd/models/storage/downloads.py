"""Tracks the store's partial downloads: incomplete pulls, fetches from peers and qspec recordings.

Each has a folder in ``partial/`` that outlives its process, so that the next process can resume. A record in the folder
has the model's names, by which the download is listed and deleted. Workers hold its lock in shared mode, and deletion
needs it exclusively. All calls block, and may raise StoreFull or StateError.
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

# The download id shown to users has this many characters.
_ID_CHARS: Final = 12
_LOCK_WAIT_S: Final = 600.0  # A download waits this long for a deletion to finish.


class _DownloadRecord(msgspec.Struct):
    """The record in a download's folder: the model's names and a process id.

    ``pid`` is the last process that worked on the download, which may also have left temporary folders.
    """

    names: list[str] = []
    pid: int = 0


@dataclass(frozen=True, slots=True)
class PartialDownload:
    """An incomplete download in the store.

    ``names`` lists the names used for the model, with the most specific last. Earlier versions recorded no names.
    """

    folder: Path
    names: tuple[str, ...]
    size_bytes: int
    running: bool

    @property
    def id(self) -> str:
        """The short id that a user can pass to ``meshd rm`` to delete this download."""
        return self.folder.name[:_ID_CHARS]

    @property
    def name(self) -> str:
        return self.names[-1] if self.names else self.id

    def document(self) -> dict[str, Any]:
        """Return the download as the API and ``--json`` show it."""
        return {"name": self.name, "id": self.id, "bytes": self.size_bytes, "running": self.running}


class PartialDownloads:
    """The partial downloads of one store.

    A ``key`` is any string that identifies a download across restarts.
    """

    def __init__(self, store: StoreFolder) -> None:
        self._store = store
        self._root = store.root
        self._partial = store.root / "partial"
        self._finished: set[Path] = set()

    def path(self, key: str) -> Path:
        """Return the path of a download's folder, which need not exist."""
        return self._partial / hashlib.sha256(key.encode()).hexdigest()[:24]

    def folder(self, key: str) -> Path:
        """Return a download's folder, creating it if necessary."""
        folder = self.path(key)
        self._store.make()
        with disk_errors(self._root):
            folder.mkdir(parents=True, exist_ok=True)
        return folder

    @contextlib.contextmanager
    def running(self, key: str, name: str) -> Iterator[Path]:
        """Mark a download of the model ``name`` as running inside this block, which protects it from deletion."""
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
        """Schedule a download's leftover files for deletion when the `running` block exits.

        If another node is still using the files, that node deletes them instead.
        """
        folder = self.path(key)
        if self._lock(folder).is_held():
            self._finished.add(folder)
        else:
            with contextlib.suppress(OSError):
                discard(folder)

    def add_name(self, key: str, name: str) -> None:
        """Record another name for a running download. If the disk is full, the download is listed by its id instead."""
        folder = self.path(key)
        names = [each for each in _read_note(folder).names if each != name]
        self._store.make()
        with contextlib.suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            (folder / own_files.DOWNLOAD_FILE).write_bytes(
                msgspec.json.encode(_DownloadRecord([*names, name], os.getpid()))
            )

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
        """Delete a download unless it is running, and return the bytes freed."""
        with disk_errors(self._root):
            return download.size_bytes if self._delete(download.folder) else 0

    def sweep(self) -> None:
        """Delete the folders of killed processes that had not downloaded anything yet. Raises OSError."""
        for folder in self._folders():
            if not self._lock(folder).is_held():  # Locked folders are skipped, or a pull would wait for its own lock.
                self._delete_if_empty(folder)
        self._delete_stale_progress()

    def _delete_stale_progress(self) -> None:
        """Delete the progress files left by killed pulls (see `download.shared_progress`)."""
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
        """Return whether an earlier meshd version may be working on a download.

        Those versions write no download record, and hold only the pull lock.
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
    """Return whether any pull into the store at ``root`` is running."""
    return any(FileLock(path).is_held() for path in root.glob("pull-*.lock"))


def describe(download: Mapping[str, Any]) -> str:
    """Format a `PartialDownload.document` as a sentence for the user."""
    size_mb = -(-download["bytes"] // MB)
    if download["running"]:
        return f"{download['name']} is being downloaded: {size_mb} MB so far"
    return f"an unfinished download of {download['name']} takes {size_mb} MB: `meshd rm {download['id']}` deletes it"


def discard(folder: Path) -> None:
    """Delete the downloaded files in a folder that the caller owns. Raises OSError."""
    delete_own(folder.parent, own_files.of_download(folder))


def _read_note(folder: Path) -> _DownloadRecord:
    try:
        return msgspec.json.decode((folder / own_files.DOWNLOAD_FILE).read_bytes(), type=_DownloadRecord)
    except (OSError, msgspec.DecodeError, UnicodeError):
        return _DownloadRecord()
