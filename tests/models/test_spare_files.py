"""Files that were fetched as spares go when the disk is needed, and no others do."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshd.errors import StoreFull
from meshd.models import backup
from meshd.models.download.pull import pull
from meshd.models.spare_files import delete_spares, mark_spare, spare_bytes, unmark_spare
from meshd.models.store import ModelStore, StoredModel
from meshd.vocabulary import MB, LayerRange
from tests.models.test_shard import WHOLE, begin, neighbour, store, transfer  # noqa: F401 - fixtures

OWN, SPARE = LayerRange(0, 2), LayerRange(2, 4)


def fetch(store: ModelStore, neighbour: StoredModel, layers: LayerRange) -> StoredModel:  # noqa: F811 - fixtures
    shard = begin(store, neighbour)
    transfer(shard, neighbour, layers, step=MB)
    return shard.install(neighbour.name, layers)


@pytest.fixture
def model(store: ModelStore, neighbour: StoredModel) -> StoredModel:  # noqa: F811 - fixtures
    """The first half with the embedding, which the tied head of the spare second half needs too."""
    mark_spare(fetch(store, neighbour, OWN).path, SPARE)
    return fetch(store, neighbour, SPARE)


def test_only_what_came_for_a_spare_is_deleted(model: StoredModel) -> None:
    (note := model.path / "notes.spare").write_text("mine")
    (model.path / "notes").write_text("mine")
    assert model.open().held() == (WHOLE,)
    delete_spares(model.path, but=[LayerRange(2, 3)])
    assert model.open().held() == (LayerRange(0, 3),)
    delete_spares(model.path)
    assert (model.open().held(), spare_bytes(model.path)) == ((OWN,), 0)
    assert list(model.path.glob("*.spare")) == [note]
    assert (model.path / "notes").exists()
    assert backup.restore(model.path, lost_weights=True) == []


def test_layers_that_were_loaded_stay(model: StoredModel) -> None:
    unmark_spare(model.path, LayerRange(1, 3))
    delete_spares(model.path)
    assert model.open().held() == (LayerRange(0, 3),)


def test_a_model_that_was_pulled_since_stays_whole(model: StoredModel, tmp_path: Path) -> None:
    pulled = pull(str(tmp_path / "m"), ModelStore(model.path.parent))
    delete_spares(pulled.path)
    assert (pulled.path, pulled.open().held()) == (model.path, (WHOLE,))


def test_removing_the_model_leaves_no_mark(model: StoredModel) -> None:
    ModelStore(model.path.parent).remove(model.name)
    assert not model.path.exists()


def test_spares_give_way_if_that_makes_the_room(model: StoredModel, monkeypatch: pytest.MonkeyPatch) -> None:
    size = spare_bytes(model.path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=64 * MB + size - spare_bytes(model.path)))
    with pytest.raises(StoreFull):
        ModelStore(model.path.parent).require_room(size + 1)
    assert model.open().held() == (WHOLE,)
    ModelStore(model.path.parent).require_room(size)
    assert model.open().held() == (OWN,)
