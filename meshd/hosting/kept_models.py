"""The models that a node was told to load, kept in its state folder so that they return after a restart or a power cut."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshd.config import Config, model_name
from meshd.errors import MeshdError
from meshd.hosting import model
from meshd.identity.state_folder import naming_the_folder, write_whole
from meshd.models.store import ModelStore
from meshd.vocabulary import MAX_MODELS

FILE: Final = "kept-models"  # a name on each line


def read(config: Config) -> list[str]:
    """The kept models that fit beside those of the settings. One that has left the store is not downloaded again."""
    try:
        lines = (config.state / FILE).read_text(encoding="utf-8", errors="replace").split()
    except OSError:
        return []
    names: list[str] = []
    store = ModelStore.under(config.state)
    for line in lines:
        with contextlib.suppress(ValueError, MeshdError):
            name = model_name(line)
            if name not in (*config.models, *names) and model.named(replace(config, model=name), store):
                names.append(name)
    return names[: MAX_MODELS - len(config.models)]


def write(state: Path, names: Sequence[str]) -> None:
    """Raises StateError."""
    with naming_the_folder(state):
        if names:
            write_whole(state / FILE, "".join(f"{name}\n" for name in names).encode())
        else:
            (state / FILE).unlink(missing_ok=True)
