"""The block list: a file of node ids, one per line, that bars a lost device without a mesh key rotation.

The file is reloaded when it changes. `BlockList.read` raises if it is damaged; call it once at start. Other lookups use the last
good list and log the damage once.
"""

from __future__ import annotations

import logging
from pathlib import Path

from meshd import user_text
from meshd.errors import StateError
from meshd.system.state_folder import write_whole
from meshd.vocabulary import NodeId, is_node_id

_log = logging.getLogger(__name__)


class BlockList:
    """The block list, cached by modification time. A missing file is an empty list."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._stamp: tuple[int, int] | None = None
        self._barred: frozenset[NodeId] = frozenset()
        self._last_error = ""
        self._unwritten: frozenset[NodeId] = frozenset()

    def __contains__(self, node_id: object) -> bool:
        return node_id in self.current()

    def current(self) -> frozenset[NodeId]:
        """Return the blocked ids from disk. If the file is unreadable, log it and return the last good list."""
        try:
            return self.read() | self._unwritten
        except StateError as error:
            if error.message != self._last_error:
                self._last_error = error.message
                _log.warning("%s; the last good list stays in force", error.message)
            return self._barred | self._unwritten

    def read(self) -> frozenset[NodeId]:
        """Return the blocked ids in the file. Raises StateError with the file name and any invalid line."""
        try:
            stat = self._path.stat()
            stamp = (stat.st_mtime_ns, stat.st_size)
            if stamp != self._stamp:
                self._barred, self._stamp = _parse(self._path, user_text.read(self._path)), stamp
        except FileNotFoundError:
            self._barred, self._stamp = frozenset(), None
        except OSError as error:
            raise StateError(f"block list {self._path} cannot be read: {error.strerror or error}") from error
        except user_text.Unreadable as error:
            raise StateError(f"block list {self._path}: {error}") from error
        return self._barred

    def add(self, node_id: NodeId) -> None:
        """Block a node at once, in memory. Only `write` saves that to the file."""
        self._unwritten |= {node_id}

    def write(self) -> None:
        """Append the nodes that were added. The other lines stay as they are. Raises StateError."""
        added = self._unwritten
        try:
            if lines := "".join(f"{node_id}\n" for node_id in sorted(added - self.read())):
                before = user_text.read(self._path) if self._path.exists() else ""
                write_whole(self._path, f"{before.rstrip()}\n{lines}".lstrip().encode())
        except OSError as error:
            raise StateError(f"block list {self._path} cannot be written: {error.strerror or error}") from error
        self._unwritten -= added


def _parse(path: Path, text: str) -> frozenset[NodeId]:
    barred = set()
    for number, line in user_text.entries(text):
        word = line.partition("#")[0].strip(" \t,;").lower()
        if not is_node_id(word):
            raise StateError(
                f"block list {path}, line {number}: {word[:64]!r} is not a node id as `meshd peers --json` shows it"
            )
        barred.add(NodeId(word))
    return frozenset(barred)
