"""Detects whether the disk that holds the model store is missing.

An empty mount point looks like a new store. A store therefore contains `MARK_FILE`, and the state folder has an empty
marker for each path at which this device has seen a store. A path with a marker but no store counts as missing, and is
neither read as empty nor written to. A plain ``models`` folder inside the state folder needs no marker, because it
cannot go missing on its own. A path without a marker also counts as missing if the system expects a disk to be mounted
there (`system/mounts.py`). All calls block.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from itertools import chain
from pathlib import Path
from typing import Final

from meshd.errors import StateError, StoreMissing
from meshd.models.storage.own_files import is_model_folder
from meshd.system.mounts import vacant_mount_point

# This empty file distinguishes a model store from an empty mount point.
MARK_FILE: Final = ".meshd-store"
REGISTRY_FILE: Final = "registry.json"
# This subfolder of the state folder has a marker file for each store that the device has used.
KNOWN_STORES_FOLDER: Final = "stores"


class StoreFolder:
    """The store's folder ``root``, with checks that its disk is present.

    A marker in the state folder ``state`` records that the store exists. If ``state`` is None, a missing disk is
    detected only through a dangling symlink.
    """

    def __init__(self, root: Path, state: Path | None = None) -> None:
        self.root = root
        self._state = state
        self._own_files = root / MARK_FILE, root / REGISTRY_FILE

    def exists(self) -> bool:
        """Return whether the store has been created. Raises StoreMissing if its disk is missing."""
        cause = ""
        try:
            if self._holds_a_store():
                self.remember()
                return True
        except OSError as error:  # The server of a network share may be down, for example.
            cause = f" ({error.strerror})"
        link = _broken_link(self.root)
        note = self._note()
        is_known = note is not None and os.path.lexists(note)
        to_delete = [str(path) for path in (link, note if is_known else None) if path]
        if to_delete:
            raise StoreMissing(
                f"the model store {self.root} is missing{cause}: connect and mount its disk."
                f" If it is gone for good, delete {' and '.join(to_delete)}"
            )
        if mount_point := self._awaited_disk():
            raise StoreMissing(
                f"the model store {self.root} is missing: no disk is mounted at {mount_point}."
                f" To store models there without one, make the empty file {self.root / MARK_FILE}"
            )
        return False

    def check(self) -> None:
        """Raise StoreMissing if the store's disk or folder has gone."""
        self.exists()

    def silence(self) -> StateError:
        """Return the error to raise when access to the store hangs."""
        return StateError(f"the model store {self.root} does not answer: check its disk or its server")

    def make(self) -> None:
        """Create the store if it does not exist. Raises StoreMissing or StateError."""
        if self.exists():
            return
        try:
            self.root.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StateError(
                f"the model store {self.root} cannot be made: {error} (models_dir or MESHD_STATE_DIR: another place)"
            ) from error
        with contextlib.suppress(OSError):  # The caller's next write reports a full or read-only disk.
            (self.root / MARK_FILE).touch()
            self.remember()

    def is_on_a_disk_of_its_own(self) -> bool:
        """Return whether the store is, or would be, on another disk than the system and the state folder. Raises OSError."""
        root = self.root.absolute()
        others = Path(root.anchor), self._state or root
        return _device_of(root) not in map(_device_of, others)

    def remember(self) -> None:
        """Record in the state folder that this store exists. Does nothing if the state folder cannot be written."""
        note = self._note()
        if note is not None and not os.path.lexists(note):
            with contextlib.suppress(OSError):
                note.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                note.parent.mkdir(exist_ok=True)
                note.touch()

    def _holds_a_store(self) -> bool:
        """Return whether the folder contains the store's marker file, a registry or a model.

        Earlier versions wrote no marker, and copying the folder may lose it.
        """
        is_marked = any(path.exists() for path in self._own_files)
        return is_marked or any(map(is_model_folder, self.root.glob("m-*")))

    def _awaited_disk(self) -> Path | None:
        """Return the mount point at or above the store whose disk is not mounted, if any.

        A mount point that also contains the state folder is ignored, since it is in use as a plain folder.
        """
        if self._state is None:
            return None
        mount_point = vacant_mount_point(self.root)
        return None if mount_point is None or self._state.resolve().is_relative_to(mount_point) else mount_point

    def _note(self) -> Path | None:
        """Return the path of the marker file that records that this device has used the store. The file need not exist.

        Returns None if there is no state folder, or if the store is its ordinary ``models`` subfolder and so cannot go
        missing on its own.
        """
        if self._state is None:
            return None
        root = self.root.absolute()
        is_default = root == self._state.absolute() / "models"
        if is_default and not os.path.lexists(root):
            return None
        note = self._state / KNOWN_STORES_FOLDER / hashlib.sha256(os.fsencode(root)).hexdigest()[:12]
        if not is_default or os.path.lexists(note):
            return note
        leads_elsewhere = os.path.ismount(root) or Path(os.path.realpath(root)).parent != self._state.resolve()
        return note if leads_elsewhere else None


def _broken_link(path: Path) -> Path | None:
    """Return the dangling symlink at or above ``path``, if there is one."""
    nearest = _nearest(path)
    return None if os.path.exists(nearest) else nearest  # noqa: PTH110 - Path.exists can raise


def _device_of(path: Path) -> int:
    return _nearest(path).stat().st_dev


def _nearest(path: Path) -> Path:
    """Return the nearest existing path at or above ``path``.

    If there is none, as for a missing Windows drive, the working directory is returned.
    """
    return next(filter(os.path.lexists, chain([path], path.parents)), Path())
