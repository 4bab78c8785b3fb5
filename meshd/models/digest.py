"""Tensor hashing: a SHA-256 cache, building a folder's manifest, and verifying a shard against it.

`meshd.models.manifest` defines the model's identity. A node verifies only its own layers, since it may hold no others. Blocks
while reading uncached weights, so call it in a thread. Errors: ModelRefused naming file and tensor.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from io import RawIOBase
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.models.checkpoint import TensorInfo, read_header
from meshd.models.files import Progress
from meshd.models.manifest import (
    Manifest,
    TensorRecord,
    config_sha256,
    digest_of,
    read_manifest,
    tokenizer_sha256,
)
from meshd.models.spec import open_folder, read_spec
from meshd.vocabulary import LayerRange

# --- hashes of tensors ------------------------------------------------------------------------------------------------
# The cache key is a file's device, inode, size and mtime in nanoseconds. That is safe because stored models are never rewritten
# in place. Hashing runs at about 1 GB/s. An unreadable or unwritable cache only costs time; an unreadable model file raises
# OSError.

_CHUNK_BYTES: Final = 1 << 20
_FILES_CAP: Final = 512


class TensorHashes:
    """Hashes of tensors under one root, cached in ``cache_file``."""

    def __init__(self, cache_file: Path) -> None:
        self._cache_file = cache_file
        self._lock = threading.Lock()
        self._known: dict[str, dict[str, str]] | None = None

    def of(
        self, folder: Path, tensors: Iterable[TensorInfo], read_bytes: Callable[[int], None] | None = None
    ) -> dict[str, str]:
        """``name -> sha256`` of ``tensors``. ``read_bytes`` receives the size of each finished tensor."""
        by_file: dict[str, list[TensorInfo]] = {}
        for tensor in tensors:
            by_file.setdefault(tensor.file, []).append(tensor)
        found: dict[str, str] = {}
        for name, wanted in sorted(by_file.items()):
            with (folder / name).open("rb", buffering=0) as file:
                identity = _identity(file.fileno())
                hashes = self._lookup(identity)
                news: dict[str, str] = {}
                for tensor in sorted(wanted, key=lambda item: item.start):
                    key = f"{tensor.start}:{tensor.end}"
                    value = hashes.get(key)
                    if value is None:
                        value = news[key] = _hash(file, tensor.start, tensor.end)
                    found[tensor.name] = value
                    if read_bytes is not None:
                        read_bytes(tensor.size_bytes)
                if news and _identity(file.fileno()) == identity:
                    self._remember({identity: news})
        return found

    def remember(self, folder: Path, hashes: Mapping[str, str]) -> None:
        """Cache the tensor hashes computed while a folder was written."""
        news: dict[str, dict[str, str]] = {}
        for path in folder.glob("*.safetensors"):
            with path.open("rb") as file:
                places = {f"{tensor.start}:{tensor.end}": hashes[tensor.name] for tensor in read_header(path)}
                news[_identity(file.fileno())] = places
        self._remember(news)

    def _lookup(self, identity: str) -> dict[str, str]:
        with self._lock:
            return dict(self._load().get(identity, {}))

    def _remember(self, news: Mapping[str, dict[str, str]]) -> None:
        """``news``: hashes by the identity of their file."""
        with self._lock:
            self._known = None  # another process may have written since
            known = self._load()
            for identity, hashes in news.items():
                known[identity] = {**known.pop(identity, {}), **hashes}  # moved to the end: the newest are kept
            while len(known) > _FILES_CAP:
                del known[next(iter(known))]
            with contextlib.suppress(OSError):
                draft = self._cache_file.with_name(f"{self._cache_file.name}.{os.getpid()}.{threading.get_ident()}")
                draft.write_bytes(json.dumps(known).encode())
                draft.replace(self._cache_file)

    def _load(self) -> dict[str, dict[str, str]]:
        if self._known is None:
            self._known = {}
            with contextlib.suppress(OSError, ValueError):
                document = json.loads(self._cache_file.read_bytes())
                if isinstance(document, dict) and all(isinstance(item, dict) for item in document.values()):
                    self._known = document
        return self._known


def _identity(descriptor: int) -> str:
    status = os.fstat(descriptor)
    return f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_mtime_ns}"


def _hash(file: RawIOBase, start: int, end: int) -> str:
    total = hashlib.sha256()
    buffer = memoryview(bytearray(_CHUNK_BYTES))
    file.seek(start)
    position = start
    while position < end:
        got = file.readinto(buffer[: end - position])
        if not got:
            raise OSError(f"the file ends at byte {position}, a tensor at {end}")
        total.update(buffer[:got])
        position += got
    return total.hexdigest()


# --- manifests --------------------------------------------------------------------------------------------------------


def make_manifest(
    path: Path, name: str, source: str, hashes: TensorHashes, progress: Progress | None = None
) -> Manifest:
    """The manifest of the folder at ``path``. Tensors of missing files are recorded without a hash."""
    folder = open_folder(path)
    checkpoint = folder.checkpoint
    checkpoint.refuse_damaged()
    found = hashes.of(path, checkpoint.tensors.values(), _counter("hash", checkpoint.tensors.values(), progress))
    records = {
        tensor.name: TensorRecord(tensor.file, tensor.dtype, tensor.shape, found[tensor.name])
        for tensor in checkpoint.tensors.values()
    }
    records.update({tensor: TensorRecord(file, "", (), "") for tensor, file in checkpoint.absent.items()})
    config, tokenizer = config_sha256(folder.config), tokenizer_sha256(path)
    spec = read_spec(folder, name, "")
    return Manifest(
        spec=replace(spec, digest=digest_of(config, tokenizer, records, spec.dtype)),
        source=source,
        config_sha256=config,
        tokenizer_sha256=tokenizer,
        tensors=records,
    )


def verify_shard(
    path: Path, layers: LayerRange, hashes: TensorHashes, progress: Progress | None = None
) -> tuple[TensorInfo, ...]:
    """Verify config, tokenizer and the tensors of ``layers`` against the manifest. Returns the tensors' headers."""
    manifest = read_manifest(path)
    folder = open_folder(path)
    if config_sha256(folder.config) != manifest.config_sha256:
        raise ModelRefused(f"{path}: config.json is not the one of the manifest; pull the model again")
    if tokenizer_sha256(path) != manifest.tokenizer_sha256:
        raise ModelRefused(f"{path}: the tokenizer files are not those of the manifest; pull the model again")
    tensors = folder.tensors_of(layers)
    for tensor in tensors:
        _check_shape(tensor, manifest)
    found = hashes.of(path, tensors, _counter("verify", tensors, progress))
    for tensor in tensors:
        if found[tensor.name] != manifest.tensors[tensor.name].sha256:
            raise ModelRefused(f"{tensor.file}: tensor {tensor.name!r} is damaged; pull the model again")
    return tensors


def _check_shape(tensor: TensorInfo, manifest: Manifest) -> None:
    record = manifest.tensors.get(tensor.name)
    if record is None or not record.sha256:
        raise ModelRefused(
            f"{tensor.file}: tensor {tensor.name!r} was not there when the model was stored; pull it again"
        )
    if (tensor.dtype, tensor.shape) != (record.dtype, record.shape):
        raise ModelRefused(
            f"{tensor.file}: tensor {tensor.name!r} is {tensor.dtype} {list(tensor.shape)}, "
            f"the manifest says {record.dtype} {list(record.shape)}"
        )


def _counter(stage: str, tensors: Iterable[TensorInfo], progress: Progress | None) -> Callable[[int], None] | None:
    """A running total for ``progress``."""
    if progress is None:
        return None
    total = sum(tensor.size_bytes for tensor in tensors)
    done = 0

    def add(size: int) -> None:
        nonlocal done
        done += size
        progress(stage, done, total)

    return add
