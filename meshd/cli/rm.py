"""``meshd rm``: delete models from this device, and say where they remain."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from meshd.cli import background
from meshd.cli.common import ModelsDir, StateDir, model_name, state_dir, warn
from meshd.cli.loaded import last_known_list
from meshd.cli.loading import models_of, present
from meshd.dtypes import SAFETENSORS
from meshd.hosting.last_range import read_last_range
from meshd.identity.state_folder import holder_of
from meshd.models.manifest import as_dtype
from meshd.models.names import ascii_name
from meshd.models.store import StoredModel
from meshd.vocabulary import MB, stored_name


def remove(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Names as `meshd models` shows them.")],
    state: StateDir = None,
    models_dir: ModelsDir = None,
) -> None:
    """Delete models from this device."""
    folder = state_dir(state)
    store = background.store(folder, models_dir)
    for meant in dict.fromkeys([store.name_of(model_name(ascii_name(name))) for name in names]):
        model = store.find(meant)
        server = _server_of(model, folder) if model is not None else None
        typer.echo(f"removed {meant}: {store.remove(meant) // MB} MB freed")
        if others := _neighbours(folder):
            warn(f"what {', '.join(others)} may have of {meant} stays there: run `meshd rm {meant}` on each device")
        if meant in map(stored_name, last_known_list(folder)):
            warn(f"{meant} is still on the room's list: `meshd stop {meant} --room` takes it off")
        if server is not None:
            warn(
                f"this device's node (process {server}) serves {meant} from memory until `meshd stop {meant}`. If its"
                " settings or its room ask for the model, its next start fetches it again"
            )


def _neighbours(state: Path) -> list[str]:
    """The names of the room's other nodes, if this device's node runs."""
    peers = background.get(state, "/mesh/peers")
    return [peer["name"] for peer in present({**peers, "self": None})] if peers else []


def _server_of(model: StoredModel, state: Path) -> str | None:
    """Return the pid of the node in ``state`` if it serves the model in any dtype."""
    dtypes = SAFETENSORS if model.spec.dtype in SAFETENSORS else (model.spec.dtype,)
    digests = {as_dtype(model.spec, dtype).digest for dtype in dtypes}
    if (status := background.status(state)) is not None:
        held = any(each.get("digest") in digests for each in models_of(status))
    else:  # the saved range is only a guess: it outlasts an unload
        held = any(read_last_range(state, digest) for digest in digests)
    return holder_of(state) if held else None
