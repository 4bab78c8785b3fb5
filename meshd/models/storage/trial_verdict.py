"""Records that a stored model failed its first test run (trial run), so that a restarted node does not serve it.

The record applies only to the same files and the same meshd version. A new import, a repair or an upgrade therefore
leads to a new trial run. These functions block, and may raise OSError.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

import msgspec

from meshd import __version__, system
from meshd.models.storage.own_files import VERDICT_FILE
from meshd.models.storage.store import StoredModel
from meshd.system.deletion import delete_own


class _Verdict(msgspec.Struct):
    stamp: str
    reason: str


def stamp_of(model: StoredModel, library: Path | None) -> str:
    """Return a fingerprint that changes when meshd's version changes or the model's config or weights are rewritten.

    It also changes with ``library``, the folder of a llama.cpp that was chosen instead of the pinned one.
    """
    names = sorted({"config.json", *(tensor.file for tensor in model.open().checkpoint.tensors.values())})
    times = [(model.path / name).stat().st_mtime_ns for name in names]
    software = f"{__version__} {library.name}" if library else __version__
    return hashlib.sha256(ascii([software, names, times]).encode()).hexdigest()


def exists(folder: Path) -> bool:
    """Return whether a failed test run (trial run) is recorded in ``folder``, even if the record is outdated."""
    return (folder / VERDICT_FILE).is_file()


def read(folder: Path, stamp: str) -> str:
    """Return the recorded reason why the model failed its test run (trial run).

    Returns "" if the record is missing, corrupt, or for files with a fingerprint other than ``stamp``.
    """
    try:
        verdict = msgspec.json.decode((folder / VERDICT_FILE).read_bytes(), type=_Verdict)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeError):
        return ""
    return verdict.reason if verdict.stamp == stamp else ""


def save(folder: Path, stamp: str, reason: str) -> None:
    """Record why the model failed its test run (trial run). ``stamp`` is the fingerprint of its files."""
    (folder / VERDICT_FILE).write_bytes(msgspec.json.encode(_Verdict(stamp, reason)))
    system.flush(folder / VERDICT_FILE)


def clear(folder: Path) -> None:
    """Delete the failure record of a model that has since passed its test run (trial run)."""
    if exists(folder):
        delete_own(folder, [folder / VERDICT_FILE])
