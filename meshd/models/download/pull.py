"""Pulls a model into the store from the Hub, a safetensors folder, a GGUF, or another program's store on this device.

A pull chooses the source, locks it, and verifies or completes any files that the store already has. `assemble.py`
builds a new model folder. These functions block. They run in the CLI or the daemon's fetch subprocess, never in the
daemon itself, because they may import numpy and huggingface_hub. Recording the reference outputs (qspec) needs an
inference engine, so the caller's ``record`` hook does that before the folder is installed.

The phases reported to ``progress`` are waiting, download, convert, quantize, copy, hash, check and qspec. A pull may
raise ModelNotFound, ModelRefused, StoreFull, StateError, UsageError, or LocalError for a network failure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd.errors import DoesNotFit, LocalError, MeshdError, ModelRefused, StoreFull, UsageError
from meshd.models.catalog import is_short_name
from meshd.models.download.assemble import Record, assemble, check_tokenizer, prepare_small_files
from meshd.models.download.draft_head_sources import DraftHeadSource
from meshd.models.download.early_trial import EarlyTrial
from meshd.models.download.other_stores import LM_STUDIO, OLLAMA, FoundModel, find_elsewhere
from meshd.models.download.projector_sources import ProjectorSource
from meshd.models.download.repeated_import import import_with_receipt, imported_copy
from meshd.models.download.shared_progress import SharedProgress
from meshd.models.download.updates import Update, unchecked_warning, user_overrides
from meshd.models.download.variant import Variant
from meshd.models.dtypes import SAFETENSORS
from meshd.models.eviction import replaced
from meshd.models.eviction.hub_check import is_at_hub
from meshd.models.files import Progress, disk_errors
from meshd.models.formats.digest import damaged_tensors, verify_small_files
from meshd.models.formats.manifest import read_manifest
from meshd.models.gguf.embedder import embedder_in, missing_pooler_warning
from meshd.models.names import find_model, is_imported
from meshd.models.presets import NO_PRESET, set_preset
from meshd.models.repair import repair_from_source
from meshd.models.source_watch import SourceChanged, SourceTouched
from meshd.models.sources.other_programs import (
    found_source,
    has_changed,
    import_preset,
    is_complete,
    is_import,
    reject_degraded_import,
    warn_if_ollama_format,
    was_copied_from,
)
from meshd.models.sources.paths import is_on_disk
from meshd.models.sources.source import PullContext, Source
from meshd.models.sources.steps import as_embedder
from meshd.models.sources.table import recognise, remembered_source, to_quantize
from meshd.models.spread.download import KeeperRoom
from meshd.models.storage import backup, downloads, repair_log
from meshd.models.storage.registry import fallback_name
from meshd.models.storage.spare_files import unmark_spare
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import LayerRange

Accept = Callable[[bool, int], None]
"""A callback that receives whether the weights are a GGUF and their size, and may raise to prevent the transfer."""

Advise = Callable[[Source, Path], str]
"""A callback that returns a warning about a source, or "".

It receives a folder with the config and tokenizer files before the weights are transferred.
"""

TokenizerCheck = Callable[[Path, Callable[[], bool]], None]
"""A callback that tests the tokenizer and chat template in a folder, and may raise to prevent the transfer.

