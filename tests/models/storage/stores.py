"""What tests do to a store: install a model, start a daemon on it, damage a file."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from meshd.daemon import Daemon
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import write_manifest
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.signals import Signal
from tests.models.checkpoints import CONFIG, flip, write_model


def install(store: ModelStore, name: str, **config: object) -> StoredModel:
    with store.new_folder() as folder:
        write_model(folder, config={**CONFIG, **config})
        write_manifest(folder, make_manifest(folder, name, "test"))
        return store.install(folder, name)


class _Started(Exception):
    """As far as these tests go."""


def start(store: Any) -> list[str]:
    """Begin to run a daemon with ``store``; what it logged until its links were started."""
    said: list[str] = []

    async def links(*_args: object, **_more: object) -> None:
        raise _Started

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            daemon: Any = Daemon.__new__(Daemon)
            daemon.store, daemon.nursery = store, nursery
            daemon.network = SimpleNamespace(start=links, rekeyed=Signal())
            daemon.log = SimpleNamespace(emit=lambda _name, *, level, text: said.append(f"{level} {text}"))
            await daemon.run(None)

    with pytest.raises(BaseExceptionGroup) as ended:
        trio.run(run)
    assert ended.group_contains(_Started)
    return said


def flip_in(model: StoredModel, name: str) -> None:
    tensor = model.open().checkpoint.tensors[name]
    flip(model.path / tensor.file, tensor.start + tensor.size_bytes // 2)
