"""Receives a shard (the part of a model that a node needs) tensor by tensor, and installs it.

The caller supplies the bytes. A tensor is trusted only if its SHA-256 matches the manifest, and the manifest only if it
has the requested digest. Each tensor is hashed as it arrives, and is read back only to verify its fast checksum. These
functions block, and each store has one receiver.

There is one file per layer, one for the embedding, and one for the final norm and output head. Each file is either
complete or absent, and the index lists them all. Fetching more layers only adds files, so memory-mapped bytes never
change. A file damaged by a failing disk or power cut counts as absent and is fetched again. Tensors are written in
offset order. Progress is saved every few megabytes, so a transfer can resume. Functions raise ModelRefused, naming the
tensor, StoreFull or StateError.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import Conflict, ModelRefused
from meshd.models.files import FileLock, Progress, disk_errors, temporary_path_for
from meshd.models.formats.checkpoint import (
    DTYPE_BYTES,
    INDEX_FILE,
    JSON_CAP_BYTES,
    QSPEC_FILE,
    SINGLE_FILE,
    TensorInfo,
    encode_header,
    parse_header_untrusted,
    parse_json_untrusted,
    read_capped,
)
from meshd.models.formats.digest import hash_tensor
from meshd.models.formats.manifest import (
    MANIFEST_FILE,
    TOKENIZER_FILES,
    Manifest,
    config_sha256,
    parse_manifest_untrusted,
    read_manifest,
    tokenizer_sha256,
)
from meshd.models.formats.qspec import QSPEC_CAP_BYTES
from meshd.models.formats.spec import TensorGroups, group_tensors, open_folder, refuse_unsafe
from meshd.models.storage import backup
from meshd.models.storage.checksums import Sha256WithChecksum, copy_checksums
from meshd.models.storage.registry import fallback_name
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.system.deletion import size_of
from meshd.system.open_files import OpenFiles
from meshd.vocabulary import LayerRange

METADATA_FILES: Final = ("config.json", "generation_config.json", *TOKENIZER_FILES)
"""The config and tokenizer files, which are transferred whole along with the manifest.

The file of reference outputs (qspec) is too large to be handled in the same way.
"""

COMPANION_CAP_BYTES: Final = QSPEC_CAP_BYTES
# Progress is saved each time this many bytes have been received.
_SAVE_PROGRESS_BYTES: Final = 32 << 20
_FEW_TENSORS: Final = 256  # With more tensors than this, the progress file is no longer rewritten after each one.
# An installation waits at most this long for its lock. Another node that shares this store may hold the lock for as
# long as it takes to hash its download.
_INSTALL_WAIT_S: Final = 3600.0
_PROGRESS_FILE: Final = "progress.json"


@dataclass(frozen=True, slots=True)
class WantedTensor:
    """A tensor that is not fully received. Its bytes ``[have_bytes, size_bytes)`` must still be fetched, in order."""

    name: str
    size_bytes: int
    have_bytes: int


def shard_key(digest: str) -> str:
    """Return the key that identifies a model's shard download in the store.

    Callers must hold `PartialDownloads.running` for this key while they write to an `IncomingShard`.
    """
    return f"digest {digest}"


def free_name(store: ModelStore, name: str, digest: str) -> str:
    """Return the name to store a peer's model under: ``name``, or a fallback if a different local model has it.

    The local model must not be replaced.
    """
    taken = store.find(name)
    # The name may belong to a model that exists but is unreadable.
    meant = taken.manifest.spec.digest if taken else store.digests().get(name, digest)
    is_free = meant == digest or (taken is None and not store.folder_of(name).exists())
    return name if is_free else fallback_name(name, digest)


class _RunningHashes:
    """Hashes tensors as they arrive, so that the sender need not wait while gigabytes are read back from the disk."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running: dict[str, Sha256WithChecksum] = {}

    def add(self, tensor: TensorInfo, offset: int, data: bytes) -> None:
        if offset == 0:
            self._running[tensor.name] = Sha256WithChecksum()
        if tensor.name in self._running:
            self._running[tensor.name].update(data)

    def proves(self, tensor: TensorInfo, sha256: str) -> bool:
        """Return whether a complete tensor has this SHA-256, and save its fast checksum if so.

        A tensor resumed from an earlier transfer is read back from disk.
        """
        total = self._running.pop(tensor.name, None) or self._read(tensor)
        is_valid = total.hexdigest() == sha256
        if is_valid:
            total.save(self._folder)
        return is_valid

    def _read(self, tensor: TensorInfo) -> Sha256WithChecksum:
        total = Sha256WithChecksum()
        hash_tensor(self._folder, tensor, new=lambda _tensor: total)
        return total


