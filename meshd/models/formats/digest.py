"""Hashes tensors to build a folder's manifest and to verify stored weights against it.

`manifest` defines the model's identity. Hashes are never cached between checks, because a worn memory card corrupts
bytes without changing a file's size or date. A core with SHA instructions hashes more than 1 GB per second. All calls
block, so run them in a thread. They raise ModelRefused, naming the file and tensor, or OSError if a file cannot be
opened.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from meshd.errors import ModelRefused
from meshd.models.files import Progress, suppress_corruption_errors
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, Checkpoint, TensorInfo, parse_json_untrusted, read_capped
from meshd.models.formats.manifest import (
    Manifest,
    TensorRecord,
    config_sha256,
    digest_of,
    read_manifest,
    tokenizer_sha256,
)
from meshd.models.formats.spec import ModelFolder, kv_values, open_folder, read_spec
from meshd.models.gguf.architectures import Survey
from meshd.models.gguf.embedder import embedder_in
from meshd.system import device

# Tensors are read and hashed in chunks of this size.
_CHUNK_BYTES: Final = 1 << 20
_MAX_THREADS: Final = 4  # Hashing uses at most this many threads, because more would outpace most disks.
_PROGRESS_INTERVAL_S: Final = (
    0.25  # Progress reports are rate-limited, because each may update the node's gossip advertisement.
)


class RunningHash(Protocol):
    """An incremental hasher with the ``hashlib`` interface."""

    def update(self, data: memoryview, /) -> None: ...
    def hexdigest(self) -> str: ...


NewHash = Callable[[TensorInfo], RunningHash]


def new_sha256(_tensor: TensorInfo) -> RunningHash:
    """Return a SHA-256 hasher, the algorithm that manifests use for tensors."""
    return hashlib.sha256()


def hash_tensors(
    folder: Path,
    tensors: Iterable[TensorInfo],
    progress: Progress | None = None,
    stage: str = "verify",
    new: NewHash = new_sha256,
) -> dict[str, str]:
    """Hash the tensors in file order, and return the hashes by tensor name.

    ``new`` creates the hasher, SHA-256 by default. The hash of an unreadable tensor is "".
    """
    ordered = sorted(tensors, key=lambda tensor: (tensor.file, tensor.start))
    total = sum(tensor.size_bytes for tensor in ordered)
    pool = ThreadPoolExecutor(max(1, min(device.cores(), _MAX_THREADS)))
    hashed_bytes = {tensor.name: 0 for tensor in ordered}
    try:
        hashing = [
            pool.submit(hash_tensor, folder, each, partial(hashed_bytes.__setitem__, each.name), new)
            for each in ordered
        ]
        found = {}
        due = 0.0
        for tensor, hashed in zip(ordered, hashing, strict=True):
            while progress is not None and wait([hashed], max(0.0, due - time.monotonic())).not_done:
                progress(stage, sum(hashed_bytes.values()), total)
                due = time.monotonic() + _PROGRESS_INTERVAL_S
            found[tensor.name] = hashed.result()
    finally:
        pool.shutdown(cancel_futures=True)
    if progress is not None and ordered:
        progress(stage, total, total)
    return found


def hash_tensor(
    folder: Path, tensor: TensorInfo, tell: Callable[[int], None] = lambda _done_bytes: None, new: NewHash = new_sha256
) -> str:
    """Return one tensor's hash, or "" if the tensor cannot be read from disk."""
    total = new(tensor)
    left = tensor.size_bytes
    buffer = memoryview(bytearray(min(left, _CHUNK_BYTES)))
    with suppress_corruption_errors(), (folder / tensor.file).open("rb", buffering=0) as file:
        file.seek(tensor.start)
        while left and (got := file.readinto(buffer[:left])):
            total.update(buffer[:got])
            left -= got
            tell(tensor.size_bytes - left)
    return "" if left else total.hexdigest()


def make_manifest(
    model: Path | ModelFolder,
    name: str,
    source: str,
    progress: Progress | None = None,
    hashes: Mapping[str, str] | None = None,
    *,
    survey: Survey | None = None,
    elsewhere: Mapping[str, TensorInfo] | None = None,
) -> Manifest:
    """Build the manifest of a model folder.

    ``hashes`` are tensor hashes already computed while writing. Tensors in missing files are recorded without a hash.
    ``elsewhere`` describes all tensors if their files are stored on other devices.
    """
    folder = model if isinstance(model, ModelFolder) else open_folder(model)
    path = folder.path
    if elsewhere is not None:
        folder = replace(folder, checkpoint=Checkpoint(path, elsewhere, {}))
    checkpoint = folder.checkpoint
    checkpoint.refuse_damaged()
    found = hashes or hash_tensors(path, checkpoint.tensors.values(), progress, "hash")
    if unread := [tensor for tensor, sha256 in found.items() if not sha256]:
        raise ModelRefused(f"{path}: the disk cannot read tensor {unread[0]!r}")
    records = {
        tensor.name: TensorRecord(tensor.file, tensor.dtype, tensor.shape, found[tensor.name])
        for tensor in checkpoint.tensors.values()
    }
    records.update({tensor: TensorRecord(file, "", (), "") for tensor, file in checkpoint.absent.items()})
    config, tokenizer = config_sha256(folder.config), tokenizer_sha256(path)
    # An embedding model is never sharded, and its forward pass needs about as much memory as a KV cache would.
    if embedder_in(path) is not None:
        count = len(folder.anatomy.layers)
        survey = Survey((kv_values(folder.config, folder.config["hidden_size"]),) * count, (0,) * count)
    spec = read_spec(folder, name, "", survey)
    # If earlier releases can run this model unsharded, its digest must equal the one that they compute, so the
    # description of its shard boundaries is left out of the digest. This does not apply to models that need a separate
    # cache per session (`own_caches`), which those releases cannot run. In `EXTENDED_FORMAT`, it is always left out.
    divided = survey is not None and survey.is_divided_form
    return Manifest(
        spec=replace(spec, digest=digest_of(config, tokenizer, records, spec.dtype, None if divided else survey)),
        source=source,
        config_sha256=config,
        tokenizer_sha256=tokenizer,
        tensors=records,
        survey=survey,
        divided=divided,
    )


def verify_small_files(path: Path) -> Manifest:
    """Verify the config and tokenizer against the manifest, and return the manifest."""
    manifest = read_manifest(path)
    config = parse_json_untrusted(read_capped(path / "config.json", JSON_CAP_BYTES), "config.json")
    if config_sha256(config) != manifest.config_sha256:
        raise ModelRefused(f"{path}: config.json is not the one of the manifest; pull the model again")
    if tokenizer_sha256(path) != manifest.tokenizer_sha256:
        raise ModelRefused(
            f"{path}: the tokenizer files or the chat template are not those of the manifest; pull the model again"
        )
    return manifest


def damaged_tensors(
    path: Path,
    manifest: Manifest,
    tensors: Collection[TensorInfo],
    progress: Progress | None = None,
    new: NewHash = new_sha256,
) -> list[str]:
    """Return the names of the ``tensors`` that do not match their hashes in the manifest."""
    for tensor in tensors:
        check_shape(tensor, manifest)
    found = hash_tensors(path, tensors, progress, new=new)
    return [name for name, sha256 in found.items() if sha256 != manifest.tensors[name].sha256]


def check_shape(tensor: TensorInfo, manifest: Manifest) -> None:
    """Raise ModelRefused unless the manifest has a hash for ``tensor``, and the same type and shape."""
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
