"""Finds the parts of a stored model that the user supplied, which cannot be restored from its source."""

from __future__ import annotations

from pathlib import Path

from meshd.models.dtypes import GGUF
from meshd.models.formats.manifest import Provenance
from meshd.models.formats.sidecars import PROJECTOR
from meshd.models.storage.store import StoredModel
from meshd.models.tokenizer.tokenizer_json import TEMPLATE_FILE


def given_parts(model: StoredModel) -> dict[str, Path]:
    """Return the paths of the user-supplied "template" and "projector" files that exist on this disk."""
    own = set((model.manifest.origin or Provenance()).own)
    if model.spec.dtype in GGUF:  # A GGUF has no separate template file, so any such file came from the user.
        own.add("template")
    files = {"template": model.path / TEMPLATE_FILE, "projector": model.path / PROJECTOR.file}
    return {part: file for part, file in files.items() if part in own and file.is_file()}
