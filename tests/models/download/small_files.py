"""A store that knows a model, and has none of its layers."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.storage.shard import IncomingShard, read_metadata_files
from meshd.models.storage.store import ModelStore, StoredModel

pytest.importorskip("huggingface_hub")


def met(stored: StoredModel, folder: Path) -> ModelStore:
    """The store of a device that has a model's small files from a neighbour, and none of its layers."""
    store = ModelStore.under(folder)
    manifest = (stored.path / MANIFEST_FILE).read_bytes()
    shard = IncomingShard(store, stored.spec.digest, manifest, read_metadata_files(stored))
    qspec = Path(shutil.copy(stored.qspec, folder)) if stored.qspec.is_file() else None
    shard.install(stored.name, None, qspec=qspec)
    return store
