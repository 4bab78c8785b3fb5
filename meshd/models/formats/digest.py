"""Tensor hashing: building a folder's manifest, and checking what is stored against it.

`manifest` defines the model's identity. No hash is remembered from one check to the next: a worn card changes bytes
and leaves size and date as they were. A core with SHA instructions hashes more than 1 GB a second. Blocking, so call it in a
thread. Errors: ModelRefused naming file and tensor; OSError for a file that cannot be opened.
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
from meshd.models.files import Progress, unless_rotten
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

_CHUNK_BYTES: Final = 1 << 20
_MOST_THREADS: Final = 4  # more would outrun most disks
_TELL_S: Final = 0.25  # between reports of progress, each of which may renew a node's advert


class RunningHash(Protocol):
    """A hash as those of ``hashlib`` are."""

    def update(self, data: memoryview, /) -> None: ...
    def hexdigest(self) -> str: ...


NewHash = Callable[[TensorInfo], RunningHash]


def new_sha256(_tensor: TensorInfo) -> RunningHash:
    """The hash that a manifest has of each tensor."""
    return hashlib.sha256()


def hash_tensors(
    folder: Path,
    tensors: Iterable[TensorInfo],
    progress: Progress | None = None,
    stage: str = "verify",
    new: NewHash = new_sha256,
) -> dict[str, str]:
    """Return each tensor's SHA-256, or its ``new`` hash, by name, reading in the order of the files.

    A tensor that the disk cannot read any more gets "".
    """
    ordered = sorted(tensors, key=lambda tensor: (tensor.file, tensor.start))
    total = sum(tensor.size_bytes for tensor in ordered)
    pool = ThreadPoolExecutor(max(1, min(device.cores(), _MOST_THREADS)))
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
                due = time.monotonic() + _TELL_S
            found[tensor.name] = hashed.result()
    finally:
        pool.shutdown(cancel_futures=True)
    if progress is not None and ordered:
        progress(stage, total, total)
    return found


def hash_tensor(
    folder: Path, tensor: TensorInfo, tell: Callable[[int], None] = lambda _done_bytes: None, new: NewHash = new_sha256
) -> str:
    """One tensor's hash; "" if the disk cannot read it any more."""
    total = new(tensor)
    left = tensor.size_bytes
    buffer = memoryview(bytearray(min(left, _CHUNK_BYTES)))
    with unless_rotten(), (folder / tensor.file).open("rb", buffering=0) as file:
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
    """The manifest of a model's folder. ``hashes``: those that were computed while it was written. Tensors of missing files
    are recorded without a hash. ``elsewhere``: all tensors, if their files lie on other devices."""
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
    if embedder_in(path) is not None:  # it stays uncut, and a pass takes about as much memory as keys and values would
        count = len(folder.anatomy.layers)
        survey = Survey((kv_values(folder.config, folder.config["hidden_size"]),) * count, (0,) * count)
    spec = read_spec(folder, name, "", survey)
    # Released versions refuse a model with caches of its own. Any other must get the digest that they give it.
    divided = survey is not None and survey.division is not None and not survey.own_caches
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
    """Verify config and tokenizer against the manifest, and return that."""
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
    """The names of those ``tensors`` whose bytes are not the manifest's."""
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
