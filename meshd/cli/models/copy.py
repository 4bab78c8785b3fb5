"""``meshd cp``: give a model a second name. Both names share its files and its memory."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import typer

from meshd.cli.shared import background
from meshd.cli.shared.common import NodeUrl, StateDir, model_name, state_dir
from meshd.cli.shared.reach import foreign_urls, last_known_list, reach
from meshd.cli.shared.reports import listed_in
from meshd.client import Client
from meshd.errors import LocalError, UsageError
from meshd.models.hash_model import is_hash_model
from meshd.models.names import ascii_name, existing_spelling, find_model, names_of_digest, without_host
from meshd.models.presets import NO_PRESET, set_preset, stored_preset
from meshd.models.storage.store import ModelStore


def copy(
    source: Annotated[str, typer.Argument(help="A name as `meshd list` shows it.")],
    destination: Annotated[str, typer.Argument(help="The additional name.")],
    url: NodeUrl = None,
    state: StateDir = None,
) -> None:
    """Give a model a second name, such as the one that an app asks for. No weights are copied.

    A name that already belongs to another model is refused."""
    source = model_name(ascii_name(source))
    name = model_name(ascii_name(destination.removesuffix(":latest")))
    if is_hash_model(name) or "@" in name or without_host(name) != name:
        raise UsageError(f"{name!r} cannot name a copy: leave out hash:, @ and the Hugging Face host name")
    folder = state_dir(state)
    foreign = foreign_urls(url, state)
    stored = {} if foreign else background.store(folder).digests()
    client = reach(foreign, folder)
    if client is None:
        name = _free_name(name, source, stored | last_known_list(folder))
        _in_store(background.store(folder), source, name)
    else:
        with client:
            name = _free_name(name, source, stored | _digests_in(client))
            client.post("/api/copy", {"source": source, "destination": name})
    typer.echo(f"copied {source} to {name}")


def _digests_in(client: Client) -> dict[str, str]:
    """Return the digests of the models that the room lists, serves or has pulled, under each of their names."""
    digests = {name: row.digest or "" for name, row in (listed_in(client) or {}).items()}
    for model in client.get("/v1/models")["data"]:
        digests |= dict.fromkeys((model["id"], *model.get("aliases", ())), model["digest"])
    return digests


def _free_name(name: str, source: str, digests: Mapping[str, str]) -> str:
    """Return the name to use for the alias. Raises LocalError if it is already taken."""
    meant = find_model(source, digests) or next(iter(names_of_digest(source, digests)), None)
    taken = {digest for known, digest in digests.items() if known.lower() == name.lower()}
    if meant is not None and taken - {digests[meant]}:
        raise LocalError(f"{name} is another model: choose another name, or first delete it with `meshd rm {name}`")
    spelling = existing_spelling(name, digests)
    # Someone who renames with `cp` and `rm` would otherwise delete the only copy.
    if spelling == meant != name:
        raise LocalError(f"{name} and {meant} are the same name, since case is ignored: choose another name")
    return spelling


def _in_store(store: ModelStore, source: str, name: str) -> None:
    """Add a name with the source's preset, as a running node does. A digest stands for the weights without a preset."""
    if "@" in source:
        raise UsageError(
            "a name that includes a precision (dtype) can only be saved by a "
            "running node: start the node with `meshd restart` first"
        )
    digests = store.digests()
    of_weights = [] if find_model(source, digests) else names_of_digest(source, digests)
    model = store.get(next(iter(of_weights), source))
    digest = model.spec.digest
    # The preset comes first, so that an interruption cannot leave the name with a deleted model's preset.
    set_preset(store, name, digest, NO_PRESET if of_weights else stored_preset(store, model.name, digest))
    store.prefer(name, digest)
