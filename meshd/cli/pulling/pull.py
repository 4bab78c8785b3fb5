"""``meshd pull``: download or import a model. Other commands that need a model get it by `ensure` or `fetch`."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshd.cli.pulling.qspec import can_record, record
from meshd.cli.shared import background
from meshd.cli.shared.common import Json, ModelsDir, StateDir, TimeLeft, bars, state_dir, warn
from meshd.cli.shared.reach import last_known_list
from meshd.config_parsers import layer_range
from meshd.errors import MeshdError, ModelRefused, UsageError
from meshd.inference.engines import ENGINES, engine_of
from meshd.models.catalog import is_short_name, name_to_pull
from meshd.models.dtypes import file_format
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.qspec import is_slow_to_record
from meshd.models.gguf.embedder import embedder_in
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.storage import trial_verdict
from meshd.models.storage.spare_files import spare_layers
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.typed_names import is_remembered, label, note_typed
from meshd.planning.footprint import cut_note
from meshd.vocabulary import MB, LayerRange, ModelSpec, stored_name

if TYPE_CHECKING:
    from meshd.models.download.updates import Update
    from meshd.models.download.variant import Variant


def _layers(given: object) -> LayerRange | None:
    try:
        return layer_range(str(given))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


def pull(
    name: Annotated[
        str,
        typer.Argument(
            help="A name that `meshd run` offers, org/name[@REVISION] or org/name:Q4_K_M on Hugging Face, a folder, or"
            " a .gguf file."
        ),
    ],
    layers: Annotated[
        LayerRange | None,
        typer.Option(
            "--layers",
            parser=_layers,
            metavar="A..B",
            help="Download only this range of layers of a model that the room already has.",
        ),
    ] = None,
    *,
    quantize: Annotated[
        str | None, typer.Option("--quantize", metavar="TYPE", help="Quantise a checkpoint to GGUF: Q4_K_M, Q8_0, ...")
    ] = None,
    stored_as: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="Store the model under this name.")
    ] = None,
    chat_template: Annotated[
        Path | None,
        typer.Option(
            "--chat-template", metavar="FILE", help="Use this Jinja chat template instead of the model's own."
        ),
    ] = None,
    mmproj: Annotated[
        Path | None,
        typer.Option(
            "--mmproj",
            metavar="FILE",
            help="Use this vision projector (the mmproj file that lets the model read images).",
        ),
    ] = None,
    allow_zeros: Annotated[
        bool,
        typer.Option(
            "--allow-zeros",
            help="Accept a complete file even if its runs of zero bytes make it look like an unfinished download.",
        ),
    ] = False,
    # A node passes this hidden flag when it updates a model.
    if_newer: Annotated[bool, typer.Option("--if-newer", hidden=True)] = False,
    # A node passes this hidden flag when it downloads a model in order to serve it.
    for_answer: Annotated[bool, typer.Option("--for-answer", hidden=True)] = False,
    state: StateDir = None,
    models_dir: ModelsDir = None,
    as_json: Json = False,
) -> None:
    """Download or update a model, or import a folder or a .gguf file. An interrupted download is resumed."""
    from meshd.models.download.updates import Update
    from meshd.models.download.variant import Variant

    store = background.store(state_dir(state), models_dir)
    try:
        variant = Variant.of(stored_as, chat_template, mmproj)
        if variant is not None and layers is not None:
            raise UsageError("--name, --chat-template and --mmproj need the whole model, so leave out --layers")
        room = _room_digests(state_dir(state)) if is_short_name(name) else None
        update = Update.ONLY if if_newer else Update.ANYWHERE
        model = fetch(
            name,
            store,
            layers,
            variant=variant,
            quantize=quantize,
            room=room,
            update=update,
            state=state_dir(state),
            allow_zeros=allow_zeros,
            for_answer=for_answer,
        )
    except MeshdError as error:
        if as_json:
            typer.echo(json.dumps({"error": error.json()}))
        raise
    if is_remembered(name):
        note_typed(store.root, model.name, name, state_dir(state))
    if note := cut_note(model.planned_spec, model.stride):
        typer.echo(note, err=True)
    if as_json:
        typer.echo(json.dumps(document_of(model)))
    else:
        typer.echo(
            f"{label(model.name, name)} {model.spec.num_layers} layers {held_mb(model)} MB digest {model.spec.digest}"
        )


def _room_digests(state: Path) -> dict[str, str]:
    """Return the digests of the room's models by name. If no node is running, use the saved model list."""
    with suppress(MeshdError):
        if (node := background.find(state)) is not None:
            with node.client() as room:
                return {each.get("full_name", each["id"]): each["digest"] for each in room.get("/v1/models")["data"]}
    return last_known_list(state)