class IncomingShard:
    """A partly received shard of the model with ``digest``. Its state is on disk, so it can be resumed.

    One thread may `write` while another installs.
    """

    def __init__(self, store: ModelStore, digest: str, manifest_text: bytes, companions: Mapping[str, bytes]) -> None:
        self.manifest = _checked_manifest(manifest_text, digest)
        self._store = store
        self._folder = store.partial(shard_key(digest))
        self._anatomy = group_tensors(self.manifest.tensors, self.manifest.spec.num_layers, self.manifest.spec.tied)
        self._tensors, self._headers = _plan_files(self.manifest, self._anatomy)
        self._have = self._read_notes()
        self._unsaved_progress_bytes = 0
        self._changing = threading.RLock()  # This lock protects the progress and the open files.
        self._hashing = _RunningHashes(self._folder)
        self._files = OpenFiles()
        with disk_errors(store.root):
            self._write_companions(manifest_text, companions)

    def names(self, layers: LayerRange | None) -> list[str]:
        """Return the names of the tensors that serving ``layers`` needs; empty if ``layers`` is None."""
        return self._anatomy.names(layers) if layers is not None else []

    def wanted(self, layers: LayerRange | None) -> list[WantedTensor]:
        """Return the tensors of ``layers`` that are neither in the store nor fully received yet."""
        stored = self._stored_names()
        files = {self._tensors[name].file for name in self.names(layers) if name not in stored}
        return [
            WantedTensor(tensor.name, tensor.size_bytes, self._have.get(tensor.name, 0))
            for tensor in self._tensors.values()
            if tensor.file in files and self._have.get(tensor.name, -1) != tensor.size_bytes
        ]

    def lacking_bytes(self, layers: LayerRange) -> int:
        """Return the number of bytes still to fetch for ``layers``."""
        return sum(item.size_bytes - item.have_bytes for item in self.wanted(layers))

    def require_space(self, layers: LayerRange) -> None:
        """Raise StoreFull if the missing tensors of ``layers`` do not fit on the disk."""
        self._store.require_space(self.lacking_bytes(layers))

    def write(self, name: str, offset: int, data: bytes) -> bool:
        """Append bytes to a tensor, and return whether it is now complete and verified.

        On a hash mismatch, the tensor's progress is reset and ModelRefused is raised.
        """
        tensor = self._tensors.get(name)
        if tensor is None:
            raise ModelRefused(f"{self.manifest.spec.name} has no tensor {name[:200]!r}")
        if offset != self._have.get(name, 0) or offset + len(data) > tensor.size_bytes:
            raise ModelRefused(
                f"tensor {name!r}: bytes {offset}..{offset + len(data)} came, "
                f"{self._have.get(name, 0)}..{tensor.size_bytes} are wanted"
            )
        with self._changing, disk_errors(self._store.root):
            self._files.write(self._made(tensor.file), tensor.start + offset, data)
            self._have[name] = offset + len(data)
            self._unsaved_progress_bytes += len(data)
            self._hashing.add(tensor, offset, data)
            if self._have[name] < tensor.size_bytes:
                self._note(_SAVE_PROGRESS_BYTES)
                return False
            right = self._hashing.proves(tensor, self.manifest.tensors[name].sha256)
            if not right:
                del self._have[name]
            is_note_short = len(self._have) <= _FEW_TENSORS
            self._note(0 if is_note_short or not right else _SAVE_PROGRESS_BYTES)
        if not right:
            raise ModelRefused(f"tensor {name!r} arrived corrupted: its SHA-256 is not the manifest's")
        return True

    def pause(self) -> None:
        """Save each tensor's progress, so that the next transfer resumes there."""
        self.close()
        with self._changing, disk_errors(self._store.root):
            self._note(0)

    def close(self) -> None:
        """Close the files that `write` keeps open."""
        with self._changing, disk_errors(self._store.root):
            self._files.close()

    def install(
        self, name: str, layers: LayerRange | None, progress: Progress | None = None, qspec: Path | None = None
    ) -> StoredModel:
        """Install the files of ``layers`` in the store, alongside any existing layers of this model.

        If ``layers`` is None, only the metadata files needed to accept requests are installed. ``qspec`` is a file of
        reference outputs on the same disk, which is moved into the model's folder if the model is new to the store.
        """
        model = self.install_part(name, layers, progress, qspec)
        self._finish()
        return model

    def install_part(
        self, name: str, layers: LayerRange | None, progress: Progress | None = None, qspec: Path | None = None
    ) -> StoredModel:
        """Install layers like `install`, but keep the download for the layers still to come."""
        self.close()
        self._store.folder.make()
        with FileLock(self._store.root / f"install-{self.manifest.spec.digest}.lock").held(_INSTALL_WAIT_S):
            return self._install(name, layers, progress, qspec)

    def _install(
        self, name: str, layers: LayerRange | None, progress: Progress | None, qspec: Path | None
    ) -> StoredModel:
        left = self.wanted(layers)
        if left:
            raise ModelRefused(
                f"{name}: {len(left)} tensors of layers {layers} have not come yet, {left[0].name!r} first"
            )
        present = self._stored_names()
        files = self._files_beside(present, layers)
        self._prove(files, progress)
        stored = self._stored()
        if stored is not None:
            with disk_errors(self._store.root), backup.changing(stored.path):
                now = self._stored_names()  # A pull may have replaced the folder in the meantime.
                # Entering `backup.changing` may have repaired the header of a weight file that was unreadable before.
                # If that file has tensors beyond the received layers, it is kept, and only the files still missing are
                # added.
                if not present and not now.keys() <= set(self.names(layers)):
                    self._add(self._files_beside(now, layers), stored.path, now)
                else:
                    staying = {name: file for name, file in now.items() if self._tensors[name].file not in files}
                    self._add(files, stored.path, staying)
            self._forget(files)
            return stored
        with self._store.new_folder() as folder:
            for file in files:
                (self._folder / file).replace(folder / file)
            for companion in (*METADATA_FILES, MANIFEST_FILE):
                if (self._folder / companion).is_file():
                    shutil.copyfile(self._folder / companion, folder / companion)
            if qspec is not None:
                qspec.replace(folder / QSPEC_FILE)
            self._copy_checksums(files, folder)
            self._write_index(folder, keep={})
            try:
                model = self._store.install(folder, name, replaces=False)
            except Conflict:  # A pull installed the model first, and may have more layers.
                for file in files:
                    (folder / file).replace(self._folder / file)
                return self._install(name, layers, progress, None)
        self._forget(files)
        return model

    def restore_metadata_files(self, folder: Path) -> list[str]:
        """Replace the installed config and tokenizer files that differ from the received ones, and return their names."""
        names = []
        with disk_errors(self._store.root), backup.changing(folder):
            for name in ("config.json", *TOKENIZER_FILES):
                ours, theirs = (
                    path.read_bytes() if path.is_file() else None for path in (folder / name, self._folder / name)
                )
                if ours != theirs:
                    names.append(name)
                    if theirs is None:
                        (folder / name).unlink()
                    else:
                        _replace(folder / name, theirs, lasting=True)
        self._forget(())
        self._finish()
        return names

    def _files_beside(self, present: Mapping[str, str], layers: LayerRange | None) -> list[str]:
        """Return the files that hold the tensors of ``layers`` that are not in ``present``."""
        return sorted({self._tensors[name].file for name in self.names(layers) if name not in present})

    def _add(self, files: list[str], folder: Path, present: Mapping[str, str]) -> None:
        """Move finished files into an installed model, flushing each before its rename."""
        self._copy_checksums(files, folder)
        for file in files:
            system.flush(self._folder / file)
            (self._folder / file).replace(folder / file)
        self._write_index(folder, keep=present)
        system.flush(folder)

    def _tensors_in(self, files: list[str]) -> list[TensorInfo]:
        return [tensor for tensor in self._tensors.values() if tensor.file in files]

    def _copy_checksums(self, files: list[str], folder: Path) -> None:
        copy_checksums(
            self._folder, folder, (self.manifest.tensors[each.name].sha256 for each in self._tensors_in(files))
        )

    def _prove(self, files: list[str], progress: Progress | None) -> None:
        """Verify the files on disk, because a power cut can preserve the progress file but lose the data."""
        with disk_errors(self._store.root):
            wrong = TensorChecks(self._folder).damaged_among(self._tensors_in(files), progress) if files else []
        if wrong:
            with self._changing, disk_errors(self._store.root):
                for name in wrong:
                    del self._have[name]
                self._note(0)
            raise ModelRefused(f"{len(wrong)} tensors are damaged on the disk, {wrong[0]!r} first: fetch them again")

    def _stored(self) -> StoredModel | None:
        return self._store.by_digest(self.manifest.spec.digest)

    def _stored_names(self) -> dict[str, str]:
        """Return the file of each stored tensor of this model, or an empty dict if the headers are unreadable."""
        stored = self._stored()
        if stored is None:
            return {}
        try:
            return {tensor.name: tensor.file for tensor in stored.open().checkpoint.tensors.values()}
        except ModelRefused:  # The model's index or its only weight file is damaged.
            return {}

    def _write_index(self, folder: Path, keep: Mapping[str, str]) -> None:
        """Rewrite the safetensors index so that it lists both the stored files and those not fetched yet.

        ``keep`` maps the tensors that are already stored to their files. A model in a single ``model.safetensors``
        needs no index. If none of that file's tensors are kept, it is damaged and is deleted, because readers would
        prefer it to the index.
        """
        single = folder / SINGLE_FILE
        if single.is_file() and keep:
            return
        places = {name: keep.get(name, tensor.file) for name, tensor in self._tensors.items()}
        index = json.dumps({"weight_map": places}, indent=1, sort_keys=True).encode()
        _replace(folder / INDEX_FILE, index, lasting=True)
        single.unlink(missing_ok=True)

    def _made(self, file: str) -> Path:
        """Return a shard file's path, first creating it with its header and full length if it is new."""
        path = self._folder / file
        header = self._headers[file]
        if size_of([path]) <= len(header):
            # The file is never replaced, because another node that shares this store may be writing the same bytes.
            path.touch()
            with path.open("r+b") as made:
                made.write(header)
                made.truncate(max(tensor.end for tensor in self._tensors.values() if tensor.file == file))
        return path

    def _write_companions(self, manifest_text: bytes, companions: Mapping[str, bytes]) -> None:
        for name, content in companions.items():
            if name not in METADATA_FILES or len(content) > COMPANION_CAP_BYTES:
                raise ModelRefused(f"{name[:200]!r} is not part of a model, or too large")
        for name in METADATA_FILES:
            if name in companions:
                _replace(self._folder / name, companions[name])
            else:
                (self._folder / name).unlink(missing_ok=True)
        config = parse_json_untrusted(read_capped(self._folder / "config.json", JSON_CAP_BYTES), "config.json")
        refuse_unsafe(config)
        if config_sha256(config) != self.manifest.config_sha256:
            raise ModelRefused("config.json is not the manifest's")
        if tokenizer_sha256(self._folder) != self.manifest.tokenizer_sha256:
            raise ModelRefused("the tokenizer files are not the manifest's")
        _replace(self._folder / MANIFEST_FILE, manifest_text)

    def _read_notes(self) -> dict[str, int]:
        """Return the saved progress of each tensor whose file still exists."""
        notes: dict[str, int] = {}
        with contextlib.suppress(OSError, ModelRefused):
            notes = parse_json_untrusted(read_capped(self._folder / _PROGRESS_FILE, JSON_CAP_BYTES), _PROGRESS_FILE)
        return {
            name: have
            for name, have in notes.items()
            if (tensor := self._tensors.get(name)) is not None
            and type(have) is int
            and 0 < have <= tensor.size_bytes
            and (self._folder / tensor.file).is_file()
        }

    def _note(self, at_least_bytes: int) -> None:
        if self._unsaved_progress_bytes >= at_least_bytes:
            _replace(self._folder / _PROGRESS_FILE, json.dumps(self._have).encode())
            self._unsaved_progress_bytes = 0

    def _forget(self, files: Iterable[str]) -> None:
        """Discard the saved progress of ``files``, and of any other files that are now in the store."""
        stored = self._stored_names()
        with self._changing, disk_errors(self._store.root):
            gone = {*files, *(self._tensors[name].file for name in stored if name in self._have)}
            self._have = {name: have for name, have in self._have.items() if self._tensors[name].file not in gone}
            if self._have:
                self._note(0)

    def _finish(self) -> None:
        """Delete the download, unless it holds partial data for other layers."""
        if not self._have:
            self._store.downloads.finish(shard_key(self.manifest.spec.digest))


