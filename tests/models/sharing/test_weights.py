"""Where the weights of a range come from: this disk, the neighbours, the model's own source, in this order."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from meshd.errors import LocalError, ModelNotFound, ModelRefused, StoreFull
from meshd.hosting.replica.load_stage import Weights
from meshd.models.download.pull import pull
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.vocabulary import LayerRange
from tests.models.checkpoints import llama_plans, write_model

FRONT, BACK = LayerRange(0, 2), LayerRange(2, 4)


class Neighbours:
    """A fetcher that does what a test says; ``calls`` counts."""

    def __init__(self, act: Callable[[], None]) -> None:
        self.act = act
        self.calls = 0

    async def fetch(self, digest: str, layers: LayerRange, progress: Callable[[float], None]) -> None:
        await trio.lowlevel.checkpoint()
        self.calls += 1
        self.act()
        progress(1.0)


@pytest.fixture
def whole(tmp_path: Path) -> StoredModel:
    folder = write_model(tmp_path / "m", llama_plans(), files=4)
    return pull(str(folder), ModelStore.under(tmp_path / "state"))


@pytest.fixture
def lacking(whole: StoredModel, tmp_path: Path) -> LocalModel:
    """The model without the file that holds its last layers; it lies in ``spare``."""
    (tmp_path / "spare").mkdir()
    for number in (3, 4):
        name = f"model-0000{number}-of-00004.safetensors"
        shutil.move(whole.path / name, tmp_path / "spare" / name)
    return LocalModel(whole.spec, whole.path)


def give_back(served: LocalModel, tmp_path: Path) -> None:
    assert served.folder is not None
    for entry in (tmp_path / "spare").iterdir():
        shutil.copy(entry, served.folder / entry.name)


def nobody() -> None:
    raise ModelNotFound("no peer that can be reached has it")


def ensure(weights: Weights, served: LocalModel, layers: LayerRange) -> list[float]:
    told: list[float] = []
    trio.run(weights.ensure, served, layers, told.append)
    return told


def test_what_is_here_is_not_fetched(lacking: LocalModel) -> None:
    neighbours = Neighbours(nobody)
    assert ensure(Weights(neighbours, None), lacking, FRONT) == []  # type: ignore[arg-type]  # a fake
    assert neighbours.calls == 0


def test_neighbours_come_first(lacking: LocalModel, tmp_path: Path) -> None:
    neighbours = Neighbours(lambda: give_back(lacking, tmp_path))
    assert ensure(Weights(neighbours, None), lacking, BACK) == [1.0]  # type: ignore[arg-type]  # a fake
    assert neighbours.calls == 1


def test_the_models_source_is_asked_when_no_neighbour_has_the_weights(lacking: LocalModel, tmp_path: Path) -> None:
    pulled: list[tuple[str, LayerRange]] = []

    async def source(name: str, layers: LayerRange) -> None:
        await trio.lowlevel.checkpoint()
        pulled.append((name, layers))
        give_back(lacking, tmp_path)

    ensure(Weights(Neighbours(nobody), source), lacking, BACK)  # type: ignore[arg-type]  # a fake
    assert pulled == [("m", BACK)]


def test_what_nobody_has_is_named_by_file_and_layer(lacking: LocalModel) -> None:
    async def source(name: str, layers: LayerRange) -> None:
        await trio.lowlevel.checkpoint()
        raise LocalError("no route to the hub")

    for pull_from in (None, source):
        with pytest.raises(ModelRefused, match=r"model-0000[34].*layer [23].*peers: no peer"):
            ensure(Weights(Neighbours(nobody), pull_from), lacking, BACK)  # type: ignore[arg-type]  # a fake


def test_a_full_disk_is_not_worked_around(lacking: LocalModel) -> None:
    def full() -> None:
        raise StoreFull("the disk is full")

    with pytest.raises(StoreFull):
        ensure(Weights(Neighbours(full), None), lacking, BACK)  # type: ignore[arg-type]  # a fake


def test_a_model_that_was_stored_without_a_file_is_refused_as_it_is(tmp_path: Path) -> None:
    """Case W26: nobody else has that model, so nobody is asked."""
    folder = write_model(tmp_path / "m", llama_plans(), files=4)
    (folder / "model-00004-of-00004.safetensors").unlink()
    model = pull(str(folder), ModelStore.under(tmp_path / "state"))
    neighbours = Neighbours(nobody)
    served = LocalModel(model.spec, model.path)
    ensure(Weights(neighbours, None), served, FRONT)  # type: ignore[arg-type]  # a fake
    with pytest.raises(ModelRefused, match=r"model-00004-of-00004.*layer 3"):
        ensure(Weights(neighbours, None), served, BACK)  # type: ignore[arg-type]  # a fake
    assert neighbours.calls == 0
