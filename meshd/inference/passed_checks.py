"""Caches the start-up checks that an engine has passed on this device, so that the next start can skip them.

A check is identified by a hash of everything that affects its result: the model's digest, the layers, the arithmetic,
this device and meshd's own code. A passed check leaves an empty file in the store, whose name holds that hash and any
numeric result. A failing disk therefore has no content to corrupt, and losing a file only repeats the check. Results
expire after a week, because hardware can degrade. All calls block.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import platform
import re
import time
from pathlib import Path
from typing import Final

from meshd.system.deletion import delete_own, size_of
from meshd.system.machine import this_machine

# A passed check is remembered for this many seconds.
VALID_S: Final = 7 * 24 * 3600.0
_MARKER_FILE_NAME: Final = re.compile(r"[0-9a-f]{32}(-[0-9]+)?")


class PassedChecks:
    """The cache of passed checks in the model store at ``root``. Any values with a stable ``repr`` can identify a check."""

    def __init__(self, root: Path) -> None:
        self._folder = root / "checked"

    def has(self, *check: object) -> bool:
        """Whether ``check`` has passed recently."""
        return _is_valid(self._path(check))

    def result_of(self, *check: object) -> int | None:
        """Return the numeric result of a recent run of ``check``, or None."""
        with contextlib.suppress(OSError):
            for path in self._folder.glob(f"{self._path(check).name}-*"):
                if _MARKER_FILE_NAME.fullmatch(path.name) and _is_valid(path):
                    return int(path.name.partition("-")[2])
        return None

    def add(self, *check: object, result: int | None = None, valid_s: float = VALID_S) -> None:
        """Record that ``check`` has passed, with an optional ``result``, and delete expired records.

        The new record is valid for ``valid_s`` seconds.
        """
        with contextlib.suppress(OSError):
            self._folder.mkdir(exist_ok=True)
            mark = self._path(check)
            if result is not None:
                mark = mark.with_name(f"{mark.name}-{result}")
            mark.touch()
            if valid_s < VALID_S:
                backdated = time.time() - VALID_S + valid_s
                os.utime(mark, (backdated, backdated))
            marks = [
                path
                for path in self._folder.iterdir()
                if _MARKER_FILE_NAME.fullmatch(path.name) and not size_of([path])
            ]
            delete_own(self._folder, [path for path in marks if path.is_file() and not _is_valid(path)])

    def _path(self, check: tuple[object, ...]) -> Path:
        named = ascii((platform.node(), this_machine().host, _source_hash(), check))
        return self._folder / hashlib.sha256(named.encode()).hexdigest()[:32]


def _is_valid(path: Path) -> bool:
    try:
        return abs(time.time() - path.stat().st_mtime) < VALID_S
    except OSError:
        return False


@functools.cache
def _source_hash() -> str:
    """Return a hash of the engines' source code, which detects changes even within one version."""
    package = Path(__file__).parent
    files = sorted([*package.rglob("*.py"), *(package.parent / "models").rglob("*.py")])
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()