The first argument is the folder. The second is a function that returns whether the tokenizer can be read, and warns if
not. The callback calls it after a failed test, to tell a broken tokenizer from a broken chat template.
"""

# This explains to the user why an imported model could not be checked for updates.
_NO_SOURCE: Final = "this device does not have its source under that name; pull the file or folder itself"


@dataclass(frozen=True, slots=True, kw_only=True)
class PullOptions:
    """The options of a pull: the layers, variant and quantisation to store, and when to reuse a stored model."""

    # Only these layers are pulled, provided that the store already has the manifest, for example from a peer.
    layers: LayerRange | None = None
    variant: Variant | None = None
    quantize: str | None = None  # If this is set, a checkpoint is converted to a GGUF with this quantisation.
    update: Update = Update.LOCAL
    reuse: bool = False  # If this is true, local files that are unchanged since their import are not read again.
    # A pull that replaces a model normally asks the Hub whether the old model could be downloaded again, before
    # deleting it. If this is true, the Hub is not asked.
    offline: bool = False
    # If this is true, local weights are not scanned for the zero-filled holes of an incomplete download.
    allow_zeros: bool = False
    early_trial: bool = False  # If this is true, a large GGUF's trial run begins while its weights arrive.


@dataclass(frozen=True, slots=True, kw_only=True)
class PullHooks:
    """The callbacks through which a pull reports to its caller and lets it check the model."""

    progress: Progress = lambda *_: None
    # This callback receives warnings, such as the model's limitations, which are reported before the weights are
    # transferred.
    warn: Callable[[str], None] = lambda _: None
    # This callback receives a message whenever the pull deletes a model that it has replaced.
    log: Callable[[str], None] = lambda _: None
    accept: Accept | None = None
    try_out: TokenizerCheck | None = None
    advise: Advise | None = None
    record: Record | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PullRoom:
    """The information that a pull needs about this device's room (cluster).

    ``digests`` maps the room's model names to digests. A short name resolves to the room's model even if another
    program has a different file for it. ``keepers`` gives access to the nodes that store the layers of a downloaded
    GGUF if the local disk is too small.
    """

    digests: Mapping[str, str] | None = None
    keepers: KeeperRoom | None = None


def pull(
    name: str,
    store: ModelStore,
    options: PullOptions | None = None,
    *,
    hooks: PullHooks | None = None,
    room: PullRoom | None = None,
    quantised: bool = False,
    endpoint: str | None = None,
) -> StoredModel:
    """Pull the model ``name`` into ``store``, and return the verified model.

    A model that is already stored is checked and repaired, unless its source has a newer version (see `Update`). If
    ``quantised`` is true, a GGUF is kept as it is for llama.cpp, instead of being converted for torch. ``endpoint``
    overrides the URL of the Hugging Face Hub.
    """
    options = options or PullOptions()
    hooks = hooks or PullHooks()
    room = room or PullRoom()
    if options.layers is not None or "@" in _without_dtype(name):
        options = replace(options, update=Update.LOCAL)
    progress = hooks.progress if isinstance(hooks.progress, SharedProgress) else SharedProgress(hooks.progress)
    context = PullContext(store, progress, hooks.warn, endpoint, room.keepers, options.allow_zeros)
    job = _Pull(options, hooks, context, progress, quantised)
    if options.quantize is None:
        model = _pull_named(job, name, room.digests)
    else:
        model = job.take(to_quantize(name, options.quantize, store.names()))
    unmark_spare(model.path, options.layers or model.spec.whole)
    return model


def _pull_named(job: _Pull, name: str, room: Mapping[str, str] | None) -> StoredModel:
    quantised = job.quantised
    if is_on_disk(name):
        return job.from_source(name)
    found = find_elsewhere(name, quantised=quantised)
    meant = find_model(name, room) if room and is_short_name(name) and job.options.variant is None else None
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
    """The state and steps of one call to `pull`."""

    options: PullOptions
    hooks: PullHooks
    context: PullContext
    progress: SharedProgress
    quantised: bool

    @property
    def store(self) -> ModelStore:
        return self.context.store

    def warn(self, text: str) -> None:
        self.context.warn(text)

    def _with(self, options: PullOptions) -> _Pull:
        return replace(self, options=options)

    # --- choosing the source ------------------------------------------------------------------------------------------

    def by_name(self, name: str, found: FoundModel | None) -> StoredModel:
        """Pull a model by name from the first place that has it.

        meshd's store is tried first, then the model ``found`` in another program such as Ollama, and then the Hugging
        Face Hub.
        """
        stored = self.store.find(self.store.name_of(name))
        if stored and (found or is_short_name(name)) and is_import(stored, name):
            if self.options.variant is None and (current := self._current_import(stored, found)):
                return current
            if found is None and self.options.layers is not None:
                raise ModelRefused(
                    f"{stored.name} was made of a file: start a device that has layers {self.options.layers}"
                )
            stored = None
        if found and stored is None and is_complete(found, self.context.endpoint):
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
            if stored is None or stored.name != name or not self._keeps_stored_model(stored, _NO_SOURCE):
                raise
            return stored

    def as_in_room(self, name: str, digest: str, found: FoundModel | None) -> StoredModel:
        """Pull a model that a device in the room imported from a local file.

        The model is not on the Hub, and only the device that imported it may update it.
        """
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
            if self.hooks.record is not None:
                self.hooks.record(folder)

        if found is None:
            raise refusal
        job = replace(
            self, hooks=replace(self.hooks, record=record_if_equal), options=replace(self.options, reuse=False)
        )
        return job.take(found_source(replace(found, name=name), quantised=True))

    def from_source(self, name: str) -> StoredModel:
        """Pull a model from a local path or from the Hub."""
        source = recognise(name, quantised=self.quantised, known=self.store.names())
        source = source.obtainable(self.context)
        model = self.take(source, seeks_new="@" in name, may_skip_copy=self.options.variant is None)
        if source.local and not self.options.reuse and set_preset(self.store, model.name, model.spec.digest, NO_PRESET):
            self.warn(f"{model.name} now means this file alone, without its former system prompt and parameters")
        return model

    def _current_import(self, stored: StoredModel, found: FoundModel | None) -> StoredModel | None:
        """Update a stored model that was imported from a file. Returns None if it is damaged beyond repair."""
        seeks_new = self.options.layers is None and not self.options.reuse
        if seeks_new and found and was_copied_from(stored, found):
            found = replace(found, name=stored.name)
            if has_changed(stored, found, self.store, quantised=self.quantised):
                return self._with(replace(self.options, variant=user_overrides(stored)))._copy(found)
            import_preset(found, stored, self.store, self.warn)
        elif seeks_new and stored.manifest.revision and "/" in stored.name:
            # The model was imported from the Hugging Face cache.
            return self.by_name(stored.name, None)
        elif seeks_new and self.options.update is not Update.LOCAL:
            other = f"it is no copy of the one that {found.owner} has" if found else _NO_SOURCE
            self.warn(unchecked_warning(stored, other))
        warn_if_ollama_format(stored, self.warn)
        return stored if self._is_acceptable(stored) else None

    def _copy(self, found: FoundModel) -> StoredModel:
        """Import a model from another program's store. Error messages name that program."""
        self.warn(f"{found.name} is copied from {found.owner}, so nothing is downloaded")
        try:
            with disk_errors(found.path):
                reject_degraded_import(
                    found, has_template=self.options.variant is not None and self.options.variant.template is not None
                )
            # An LM Studio file is imported with a saved fingerprint, which is the only way to detect later that it has
            # changed.
            needs_receipt = found.owner == LM_STUDIO
            job = self._with(replace(self.options, reuse=needs_receipt))
            model = job.take(found_source(found, quantised=self.quantised))
        except (StoreFull, DoesNotFit):
            raise
        except LocalError as error:
            raise ModelRefused(f"the {found.name} of {found.owner} cannot be used: {error.message}") from error
        import_preset(found, model, self.store, self.warn)
        return model

    def _keeps_stored_model(self, model: StoredModel, obstacle: str) -> bool:
        """Return whether to use the stored model even though its source is unreachable, and warn if so."""
        stays = self.options.update is not Update.LOCAL and self.options.variant is None and self._is_acceptable(model)
        if stays:
            self.warn(unchecked_warning(model, obstacle))
        return stays

    def _is_acceptable(self, model: StoredModel) -> bool:
        return self.options.update is Update.ONLY or _intact(model, self.options.layers, self.context)

    # --- pulling from the source --------------------------------------------------------------------------------------

    def take(self, source: Source, *, seeks_new: bool = False, may_skip_copy: bool = False) -> StoredModel:
        """Pull the model from one source.

        If ``seeks_new`` is true, also look for a vision projector that the stored model did not have before. If
        ``may_skip_copy`` is true and a local GGUF is unchanged since its import, the stored model is only verified.
        """
        with suppress(SourceTouched):
            return self._take_once(source, seeks_new=seeks_new, may_skip_copy=may_skip_copy)
        self.warn(f"a file's attributes changed during the import, so {source.name} is read again")
        self.context.watch.checksums_all = True
        return self._take_once(source, seeks_new=seeks_new, may_skip_copy=may_skip_copy)

    def _take_once(self, source: Source, *, seeks_new: bool, may_skip_copy: bool) -> StoredModel:
        turn = self.progress.turn(self.store.pull_lock(source.place), source.name, self.warn)
        with turn, self.store.downloads.running(self.context.download_key(source), source.name):
            self.store.sweep()  # Files left by crashed pulls may be using space that this pull needs.
            fingerprint = ""
            with suppress(OSError):  # Listing the folder may not be permitted.
                fingerprint = source.fingerprint()
            try:
                if fingerprint and self.options.reuse:
                    model = self._import_unless_unchanged(source, self.store.receipt(fingerprint))
                elif may_skip_copy and (held := imported_copy(source, self.context)):
                    model = self._install(source, held, seeks_new=True)
                else:
                    model = self._pull_if_outdated(source, seeks_new=seeks_new)
            except (ModelRefused, StoreFull) as error:
                is_mere_copy = source.local and not source.mixture
                if is_mere_copy or (source.local and isinstance(error, SourceChanged)):
                    self._discard_download(source)
                raise
            if fingerprint and (self.options.reuse or self.options.variant is None):
                # A write error is ignored, because the saved fingerprint only avoids importing unchanged files again.
                with suppress(OSError):
                    # If the source changed during the pull, the old fingerprint may not describe the model.
                    if source.fingerprint() == fingerprint:
                        self.store.receipt(fingerprint).write_bytes(model.spec.digest.encode())
            self._discard_download(source)
            return model

    def _discard_download(self, source: Source) -> None:
        with suppress(OSError):
            downloads.discard(self.store.downloads.path(self.context.download_key(source)))

    def _import_unless_unchanged(self, source: Source, receipt: Path) -> StoredModel:
        """Import a model from local files, or reuse the stored model if it was built from the same files.

        The file ``receipt`` holds the digest of the model that an earlier import of these files produced.
        """
        held = self.store.find(source.name) if receipt.is_file() else None
        is_their_copy = held is not None and receipt.read_bytes() == held.spec.digest.encode()
        return self._install(source.opened(self.context), held if is_their_copy else None, seeks_new=False)

    def _pull_if_outdated(self, source: Source, *, seeks_new: bool) -> StoredModel:
        """Return the stored model for a source, pulling it first if it is missing or the source has a newer version."""
        store = self.store
        context = self.context
        held, source = source.stored_copy(context)
        source = source.opened(context)
        try:
            if held is None and (resolved := source.resolved(context)):
                source = resolved
                store.downloads.add_name(self.context.download_key(source), source.name)
                held, source = source.stored_copy(context)
        except LocalError as error:  # The source could not resolve the name, but the store may have a matching model.
            likely = None if isinstance(error, ModelRefused) else store.find(store.name_of(source.name))
            if likely is None or not self._keeps_stored_model(likely, error.message):
                raise
            return likely
        if held is not None and self.options.update is not Update.LOCAL:
            if newer := source.newer_than(held, context):
                job = self._with(replace(self.options, variant=self.options.variant or user_overrides(held)))
                return job._install(newer, None, seeks_new=False)
            if self.options.update is Update.ONLY:
                return held
        return self._install(source, held, seeks_new=seeks_new)

    def _install(self, source: Source, held: StoredModel | None, *, seeks_new: bool) -> StoredModel:
        """Verify the already stored model ``held`` and fetch its missing files, or build a new model from ``source``."""
        if held is not None and not self._is_usable(held, source):
            lacking = held
            try:
                held = source.complete(lacking, self.options.layers, self.context)
            except StoreFull as error:
                if not self._may_stay_partial(lacking):
                    raise
                self.warn(f"this device keeps only its own layers of {lacking.name}: {error.message}")
                return lacking
            if held is not None and not _intact(held, self.options.layers, self.context):
                held = None
        if held is None:
            source = as_embedder(source)
            if self.hooks.accept is not None:
                self.hooks.accept(source.is_gguf or bool(source.mixture), source.weight_bytes(self.context))
        else:
            layers = self.options.layers
            seeks_head = seeks_new or not self.options.reuse
            held = ProjectorSource(source, self.context).complete(held, layers, seeks_new=seeks_new)
            held = DraftHeadSource(source, self.context).complete(held, layers, seeks_new=seeks_head)
        if self.options.variant is not None:
            return self._assemble(source, held)
        if held is None:
            return import_with_receipt(source, self.context, lambda: self._assemble(source, None))
        if self.hooks.record is not None and self.options.layers is None and not held.qspec.is_file():
            # The reference outputs (qspec) are missing if the earlier pull had no inference engine, or was triggered by
            # a request.
            with disk_errors(self.store.root):
                self.hooks.record(held.path)
        return held

    def _is_usable(self, held: StoredModel, source: Source) -> bool:
        """Return whether the stored model ``held`` has the requested weights, so that nothing needs to be fetched.

        With the ``reuse`` option, a model imported from local files is not hashed here, because the node verifies it
        before loading.
        """
        if self.options.reuse and source.local and self.options.variant is None:
            with suppress(MeshdError):
                return held.open().held() == (held.spec.whole,)
        return _intact(held, self.options.layers, self.context)

    def _may_stay_partial(self, model: StoredModel) -> bool:
        """Return whether it is acceptable to store only some layers of a model that is too large for this disk.

        This requires that other nodes in the room can store layers too, and that the local layers are intact.
        """
        keepers = self.context.keepers
        is_plain_pull = self.options.layers is None and self.options.variant is None
        if not is_plain_pull or keepers is None or len(keepers.nodes()) < 2:
            return False
        return all(_intact(model, layers, self.context) for layers in model.open().held())

    def _assemble(self, source: Source, held: StoredModel | None) -> StoredModel:
        variant = self.options.variant or Variant()
        origin = source.origin
        if held is not None:
            origin = held.manifest.origin or origin
        own = tuple(sorted({*origin.own, *variant.parts}))
        trusts_zeros = origin.trusts_zeros or self.options.allow_zeros or (held is None and source.has_hubs_hashes())
        origin = replace(origin, own=own, trusts_zeros=trusts_zeros)
        source = replace(source, name=variant.name or source.name, origin=origin)
        self.store.downloads.add_name(self.context.download_key(source), source.name)

        def settle(folder: Path) -> None:
            has_tokenizer = prepare_small_files(folder, self.warn)
            variant.apply(folder)
            if warning := missing_pooler_warning(folder):
                self.warn(warning)
            if self.hooks.try_out is not None and has_tokenizer and embedder_in(folder) is None:
                self.hooks.try_out(folder, lambda: check_tokenizer(folder, self.warn))
            elif has_tokenizer:
                check_tokenizer(folder, self.warn)
            if self.hooks.advise is not None and held is None and (advice := self.hooks.advise(source, folder)):
                self.warn(advice)

        mmproj = variant.mmproj or source.projector
        before = self.store.digests()
        with closing(EarlyTrial(self.store, self.warn)) as trial:
            context = replace(self.context, early_trial=trial if self.options.early_trial else None)
            model = assemble(source, held, context, record=self.hooks.record, settle=settle, mmproj=mmproj)
        former = before.get(model.name, model.spec.digest)
        if former != model.spec.digest and fallback_name(model.name, former) not in before:
            self._give_up_replaced(model.name, former)
        return model

    def _give_up_replaced(self, name: str, digest: str) -> None:
        """Delete the model previously called ``name`` if the eviction rules allow it, or else report its new name."""
        kept = fallback_name(name, digest)
        facts = replaced.examine(self.store, kept, name)
        if not facts.ground and not self.options.offline:
            facts = replace(facts, is_at_hub=is_at_hub(self.store.folder_of(kept), self.context.endpoint))
        if facts.ground:
            self.store.give_up(kept, digest)
            self.hooks.log(replaced.deleted_text(name, facts.ground))
        else:
            self.warn(replaced.kept_text(name, kept))


def _intact(model: StoredModel, layers: LayerRange | None, context: PullContext) -> bool:
    """Return whether all tensors of ``layers`` (default: all) match the manifest, repairing them if necessary."""
    try:
        for entry in backup.restore(model.path):
            context.warn(entry.text(model.name))
        manifest, tensors = verify_small_files(model.path), model.open().tensors_of(layers or model.spec.whole)
        if damaged := damaged_tensors(model.path, manifest, tensors, context.report):
            repair_log.append(model.path, "damaged", damaged)
            repair_from_source(model.path, damaged, endpoint=context.endpoint)
            context.warn(repair_log.append(model.path, "repaired", damaged, "its source").text(model.name))
    except (MeshdError, OSError):
        return False
    return True
