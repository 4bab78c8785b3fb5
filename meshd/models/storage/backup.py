"""A backup of the small files and weight headers in a model's folder, like a file system's backup superblock.

The manifest has a hash for each tensor, but nothing vouches for the manifest itself, the generation config, the index or the
headers of the weight files, and without them no tensor can be found. So `BACKUP_FILE` holds them all, with config and tokenizer.
Whichever of the two copies is damaged is written again from the other, without a network. A qspec is too large for that: only
its hash is kept, and a damaged one is deleted. It may have a gigabyte, so a change of other files does not hash it again.

The file has three parts: a line with the SHA-256 of the rest, a line of JSON (`_Table`), and a zip archive. A folder of an
earlier version gets one at its first check, if config and tokenizer are those of its digest. Blocking. Errors: StoreFull and
StateError where a repair cannot be written.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import os
import zipfile
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import ModelRefused, StateError, StoreFull
from meshd.models.files import FileLock, disk_errors, file_sha256, unless_rotten
from meshd.models.formats.checkpoint import QSPEC_FILE, read_raw_header
from meshd.models.formats.digest import verify_small_files
from meshd.models.storage import repair_log
from meshd.models.storage.own_files import BACKUP_FILE, MODEL_FOLDER, own_names

_SMALL: Final = (".json", ".jinja", ".txt")
_LOCK_WAIT_S: Final = 60.0
_TABLE_CAP_BYTES: Final = 4 << 20


@dataclass(frozen=True, slots=True)
class _Table:
    """A backup's table of contents.

    ``files``: the SHA-256 of each small file. ``sizes``: the length of each weight file, whose header is in the archive.
    """

    files: dict[str, str]
    sizes: dict[str, int]


@dataclass(frozen=True, slots=True)
class _Backup:
    table: _Table
    archive: zipfile.ZipFile


def back_up(folder: Path, known_qspec: str = "") -> None:
    """Write the backup of a folder that is known to be sound. ``known_qspec``: the qspec's hash, if it stays. Raises OSError."""
    table, packed = _Table({}, {}), io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name in _covered(folder):
            path = folder / name
            if _is_weights(name):
                try:
                    content, _ = read_raw_header(path)
                except ModelRefused:  # it counts as absent, and is fetched again
                    continue
                table.sizes[name] = path.stat().st_size
            elif name == QSPEC_FILE:
                table.files[name] = known_qspec or file_sha256(path)
                content = b""
            else:
                content = path.read_bytes()
                table.files[name] = hashlib.sha256(content).hexdigest()
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED, compresslevel=1)
    rest = json.dumps(asdict(table)).encode() + b"\n" + packed.getvalue()
    _write(folder / BACKUP_FILE, hashlib.sha256(rest).hexdigest().encode() + b"\n" + rest)


def differs(folder: Path, names: Iterable[str]) -> bool:
    """Check quickly whether any of the named small files differs from the backup, so that `restore` is needed."""
    try:
        with (folder / BACKUP_FILE).open("rb") as file:
            file.readline(_TABLE_CAP_BYTES)
            files = json.loads(file.readline(_TABLE_CAP_BYTES))["files"]
        return any(file_sha256(folder / name) != files[name] for name in names)
    except (OSError, ValueError, KeyError, TypeError):
        return (folder / BACKUP_FILE).is_file()


def qspec_sha256(folder: Path) -> str:
    """The hash that the qspec should have; "" if none is noted. Raises OSError."""
    backup = _open(folder)
    return backup.table.files.get(QSPEC_FILE, "") if backup else ""


def restore(folder: Path, *, lost_weights: bool = False, qspec: bool = True) -> list[repair_log.RepairEvent]:
    """Put back whatever differs from the backup, and return what was logged about it.

    A weight file gets back its header and its length, so that only its tensors are left to repair. A missing one counts as never
    fetched, unless ``lost_weights`` is set. Without ``qspec``, that file is left unchecked.
    """
    with disk_errors(folder):
        backup = _open(folder)
        wrong = backup is not None and _wrong(folder, backup, lost_weights, qspec)
        if backup is not None and not wrong and _is_complete(folder, backup):
            return []
    try:
        with locked(folder):  # check again: another process may have been in the middle of a change
            return _restore(folder, lost_weights, qspec)
    except (StateError, StoreFull):
        if wrong:
            raise
        return []  # a store that is full or read-only serves without a new backup


@contextlib.contextmanager
def changing(folder: Path) -> Iterator[None]:
    """Lock a model's files for a change, and renew their backup afterwards.

    Add or replace files of a model inside this block, or the next check undoes the change.
    """
    is_installed = MODEL_FOLDER.fullmatch(folder.name) is not None  # nobody else changes a folder that is being built
    with locked(folder) if is_installed else contextlib.nullcontext():
        if not (folder / BACKUP_FILE).is_file():
            yield
            return
        _restore(folder, lost_weights=False, qspec=False)
        before = _qspec_stamp(folder)
        yield
        back_up(folder, qspec_sha256(folder) if _qspec_stamp(folder) == before else "")


