"""Backs up a model's small files and weight headers, like a file system's backup superblock.

The manifest has a hash for each tensor, but nothing protects the manifest itself, the generation config, the index or
the weight file headers, and tensors cannot be located without them. `BACKUP_FILE` therefore holds them all, along with
the config and tokenizer. Whichever copy is damaged is restored from the other, without a network. The qspec can reach a
gigabyte, so only its hash is kept, it is not rehashed when other files change, and it is deleted if damaged.

The backup has three parts: a line with the SHA-256 of the rest, a line of JSON (`_Table`), and a zip archive. A folder
from an earlier version gets a backup at its first check, if its config and tokenizer match its digest. All calls block,
and raise StoreFull or StateError if a repair cannot be written.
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
from meshd.models.files import FileLock, disk_errors, file_sha256, suppress_corruption_errors
from meshd.models.formats.checkpoint import QSPEC_FILE, read_raw_header
from meshd.models.formats.digest import verify_small_files
from meshd.models.storage import repair_log
from meshd.models.storage.own_files import BACKUP_FILE, MODEL_FOLDER, own_names

_SMALL_FILE_SUFFIXES: Final = (".json", ".jinja", ".txt")
_LOCK_WAIT_S: Final = 60.0
# The quick integrity check reads at most this many bytes of a backup's table of contents.
_TABLE_CAP_BYTES: Final = 4 << 20


@dataclass(frozen=True, slots=True)
class _Table:
    """A backup's table of contents.

    ``files`` has the SHA-256 of each small file. ``sizes`` has the length of each weight file, whose header is in the
    archive.
    """

    files: dict[str, str]
    sizes: dict[str, int]


@dataclass(frozen=True, slots=True)
class _Backup:
    table: _Table
    archive: zipfile.ZipFile


def back_up(folder: Path, known_qspec: str = "") -> None:
    """Back up the metadata files and weight headers of a model folder that is known to be intact.

    ``known_qspec`` is the hash of the reference outputs (qspec) if they are unchanged, which saves rehashing them.
    Raises OSError.
    """
    table, packed = _Table({}, {}), io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name in _covered(folder):
            path = folder / name
            if _is_weights(name):
                try:
                    content, _ = read_raw_header(path)
                except ModelRefused:  # A file with a damaged header counts as missing, and is fetched again.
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
    """Return the hash that the backup records for the model's reference outputs (qspec), or "". Raises OSError."""
    backup = _open(folder)
    return backup.table.files.get(QSPEC_FILE, "") if backup else ""


def restore(folder: Path, *, lost_weights: bool = False, qspec: bool = True) -> list[repair_log.RepairEvent]:
    """Restore every file that differs from the backup, and return the new repair log entries.

    A weight file gets back its header and length, so that only its tensors remain to be repaired. A missing weight file
    is treated as never fetched, unless ``lost_weights`` is true. The qspec is checked only if ``qspec`` is true.
    """
    with disk_errors(folder):
        backup = _open(folder)
        wrong = backup is not None and _wrong(folder, backup, lost_weights, qspec)
        if backup is not None and not wrong and _is_complete(folder, backup):
            return []
    try:
        # The check is repeated under the lock, because another process may have been changing the files.
        with locked(folder):
            return _restore(folder, lost_weights, qspec)
    except (StateError, StoreFull):
        if wrong:
            raise
        return []  # A full or read-only store can still serve the model without an updated backup.


@contextlib.contextmanager
def changing(folder: Path) -> Iterator[None]:
    """Lock a model's files for a change, and update their backup afterwards.

    Files must be added or replaced inside this block. Otherwise the next integrity check reverts the change.
    """
    # A folder that is still being built needs no lock, because no other process uses it.
    is_installed = MODEL_FOLDER.fullmatch(folder.name) is not None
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
    """Recreate a missing or damaged backup, unless the model's config or tokenizer is damaged too."""
    try:
        verify_small_files(folder)
    except ModelRefused:
        return []
    damaged = (folder / BACKUP_FILE).exists()
    back_up(folder)
    return [repair_log.append(folder, "repaired", [BACKUP_FILE], "the model's files")] if damaged else []


def _open(folder: Path) -> _Backup | None:
    """Read a model folder's backup, or return None if it is missing or damaged."""
    stated = table = packed = b""
    with (
        contextlib.suppress(FileNotFoundError),
        suppress_corruption_errors(),
        (folder / BACKUP_FILE).open("rb") as file,
    ):
        stated = file.readline()
        table = file.readline()
        # Reading without a size would hold the data in memory twice.
        packed = file.read(os.fstat(file.fileno()).st_size)
    total = hashlib.sha256(table)
    total.update(packed)
    if stated != f"{total.hexdigest()}\n".encode():
        return None
    document = json.loads(table)
    # The user's own files are ignored. Earlier versions backed them up too, and so reverted any edits.
    own = own_names(folder, [*document["files"], *document["sizes"]])
    files = {name: sha256 for name, sha256 in document["files"].items() if name in own}
    sizes = {name: size for name, size in document["sizes"].items() if name in own}
    return _Backup(_Table(files, sizes), zipfile.ZipFile(io.BytesIO(packed)))


def _wrong(folder: Path, backup: _Backup, lost_weights: bool, qspec: bool) -> list[str]:
    """Return the names of the files that differ from the backup. Missing reference outputs (qspec) are not reported."""
    wrong = []
    for name in (*backup.table.files, *backup.table.sizes):
        if name == QSPEC_FILE and not qspec:
            continue
        path, valid = folder / name, False
        if not path.is_file():
            valid = name == QSPEC_FILE or (name in backup.table.sizes and not lost_weights)
        elif name in backup.table.files:
            with suppress_corruption_errors():
                valid = file_sha256(path) == backup.table.files[name]
        elif path.stat().st_size == backup.table.sizes[name]:
            header = backup.archive.read(name)
            with suppress_corruption_errors():
                valid = _beginning(path, len(header)) == header
        if not valid:
            wrong.append(name)
    return wrong


def _is_complete(folder: Path, backup: _Backup) -> bool:
    """Return whether the backup is up to date: no file was added, and the reference outputs (qspec) were not deleted."""
    covered = set(_covered(folder))
    return set(backup.table.files) <= covered <= {*backup.table.files, *backup.table.sizes}


def _covered(folder: Path) -> list[str]:
    files = (
        folder / name
        for name in own_names(folder, (path.name for path in folder.iterdir()))
        if not name.startswith(".")
    )
    return sorted(
        path.name for path in files if path.suffix in (*_SMALL_FILE_SUFFIXES, ".safetensors") and path.is_file()
    )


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
        # This raises if the store's disk is unmounted, before a lock file could be created in the empty mount point.
        folder.stat()
        with FileLock(folder.parent / "backup.lock").held(_LOCK_WAIT_S):
            yield
