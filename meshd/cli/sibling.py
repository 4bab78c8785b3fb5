"""The part of ``meshd run`` that fetches a model's small sibling, which the node then finds and uses as its draft model."""

from __future__ import annotations

import typer

from meshd.cli import models
from meshd.cli.choices import size_text
from meshd.cli.loading import Document, models_of, present
from meshd.errors import MeshdError
from meshd.inference.engines import ENGINES
from meshd.models.catalog import sibling_of
from meshd.models.store import ModelStore


def fetch_where_it_pays(name: str, peers: Document, status: Document, store: ModelStore) -> None:
    """``name`` is the room's name of the large model. It answers without its sibling too, so a failure is only a warning.

    The running node's ``status`` decides, since its flags are in no file. An earlier version names no draft, and uses none.
    """
    if status.get("draft") != "auto" or status.get("offline") or not ENGINES["llama"].installed:
        return
    if (sibling := sibling_of(name)) is None or not _has_idle_time(name, peers):
        return
    try:
        if any(sibling.is_in(model.name) and model.quantisation for model in store.models()):
            return
        typer.echo(
            f"fetching {sibling.name} ({size_text(sibling.gguf_mb)}), whose guesses make answers faster."
            ' Ctrl-C skips it now, and the setting draft = "off" for good',
            err=True,
        )
        models.fetch(sibling.name, store, reuse=True)
    except MeshdError as error:
        models.warn(f"answers go without the guesses of {sibling.name}: {error.message}")
    except KeyboardInterrupt:
        typer.echo(f"skipped; `meshd pull {sibling.name}` continues", err=True)


def _has_idle_time(name: str, peers: Document) -> bool:
    """Several devices have, and so has a GPU. One processor has none."""
    serving = [peer for peer in present(peers) if any(model["model"] == name for model in models_of(peer))]
    return len(serving) > 1 or any(not peer["device"].startswith("cpu") for peer in serving)
