"""Sidecar files: optional parts of a stored model, each a GGUF in the model's folder.

The manifest lists their hashes outside the digest, so they do not affect the model's identity. A node fetches a sidecar
only if it holds the layer that uses it. All calls block, and use only the standard library.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.manifest import Manifest, SidecarRecord
from meshd.vocabulary import LayerRange, ModelSpec


@dataclass(frozen=True, slots=True)
class Sidecar:
    """One kind of optional model file, such as the vision projector.

    ``field`` is the name of its record in the manifest. It is used with the last layer if ``last`` is true, and
    otherwise with the first.
    """

    field: str
    file: str
    last: bool = False

    def __str__(self) -> str:
        return self.field.replace("_", " ")

    def record_in(self, manifest: Manifest) -> SidecarRecord | None:
        record: SidecarRecord | None = getattr(manifest, self.field)
        return record

    def recorded(self, record: SidecarRecord | None) -> dict[str, Any]:
        """Return the keyword argument for `dataclasses.replace` that sets this sidecar's record in a manifest."""
        return {self.field: record}

    def layer_of(self, spec: ModelSpec) -> LayerRange:
        """Return the layer (the first or the last) that uses this sidecar file. Only nodes with that layer need the file."""
        layer = spec.num_layers - 1 if self.last else 0
        return LayerRange(layer, layer + 1)

    def is_in(self, folder: Path, record: SidecarRecord) -> bool:
        """Return whether the model folder has this sidecar with the expected hash and size."""
        try:
            return record_of(folder / self.file) == record
        except OSError:
            return False

    def as_tensor(self, record: SidecarRecord) -> TensorInfo:
        """Describe the sidecar file as a single byte tensor, which is how peers transfer it."""
        return TensorInfo(self.file, self.file, "U8", (record.size_bytes,), 0, record.size_bytes)


PROJECTOR: Final = Sidecar("projector", "mmproj.gguf")
"""The vision encoder, which turns images into input embeddings."""
DRAFT_HEAD: Final = Sidecar("draft_head", "mtp.gguf", last=True)
"""The multi-token prediction (MTP) block, with which a model drafts its own next tokens."""

SIDECARS: Final = {sidecar.file: sidecar for sidecar in (PROJECTOR, DRAFT_HEAD)}


def sidecars_of(manifest: Manifest) -> dict[Sidecar, SidecarRecord]:
    """Return the optional files, such as a vision projector, that a manifest lists, each with its hash and size."""
    return {sidecar: record for sidecar in SIDECARS.values() if (record := sidecar.record_in(manifest))}


def record_of(path: Path) -> SidecarRecord:
    """Hash a sidecar file. Raises OSError."""
    with path.open("rb") as file:
        return SidecarRecord(hashlib.file_digest(file, "sha256").hexdigest(), file.tell())