def _leave_trial_to_node(spec: ModelSpec, folder: Path, store: ModelStore, state: Path | None) -> bool:
    """Return whether the model's slow first test run (its trial run) can be deferred until a node loads the model.

    A model that replaces an existing one must be tested first. In that case a warning explains the delay.
    """
    if not is_slow_to_record(spec) or embedder_in(folder) is not None or trial_verdict.exists(folder):
        return False
    if replaced := _name_to_replace(spec, store, state):
        warn(f"the current {replaced} keeps its name until the new one has passed its trial run (a test of its output)")
    return not replaced


def _name_to_replace(spec: ModelSpec, store: ModelStore, state: Path | None) -> str | None:
    """Return one of this model's names that currently refers to a different model in the store or the room, if any."""
    stored = store.digests()
    names = {spec.name, *(name for name, digest in stored.items() if digest == spec.digest)}
    in_room = _room_digests(state) if state is not None else {}
    known = (*stored.items(), *in_room.items())
    others = {stored_name(name) for name, digest in known if digest and digest != spec.digest}
    return min(names & others, default=None)


def ensure(name: str, state: Path | None = None) -> tuple[ModelSpec, Path | None]:
    """Return a model's spec and store folder, downloading it if needed. The synthetic test model has no folder (None)."""
    from meshd.models.sources.paths import is_on_disk

    if is_hash_model(name):
        return parse_hash_model(name).spec, None
    folder = state_dir(state)
    store = background.store(folder)
    found = store.find(store.name_of(name))
    if found is None and is_on_disk(name):
        found = fetch(name, store, reuse=True, state=folder, may_spread=False)
    if found is None:
        fetch(name_to_pull(name), store, state=folder, may_spread=False)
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
    update: Update | None = None,
    state: Path | None = None,
    may_spread: bool = True,
    allow_zeros: bool = False,
    for_answer: bool = False,
    time_left: TimeLeft | None = None,
) -> StoredModel:
    """Download or import a model, printing progress and warnings on stderr.

    If the disk is too small, the layers that the node in `state` stores only for failover (spares) are evicted. If
    `may_spread` is set, layers can also be stored on that node's peers.

    `for_answer` means that the node is about to serve the model. If recording the reference outputs (the trial run)
    would be slow, it is then left to the node, unless the model replaces another model or has failed a trial run
    before.
    """
    from meshd.cli.pulling.engine_advice import engine_advice
    from meshd.cli.pulling.eviction import evict_for
    from meshd.cli.pulling.keepers import OwnRoom
    from meshd.inference.text.trial import try_chat
    from meshd.models.download.pull import PullHooks, PullOptions, PullRoom
    from meshd.models.download.pull import pull as pull_into
    from meshd.models.download.shared_progress import SharedProgress
    from meshd.models.download.updates import Update

    trust_pips_certificates()
    before = store.digests()
    with bars(time_left=time_left) as shown, ExitStack() as stack:
        # This also reports the progress of the trial run, which records the model's reference outputs.
        progress = SharedProgress(shown)

        def prove(folder: Path) -> None:
            spec = read_manifest(folder).spec
            if can_record(spec.dtype) and not (for_answer and _leave_trial_to_node(spec, folder, store, state)):
                progress("qspec", 0, 0)
                with store.qspec_draft(spec) as draft:
                    record(folder, progress=progress, draft=draft)

        def try_out(folder: Path, check_tokenizer: Callable[[], bool]) -> None:
            facts = try_chat(folder)
            if facts.fault and not check_tokenizer():
                return
            if facts.fault and variant is not None and variant.template is not None:
                raise ModelRefused(f"--chat-template: {facts.fault}")
            if facts.fault or facts.warning:
                warn(
                    f"chat requests to this model will be refused: {facts.fault}; pull it again with "
                    "--chat-template FILE to supply a working chat template"
                    if facts.fault
                    else facts.warning
                )

        quantised = ENGINES["llama"].installed
        keepers = None
        if state is not None:
            keepers = OwnRoom(stack, state, store)
            stack.enter_context(store.evicting(partial(evict_for, state, store, keepers)))
        model = pull_into(
            name,
            store,
            PullOptions(
                layers=layers,
                variant=variant,
                quantize=quantize,
                update=update or Update.LOCAL,
                reuse=reuse,
                early_trial=quantised,
                allow_zeros=allow_zeros,
                offline=state is not None and background.settings(state).offline,
            ),
            hooks=PullHooks(
                progress=progress,
                warn=warn,
                log=partial(_log_deletion, state),
                accept=accept,
                try_out=try_out,
                advise=engine_advice,
                record=prove,
            ),
            room=PullRoom(digests=room, keepers=keepers if may_spread else None),
            quantised=quantised,
        )
    if (former := before.get(model.name)) and former != model.spec.digest:
        warn(f"this replaces the former {model.name} ({former[:8]}): the name now means {model.spec.digest[:8]}")
    if model.manifest.missing_files:
        warn(
            f"{', '.join(model.manifest.missing_files)} missing: only the other layers can be served, and "
            "they cannot be verified; to get the whole model, pull it again from a source that has all its "
            "files"
        )
    elif layers is None and not model.qspec.is_file() and not can_record(model.spec.dtype):
        missing = engine_of(model.spec.dtype).missing(model.spec.dtype)
        warn(f"{model.name} is stored, but has had no trial run (a test of its output): {missing}")
    return model


