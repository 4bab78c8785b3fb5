"""`meshd search`, which searches this device, the catalog and the Hugging Face Hub, and shows which models fit."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import Annotated

import typer

from meshd.cli.models.choices import Resources, choice, size_text
from meshd.cli.models.run_model import Launch
from meshd.cli.shared import background
from meshd.cli.shared.common import Json, NodeUrl, StateDir, plain_table, show, state_dir, text_of, warn
from meshd.cli.shared.reach import foreign_urls
from meshd.errors import LocalError, UsageError
from meshd.hosting.sized_model import SizedModel
from meshd.models.catalog import listed
from meshd.models.search import MAX_CHARS, SearchHit, followed_by, in_catalog, on_device, on_hub


@dataclass(frozen=True, slots=True)
class Result:
    """One model that ``meshd search`` found. ``source`` says where its files are. Unknown values are None."""

    name: str
    source: str
    size_mb: int | None
    runs: bool | None
    fits: str | None
    capabilities: Sequence[str]


def search(
    words: Annotated[
        list[str] | None, typer.Argument(help="Parts of a name, or: tools, thinking, vision, embedding, rerank.")
    ] = None,
    url: NodeUrl = None,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Find models on this device, in the catalog and on Hugging Face, and see which fit the room.

    Without words it lists this device's models and the whole catalog."""
    asked, folder, foreign = text_of(" ".join(words or []), "WORDS").split(), state_dir(state), foreign_urls(url, state)
    if len(" ".join(asked)) > MAX_CHARS:
        raise UsageError(f"WORDS are longer than {MAX_CHARS} characters: give a part of a model's name")
    with ExitStack() as stack:
        resources = Launch(stack, folder, foreign, []).resources()
    store = background.store(folder)
    here = [] if foreign else list(on_device(asked, store))
    hits = followed_by(here, list(in_catalog(asked, gguf=resources.engines != {"torch"})))
    if asked:
        try:
            if background.settings(folder, []).offline:
                raise LocalError("the setting `offline` forbids internet access")
            hits = followed_by(hits, list(on_hub(asked)))
        except LocalError as error:
            if not hits:
                raise LocalError(
                    f"nothing in the catalog matches, and Hugging Face was not searched: {error.message}"
                ) from None
            warn(f"Hugging Face was not searched: {error.message}")
    found = [_result(resources, hit, SizedModel.found(hit, store)) for hit in hits]
    show(lambda: [asdict(each) for each in found], lambda _: _table(found), as_json=as_json, watch=False)
    if found and not as_json:
        typer.echo(f"\n{resources.summary()}")
        typer.echo("`meshd show MODEL` shows details, and `meshd run MODEL` starts it.")


def _table(found: Sequence[Result]) -> object:
    rows = [
        {
            "model": each.name,
            "from": each.source,
            "weights": size_text(each.size_mb) if each.size_mb else None,
            "fits": each.fits,
            "can": " ".join(name.replace("completion", "chat") for name in each.capabilities),
        }
        for each in found
    ]
    return plain_table(rows) if rows else "no model matches: try fewer words"


def _result(resources: Resources, hit: SearchHit, model: SizedModel | None) -> Result:
    if model is None:
        return Result(hit.name, hit.source, None, None, None, hit.capabilities)
    fit = choice(resources, hit.name, model)
    row = listed(hit.name) if hit.source == "catalog" else None
    size_mb = model.weight_mb + (row.projector_mb if row else 0)
    return Result(hit.name, hit.source, size_mb, fit.runs, fit.fits, hit.capabilities)
