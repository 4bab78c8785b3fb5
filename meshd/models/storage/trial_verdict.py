"""Saves the verdict that a stored model has failed its trial run, so that a restarted node does not serve it again.

A verdict applies only to the files and the version of meshd that it was reached with. A new import, a repair or an upgrade
therefore gets a new trial run. Blocking. Errors: OSError.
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


def stamp_of(model: StoredModel) -> str:
    """Return a text that changes when the config or the weights of a complete model are written again."""
    names = sorted({"config.json", *(tensor.file for tensor in model.open().checkpoint.tensors.values())})
    times = [(model.path / name).stat().st_mtime_ns for name in names]
    return hashlib.sha256(ascii([__version__, names, times]).encode()).hexdigest()


def exists(folder: Path) -> bool:
    """Return whether the model in ``folder`` has failed a trial run, even if that verdict no longer applies."""
    return (folder / VERDICT_FILE).is_file()


def read(folder: Path, stamp: str) -> str:
    """Return why the files with this stamp failed their trial run, or "". A damaged verdict counts as none."""
    try:
        verdict = msgspec.json.decode((folder / VERDICT_FILE).read_bytes(), type=_Verdict)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeError):
        return ""
    return verdict.reason if verdict.stamp == stamp else ""


def save(folder: Path, stamp: str, reason: str) -> None:
    """Save why the files with this stamp failed their trial run."""
    (folder / VERDICT_FILE).write_bytes(msgspec.json.encode(_Verdict(stamp, reason)))
    system.flush(folder / VERDICT_FILE)


def clear(folder: Path) -> None:
    """Delete the verdict on a model that has since passed a trial run."""
    if exists(folder):
        delete_own(folder, [folder / VERDICT_FILE])
