"""A node whose disk holds only some layers of a model."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import trio

from meshd.errors import StoreFull
from meshd.hosting.replica.disk_budget import DiskBudget
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import write_manifest
from meshd.models.storage import backup
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.vocabulary import MB, LayerRange
from tests.fakes.eviction import evictor_of
from tests.room.models.large_model import write_model

HELD = LayerRange(1, 5)
WANTED = LayerRange(5, 8)


@pytest.fixture
def model(tmp_path: Path) -> StoredModel:
    """It has `HELD` of nine layers of 2 MB, and a file of the owner."""
    model = pull(str(write_model(tmp_path / "random.gguf", 18)), ModelStore.under(tmp_path), quantised=True)
    with backup.changing(model.path):
        for layer in (0, 5, 6, 7, 8):
            (model.path / f"layer-{layer:05}.safetensors").unlink()
    (model.path / "notes.txt").write_text("mine")
    return model


def budget_of(model: StoredModel, monkeypatch: pytest.MonkeyPatch, free_mb: int, *elsewhere: LayerRange) -> DiskBudget:
    monkeypatch.setattr("meshd.models.storage.layer_files.usable_bytes", lambda _folder: free_mb * MB)
    budget = DiskBudget(LocalModel.stored(model), evictor_of(model.path, *elsewhere), bool)
    trio.run(budget.measure)
    return budget


def free_space(budget: DiskBudget, *in_use: LayerRange, may_pull: bool = True) -> None:
    trio.run(lambda: budget.free_space(WANTED, in_use, may_pull=may_pull))


def test_the_budget_is_what_is_free_and_what_it_has(model: StoredModel, monkeypatch: pytest.MonkeyPatch) -> None:
    held_mb = -(-model.spec.weight_bytes(HELD) // MB)
    assert budget_of(model, monkeypatch, 0).mb == held_mb
    assert held_mb + 3 <= budget_of(model, monkeypatch, 5).mb <= held_mb + 4
    assert budget_of(model, monkeypatch, 12).mb is None


def test_a_full_disk_is_named_as_the_obstacle(model: StoredModel, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not budget_of(model, monkeypatch, 0).obstacle
    for path in model.path.glob("layer-*"):
        path.unlink()
    assert "MB short for the smallest part of random" in budget_of(model, monkeypatch, 0).obstacle.text


def test_only_as_much_goes_as_is_needed_and_nothing_in_use(model: StoredModel, monkeypatch: pytest.MonkeyPatch) -> None:
    free_space(budget_of(model, monkeypatch, 8, HELD))
    assert model.open().held() == (HELD,)
    free_space(budget_of(model, monkeypatch, 4, HELD), LayerRange(1, 2))
    assert model.open().held() == (LayerRange(1, 2), LayerRange(4, 5))
    assert (model.path / "notes.txt").read_text() == "mine"
    assert backup.restore(model.path, lost_weights=True) == []


def test_the_last_copy_goes_only_if_the_hub_has_it(model: StoredModel, monkeypatch: pytest.MonkeyPatch) -> None:
    budget = budget_of(model, monkeypatch, 4, LayerRange(4, 9))
    with pytest.raises(StoreFull, match="last copy"):
        free_space(budget)
    with backup.changing(model.path):
        write_manifest(model.path, replace(model.manifest, source="hub:org/name"))
    monkeypatch.setattr("meshd.models.eviction.service._is_at_hub", mock.AsyncMock(side_effect=[False, True]))
    with pytest.raises(StoreFull, match="The hub is out of reach"):
        free_space(budget)
    with pytest.raises(StoreFull, match="last copy"):
        free_space(budget, may_pull=False)
    assert model.open().held() == (HELD,)
    free_space(budget)
    assert model.open().held() == (LayerRange(2, 4),)
