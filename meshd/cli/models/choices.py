"""The menu of models in ``meshd run``, and checks of whether this device and its room can run a model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field, replace

from meshd.errors import DoesNotFit, LocalError
from meshd.hosting.sized_model import SizedModel
from meshd.models.catalog import CATALOG, MENU, CatalogEntry
from meshd.models.names import find_model
from meshd.models.storage.store import LocalModel
from meshd.planning.room import Room
from meshd.planning.verdict import Fits, Shortage, TooLarge, judge
from meshd.vocabulary import MB, ModelSpec, NodeId


@dataclass(frozen=True, slots=True)
class Resources:
    """The installed engines and the room's devices, which together determine whether a model can run.

    `own_id` identifies this device. `left_out` maps the name of each excluded node to the reason. `room_for` returns
    the planner's `Room`, given a stored model (or None) and an engine name ("" for any).
    """

    engines: Set[str]
    own_id: NodeId
    room_for: Callable[[LocalModel | None, str], Room]
    left_out: Mapping[str, str] = field(default_factory=dict)

    def room(self, model: SizedModel | None = None) -> Room:
        return self.room_for(model.local, model.engine) if model else self.room_for(None, "")

    def verdict(self, model: SizedModel) -> Fits | TooLarge:
        return judge(self.room(model), model.sizes)

    def summary(self) -> str:
        """Return the line about the available memory that is printed below a table of models."""
        room = self.room()
        here = size_text(room.only(self.own_id).weights_mb)
        return f"Memory for weights: {here} here, {size_text(room.weights_mb)} in the room{self.describe_left_out()}."

    def describe_left_out(self) -> str:
        return "".join(f". {name} is not used: {reason}" for name, reason in self.left_out.items())


@dataclass(frozen=True, slots=True)
class ModelChoice:
    """One model in the menu of ``meshd run``. ``size_mb`` is None if unknown. ``fits`` says where it runs, or what it needs."""

    name: str
    size_mb: int | None
    runs: bool
    fits: str
    note: str


def size_text(mb: float) -> str:
    """Format a size for display, as in `257 MB` or `2.3 GB`."""
    return f"{mb:.0f} MB" if mb < 1000 else f"{mb / 1024:.1f} GB"


def weight_mb(spec: ModelSpec) -> int:
    """Return the model size that commands display: its weights in MB, excluding files such as the tokenizer."""
    return -(-spec.weight_bytes(spec.whole) // MB)


def choices(
    resources: Resources,
    served: Iterable[str],
    stored: Mapping[str, SizedModel],
    broken: Mapping[str, int | None] | None = None,
    offers: Iterable[CatalogEntry] = MENU,
) -> list[ModelChoice]:
    """Return the menu of `meshd run`: the room's models, this device's models, and then the catalog's `offers`.

    Catalog models that fit are listed from best to worst, followed by the rest from smallest to largest. `broken` maps
    each of the room's unavailable models to its size in MB, if known.
    """
    here = {name: choice(resources, name, model, "downloaded") for name, model in stored.items()}
    found = {
        name: ModelChoice(name, here[name].size_mb if name in here else None, True, "the room", "served now")
        for name in served
    }
    for name, mb in (broken or {}).items():
        model = stored.get(name) or SizedModel.estimated(name, (mb or 0) * MB, "")
        found[name] = _broken_choice(resources, name, model)
    found |= {name: choice for name, choice in here.items() if name not in found}
    new = [row for row in offers if find_model(row.name, found) is None]
    best = fitting(resources, new)
    too_large = [listed_choice(resources, row) for row in new if row not in best]
    too_large.sort(key=lambda each: each.size_mb or 0)
    return [*found.values(), *(listed_choice(resources, row) for row in best), *too_large]


def fitting(resources: Resources, rows: Iterable[CatalogEntry]) -> list[CatalogEntry]:
    """Return the catalog entries that fit the room, with those whose engine is not installed moved to the end."""
    found = [row for row in rows if isinstance(resources.verdict(_sized(resources, row)), Fits)]
    return sorted(found, key=lambda row: _sized(resources, row).engine not in resources.engines)


def short_text(verdict: TooLarge) -> str:
    """Format a resource shortage for display, as in `2.3 GB short of disk space`."""
    return verdict.words(size_text(verdict.short_mb))


def _broken_choice(resources: Resources, name: str, model: SizedModel) -> ModelChoice:
    """Return the menu entry for a model that the room currently cannot serve.

    Disk space is checked only if the model is stored here, because its digest is needed to count the layers that peers
    already store.
    """
    room = resources.room(model)
    verdict = judge(room if model.local else room.with_ample_disks(), model.sizes)
    fits = short_text(verdict) if isinstance(verdict, TooLarge) and model.weight_mb else "see `meshd doctor`"
    return ModelChoice(name, model.weight_mb or None, False, fits, "cannot answer")


def listed_choice(resources: Resources, row: CatalogEntry) -> ModelChoice:
    """Return the menu entry for a catalog model."""
    model = _sized(resources, row)
    offer = choice(resources, row.name, model, row.note)
    return replace(offer, size_mb=model.weight_mb + row.projector_mb)


def _sized(resources: Resources, row: CatalogEntry) -> SizedModel:
    """Return a catalog model's sizes, in the format that its short name selects on this device."""
    gguf = resources.engines != {"torch"} or not row.checkpoint_mb
    return SizedModel.estimated(row.name, row.size_mb(gguf=gguf) * MB, "llama" if gguf else "torch")


