"""Lets ``meshd plan`` use a GGUF's header when the model is not stored on this device."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import typer

from meshd.cli.pulling.pull import trust_pips_certificates
from meshd.cli.shared import background
from meshd.cli.shared.seen_room import SeenRoom
from meshd.inference.engines import ENGINES
from meshd.models.hash_model import is_hash_model
from meshd.models.storage.store import LocalModel


def from_header(command: typer.Context, given: str, state: Path, seen: SeenRoom | None) -> LocalModel | None:
    """Return a model as its header describes it, or None if it is stored already or can be planned only after a pull.

    The model's temporary folder is deleted when the command ends.
    """
    if is_hash_model(given) or not ENGINES["llama"].installed:
        return None
    store = background.store(state)
    if store.find(store.name_of(given)):
        return None
    from meshd.models.download.preview import find_header, preview
    from meshd.models.sources.source import PullContext

    warn = partial(typer.echo, err=True)
    trust_pips_certificates()
    with store.new_folder() as scratch:
        found = find_header(given, PullContext(store, warn=warn), scratch)
        if found is None:
            return None
        name, header = found
        warn(f"{name} is not stored here: planning from its header, without a draft head or vision projector")
        model = preview(name, header, command.with_resource(store.new_folder()))
    # If the room has the model, its digest identifies the model's KV type and the layers that the nodes store.
    listed = seen.listed.get(name) if seen else None
    return replace(model, spec=replace(model.spec, digest=listed.digest)) if listed and listed.digest else model