class TensorRepair:
    """Receives replacements for an installed model's damaged tensors, with the interface of `IncomingShard`.

    Tensors are overwritten in place, so a single-file checkpoint keeps its intact tensors and no extra space is needed.
    After an interrupted repair, the tensor is simply still damaged.
    """

    def __init__(self, folder: Path, names: Iterable[str]) -> None:
        self._folder = folder
        self._files = OpenFiles()
        with disk_errors(folder):
            self.manifest = read_manifest(folder)
            self._tensors = {tensor.name: tensor for tensor in open_folder(folder).checkpoint.need(names)}

    def wanted(self) -> list[WantedTensor]:
        """Return the damaged tensors, each to be fetched in full."""
        return [WantedTensor(tensor.name, tensor.size_bytes, 0) for tensor in self._tensors.values()]

    def write(self, name: str, offset: int, data: bytes) -> bool:
        """Write the next bytes of a damaged tensor, and return whether it is now complete and verified."""
        tensor = self._tensors[name]
        if offset + len(data) > tensor.size_bytes:
            raise ModelRefused(f"tensor {name!r} came with more than its {tensor.size_bytes} bytes")
        with disk_errors(self._folder):
            # Resolving strictly avoids recreating a file that was deleted.
            path = (self._folder / tensor.file).resolve(strict=True)
            self._files.write(path, tensor.start + offset, data)
            if offset + len(data) < tensor.size_bytes:
                return False
            self.close()
            system.flush(path)
            if hash_tensor(self._folder, tensor) != self.manifest.tensors[name].sha256:
                raise ModelRefused(f"tensor {name!r} arrived corrupted: its SHA-256 is not the manifest's")
        return True

    def close(self) -> None:
        """Close the files that `write` keeps open."""
        with disk_errors(self._folder):
            self._files.close()


