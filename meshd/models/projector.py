"""A stored model's projector: llama.cpp's ``mmproj`` file, with the vision encoder that turns pictures into the model's rows.

It lies in the model's folder. The manifest has its hash beside the digest, so a model is the same with and without it. The nodes
that hold the first layer fetch it and run it. Blocking, standard library only.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshd.models.checkpoint import TensorInfo
from meshd.models.manifest import Manifest, ProjectorRecord
from meshd.vocabulary import MB, ModelSpec

PROJECTOR_FILE: Final = "mmproj.gguf"
_PROCESS_BYTES: Final = 192 * MB  # of the encoder, beside its weights
_CACHED_ROWS: Final = 16384


def with_projector(manifest: Manifest) -> ModelSpec:
    """The model's sizes for planning: the memory of its projector counts with the first layer."""
    spec, record = manifest.spec, manifest.projector
    if record is None:
        return spec
    first = spec.layer_bytes[0] + record.size_bytes + _PROCESS_BYTES + picture_cache_bytes(spec)
    return replace(spec, layer_bytes=(first, *spec.layer_bytes[1:]))


def picture_cache_bytes(spec: ModelSpec) -> int:
    """What a node may keep of pictures: a long conversation's rows, and the pixels of one that waits to be encoded."""
    return 4 * spec.hidden_size * min(spec.context, _CACHED_ROWS) + 16 * MB


def record_of(path: Path) -> ProjectorRecord:
    """Hash a projector. Raises OSError."""
    with path.open("rb") as file:
        return ProjectorRecord(hashlib.file_digest(file, "sha256").hexdigest(), file.tell())


def has_projector(folder: Path, record: ProjectorRecord) -> bool:
    """Whether the model's folder has this very file, undamaged."""
    try:
        return record_of(folder / PROJECTOR_FILE) == record
    except OSError:
        return False


def as_tensor(record: ProjectorRecord) -> TensorInfo:
    """The file as one tensor of bytes, which is how neighbours pass it on."""
    return TensorInfo(PROJECTOR_FILE, PROJECTOR_FILE, "U8", (record.size_bytes,), 0, record.size_bytes)
