"""What ``meshd run`` offers, and whether this device and its room can run a model. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, replace

from meshd.errors import DoesNotFit, LocalError
from meshd.models.catalog import CATALOG, CatalogEntry
from meshd.models.names import find_model
from meshd.vocabulary import MB, ModelSpec


@dataclass(frozen=True, slots=True)
class Resources:
    """The engines of this device, and the MB of weights that it and its whole room can hold."""

    engines: Set[str]
    device_mb: int
    room_mb: int


@dataclass(frozen=True, slots=True)
class ModelChoice:
    """One offer. ``size_mb`` is None if unknown. ``fits`` says where it runs, or what it needs."""

    name: str
    size_mb: int | None
    runs: bool
    fits: str
    note: str


def size_text(mb: float) -> str:
    """``257 MB``, ``2.3 GB``."""
    return f"{mb:.0f} MB" if mb < 1000 else f"{mb / 1024:.1f} GB"


def weight_mb(spec: ModelSpec) -> int:
    """A model's size as the commands show it: the memory for its weights. Its folder has more, such as the tokenizer."""
    return -(-spec.weight_bytes(spec.whole) // MB)


def choices(
    resources: Resources,
    served: Iterable[str],
    stored: Iterable[tuple[str, int, str]],
    broken: Mapping[str, int | None] | None = None,
) -> list[ModelChoice]:
    """The room's models, this device's (name, MB, engine), then the other models that the catalog recommends.

    ``broken``: those of the room's models that cannot answer, with their MB if known.
    """
    here = {name: choice(resources, name, mb, engine, "downloaded") for name, mb, engine in stored}
    found = {
        name: ModelChoice(name, here[name].size_mb if name in here else None, True, "the room", "served now")
        for name in served
    }
    for name, mb in (broken or {}).items():
        found[name] = _broken_choice(resources, replace(found[name], size_mb=found[name].size_mb or mb))
    found |= {name: choice for name, choice in here.items() if name not in found}
    for row in CATALOG:
        if row.note and find_model(row.name, found) is None:
            found[row.name] = listed_choice(resources, row)
    return list(found.values())


def _broken_choice(resources: Resources, offer: ModelChoice) -> ModelChoice:
    short_mb = (offer.size_mb or 0) - resources.room_mb
    if short_mb > 0:
        return replace(offer, runs=False, fits=f"{size_text(short_mb)} short", note="cannot answer")
    return replace(offer, runs=False, fits="see `meshd doctor`", note="cannot answer")


def listed_choice(resources: Resources, row: CatalogEntry) -> ModelChoice:
    """A model of the catalog, in the format that its short name selects on this device."""
    gguf = resources.engines != {"torch"} or not row.checkpoint_mb
    size_mb = row.size_mb(gguf=gguf)
    offer = choice(resources, row.name, size_mb, "llama" if gguf else "torch", row.note)
    return replace(offer, size_mb=size_mb + row.projector_mb)


def choice(resources: Resources, name: str, mb: int, engine: str, note: str) -> ModelChoice:
    """Whether weights of this size run here."""
    if mb > resources.room_mb:
        return ModelChoice(name, mb, False, f"{size_text(mb - resources.room_mb)} short", note)
    if engine not in resources.engines:
        return ModelChoice(name, mb, False, f"after {_installing(engine)}", note)
    return ModelChoice(name, mb, True, "this device" if mb <= resources.device_mb else "the room", note)


def require_engine(resources: Resources, name: str, engine: str) -> None:
    """Raise LocalError, with the cure, unless ``engine`` is installed."""
    if engine in resources.engines:
        return
    instead = f", or take a GGUF model: `meshd run {CATALOG[0].name}`" if "llama" in resources.engines else ""
    library = "llama.cpp" if engine == "llama" else engine
    raise LocalError(f"{name} needs {library}, which is not installed here: run `{_installing(engine)}`{instead}")


def engine_for_download(resources: Resources, *, gguf: bool) -> str:
    """Return the engine that will compute a download. With torch alone, a GGUF is converted."""
    return "llama" if gguf and resources.engines != {"torch"} else "torch"


def require_download(resources: Resources, name: str, gguf: bool, size_bytes: int) -> None:
    """Refuse a download that could not be run."""
    require_engine(resources, name, engine_for_download(resources, gguf=gguf))
    if size_bytes > resources.room_mb * MB:
        raise refusal_of(resources, name, size_bytes)


def refusal_of(resources: Resources, name: str, size_bytes: int) -> DoesNotFit:
    """The error for a download that is larger than the room."""
    where = "this device" if resources.room_mb == resources.device_mb else "the room"
    mb = -(-size_bytes // MB)
    return DoesNotFit(
        f"{name} weighs {size_text(mb)} and {where} holds {size_text(resources.room_mb)} of weights beside"
        " its conversations, so it is"
        f" {size_text(mb - resources.room_mb)} short: `meshd run` offers models that fit, `meshd invite` adds a device, and"
        f" `meshd pull {name}` stores it anyway"
    )


def _installing(engine: str) -> str:
    return f"meshd install {'gguf' if engine == 'llama' else engine}"