def trust_pips_certificates() -> None:
    """Export pip's configured CA bundle for the Hugging Face Hub client, which reads only environment variables."""
    from meshd.install.bootstrap import InstallFailed, pip_settings

    with suppress(InstallFailed, KeyError):
        os.environ.setdefault("PIP_CERT", pip_settings(Path(sys.executable))["cert"])


def _log_deletion(state: Path | None, text: str) -> None:
    from meshd.node.log_file import log_deletion  # This is imported late because it loads the whole API package.

    if state is not None:
        log_deletion(state, "pull", text)


def document_of(model: StoredModel) -> dict[str, object]:
    """Return a model's entry in the output of `meshd models --json`."""
    return {
        "name": model.name,
        "digest": model.spec.digest,
        "format": file_format(model.spec.dtype),
        "dtype": model.spec.dtype,
        "quantization": model.quantisation,
        "num_layers": model.spec.num_layers,
        "boundaries": model.spec.boundaries(model.stride),
        "bytes": model.disk_bytes,
        "layers_on_disk": sum(map(len, _held(model))),
        "spare_layers": spare_layers(model.path) if _held(model) else 0,
        "weight_mb_on_disk": held_mb(model),
        "qspec": model.qspec.exists(),
        "revision": model.manifest.revision or None,
        "path": str(model.path),
    }


def held_mb(model: StoredModel) -> int:
    """Return the size in MB of a model's weights on this disk, without files such as the tokenizer.

    This is the size that the commands show.
    """
    return -(-sum(map(model.spec.weight_bytes, _held(model))) // MB)


def _held(model: StoredModel) -> Sequence[LayerRange]:
    """Return the ranges of a model's layers that are on this disk, or no ranges if its folder is damaged.

    A model may be incomplete, because a node downloads only the layers that it serves.
    """
    try:
        return model.open().held()
    except MeshdError:
        return ()
