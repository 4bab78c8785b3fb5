"""Tracks the models that this node serves independently of the model list, and persists them across restarts."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Container, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from meshd.config import Config
from meshd.config_parsers import model_name
from meshd.errors import MeshdError
from meshd.eventlog import EventLog
from meshd.hosting.lifecycle.situation import Origin, OwnEntry
from meshd.hosting.wakeup import Wakeup
from meshd.models.hash_model import is_hash_model
from meshd.models.names import find_model, without_host
from meshd.saver import Saver
from meshd.system.state_folder import naming_the_folder, write_whole
from meshd.vocabulary import MAX_MODELS, stored_name

# This file in the state folder lists the models to serve again after a restart, with one name per line.
FILE: Final = "kept-models"
# This suffix marks a model that was loaded on this node only, so that peers do not start serving it too.
_HERE: Final = "--here"


def read(config: Config) -> dict[str, bool]:
    """Return the names of the models to restore after a restart, each mapped to whether it is for this node only.

    The result is truncated so that, together with the configured models, there are at most `MAX_MODELS`.
    """
    try:
        lines = (config.state / FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return {}
    names: dict[str, bool] = {}
    for line in lines:
        with contextlib.suppress(ValueError, MeshdError):
            name = model_name(line.strip().removesuffix(_HERE).strip())
            if name not in (*config.models, *names):
                names[name] = line.strip().endswith(_HERE)
    return dict(list(names.items())[: MAX_MODELS - len(config.models)])


def write(state: Path, names: Mapping[str, bool]) -> None:
    """Save the names of the models to restore after a restart, or delete the file if there are none. Raises StateError."""
    with naming_the_folder(state):
        if names:
            lines = (f"{name} {_HERE}\n" if here else f"{name}\n" for name, here in names.items())
            write_whole(state / FILE, "".join(lines).encode())
        else:
            (state / FILE).unlink(missing_ok=True)


class OwnModels:
    """The models that this node serves regardless of the model list: configured ones first, then saved ones.

    Changes are saved while `run` is running.
    """

    def __init__(self, config: Config, log: EventLog) -> None:
        self._config = config
        self._kept = read(config)
        # These names have not yet been checked against the store.
        self._unconfirmed = {given for given in self._kept if not is_hash_model(given)}
        self._has_orders = bool(self._kept)  # No file is written until an operator has loaded a model explicitly.
        self._models: list[OwnEntry] = []
        self._changed = Wakeup()
        self.saver = Saver(log, "which models it serves")
        for given in (*config.models, *self._kept):
            name = given.partition(",")[0]
            origin = Origin.HERE if self._kept.get(given) else Origin.OWN
            if all(each.name != name for each in self._models):
                self._models.append(OwnEntry(name, given, config.dtype, origin))

    def __iter__(self) -> Iterator[OwnEntry]:
        return iter(self._models)

    def order(self, own: OwnEntry) -> None:
        """Add a model that an operator has explicitly asked this node to load."""
        self._has_orders = True
        self._unconfirmed.discard(own.given)
        self.add(own)

    def add(self, own: OwnEntry) -> None:
        """Add a model, replacing any existing entry with the same name."""
        by_name = {each.name: each for each in (*self._models, own)}
        self._set(list(by_name.values()))

    def rename(self, name: str, new_name: str) -> None:
        """Rename a model. If the new name already exists, keep that entry and drop the old one."""
        if name != new_name and any(each.name == new_name for each in self._models):
            self.forget(name)
        else:
            self._set([replace(each, name=new_name) if each.name == name else each for each in self._models])

    def forget(self, name: str) -> None:
        self._set([each for each in self._models if each.name != name])

    def forget_unstored(self, stored: Collection[str]) -> set[str]:
        """Drop the models saved before the restart that are no longer in the store, and return their names.

        This prevents a deleted model from being downloaded again.
        """
        gone = {given for given in self._unconfirmed if not find_model(stored_name(without_host(given)), stored)}
        self._unconfirmed = set()
        for name in gone:
            self.forget(name)
        return gone

    def forget_all_but(self, names: Container[str]) -> None:
        staying = [each for each in self._models if each.name in names]
        if staying != self._models:
            self._set(staying)

    async def run(self) -> None:
        """Save the model names to disk whenever they change, until cancelled."""
        try:
            while True:
                changed = self._changed.upcoming
                await self._save()
                await changed.wait()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    def _set(self, models: list[OwnEntry]) -> None:
        self._models = models
        self._changed.set()

    async def _save(self) -> None:
        kept = {
            each.given: each.origin is Origin.HERE for each in self._models if each.given not in self._config.models
        }
        if self._has_orders and kept != self._kept:
            self._kept = kept
            await self.saver.save(partial(write, self._config.state, kept))
