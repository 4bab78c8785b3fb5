"""Pulls a model into the store from the hub, a safetensors folder, a GGUF, or another program's store on this device.

It chooses the source, takes its lock, and checks or completes what the store has already. `assemble.py` builds a new folder.
Blocking. Runs in the CLI or the daemon's fetch subprocess, never in the daemon, because it may import numpy and huggingface_hub.
Recording the qspec needs an engine, so the caller's ``record`` does it before the folder is installed.

Stages passed to ``progress``: waiting, download, convert, quantize, copy, hash, check, qspec. Errors: ModelNotFound,
ModelRefused, StoreFull, StateError, LocalError (network), UsageError.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from meshd.dtypes import SAFETENSORS
from meshd.errors import DoesNotFit, LocalError, MeshdError, ModelNotFound, ModelRefused, StoreFull
from meshd.models import backup, downloads, repair_log
from meshd.models.assemble import PACKAGED_SOURCE, Record, assemble, download_key, partial_folder, prepare_small_files
from meshd.models.catalog import is_short_name
from meshd.models.checkpoint import JSON_CAP_BYTES, read_capped
from meshd.models.digest import damaged_tensors, verify_small_files
from meshd.models.draft_head_sources import DraftHeadSource
from meshd.models.files import Progress, disk_errors
from meshd.models.gguf.embedder import embedder_in
from meshd.models.gguf.reader import open_gguf
from meshd.models.hub import SMALL_FILES, HubRepository
from meshd.models.hub_search import about
from meshd.models.hub_tensors import fetch_layers, find_places
from meshd.models.manifest import MANIFEST_FILE, read_manifest
from meshd.models.names import find_model, is_imported, without_host
from meshd.models.other_stores import OLLAMA, FoundModel, find_elsewhere
from meshd.models.projector_sources import ProjectorSource
from meshd.models.quantize.mixtures import MIXTURES
from meshd.models.quantize.writer import Quantizer, as_embedder, with_mixture
from meshd.models.repair import repair_from_source
from meshd.models.shard import IncomingShard, companions_of, shard_key
from meshd.models.sources import Source, fingerprint, is_on_disk, recognise, to_quantize
from meshd.models.store import ModelStore, StoredModel
from meshd.models.variant import Variant
from meshd.vocabulary import LayerRange

Accept = Callable[[bool, int], None]
"""Called before weights are transferred, with whether they are a GGUF and their bytes. It raises to refuse them."""

TryOut = Callable[[Path], None]
"""Called with a folder that has the tokenizer and the template, before weights are transferred. It raises to refuse them."""

_LOCK_WAIT_S: Final = 6 * 3600.0


def pull(
    name: str,
    store: ModelStore,
    progress: Progress | None = None,
    record: Record | None = None,
    *,
    warn: Callable[[str], None] | None = None,
    endpoint: str | None = None,
    quantised: bool = False,
    layers: LayerRange | None = None,
    accept: Accept | None = None,
    reuse: bool = False,
    variant: Variant | None = None,
    try_out: TryOut | None = None,
    quantize: str | None = None,
    room: Mapping[str, str] | None = None,
) -> StoredModel:
    """Pull ``name`` into ``store`` and return it, verified. A stored model is only checked, and repaired.

    ``warn`` receives the model's limitations before weights are transferred. ``quantised`` keeps a GGUF as is for llama.cpp
    instead of converting it for torch. If the store has the manifest (from a neighbour, for example), only ``layers`` are
    downloaded from the hub. ``reuse``: local files that were imported before, and have not changed, are not copied again.
    ``quantize``: a checkpoint becomes a GGUF of this mixture. ``room``: the digests of the room's models by name. A short name
    keeps the meaning that it has there, whatever file another program holds for it.
    """
    report, warn = progress or (lambda *_: None), warn or (lambda _: None)
    take = partial(
        _pull,
        store=store,
        report=report,
        record=record,
        warn=warn,
        layers=layers,
        accept=accept,
        variant=variant,
        try_out=try_out,
    )
    if quantize is not None:
        return take(replace(to_quantize(name, quantize, store.names()), endpoint=endpoint), reuse=reuse)
    on_disk = is_on_disk(name)
    found = None if on_disk else find_elsewhere(name, quantised=quantised)
    meant = find_model(name, room) if room and is_short_name(name) and not on_disk and variant is None else None
    if room and meant and is_imported(meant) and quantised:
        held = store.find(meant)
        whole = held and held.spec.digest == room[meant] and _intact(held, layers, endpoint, report, warn)
        return held if held and whole else _import_again(meant, room[meant], found, take, record)
    if meant and found and is_imported(found.name):
        warn(f"in this room {name} is {meant}, so the file of {found.owner} is not taken")
        name, found = meant, find_elsewhere(meant, quantised=quantised)
    stored = store.find(store.name_of(name))
    if stored and not on_disk and (found or is_short_name(name)) and _is_import(stored, name):
        if variant is None and _intact(stored, layers, endpoint, report, warn):
            return stored
        if found is None and layers is not None:
            raise ModelRefused(f"{stored.name} was made of a file: start a device that has layers {layers}")
        stored = None
    if found and stored is None and _is_complete(found, endpoint):
        warn(f"{found.name} is copied from {found.owner}, so nothing is downloaded")
        try:
            return take(_source_of(found, quantised=quantised), reuse=False)
        except (StoreFull, DoesNotFit):
            raise
        except LocalError as error:
            refusal = f"the {found.name} of {found.owner} cannot be used: {error.message}"
            if found.owner == OLLAMA and not is_short_name(name):
                raise ModelRefused(refusal) from error
            warn(f"{refusal}; the hub is asked instead")
    source = recognise(name, quantised=quantised, known=store.names())
    source = _obtainable(replace(source, quantised=quantised, endpoint=endpoint), store, warn)
    return take(source, reuse=reuse, looks_for_new="@" in name)


def _import_again(
    name: str, digest: str, found: FoundModel | None, take: Callable[..., StoredModel], record: Record | None
) -> StoredModel:
    """Pull a model that another device has made of a file. Only an equal file will do, and the hub has none."""
    refusal = ModelRefused(
        f"the room's {name} was made of a file that this device lacks: `meshd run {name}` takes it from the other "
        f"devices, and `meshd pull {name}@main` gets the hub's model"
    )

    def record_if_equal(folder: Path) -> None:
        if read_manifest(folder).spec.digest != digest:
            raise refusal
        if record is not None:
            record(folder)

    if found is None:
        raise refusal
    return take(replace(_source_of(found, quantised=True), name=name), record=record_if_equal, reuse=False)


def _is_import(stored: StoredModel, given: str) -> bool:
    """Whether a model was made of a GGUF file and has the name ``given``, which on the hub may mean another model."""
    typed = without_host(given).removesuffix(":latest").lower()
    return stored.manifest.source.startswith("gguf:") and (stored.name.lower() == typed or is_imported(stored.name))


def _is_complete(found: FoundModel, endpoint: str | None) -> bool:
    """False if the hub has small files that its cache lacks: the model would get another digest than on other devices.

    Its weights are then read from the cache all the same, by `HubRepository.stream`."""
    lacking = {name for name in (*SMALL_FILES, "modules.json") if not (found.path / name).is_file()}
    try:
        return found.gguf or not lacking.intersection(about(found.repository, found.commit, endpoint).files)
    except MeshdError:  # without the hub, this is the best there is
        return True


def _source_of(found: FoundModel, *, quantised: bool) -> Source:
    kind = "gguf" if found.gguf else "folder"
    return Source(kind, found.name, str(found.path), found.commit, quantised=quantised, projector=found.projector)


def _pull(
    source: Source,
    *,
    store: ModelStore,
    report: Progress,
    record: Record | None,
    warn: Callable[[str], None],
    layers: LayerRange | None,
    accept: Accept | None,
    variant: Variant | None,
    try_out: TryOut | None,
    reuse: bool,
    looks_for_new: bool = False,
) -> StoredModel:
    def settle(folder: Path) -> None:
        readable = prepare_small_files(folder, warn)
        if variant is not None:
            variant.apply(folder)
        if try_out is not None and readable and embedder_in(folder) is None:
            try_out(folder)

    with _downloading(source, store, report):
        store.sweep()  # leftovers of crashed pulls may occupy needed space
        receipt = store.receipt(fingerprint(source)) if source.local and reuse else None
        held, source = (_imported(source, store, receipt), source) if source.local else _held(source, store)
        repository = _repository(source, store, warn) if source.kind == "hub" else None
        if repository is not None and held is None and (source.tag or not repository.has_checkpoint()):
            source = _with_tag(source, repository, store, warn)
            store.downloads.add_name(download_key(source), source.name)
            held, source = _held(source, store)
        if held is not None and not _intact(held, layers, source.endpoint, report, warn):
            lacking, held = held, None
            if repository is not None:
                held = _completed(source, repository, store, lacking, layers=layers, report=report, warn=warn)
        source = as_embedder(source, repository) if held is None else source
        if held is None and accept is not None:
            accept(
                source.kind == "gguf" or bool(source.tag or source.mixture), _weight_bytes(source, repository, store)
            )
        # The hub is asked for a stored model's projector only with a revision, such as @main.
        for kind, looks in ((ProjectorSource, looks_for_new), (DraftHeadSource, looks_for_new or not reuse)):
            held = held and kind(source, repository, store, report, warn).complete(held, layers, looks_for_new=looks)
        if held is None or variant is not None:
            source = replace(source, name=variant.name) if variant is not None and variant.name else source
            store.downloads.add_name(download_key(source), source.name)
            held = assemble(
                source,
                held or repository,
                store,
                record,
                report=report,
                warn=warn,
                settle=settle,
                mmproj=(variant.mmproj if variant else None) or source.projector,
            )
        elif record is not None and layers is None and not held.qspec.is_file():
            # The model was pulled when the device had no engine.
            report("qspec", 0, 0)
            with disk_errors(store.root):
                record(held.path)
        if receipt is not None:
            with disk_errors(store.root):
                receipt.write_bytes(held.spec.digest.encode())
        with suppress(OSError):
            downloads.discard(partial_folder(source, store))
        return held


@contextmanager
def _downloading(source: Source, store: ModelStore, report: Progress) -> Iterator[None]:
    """Wait for other pulls of the source. Then what is downloaded is listed under its name, and nothing deletes it."""
    lock = store.pull_lock(source.place).held(_LOCK_WAIT_S, waiting=lambda: report("waiting", 0, 0))
    with lock, store.downloads.running(download_key(source), source.name):
        yield


def _obtainable(source: Source, store: ModelStore, warn: Callable[[str], None]) -> Source:
    """``source``, or its checkpoint if it is the GGUF of a short name and cannot be had."""
    if not (source.checkpoint and source.quantised and source.tag in MIXTURES) or store.find(source.name):
        return source
    name = f"{source.checkpoint}:{source.tag}"
    if store.find(name) is None:
        try:
            with store.new_folder() as scratch:
                repository = HubRepository(source.place, scratch, source.endpoint, warn=warn)
                # This raises where a mirror refuses the repository, unlike its list of files.
                repository.describe("README.md")
                repository.choose_gguf(source.tag)
        except (ModelNotFound, ModelRefused) as error:
            cause = error.message.partition(". ")[0]  # its advice is not needed
            warn(
                f"{source.name} cannot be had ({cause}). That does no harm: meshd takes the makers' larger checkpoint instead,"
                " and quantises it while it downloads"
            )
        else:
            return source
    return replace(source, name=name, place=source.checkpoint, tag="", mixture=source.tag)


def _imported(source: Source, store: ModelStore, receipt: Path | None) -> StoredModel | None:
    """The stored model that was made of these very files."""
    if receipt is None or not receipt.is_file():
        return None
    model = store.find(source.name)
    return model if model and receipt.read_bytes() == model.spec.digest.encode() else None


def _weight_bytes(source: Source, repository: HubRepository | None, store: ModelStore) -> int:
    """The size of a model that is to be downloaded or copied; 0 for a folder, whose dtype may be chosen later."""
    if source.kind == "gguf":
        with suppress(ModelRefused):  # the import refuses an unreadable file
            return sum(tensor.size_bytes for tensor in open_gguf(Path(source.place)).tensors)
    if repository is None:
        return 0
    if source.mixture:
        with store.new_folder() as scratch:
            return Quantizer(repository, source.mixture, scratch).size_bytes
    if source.tag:
        return sum(repository.require(name).size_bytes for name in repository.gguf_models()[source.tag])
    repository.fetch_small()  # refuses what is no model, with a better reason than a missing file
    return sum(file.size_bytes for file in repository.weights())


def _completed(
    source: Source,
    repository: HubRepository,
    store: ModelStore,
    held: StoredModel,
    *,
    layers: LayerRange | None,
    report: Progress,
    warn: Callable[[str], None],
) -> StoredModel | None:
    """Complete ``layers`` of a stored model. Returns None if it must be pulled again."""
    wanted = layers or held.spec.whole
    packaged = held.manifest.source.startswith(PACKAGED_SOURCE)
    if packaged and layers is not None:
        raise ModelRefused(
            f"the hub has other weights than this {held.name} of an earlier meshd: start a device that has layers {layers}, "
            f"or run `meshd pull {held.name}@main` on every device"
        )
    if packaged or held.manifest.missing_files:
        return None
    try:
        manifest = read_capped(held.path / MANIFEST_FILE, JSON_CAP_BYTES)
        with store.downloads.running(shard_key(held.manifest.spec.digest), held.name):
            shard = IncomingShard(store, held.manifest.spec.digest, manifest, companions_of(held))
            if shard.wanted(wanted):
                with store.new_folder() as scratch:
                    if mixture := with_mixture(source, repository).mixture:
                        Quantizer(repository, mixture, scratch).complete(shard, wanted, report)
                    else:
                        fetch_layers(repository, shard, wanted, find_places(repository, source.tag, scratch), report)
                held = shard.install(held.name, wanted)
    except ModelRefused:  # a small file is damaged, or the hub has another model by now
        if layers is not None:
            raise
        return None
    return held if _intact(held, wanted, source.endpoint, report, warn) else None


def _repository(source: Source, store: ModelStore, warn: Callable[[str], None]) -> HubRepository:
    return HubRepository(source.place, partial_folder(source, store), source.endpoint, source.revision, warn)


def _with_tag(source: Source, repository: HubRepository, store: ModelStore, warn: Callable[[str], None]) -> Source:
    """The source with its GGUF tag resolved to the canonical name."""
    if source.mixture:
        raise ModelRefused(f"{source.place} has only GGUF files, and --quantize takes a checkpoint: leave it out")
    if (made := with_mixture(source, repository)).mixture:
        try:
            _weight_bytes(made, repository, store)
        except ModelRefused as error:
            raise ModelNotFound(
                f"{source.place} has no GGUF files, and meshd cannot make one ({error.message}); "
                f"take {source.place} alone, or look for {source.place}-GGUF"
            ) from error
        warn(f"{source.place} has no GGUF, so its checkpoint is quantised to {made.mixture} here")
        return made
    models, tag = repository.gguf_models(), repository.choose_gguf(source.tag)
    if len(models) > 1 and (not source.tag or (source.tag.upper() != tag.upper() and "." not in source.tag)):
        warn(f"{source.place}:{tag} is taken; there are also {', '.join(sorted(set(models) - {tag}))}")
    return replace(source, tag=tag, name=f"{source.place}:{tag}")


def _held(source: Source, store: ModelStore) -> tuple[StoredModel | None, Source]:
    """The stored model, if its revision matches, and the source for its missing parts. The revision defaults to the stored one.
    Hub names are case-insensitive, so the stored spelling is kept."""
    same = [name for name in store.names() if name.lower() == source.name.lower()]
    source = replace(source, name=same[0]) if same and source.name not in same else source
    model = store.find(source.name)
    if model is None:
        return None, source
    if source.kind == "hub":
        if source.tag and source.quantised and model.spec.dtype in SAFETENSORS:
            return None, source  # it was converted before llama.cpp was installed
        if not source.revision:
            source = replace(source, revision=model.manifest.revision)
        elif model.manifest.revision != _repository(source, store, lambda _: None).find_commit():
            return None, source
    return model, source


def _intact(
    model: StoredModel, layers: LayerRange | None, endpoint: str | None, report: Progress, warn: Callable[[str], None]
) -> bool:
    """True if every tensor of ``layers`` (None: all) is present and matches the manifest, if need be after a repair."""
    try:
        for entry in backup.restore(model.path):
            warn(entry.text(model.name))
        manifest, tensors = verify_small_files(model.path), model.open().tensors_of(layers or model.spec.whole)
        if damaged := damaged_tensors(model.path, manifest, tensors, report):
            repair_log.append(model.path, "damaged", damaged)
            repair_from_source(model.path, damaged, endpoint=endpoint)
            warn(repair_log.append(model.path, "repaired", damaged, "its source").text(model.name))
    except (MeshdError, OSError):
        return False
    return True
