"""Asks the hub whether it still gives this device the files that a stored model was made of. Blocking.

As a job it takes the model's folder, and ends with status 0 if so. A repository may have been deleted, gated or rewritten.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from meshd.errors import MeshdError
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.formats.manifest import read_manifest
from meshd.models.repair import source_of


def is_at_hub(folder: Path) -> bool:
    """Whether the hub has the model in ``folder``. False if it cannot be asked."""
    try:
        manifest = read_manifest(folder)
        source = source_of(folder, manifest)
        with tempfile.TemporaryDirectory() as scratch:  # the store's disk is full
            repository = HubRepository(source.place, Path(scratch), revision=manifest.revision, patient=False)
            if manifest.origin is None or not manifest.origin.etags:  # an earlier version has pulled it
                return bool(manifest.revision) and _has_weights(repository, source.tag)
            for name in manifest.origin.etags:
                repository.describe(name)
            return repository.etags == manifest.origin.etags
    except MeshdError:
        return False


def _has_weights(repository: HubRepository, tag: str) -> bool:
    names = (
        repository.gguf_models().get(tag, ())
        if tag
        else [name for name in repository.names() if name.endswith(".safetensors")]
    )
    return bool(names) and all(map(repository.describe, names))


if __name__ == "__main__":
    sys.exit(not is_at_hub(Path(sys.argv[1])))
