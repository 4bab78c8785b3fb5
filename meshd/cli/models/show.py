"""`meshd show`, which prints a model's size, context, capabilities and licence, preferring local sources."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Annotated

import typer

from meshd.cli.models.choices import Resources, choice, size_text, weight_mb
from meshd.cli.models.run_model import Launch
from meshd.cli.shared import background, common
from meshd.cli.shared.common import Json, NodeUrl, StateDir, state_dir, text_of
from meshd.cli.shared.reach import foreign_urls, reach
from meshd.client import Client, RequestFailed
from meshd.errors import LocalError, ModelNotFound
from meshd.hosting.sized_model import SizedModel
from meshd.models.catalog import draft_model_of, hub_names, row_of, title_of, vision_gguf_name, with_quantisation
from meshd.models.dtypes import DTYPES
from meshd.models.names import ascii_name, find_model, nearest_model, quantisation_in, short_name, without_host
from meshd.models.storage.store import StoredModel
from meshd.models.typed_names import label
from meshd.vocabulary import MB

if TYPE_CHECKING:
    from meshd.models.download.other_stores import FoundModel


@dataclass(frozen=True, slots=True)
class ModelFacts:
    """The details of a model that `meshd show` prints, such as its size, context length and licence.

    `full_name` is the name in the store or on the Hugging Face Hub. Unknown values are None.
    """

    name: str
    full_name: str
    source: str
    size_mb: int | None
    quantization: str | None
    context_length: int | None
    capabilities: Sequence[str]
    license: str | None = None
    engine: str = "llama"
    digest: str | None = None
    draft: str | None = None
    fits: str | None = None
    tried: bool | None = None  # For a catalog model, this says whether its files were tested with meshd.
    # This is known only for a stored model, while this device's node is running.
    room_context_length: int | None = None
    # This is true if the chat template lacks tool support, so meshd describes the tools in the prompt.
    generic_tools: bool = False


def show(
    model: Annotated[str, typer.Argument(help="A name as `meshd search` or `meshd list` shows it, or org/name.")],
    url: NodeUrl = None,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Show a model's size, context, capabilities and licence, without downloading it."""
    from meshd.models.download.other_stores import find_elsewhere

    typed = ascii_name(without_host(text_of(model, "MODEL").strip()))
    folder, foreign = state_dir(state), foreign_urls(url, state)
    store = background.store(folder)
    with ExitStack() as stack:
        resources = Launch(stack, folder, foreign, []).resources()
        stored = None if foreign else store.find(store.name_of(typed))
        client = reach(foreign, folder)
        facts = _in_room(stack.enter_context(client), stored.name if stored else typed) if client else None
        if stored:
            fits = choice(resources, stored.name, SizedModel.stored(stored)).fits
            facts = replace(_stored(stored), fits=fits, room_context_length=facts.context_length if facts else None)
    if facts is None and not foreign and (found := find_elsewhere(typed, quantised=resources.engines != {"torch"})):
        facts = _elsewhere(found)
    facts = (
        facts
        or _listed(typed, resources)
        or _on_hub(typed, store.names(), offline=background.settings(folder, []).offline)
    )
    facts = _completed(facts, typed, resources)
    common.show(lambda: asdict(facts), lambda _: _text(facts), as_json=as_json, watch=False)


def _stored(model: StoredModel) -> ModelFacts:
    from meshd.inference.text.trial import try_chat

    spec = model.spec
    generic_tools = False
    if embedder := model.embedder:
        can: list[str] = [embedder.task]
    else:
        template = try_chat(model.path)
        generic_tools = not template.fault and template.tools is None
        more = {
            "tools": not template.fault,
            "insert": template.infills,
            "thinking": template.thinks,
            "vision": model.manifest.projector,
        }
        can = ["completion", *(name for name, able in more.items() if able)]
    size_mb, kind = weight_mb(spec), model.quantisation or spec.dtype.upper()
    facts = ModelFacts(model.name, model.name, "this device", size_mb, kind, spec.context, can)
    return replace(facts, engine=DTYPES[spec.dtype].engine, digest=spec.digest, generic_tools=generic_tools)


def _in_room(client: Client, typed: str) -> ModelFacts | None:
    with suppress(RequestFailed):  # The request fails if the room has no such model.
        shown = client.post("/api/show", {"model": typed})
        name, context = shown["model_info"]["general.basename"], shown["model_info"].get("mesh.context_length")
        tags = {tag["name"].removesuffix(":latest"): tag for tag in client.get("/api/tags")["models"]}
        tag = tags.get(name) or tags.get(next((each for each in tags if find_model(each, [name])), ""), {})
        kind, can = shown["details"]["quantization_level"], shown["capabilities"]
        facts = ModelFacts(name, name, "the room", _mb(tag.get("size")), kind, context, can, digest=tag.get("digest"))
        engine = "llama" if shown["details"]["format"] == "gguf" else "torch"
        return replace(facts, engine=engine, fits="the room", generic_tools=bool(shown.get("generic_tools")))
    return None


