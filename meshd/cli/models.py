"""``meshd pull | models | rm | qspec``: manage this device's model store and record reference results."""

from __future__ import annotations

import json
import logging
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from meshd.cli import background
from meshd.cli.common import Json, StateDir, bars, console, model_name, state_dir
from meshd.cli.loading import models_of, present
from meshd.config import layer_range
from meshd.dtypes import SAFETENSORS, file_format
from meshd.election.capacity import uncut_note
from meshd.errors import LocalError, MeshdError, ModelRefused, StateError, UsageError
from meshd.hosting.last_range import read_last_range
from meshd.identity.state_folder import holder_of
from meshd.inference.engines import ENGINES, engine_of
from meshd.models.catalog import is_short_name, name_to_pull
from meshd.models.checkpoint import QSPEC_FILE
from meshd.models.files import Progress
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.manifest import as_dtype, read_manifest
from meshd.models.names import ascii_name, without_host
from meshd.models.qspec import QspecFile
from meshd.models.store import ModelStore, StoredModel
from meshd.models.typed_names import label, note_typed
from meshd.system.python import module_command
from meshd.vocabulary import MB, LayerRange, ModelSpec, stored_name

if TYPE_CHECKING:
    from meshd.models.variant import Variant

ModelsDir = Annotated[
    Path | None, typer.Option("--models-dir", metavar="DIR", help="The model store; default: that of the node.")
]


def _layers(given: object) -> LayerRange | None:
    try:
        return layer_range(str(given))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


def pull(
    name: Annotated[
        str,
        typer.Argument(
            help="A name that `meshd run` offers, org/name[@REVISION] or org/name:Q4_K_M on the hub, a folder, or a .gguf file."
        ),
    ],
    layers: Annotated[
        LayerRange | None,
        typer.Option("--layers", parser=_layers, metavar="A..B", help="Of a model that the room serves: only these."),
    ] = None,
    *,
    quantize: Annotated[
        str | None, typer.Option("--quantize", metavar="TYPE", help="Make a GGUF of a checkpoint: Q4_K_M, Q8_0, ...")
    ] = None,
    stored_as: Annotated[str | None, typer.Option("--name", metavar="NAME", help="Store it under this name.")] = None,
    chat_template: Annotated[
        Path | None, typer.Option("--chat-template", metavar="FILE", help="Use this Jinja template instead of its own.")
    ] = None,
    mmproj: Annotated[
        Path | None, typer.Option("--mmproj", metavar="FILE", help="Use this projector for pictures.")
    ] = None,
    state: StateDir = None,
    models_dir: ModelsDir = None,
    as_json: Json = False,
) -> None:
    """Download a model, or import a folder or a .gguf file. An interrupted download continues."""
    from meshd.models.variant import Variant

    store = background.store(state_dir(state), models_dir)
    try:
        variant = Variant.of(stored_as, chat_template, mmproj)
        if variant is not None and layers is not None:
            raise UsageError("--name, --chat-template and --mmproj need the whole model, so leave out --layers")
        room = _room_digests(state_dir(state)) if is_short_name(name) else None
        model = fetch(name, store, layers, variant=variant, quantize=quantize, room=room)
    except MeshdError as error:
        if as_json:
            typer.echo(json.dumps({"error": error.json()}))
        raise
    if is_short_name(without_host(name)):
        note_typed(store.root, model.name, name)
    if note := uncut_note(model.spec, model.stride):
        typer.echo(note, err=True)
    if as_json:
        typer.echo(json.dumps(document_of(model)))
    else:
        typer.echo(
            f"{label(model.name, name)} {model.spec.num_layers} layers {model.disk_bytes // MB} MB digest {model.spec.digest}"
        )


