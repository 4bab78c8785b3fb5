"""Receives a model's sidecar file from peers, as `shard.IncomingShard` receives tensors.

All calls block. They raise ModelRefused if the data does not match the manifest, StoreFull or StateError.
"""

from __future__ import annotations

import os
from pathlib import Path

from meshd import system
from meshd.errors import ModelRefused
from meshd.models.files import disk_errors
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.sidecars import Sidecar, record_of
from meshd.models.storage import downloads
from meshd.models.storage.shard import WantedTensor
from meshd.models.storage.store import ModelStore
from meshd.system.open_files import OpenFiles


class IncomingSidecar:
    """An optional model file (sidecar) that is being received for the model in ``folder``.

    Received data stays on disk, so an interrupted transfer can resume.
    """

    def __init__(self, store: ModelStore, folder: Path, sidecar: Sidecar) -> None:
        with disk_errors(folder):
            self.manifest = read_manifest(folder)
        if (record := sidecar.record_in(self.manifest)) is None:
            raise ModelRefused(f"{self.manifest.spec.name} has no {sidecar}")
        self._record, self._folder = record, folder
        self.sha256 = self._record.sha256
        self.key = f"{sidecar} {self.sha256}"  # This identifies the download in the store.
        self._part = store.partial(self.key) / sidecar.file
        self._files = OpenFiles()

    @property
    def lacking_bytes(self) -> int:
        """The number of bytes still to fetch. It is at least one, so that a complete but unverified file gets verified."""
        have = self._part.stat().st_size if self._part.is_file() else 0
        return max(self._record.size_bytes - have, 1)

    def wanted(self) -> list[WantedTensor]:
        return [WantedTensor(self._part.name, self._record.size_bytes, self._record.size_bytes - self.lacking_bytes)]

    def write(self, name: str, offset: int, data: bytes) -> bool:
        """Append bytes to the file. After the last bytes, verify and install the file, and return True."""
        with disk_errors(self._folder):
            self._files.write(self._part, offset, data)
            if offset + len(data) < self._record.size_bytes:
                return False
            self.close()
            os.truncate(self._part, offset + len(data))
            if record_of(self._part) != self._record:
                self._part.unlink()
                raise ModelRefused(f"{name} arrived corrupted: its SHA-256 is not the manifest's")
            system.flush(self._part)
            system.replace(self._part, self._folder / self._part.name)
            downloads.discard(self._part.parent)
        return True

    def close(self) -> None:
        """Close the file that `write` keeps open."""
        with disk_errors(self._folder):
            self._files.close()