def _elsewhere(found: FoundModel) -> ModelFacts:
    from meshd.models.formats.checkpoint import read_json
    from meshd.models.formats.spec import text_config
    from meshd.models.gguf.embedder import is_embedder
    from meshd.models.gguf.keep import declared_quantisation
    from meshd.models.gguf.reader import open_gguf

    facts = ModelFacts(
        found.name, found.name, found.owner, _mb(found.size_bytes), None, None, found.can, engine=found.engine
    )
    if not found.gguf:
        return replace(
            facts, context_length=text_config(read_json(found.path / "config.json")).get("max_position_embeddings")
        )
    said = open_gguf(found.path).metadata
    return replace(
        facts,
        quantization=quantisation_in(found.path.name) or declared_quantisation(said),
        context_length=said.get(f"{said.get('general.architecture')}.context_length"),
        capabilities=facts.capabilities or ["embedding" if is_embedder(said) else "completion"],
        license=said.get("general.license"),
    )


def _listed(typed: str, resources: Resources) -> ModelFacts | None:
    """Look a model up in the catalog, by its short name or by the full name that `meshd run` expands it to."""
    full = vision_gguf_name(typed)
    short = short_name(full, [full]) or ""
    meant = short if hub_names(short)[:1] == (full,) else typed
    row, other = with_quantisation(meant)
    if row is None:
        return None
    context, can = row.context or None, row.capabilities
    if row.checkpoint_mb and resources.engines == {"torch"} and not other and meant == typed:
        facts = ModelFacts(typed, row.repository, "catalog", row.checkpoint_mb, "BF16", context, can, engine="torch")
    else:
        size_mb = row.gguf_mb if other in ("", row.quantisation) else None
        facts = ModelFacts(
            typed, hub_names(meant)[0], "catalog", size_mb, other or row.quantisation or "F16", context, can
        )
    if facts.size_mb is not None:
        facts = replace(facts, size_mb=facts.size_mb + row.projector_mb, fits=_estimated_fit(facts, resources))
    return replace(facts, tried=row.tried)


def _on_hub(typed: str, stored: Sequence[str], *, offline: bool) -> ModelFacts:
    from meshd.models.download.huggingface.hub_search import about
    from meshd.models.sources.suggestions import suggestion
    from meshd.models.sources.table import recognise

    if "/" not in typed:
        raise ModelNotFound(f"no model {typed[:200]!r}{nearest_model(typed, stored) or suggestion(typed[:200], ())}")
    source = recognise(typed)
    if source.local or offline:
        raise LocalError(f"{typed[:200]} is not stored here: `meshd pull` downloads or imports it")
    model = about(source.place, source.revision)
    tag, size_bytes = model.weights(source.tag)
    name, context = f"{source.place}:{tag}" if tag else source.name, model.gguf.context_length if model.gguf else None
    facts = ModelFacts(name, name, "hub", _mb(size_bytes), tag or None, context, model.capabilities, model.licence)
    return replace(facts, engine="llama" if tag else "torch")


def _completed(facts: ModelFacts, typed: str, resources: Resources) -> ModelFacts:
    """Return a model's facts with the catalog's licence and draft model added, and whether it fits the room.

    A fine-tuned model may have another licence than its base.
    """
    name, row, sibling = facts.full_name, row_of(facts.full_name), draft_model_of(facts.full_name)
    same = row is not None and (
        bool(hub_names(name)) or title_of(name.partition(":")[0].partition("@")[0]) == row.title
    )
    return replace(
        facts,
        name=label(name, typed),
        license=facts.license or (row.licence if row and same else None) or None,
        draft=sibling.name if sibling else None,
        fits=facts.fits or _estimated_fit(facts, resources),
    )


def _estimated_fit(facts: ModelFacts, resources: Resources) -> str | None:
    if not facts.size_mb:
        return None
    return choice(resources, facts.name, SizedModel.estimated(facts.full_name, facts.size_mb * MB, facts.engine)).fits


def _mb(size_bytes: int | None) -> int | None:
    return -(-size_bytes // MB) if size_bytes else None


def _context_text(facts: ModelFacts) -> str | None:
    own, held = facts.context_length, facts.room_context_length
    if own and held and held < own:
        return f"{held} tokens in this room; the model allows {own}"
    return f"{own} tokens" if own else None


def _capabilities_text(facts: ModelFacts) -> str | None:
    words = {"tools": "tools (emulated in the prompt)"} if facts.generic_tools else {}
    return ", ".join(words.get(each, each) for each in facts.capabilities) or None


def _text(facts: ModelFacts) -> object:
    from rich.text import Text

    lines = {
        "model": facts.name,
        "full name": facts.full_name if facts.full_name != facts.name else "",
        "from": facts.source + (" (its files were not tested with meshd)" if facts.tried is False else ""),
        "weights": size_text(facts.size_mb) if facts.size_mb else None,
        "quantisation": facts.quantization,
        "context": _context_text(facts),
        "capabilities": _capabilities_text(facts),
        "licence": facts.license,
        "fits": facts.fits,
        "draft model": facts.draft or "",
        "digest": facts.digest or "",
    }
    return Text("\n".join(f"{key:14}{value or 'not known'}" for key, value in lines.items() if value != ""))