def choice(resources: Resources, name: str, model: SizedModel, note: str = "") -> ModelChoice:
    """Return a model's menu entry, which says where it fits, or which resource or engine is missing."""
    room = resources.room(model)
    verdict = judge(room, model.sizes)
    if isinstance(verdict, TooLarge):
        return ModelChoice(name, model.weight_mb, False, short_text(verdict), note)
    if model.engine not in resources.engines:
        return ModelChoice(name, model.weight_mb, False, f"after {_installing(model.engine)}", note)
    fits_here = isinstance(judge(room.only(resources.own_id), model.sizes), Fits)
    return ModelChoice(name, model.weight_mb, True, "this device" if fits_here else "the room", note)


def require_engine(resources: Resources, name: str, engine: str) -> None:
    """Raise LocalError with installation instructions unless `engine` is installed."""
    if engine in resources.engines:
        return
    instead = f", or take a GGUF model: `meshd run {CATALOG[0].name}`" if "llama" in resources.engines else ""
    library = "llama.cpp" if engine == "llama" else engine
    raise LocalError(f"{name} needs {library}, which is not installed here: run `{_installing(engine)}`{instead}")


def engine_for_download(resources: Resources, *, gguf: bool) -> str:
    """Return the name of the engine that will run a model once it is downloaded. With torch alone, a GGUF is converted."""
    return "llama" if gguf and resources.engines != {"torch"} else "torch"


def refusal_of(resources: Resources, name: str, model: SizedModel, verdict: TooLarge) -> DoesNotFit:
    """Return the error for a model that is too large for the room's memory to be worth downloading."""
    room = resources.room(model)
    where = "this device" if room.weights_mb == room.only(resources.own_id).weights_mb else "the room"
    cause = f"{where} holds {size_text(room.weights_mb)} of weights besides the KV cache, so it"
    if verdict.cause is Shortage.UNCUT:
        cause = "cannot be sharded (split across devices), and the largest device"
    return DoesNotFit(
        f"{name} needs {size_text(model.weight_mb)} and {cause} is {size_text(verdict.short_mb)} "
        "short: `meshd run` offers models that fit, `meshd invite` adds a device, and "
        f"`meshd pull {name}` downloads this model anyway{resources.describe_left_out()}"
    )


def _installing(engine: str) -> str:
    return f"meshd install {'gguf' if engine == 'llama' else engine}"
