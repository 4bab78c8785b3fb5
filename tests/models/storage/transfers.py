"""A store that receives a shard from a neighbour's."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshd.models.download.pull import PullHooks, pull
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.storage.shard import IncomingShard, read_metadata_files, read_part
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import LayerRange
from tests.models.checkpoints import CONFIG, llama_plans, write_model

WHOLE = LayerRange(0, 4)


@pytest.fixture
def neighbour(tmp_path: Path) -> StoredModel:
    """Somebody who has the whole model, in files of another cut, with a tied head."""
    folder = write_model(tmp_path / "m", llama_plans(tied=True), {**CONFIG, "tie_word_embeddings": True}, files=3)
    return pull(str(folder), ModelStore.under(tmp_path / "neighbour"), hooks=PullHooks(record=_record))


def _record(folder: Path) -> None:
    (folder / "qspec.safetensors").write_bytes(b"recorded")


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore.under(tmp_path / "state")


def begin(store: ModelStore, neighbour: StoredModel) -> IncomingShard:
    text = (neighbour.path / MANIFEST_FILE).read_bytes()
    return IncomingShard(store, neighbour.spec.digest, text, read_metadata_files(neighbour))


def transfer(shard: IncomingShard, neighbour: StoredModel, layers: LayerRange, step: int = 100) -> int:
    """Everything that is wanted, in small pieces; the bytes moved."""
    held = {tensor.name: tensor for tensor in neighbour.open().tensors_of(WHOLE)}
    moved = 0
    for item in shard.wanted(layers):
        at = item.have_bytes
        while at < item.size_bytes:
            data = read_part(neighbour.path, held[item.name], at, step)
            shard.write(item.name, at, data)
            at += len(data)
            moved += len(data)
    return moved