def _qspec_stamp(folder: Path) -> tuple[int, ...]:
    try:
        status = (folder / QSPEC_FILE).stat()
    except FileNotFoundError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns


def _restore(folder: Path, lost_weights: bool, qspec: bool) -> list[repair_log.RepairEvent]:
    backup = _open(folder)
    if backup is None:
        return _renew(folder)
    wrong, entries = _wrong(folder, backup, lost_weights, qspec), []
    for name in wrong:
        if name == QSPEC_FILE:
            (folder / name).unlink(missing_ok=True)
            entries.append(repair_log.append(folder, "discarded", [name]))
        elif name in backup.table.sizes:
            (folder / name).touch()
            with (folder / name).open("r+b") as file:
                file.write(backup.archive.read(name))
                file.truncate(backup.table.sizes[name])
            system.flush(folder / name)
        else:
            _write(folder / name, backup.archive.read(name))
    if restored := [name for name in wrong if name != QSPEC_FILE]:
        entries.append(repair_log.append(folder, "repaired", restored, "its backup"))
    if not _is_complete(folder, backup):
        back_up(folder, backup.table.files.get(QSPEC_FILE, ""))
    return entries


def _renew(folder: Path) -> list[repair_log.RepairEvent]:
    """Replace a missing or damaged backup, unless the model's own small files are damaged too."""
    try:
        verify_small_files(folder)
    except ModelRefused:
        return []
    damaged = (folder / BACKUP_FILE).exists()
    back_up(folder)
    return [repair_log.append(folder, "repaired", [BACKUP_FILE], "the model's files")] if damaged else []


def _open(folder: Path) -> _Backup | None:
    """Read a folder's backup; None if there is none, or a damaged one."""
    stated = table = packed = b""
    with contextlib.suppress(FileNotFoundError), unless_rotten(), (folder / BACKUP_FILE).open("rb") as file:
        stated = file.readline()
        table = file.readline()
        packed = file.read(os.fstat(file.fileno()).st_size)  # without a size, it would be in memory twice
    total = hashlib.sha256(table)
    total.update(packed)
    if stated != f"{total.hexdigest()}\n".encode():
        return None
    said = json.loads(table)
    # Earlier versions also backed up what the owner had put into the folder, and undid each change to it.
    own = own_names(folder, [*said["files"], *said["sizes"]])
    files = {name: sha256 for name, sha256 in said["files"].items() if name in own}
    sizes = {name: size for name, size in said["sizes"].items() if name in own}
    return _Backup(_Table(files, sizes), zipfile.ZipFile(io.BytesIO(packed)))


def _wrong(folder: Path, backup: _Backup, lost_weights: bool, qspec: bool) -> list[str]:
    """The files that are not as the backup has them. A qspec that is gone is not damaged."""
    wrong = []
    for name in (*backup.table.files, *backup.table.sizes):
        if name == QSPEC_FILE and not qspec:
            continue
        path, sound = folder / name, False
        if not path.is_file():
            sound = name == QSPEC_FILE or (name in backup.table.sizes and not lost_weights)
        elif name in backup.table.files:
            with unless_rotten():
                sound = file_sha256(path) == backup.table.files[name]
        elif path.stat().st_size == backup.table.sizes[name]:
            header = backup.archive.read(name)
            with unless_rotten():
                sound = _beginning(path, len(header)) == header
        if not sound:
            wrong.append(name)
    return wrong


def _is_complete(folder: Path, backup: _Backup) -> bool:
    """Return whether the backup still covers the folder: no file has come since, and the qspec has not gone."""
    covered = set(_covered(folder))
    return set(backup.table.files) <= covered <= {*backup.table.files, *backup.table.sizes}


def _covered(folder: Path) -> list[str]:
    files = (
        folder / name
        for name in own_names(folder, (path.name for path in folder.iterdir()))
        if not name.startswith(".")
    )
    return sorted(path.name for path in files if path.suffix in (*_SMALL, ".safetensors") and path.is_file())


def _is_weights(name: str) -> bool:
    return name.endswith(".safetensors") and name != QSPEC_FILE


def _beginning(path: Path, size: int) -> bytes:
    with path.open("rb") as file:
        return file.read(size)


def _write(path: Path, content: bytes) -> None:
    draft = path.with_name(f".{path.name}.new")
    try:
        draft.write_bytes(content)
        system.flush(draft)
        system.replace(draft, path)
        system.flush(path.parent)
    finally:
        draft.unlink(missing_ok=True)


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Keep other processes from changing a model's files inside this block."""
    with disk_errors(folder):
        folder.stat()  # or the lock would be made below the mount point of a disk that is gone
        with FileLock(folder.parent / "backup.lock").held(_LOCK_WAIT_S):
            yield
