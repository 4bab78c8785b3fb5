"""The models that a node was told to load, kept in its state folder so that they return after a restart or a power cut."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshd.config import Config
from meshd.config_parsers import model_name
from meshd.errors import MeshdError
from meshd.hosting import model
from meshd.models.store import ModelStore
from meshd.system.state_folder import naming_the_folder, write_whole
from meshd.vocabulary import MAX_MODELS

FILE: Final = "kept-models"  # a name on each line
_HERE: Final = "--here"  # after a name: other nodes are not to adopt the model


def read(config: Config) -> dict[str, bool]:
    """The kept models that fit beside those of the settings, and whether each is for this node only.

    One that has left the store is not downloaded again.
    """
    try:
        lines = (config.state / FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return {}
    names: dict[str, bool] = {}
    store = ModelStore(config.store)
    for line in lines:
        with contextlib.suppress(ValueError, MeshdError):
            name = model_name(line.strip().removesuffix(_HERE).strip())
            if name not in (*config.models, *names) and model.named(replace(config, model=name), store):
                names[name] = line.strip().endswith(_HERE)
    return dict(list(names.items())[: MAX_MODELS - len(config.models)])


def write(state: Path, names: Mapping[str, bool]) -> None:
    """Raises StateError."""
    with naming_the_folder(state):
        if names:
            lines = (f"{name} {_HERE}\n" if here else f"{name}\n" for name, here in names.items())
            write_whole(state / FILE, "".join(lines).encode())
        else:
            (state / FILE).unlink(missing_ok=True)
