"""``meshd search``: models of this device, of the catalog and of the hub, and whether the room can hold them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import Annotated

import typer

from meshd.cli import background, models
from meshd.cli.choices import Means, choice, listed_choice, size_text
from meshd.cli.common import Json, NodeUrl, StateDir, plain_table, show, state_dir, text_of
from meshd.cli.loaded import foreign_urls
from meshd.cli.run_model import Launch
from meshd.dtypes import DTYPES
from meshd.errors import LocalError, UsageError
from meshd.models.catalog import CATALOG, row_of
from meshd.models.store import ModelStore
from meshd.models.typed_names import labels, read_typed
from meshd.vocabulary import MB


@dataclass(frozen=True, slots=True)
class Result:
    """A row of the answer. ``source`` says where the files are. What is not known is None."""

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
    """Find models on this device, in the catalog and on the hub, and see which fit the room.

    Without words it lists this device's models and the whole catalog."""
    asked, folder, foreign = text_of(" ".join(words or []), "WORDS").split(), state_dir(state), foreign_urls(url, state)
    if len(" ".join(asked)) > 200:
        raise UsageError("WORDS are longer than 200 characters: give a part of a model's name")
    with ExitStack() as stack:
        means = Launch(stack, folder, foreign, []).means()
    here = [] if foreign else list(_on_device(asked, means, background.store(folder)))
    found = [*here, *_in_catalog(asked, means, [each.name for each in here])]
    if asked:
        try:
            if background.settings(folder, []).offline:
                raise LocalError("the setting `offline` forbids it")
            found += [each for each in _on_hub(asked, means) if each.name not in [mine.name for mine in here]]
        except LocalError as error:
            if not found:
                raise LocalError(
                    f"nothing in the catalog matches, and the hub was not searched: {error.message}"
                ) from None
            models.warn(f"the hub was not searched: {error.message}")
    show(lambda: [asdict(each) for each in found], lambda _: _table(found), as_json=as_json, watch=False)
    if found and not as_json:
        typer.echo(f"\nMemory for weights: {size_text(means.device_mb)} here, {size_text(means.room_mb)} in the room.")
        typer.echo("`meshd show MODEL` says more, and `meshd run MODEL` starts it.")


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


def _matches(words: Sequence[str], *texts: str) -> bool:
    """Whether each word is in one of the texts. Punctuation is ignored, so ``llama-3.2`` finds ``llama3.2``."""
    plain = [re.sub(r"[-_:/]", "", text.lower()) for text in (*words, " ".join(texts))]
    return all(word in plain[-1] for word in plain[:-1])


def _result(means: Means, name: str, source: str, size_bytes: int | None, engine: str, can: Sequence[str]) -> Result:
    if size_bytes is None:
        return Result(name, source, None, None, None, can)
    fit = choice(means, name, -(-size_bytes // MB), engine, "")
    return Result(name, source, fit.size_mb, fit.runs, fit.fits, can)


def _on_device(words: Sequence[str], means: Means, store: ModelStore) -> Iterator[Result]:
    from meshd.models.other_stores import found_models

    stored = store.models()
    shown = labels((model.name for model in stored), read_typed(store.root))
    for model in stored:
        row, spec = row_of(model.name), model.spec
        can = [embedder.task] if (embedder := model.embedder) else row.capabilities if row else ["completion"]
        if _matches(words, model.name, shown[model.name], row.name if row else "", *can):
            engine = DTYPES[spec.dtype].engine
            yield _result(means, shown[model.name], "this device", spec.weight_bytes(spec.whole), engine, can)
    for other in found_models():
        row = row_of(other.name)
        can = row.capabilities if row else []
        if other.name not in shown and _matches(words, other.name, row.name if row else "", *can):
            engine = "llama" if other.gguf or {"embedding", "rerank"} & set(can) else "torch"
            yield _result(means, other.name, other.owner, other.size_bytes, engine, can)


def _in_catalog(words: Sequence[str], means: Means, held: Sequence[str]) -> Iterator[Result]:
    for row in CATALOG:
        if row.name not in held and _matches(words, row.name, *row.aliases, row.repository, *row.capabilities):
            fit = listed_choice(means, row)
            yield Result(row.name, "catalog", fit.size_mb, fit.runs, fit.fits, row.capabilities)


def _on_hub(words: Sequence[str], means: Means) -> Iterator[Result]:
    from meshd.models.hub_search import search_hub

    for model in search_hub(words):
        tag, size_bytes = model.weights()
        yield _result(means, f"{model.id}:{tag}" if tag else model.id, "hub", size_bytes, "llama", model.capabilities)