def read_part(folder: Path, tensor: TensorInfo, offset: int, length: int) -> bytes:
    """Read bytes ``[offset, offset + length)`` of a stored tensor for sending, or fewer at the tensor's end."""
    with (folder / tensor.file).open("rb") as file:
        file.seek(tensor.start + offset)
        return file.read(max(0, min(length, tensor.size_bytes - offset)))


def read_metadata_files(model: StoredModel) -> dict[str, bytes]:
    """Return the contents of a model's config and tokenizer files, which are transferred whole."""
    with disk_errors(model.path.parent):
        return {name: (model.path / name).read_bytes() for name in METADATA_FILES if (model.path / name).is_file()}


def _checked_manifest(text: bytes, digest: str) -> Manifest:
    manifest = parse_manifest_untrusted(text)
    if manifest.spec.digest != digest:
        raise ModelRefused(f"a manifest for digest {manifest.spec.digest} came, {digest} was asked for")
    if manifest.missing_files:
        raise ModelRefused(f"the manifest is of a model without {manifest.missing_files[0]}")
    return manifest


def _plan_files(manifest: Manifest, anatomy: TensorGroups) -> tuple[dict[str, TensorInfo], dict[str, bytes]]:
    """Return each tensor's planned location and each file's header. Sizes come from validated shapes."""
    tensors: dict[str, TensorInfo] = {}
    headers: dict[str, bytes] = {}
    for file, members in anatomy.files().items():
        entries = [(name, *_form(name, manifest)) for name in members]
        headers[file] = encode_header(entries)
        size = len(headers[file]) + sum(entry[3] for entry in entries)
        tensors.update({tensor.name: tensor for tensor in parse_header_untrusted(headers[file][8:], file, size)})
    return tensors, headers


def _form(name: str, manifest: Manifest) -> tuple[str, tuple[int, ...], int]:
    record = manifest.tensors[name]
    if record.dtype not in DTYPE_BYTES:
        raise ModelRefused(f"tensor {name!r} has dtype {record.dtype!r}, which is not supported")
    size = DTYPE_BYTES[record.dtype]
    for length in record.shape:
        size *= length
    return record.dtype, record.shape, size


def _replace(path: Path, content: bytes, *, lasting: bool = False) -> None:
    """Replace a file atomically. ``lasting`` flushes before the rename, which is too slow for progress updates."""
    draft = temporary_path_for(path)
    draft.write_bytes(content)
    if lasting:
        system.flush(draft)
    system.replace(draft, path)
