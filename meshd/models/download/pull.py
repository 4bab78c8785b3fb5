"""Pulls a model into the store from the hub, a safetensors folder, a GGUF, or another program's store on this device.

It chooses the source, takes its lock, and checks or completes what the store has already. `assemble.py` builds a new folder.
Blocking. Runs in the CLI or the daemon's fetch subprocess, never in the daemon, because it may import numpy and huggingface_hub.
Recording the qspec needs an engine, so the caller's ``record`` does it before the folder is installed.

Stages passed to ``progress``: waiting, download, convert, quantize, copy, hash, check, qspec. Errors: ModelNotFound,
ModelRefused, StoreFull, StateError, LocalError (network), UsageError.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd.errors import DoesNotFit, LocalError, MeshdError, ModelNotFound, ModelRefused, StoreFull, UsageError
from meshd.models.catalog import CATALOG, is_short_name
from meshd.models.download.assemble import (
    PACKAGED_SOURCE,
    Record,
    assemble,
    download_key,
    partial_folder,
    prepare_small_files,
)
from meshd.models.download.draft_head_sources import DraftHeadSource
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.huggingface.hub_tensors import fetch_layers, find_places
from meshd.models.download.imports import is_complete, is_import, refuse_worse, source_of, take_preset, warn_of_dialect
from meshd.models.download.other_stores import LM_STUDIO, OLLAMA, FoundModel, find_elsewhere
from meshd.models.download.projector_sources import ProjectorSource
from meshd.models.download.shared_progress import SharedProgress
from meshd.models.download.sources import Source, fingerprint, is_on_disk, recognise, to_quantize
from meshd.models.download.updates import (
    Update,
    could_not_look,
    has_changed,
    is_newer_on_hub,
    own_parts,
    was_copied_from,
)
from meshd.models.download.variant import Variant
from meshd.models.dtypes import SAFETENSORS
from meshd.models.files import Progress, disk_errors
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, read_capped
from meshd.models.formats.digest import damaged_tensors, verify_small_files
from meshd.models.formats.manifest import MANIFEST_FILE, Provenance, read_manifest
from meshd.models.gguf.embedder import embedder_in
from meshd.models.gguf.reader import open_gguf
from meshd.models.names import find_model, is_imported
from meshd.models.presets import NO_PRESET, set_preset
from meshd.models.quantize.mixtures import MIXTURES
from meshd.models.quantize.writer import Quantizer, as_embedder, with_mixture
from meshd.models.repair import remembered_source, repair_from_source
from meshd.models.spread.download import KeeperRoom
from meshd.models.storage import backup, downloads, repair_log
from meshd.models.storage.shard import IncomingShard, companions_of, shard_key
from meshd.models.storage.spare_files import unmark_spare
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import LayerRange

Accept = Callable[[bool, int], None]
"""Called before weights are transferred, with whether they are a GGUF and their bytes. It raises to refuse them."""

Advise = Callable[[Source, Path], str]
"""Returns a warning about a source, or "". Called with a folder that has the small files, before weights are transferred."""

TryOut = Callable[[Path], None]
"""Called with a folder that has the tokenizer and the template, before weights are transferred. It raises to refuse them."""

_NO_SOURCE: Final = "this device does not have its source under that name; pull the file or folder itself"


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
    advise: Advise | None = None,
    quantize: str | None = None,
    room: Mapping[str, str] | None = None,
    update: Update = Update.LOCAL,
    keepers: KeeperRoom | None = None,
) -> StoredModel:
    """Pull ``name`` into ``store`` and return it, verified. A stored model is checked and repaired, unless its source has a
    newer one (see `Update`).

    ``warn`` receives the model's limitations before weights are transferred. ``quantised`` keeps a GGUF as is for llama.cpp
    instead of converting it for torch. If the store has the manifest (from a neighbour, for example), only ``layers`` are
    downloaded from the hub. ``reuse``: local files that were imported before, and have not changed, are not copied again.
    ``quantize``: a checkpoint becomes a GGUF of this mixture. ``room``: the digests of the room's models by name. A short name
    keeps the meaning that it has there, whatever file another program holds for it. ``keepers``: the devices that
    store the layers of a GGUF of the hub if this disk is too small.
    """
    job = _Pull(
        store,
        report=progress if isinstance(progress, SharedProgress) else SharedProgress(progress or (lambda *_: None)),
        record=record,
        warn=warn or (lambda _: None),
        endpoint=endpoint,
        quantised=quantised,
        layers=layers,
        accept=accept,
        reuse=reuse,
        variant=variant,
        try_out=try_out,
        advise=advise,
        update=update if layers is None and "@" not in _without_dtype(name) else Update.LOCAL,
        keepers=keepers,
    )
    if quantize is None:
        model = _pull_named(job, name, room)
    else:
        model = job.take(replace(to_quantize(name, quantize, store.names()), endpoint=endpoint))
    unmark_spare(model.path, layers or model.spec.whole)
    return model


def _pull_named(job: _Pull, name: str, room: Mapping[str, str] | None) -> StoredModel:
    quantised = job.quantised
    if is_on_disk(name):
        return job.from_source(name)
    found = find_elsewhere(name, quantised=quantised)
    meant = find_model(name, room) if room and is_short_name(name) and job.variant is None else None
    if room and meant and is_imported(meant) and quantised:
        return job.as_in_room(meant, room[meant], found)
    if meant and found and is_imported(found.name):
        job.warn(f"in this room {name} is {meant}, so the file of {found.owner} is not taken")
        return job.by_name(meant, find_elsewhere(meant, quantised=quantised))
    return job.by_name(name, found)


def _without_dtype(name: str) -> str:
    base, _, ending = name.rpartition("@")
    return base if ending.lower() in SAFETENSORS else name


@dataclass(frozen=True, slots=True)
class _Pull:
    """The arguments of one `pull`."""

    store: ModelStore
    report: SharedProgress
    record: Record | None
    warn: Callable[[str], None]
    endpoint: str | None
    quantised: bool
    layers: LayerRange | None
    accept: Accept | None
    reuse: bool
    variant: Variant | None
    try_out: TryOut | None
    advise: Advise | None
    update: Update
    keepers: KeeperRoom | None

    # --- choosing the source ------------------------------------------------------------------------------------------

    def by_name(self, name: str, found: FoundModel | None) -> StoredModel:
        """The store comes first, then another program's ``found`` model, then the hub."""
        stored = self.store.find(self.store.name_of(name))
        if stored and (found or is_short_name(name)) and is_import(stored, name):
            if self.variant is None and (current := self._current_import(stored, found)):
                return current
            if found is None and self.layers is not None:
                raise ModelRefused(f"{stored.name} was made of a file: start a device that has layers {self.layers}")
            stored = None
        if found and stored is None and is_complete(found, self.endpoint):
            try:
                return self._copy(found)
            except (StoreFull, DoesNotFit):
                raise
            except LocalError as error:
                if found.owner == OLLAMA and not is_short_name(name):
                    raise
                self.warn(f"{error.message}; the hub is asked instead")
        try:
            return self.from_source(name)
        except UsageError:
            if stored is None or stored.name != name or not self._stays(stored, _NO_SOURCE):
                raise
            return stored

    def as_in_room(self, name: str, digest: str, found: FoundModel | None) -> StoredModel:
        """Pull a model that the room has of a file. Only the device that had the file may update it, and the hub has none."""
        held = self.store.find(name)
        if held and found and remembered_source(held.path) and was_copied_from(held, found):
            return self.by_name(name, replace(found, name=name))
        if held and held.spec.digest == digest and (current := self._current_import(held, None)):
            return current
        refusal = ModelRefused(
            f"the room's {name} was made of a file that this device lacks: `meshd run {name}` takes it from the other "
            f"devices, and `meshd pull {name}@main` gets the hub's model"
        )

        def record_if_equal(folder: Path) -> None:
            if read_manifest(folder).spec.digest != digest:
                raise refusal
            if self.record is not None:
                self.record(folder)

        if found is None:
            raise refusal
        job = replace(self, record=record_if_equal, reuse=False)
        return job.take(source_of(replace(found, name=name), quantised=True))

    def from_source(self, name: str) -> StoredModel:
        """Pull a path, or a name of the hub."""
        source = recognise(name, quantised=self.quantised, known=self.store.names())
        source = _obtainable(replace(source, quantised=self.quantised, endpoint=self.endpoint), self.store, self.warn)
        model = self.take(source, looks_for_new="@" in name)
        if source.local and not self.reuse and set_preset(self.store, model.name, model.spec.digest, NO_PRESET):
            self.warn(f"{model.name} now means this file alone, without its former system prompt and parameters")
        return model

    def _current_import(self, stored: StoredModel, found: FoundModel | None) -> StoredModel | None:
        """Bring the copy of a file up to date. Returns None if it is damaged beyond repair."""
        looks = self.layers is None and not self.reuse
        if looks and found and was_copied_from(stored, found):
            found = replace(found, name=stored.name)
            if has_changed(stored, found, self.store, quantised=self.quantised):
                return replace(self, variant=own_parts(stored))._copy(found)
            take_preset(found, stored, self.store, self.warn)
        elif looks and stored.manifest.revision and "/" in stored.name:  # it came from the hub's cache
            return self.by_name(stored.name, None)
        elif looks and self.update is not Update.LOCAL:
            other = f"it is no copy of the one that {found.owner} has" if found else _NO_SOURCE
            self.warn(could_not_look(stored, other))
        warn_of_dialect(stored, self.warn)
        return stored if self._will_do(stored) else None

    def _copy(self, found: FoundModel) -> StoredModel:
        """Import another program's model. A refusal names that program."""
        self.warn(f"{found.name} is copied from {found.owner}, so nothing is downloaded")
        try:
            with disk_errors(found.path):
                refuse_worse(found, has_template=self.variant is not None and self.variant.template is not None)
            job = replace(self, reuse=found.owner == LM_STUDIO)  # only a receipt tells when its file has changed
            model = job.take(source_of(found, quantised=self.quantised))
        except (StoreFull, DoesNotFit):
            raise
        except LocalError as error:
            raise ModelRefused(f"the {found.name} of {found.owner} cannot be used: {error.message}") from error
        take_preset(found, model, self.store, self.warn)
        return model

    def _stays(self, model: StoredModel, obstacle: str) -> bool:
        """Whether a pull that cannot look at the model's source may end with the stored one. It says so."""
        stays = self.update is not Update.LOCAL and self.variant is None and self._will_do(model)
        if stays:
            self.warn(could_not_look(model, obstacle))
        return stays

    def _will_do(self, model: StoredModel) -> bool:
        return self.update is Update.ONLY or _intact(model, self.layers, self.endpoint, self.report, self.warn)

    # --- taking it from there -----------------------------------------------------------------------------------------

    def take(self, source: Source, *, looks_for_new: bool = False) -> StoredModel:
        """Pull from one source. ``looks_for_new``: also a projector that a stored model has never had."""
        turn = self.report.turn(self.store.pull_lock(source.place), source.name, self.warn)
        with turn, self.store.downloads.running(download_key(source), source.name):
            self.store.sweep()  # leftovers of crashed pulls may occupy needed space
            receipt = self.store.receipt(fingerprint(source)) if source.local and self.reuse else None
            if source.local:
                model = self._install(source, None, _imported(source, self.store, receipt), looks_for_new=False)
            else:
                model = self._from_hub(source, looks_for_new=looks_for_new)
            if receipt is not None:
                with disk_errors(self.store.root):
                    receipt.write_bytes(model.spec.digest.encode())
            with suppress(OSError):
                downloads.discard(partial_folder(source, self.store))
            return model

    def _from_hub(self, source: Source, *, looks_for_new: bool) -> StoredModel:
        store = self.store
        held, source = _held(source, store)
        repository = _repository(source, store, self.warn)
        try:
            if held is None and (source.tag or not repository.has_checkpoint()):
                source = _with_tag(source, repository, store, self.warn)
                store.downloads.add_name(download_key(source), source.name)
                held, source = _held(source, store)
        except LocalError as error:  # only the hub knows which file the name means, but the store may have it
            likely = None if isinstance(error, ModelRefused) else store.find(store.name_of(source.name))
            if likely is None or not self._stays(likely, error.message):
                raise
            return likely
        if held is None or self.update is Update.LOCAL or not is_newer_on_hub(held, source, store, self.warn):
            if held is not None and self.update is Update.ONLY:
                return held
            return self._install(source, repository, held, looks_for_new=looks_for_new)
        self.warn(f"the hub has a newer {held.name}")
        source = replace(source, revision=source.origin.revision)
        repository = _repository(source, store, self.warn)
        if source.tag:
            source = replace(_with_tag(source, repository, store, self.warn), name=held.name)
        job = replace(self, variant=self.variant or own_parts(held))
        return job._install(source, repository, None, looks_for_new=False)

    def _install(
        self, source: Source, repository: HubRepository | None, held: StoredModel | None, *, looks_for_new: bool
    ) -> StoredModel:
        """Check and complete the ``held`` model, or build a new one."""
        store, report, warn = self.store, self.report, self.warn
        if held is not None and not _intact(held, self.layers, source.endpoint, report, warn):
            lacking = held
            held = None
            try:
                if repository is not None:
                    held = _completed(source, repository, store, lacking, layers=self.layers, report=report, warn=warn)
            except StoreFull as error:
                if not self._is_the_rooms(lacking, source):
                    raise
                warn(f"this device keeps only its own layers of {lacking.name}: {error.message}")
                return lacking
        if held is None:
            source = as_embedder(source, repository)
            if self.accept is not None:
                is_gguf = source.kind == "gguf" or bool(source.tag or source.mixture)
                self.accept(is_gguf, _weight_bytes(source, repository, store))
        for kind, looks in ((ProjectorSource, looks_for_new), (DraftHeadSource, looks_for_new or not self.reuse)):
            sidecar = kind(source, repository, store, report, warn)
            held = held and sidecar.complete(held, self.layers, looks_for_new=looks)
        if held is None or self.variant is not None:
            return self._assemble(source, held or repository)
        if self.record is not None and self.layers is None and not held.qspec.is_file():
            report("qspec", 0, 0)  # the model was pulled when the device had no engine
            with disk_errors(store.root):
                self.record(held.path)
        return held

    def _is_the_rooms(self, model: StoredModel, source: Source) -> bool:
        """Whether a model that this disk cannot hold may stay as it is: the room shares it, and the layers here are sound."""
        if self.layers is not None or self.variant is not None or self.keepers is None or len(self.keepers.nodes()) < 2:
            return False
        return all(_intact(model, layers, source.endpoint, self.report, self.warn) for layers in model.open().held())

    def _assemble(self, source: Source, files: StoredModel | HubRepository | None) -> StoredModel:
        variant = self.variant or Variant()
        origin = source.origin
        if isinstance(files, StoredModel):
            origin = files.manifest.origin or origin
        own = tuple(sorted({*origin.own, *variant.parts}))
        source = replace(source, name=variant.name or source.name, origin=replace(origin, own=own))
        self.store.downloads.add_name(download_key(source), source.name)

        def settle(folder: Path) -> None:
            readable = prepare_small_files(folder, self.warn)
            variant.apply(folder)
            if self.try_out is not None and readable and embedder_in(folder) is None:
                self.try_out(folder)
            if (
                self.advise is not None
                and not isinstance(files, StoredModel)
                and (advice := self.advise(source, folder))
            ):
                self.warn(advice)

        return assemble(
            source,
            files,
            self.store,
            self.record,
            report=self.report,
            warn=self.warn,
            settle=settle,
            mmproj=variant.mmproj or source.projector,
            keepers=self.keepers,
        )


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
                held = shard.install(held.name, wanted, report)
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
        is_expected = any(row.repository == source.place and not row.published for row in CATALOG)
        if not is_expected:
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
            followed = Provenance((model.manifest.origin or Provenance()).revision)
            source = replace(source, revision=model.manifest.revision, origin=followed)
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
