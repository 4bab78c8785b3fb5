"""Files that were fetched as spares go when the disk is needed, and no others do."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from meshd.errors import StoreFull
from meshd.hosting.spares.spare_store import kept_free_bytes
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.storage import backup
from meshd.models.storage.own_files import BACKUP_FILE
from meshd.models.storage.spare_files import mark_spare, spare_bytes, unmark_spare
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import MB, LayerRange
from tests.fakes.eviction import evictor_of
from tests.models.storage.transfers import WHOLE, begin, neighbour, store, transfer  # noqa: F401 - fixtures
from tests.rooms import meshd

OWN, SPARE = LayerRange(0, 2), LayerRange(2, 4)


def fetch(store: ModelStore, neighbour: StoredModel, layers: LayerRange) -> StoredModel:  # noqa: F811 - fixtures
    shard = begin(store, neighbour)
    transfer(shard, neighbour, layers, step=MB)
    return shard.install(neighbour.name, layers)


def delete_spares(folder: Path, but=()) -> None:
    trio.run(lambda: evictor_of(folder, WHOLE).evict_unused_spares(folder, but=but))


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
    its_store = ModelStore(model.path.parent)
    with its_store.evicting(partial(trio.run, evictor_of(model.path, WHOLE).for_download)):
        with pytest.raises(StoreFull):
            its_store.require_space(size + 1)
        assert model.open().held() == (WHOLE,)
        its_store.require_space(size)
    assert model.open().held() == (OWN,)


def test_spares_leave_a_fifth_of_a_small_disk_and_10_gb_of_a_large_one_unless_a_number_is_set() -> None:
    assert kept_free_bytes(30_000 * MB, None) == 6_000 * MB
    assert kept_free_bytes(252_000 * MB, None) == 10_240 * MB
    assert kept_free_bytes(252_000 * MB, 200) == 64 * MB


@pytest.mark.slow
def test_the_list_calls_no_model_whole_that_has_spares(model: StoredModel) -> None:
    listed = meshd("list", "--state-dir", str(model.path.parents[1]), "--models-dir", str(model.path.parent))
    assert "2 of 4 layers, 2 more as spares" in " ".join(listed.stdout.split())


@pytest.mark.parametrize("is_checkpoint", [False, True])
def test_a_fetch_over_a_folder_with_a_damaged_manifest_keeps_its_layers(model, neighbour, tmp_path, is_checkpoint):  # noqa: F811 - fixtures
    its_store = ModelStore(model.path.parent)
    if is_checkpoint:
        pull(str(tmp_path / "m"), its_store)
    (model.path / BACKUP_FILE).unlink()
    (model.path / MANIFEST_FILE).write_text("{")
    assert begin(its_store, neighbour).install(neighbour.name, None).open().held() == (WHOLE,)