def models(state: StateDir = None, models_dir: ModelsDir = None, as_json: Json = False) -> None:
    """The models on this device."""
    found = background.store(state_dir(state), models_dir).models()
    if as_json:
        typer.echo(json.dumps([document_of(model) for model in found], indent=2))
        return
    table = Table(box=None, pad_edge=False)
    for heading in ("name", "layers", "dtype", "MB", "qspec", "digest"):
        table.add_column(heading)
    for model in found:
        table.add_row(
            model.name,
            str(model.spec.num_layers),
            model.spec.dtype,
            str(model.disk_bytes // MB),
            "yes" if model.qspec.exists() else "no",
            model.spec.digest,
        )
    console.print(table if found else "no models yet: meshd pull smollm2-135m")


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
        if meant in map(stored_name, _listed_at(folder)):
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


def _listed_at(state: Path) -> dict[str, str]:
    """The digests on the room's list by name, as this device last heard it."""
    from meshd.room_list import service as room_list

    with suppress(StateError):  # the node takes the list from the others
        return {record.model.name: record.model.digest for record in room_list.read(state).records if record.listed}
    return {}


def _room_digests(state: Path) -> dict[str, str]:
    """The digests of the room's models by name. Without a running node, only the room's list is known."""
    with suppress(MeshdError):
        if (node := background.find(state)) is not None:
            with node.client() as room:
                return {each.get("full_name", each["id"]): each["digest"] for each in room.get("/v1/models")["data"]}
    return _listed_at(state)


def _server_of(model: StoredModel, state: Path) -> str | None:
    """Return the pid of the node in ``state`` if it serves the model in any dtype."""
    dtypes = SAFETENSORS if model.spec.dtype in SAFETENSORS else (model.spec.dtype,)
    digests = {as_dtype(model.spec, dtype).digest for dtype in dtypes}
    if (status := background.status(state)) is not None:
        held = any(each.get("digest") in digests for each in models_of(status))
    else:  # the saved range is only a guess: it outlasts an unload
        held = any(read_last_range(state, digest) for digest in digests)
    return holder_of(state) if held else None


def ensure(name: str, state: Path | None = None) -> tuple[ModelSpec, Path | None]:
    """Return a model's spec and store, pulling it if absent. The store is None for the hash model."""
    if is_hash_model(name):
        return parse_hash_model(name).spec, None
    store = background.store(state_dir(state))
    found = store.find(store.name_of(name))
    if found is None:
        fetch(name_to_pull(name), store)
        found = store.get(name)
    return found.spec, store.root


def fetch(
    name: str,
    store: ModelStore,
    layers: LayerRange | None = None,
    *,
    accept: Callable[[bool, int], None] | None = None,
    reuse: bool = False,
    variant: Variant | None = None,
    quantize: str | None = None,
    room: Mapping[str, str] | None = None,
) -> StoredModel:
    """Pull a model with progress and warnings on stderr."""
    from meshd.inference.text.trial import try_chat
    from meshd.models.pull import pull as pull_into

    before = store.digests()
    with bars() as progress, quiet_retries():

        def prove(folder: Path) -> None:
            spec = read_manifest(folder).spec
            if can_record(spec.dtype):
                record(folder, progress=progress, draft=store.qspec_draft(spec.digest))

        def try_out(folder: Path) -> None:
            facts = try_chat(folder)
            if facts.fault and variant is not None and variant.template is not None:
                raise ModelRefused(f"--chat-template: {facts.fault}")
            if facts.fault or facts.warning:
                warn(f"chats will be refused: {facts.fault}" if facts.fault else facts.warning)

        quantised = ENGINES["llama"].installed
        model = pull_into(
            name,
            store,
            progress,
            prove,
            warn=warn,
            quantised=quantised,
            layers=layers,
            accept=accept,
            reuse=reuse,
            variant=variant,
            try_out=try_out,
            quantize=quantize,
            room=room,
        )
    if (former := before.get(model.name)) and former != model.spec.digest:
        warn(f"this replaces the former {model.name} ({former[:8]}): the name now means {model.spec.digest[:8]}")
    if model.manifest.missing_files:
        warn(f"{', '.join(model.manifest.missing_files)} missing: only the other layers can be served, and not proven")
    elif layers is None and not model.qspec.is_file():
        missing = engine_of(model.spec.dtype).missing(model.spec.dtype)
        warn(f"no qspec, as {missing}; neighbours that have a qspec share it")
    if (model.manifest.source.startswith("gguf:") or ":" in model.name) and model.spec.dtype in SAFETENSORS:
        warn(
            "the GGUF was widened to 16 bits. To keep it as small as its file, install llama.cpp's package "
            "(meshd install gguf) and pull it again"
        )
    return model


@contextmanager
def quiet_retries() -> Iterator[None]:
    """Replace the two lines that the hub's library logs for each attempt by one warning in all."""
    warned = False

    def keep(entry: logging.LogRecord) -> bool:
        nonlocal warned
        text = entry.getMessage()
        retrying = text.startswith("Retrying in")
        if retrying and not warned:
            warned = True
            warn("the model hub does not answer; trying again")
        return not retrying and "thrown while requesting" not in text

    log = logging.getLogger("huggingface_hub.utils._http")
    log.addFilter(keep)
    try:
        yield
    finally:
        log.removeFilter(keep)


def warn(text: str) -> None:
    """Print a warning on stderr."""
    typer.echo(f"meshd: warning: {text}", err=True)


def document_of(model: StoredModel) -> dict[str, object]:
    """A row of ``meshd models --json``."""
    return {
        "name": model.name,
        "digest": model.spec.digest,
        "format": file_format(model.spec.dtype),
        "dtype": model.spec.dtype,
        "quantization": model.quantisation,
        "num_layers": model.spec.num_layers,
        "boundaries": model.spec.boundaries(model.stride),
        "bytes": model.disk_bytes,
        "layers_on_disk": _layers_on_disk(model),
        "qspec": model.qspec.exists(),
        "revision": model.manifest.revision or None,
        "path": str(model.path),
    }


def _layers_on_disk(model: StoredModel) -> int:
    """A node fetches only the layers that it serves. A damaged folder has none."""
    try:
        return sum(map(len, model.open().held()))
    except MeshdError:
        return 0


# --- meshd qspec ------------------------------------------------------------------------------------------------------


def qspec(
    model: Annotated[str, typer.Argument(help="A name as `meshd models` shows it.")],
    out: Annotated[Path | None, typer.Option("--out", help="Write there instead of beside the model.")] = None,
    state: StateDir = None,
    models_dir: ModelsDir = None,
    as_json: Json = False,
) -> None:
    """Record a model's qspec again: the results that a node's layers are checked against."""
    if is_hash_model(model):
        raise LocalError(f"{model} needs no qspec: every node computes what is expected of it")
    store = background.store(state_dir(state), models_dir)
    stored = store.get(model_name(model))
    if not can_record(stored.spec.dtype):
        raise LocalError(
            f"the qspec cannot be recorded here: {engine_of(stored.spec.dtype).missing(stored.spec.dtype)}"
        )
    with bars() as progress:
        path = record(stored.path, out, progress, draft=store.qspec_draft(stored.manifest.spec.digest))
    found = QspecFile(path, stored.manifest.spec)
    document = {"model": stored.name, "digest": found.digest, "prompts": len(found.golden), "path": str(path)}
    typer.echo(json.dumps(document) if as_json else f"{stored.name}: {len(found.golden)} golden prompts in {path}")


def can_record(dtype: str) -> bool:
    """Return whether the engine for this dtype is installed."""
    return engine_of(dtype).installed


def record(
    folder: Path, out: Path | None = None, progress: Progress = lambda *_: None, *, draft: Path | None = None
) -> Path:
    """Record the qspec (a correct node's results for the golden prompts) and return its path.

    A child process runs the model's engine. ``progress`` counts model bytes. An interrupted recording resumes from ``draft``.
    Raises LocalError with the child's last line of stderr.
    """
    size = sum(file.stat().st_size for file in folder.glob("*.safetensors") if file.name != QSPEC_FILE)
    command = module_command("meshd.inference.worker.record_qspec", folder)
    if out is not None:
        command += ["--out", str(out)]
    elif draft is not None:  # on the store's disk, so that it can be renamed into place
        command += ["--draft", str(draft)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as child:  # noqa: S603  no shell, our own module
        if child.stdout is None or child.stderr is None:
            raise LocalError("recording the qspec did not start")
        for line in child.stdout:
            done, _, total = line.partition(" ")
            if done.isdigit() and total.strip().isdigit():
                progress("qspec", int(done) * size // (int(total) + 1), size)  # the head follows the last layer
        said = child.stderr.read().strip().splitlines()
    if draft is not None and child.returncode in (0, 1):  # finished, or refused as a retry would be
        shutil.rmtree(draft.parent, ignore_errors=True)
    if child.returncode != 0:
        raise LocalError(f"the qspec was not recorded: {said[-1] if said else f'exit {child.returncode}'}")
    progress("qspec", size, size)
    return out if out is not None else folder / QSPEC_FILE
