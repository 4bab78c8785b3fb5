"""Downloads a stored model's missing draft head (for speculative decoding) before `meshd run` loads the model."""

from __future__ import annotations

import typer

from meshd.cli.pulling.pull import trust_pips_certificates
from meshd.cli.shared.common import bars, warn
from meshd.errors import MeshdError
from meshd.models.catalog import head_repository
from meshd.models.storage.store import ModelStore, StoredModel


def fetch_if_missing(model: StoredModel, store: ModelStore) -> None:
    """Download the draft head that the catalog names for a GGUF that lacks one. A failure is only a warning."""
    repository = head_repository(model.name)
    if not (repository and model.quantisation) or model.manifest.draft_head is not None:
        return
    from meshd.models.download.draft_head_sources import add_published_head
    from meshd.models.sources.source import PullContext

    typer.echo(
        f"fetching the model's draft head from {repository} to speed up generation. Ctrl-C skips it now, and the setting"
        ' draft = "off" disables it',
        err=True,
    )
    try:
        trust_pips_certificates()
        with bars() as progress:
            add_published_head(model, PullContext(store, progress, warn))
    except MeshdError as error:
        warn(f"continuing without the model's draft head (an optional file that speeds up generation): {error.message}")
    except KeyboardInterrupt:
        typer.echo("skipped; the next `meshd run` that loads the model downloads this optional file", err=True)
