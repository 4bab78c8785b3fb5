"""Pulls a model into the store from the hub, a safetensors folder, a GGUF, or another program's store on this device.

The steps: lock, fetch, build in a temporary folder, manifest, check, qspec, atomic rename. The model cannot be found by name
before the rename. Blocking. Runs in the CLI or the daemon's fetch subprocess, never in the daemon, because it may import numpy
and huggingface_hub. Recording the qspec needs an engine, so the caller's ``record`` does it before the folder is installed.

Stages passed to ``progress``: waiting, download, convert, quantize, copy, hash, check, qspec. Errors: ModelNotFound,
ModelRefused, StoreFull, StateError, LocalError (network), UsageError.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from meshd import user_text
from meshd.dtypes import SAFETENSORS
from meshd.errors import DoesNotFit, LocalError, MeshdError, ModelNotFound, ModelRefused, StoreFull
from meshd.models import backup, repair_log
from meshd.models.catalog import is_short_name
from meshd.models.checkpoint import (
    INDEX_FILE,
    JSON_CAP_BYTES,
    QSPEC_FILE,
    SINGLE_FILE,
    parse_index_untrusted,
    read_capped,
    read_checkpoint,
    refuse_not_finite,
    write_index,
)
from meshd.models.digest import damaged_tensors, make_manifest, verify_small_files
from meshd.models.draft_head_sources import DraftHeadSource
from meshd.models.files import Progress, disk_errors
from meshd.models.gguf.architectures import SECTION, Survey
from meshd.models.gguf.convert import convert_gguf
from meshd.models.gguf.embedder import embedder_in
from meshd.models.gguf.keep import keep_gguf, lay_out
from meshd.models.gguf.reader import Gguf, open_gguf
from meshd.models.gguf.survey import survey_gguf
from meshd.models.hub import SMALL_FILES, HubRepository, without_config
from meshd.models.hub_scatter import ScatteredDownload
from meshd.models.hub_search import about
from meshd.models.hub_tensors import HubGguf, fetch_layers, find_places, open_hub_gguf
from meshd.models.manifest import MANIFEST_FILE, SidecarRecord, read_manifest, tokenizer_sha256, write_manifest
from meshd.models.names import find_model, is_imported, without_host
from meshd.models.other_stores import OLLAMA, FoundModel, find_elsewhere
from meshd.models.projector_sources import ProjectorSource
from meshd.models.quantize.mixtures import MIXTURES
from meshd.models.quantize.writer import Quantizer, as_embedder, with_mixture
from meshd.models.repair import remember_source, repair_from_source
from meshd.models.shard import IncomingShard, companions_of
from meshd.models.sources import Source, fingerprint, is_on_disk, recognise, to_quantize
from meshd.models.spec import open_folder, read_spec
from meshd.models.store import ModelStore, StoredModel, second_name
from meshd.models.tokenizer_json import (
    SENTENCEPIECE_FILE,
    from_sentencepiece,
    has_tokenizer,
    library_vocabulary,
    tokenizer_fault,
)
from meshd.models.variant import Variant, share_files
from meshd.vocabulary import LayerRange

Record = Callable[[Path], None]
"""Writes ``qspec.safetensors`` into the model folder it is given."""

Accept = Callable[[bool, int], None]
"""Called before weights are transferred, with whether they are a GGUF and their bytes. It raises to refuse them."""

TryOut = Callable[[Path], None]
"""Called with a folder that has the tokenizer and the template, before weights are transferred. It raises to refuse them."""

_LOCK_WAIT_S: Final = 6 * 3600.0
_COMMIT: Final = re.compile(r"[0-9a-f]{40}")
_PACKAGED: Final = "builtin:"  # the source of the built-in model of earlier versions, which was widened from 4 bits
_COPY_BYTES: Final = 4 << 20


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
    tell, warn = progress or (lambda *_: None), warn or (lambda _: None)
    take = partial(
        _pull,
        store=store,
        tell=tell,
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
        whole = held and held.spec.digest == room[meant] and _intact(held, layers, endpoint, tell, warn)
        return held if held and whole else _import_again(meant, room[meant], found, take, record)
    if meant and found and is_imported(found.name):
        warn(f"in this room {name} is {meant}, so the file of {found.owner} is not taken")
        name, found = meant, find_elsewhere(meant, quantised=quantised)
    stored = store.find(store.name_of(name))
    if stored and not on_disk and (found or is_short_name(name)) and _is_import(stored, name):
        if variant is None and _intact(stored, layers, endpoint, tell, warn):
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
    tell: Progress,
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
        readable = _settle_small(folder, warn)
        if variant is not None:
            variant.apply(folder)
        if try_out is not None and readable and embedder_in(folder) is None:
            try_out(folder)

    with store.pull_lock(source.place).held(_LOCK_WAIT_S, waiting=lambda: tell("waiting", 0, 0)):
        store.sweep()  # leftovers of crashed pulls may occupy needed space
        receipt = store.receipt(fingerprint(source)) if source.local and reuse else None
        held, source = (_imported(source, store, receipt), source) if source.local else _held(source, store)
        repository = _repository(source, store, warn) if source.kind == "hub" else None
        if repository is not None and held is None and (source.tag or not repository.has_checkpoint()):
            source = _with_tag(source, repository, store, warn)
            held, source = _held(source, store)
        if held is not None and not _intact(held, layers, source.endpoint, tell, warn):
            lacking, held = held, None
            if repository is not None:
                held = _completed(source, repository, store, lacking, layers=layers, tell=tell, warn=warn)
        source = as_embedder(source, repository) if held is None else source
        if held is None and accept is not None:
            accept(
                source.kind == "gguf" or bool(source.tag or source.mixture), _weight_bytes(source, repository, store)
            )
        # The hub is asked for a stored model's projector only with a revision, such as @main.
        for kind, looks in ((ProjectorSource, looks_for_new), (DraftHeadSource, looks_for_new or not reuse)):
            held = held and kind(source, repository, store, tell, warn).complete(held, layers, looks_for_new=looks)
        if held is None or variant is not None:
            source = replace(source, name=variant.name) if variant is not None and variant.name else source
            held = _whole(
                source,
                held or repository,
                store,
                record,
                tell=tell,
                warn=warn,
                settle=settle,
                mmproj=(variant.mmproj if variant else None) or source.projector,
            )
        elif record is not None and layers is None and not held.qspec.is_file():
            # The model was pulled when the device had no engine.
            tell("qspec", 0, 0)
            with disk_errors(store.root):
                record(held.path)
        if receipt is not None:
            with disk_errors(store.root):
                receipt.write_bytes(held.spec.digest.encode())
        shutil.rmtree(_partial(source, store), ignore_errors=True)
        return held


def _obtainable(source: Source, store: ModelStore, warn: Callable[[str], None]) -> Source:
    """``source``, or its checkpoint if it is the GGUF of a short name and cannot be had."""
    if not (source.checkpoint and source.quantised and source.tag in MIXTURES) or store.find(source.name):
        return source
    name = f"{source.checkpoint}:{source.tag}"
    if store.find(name) is None:
        try:
            with store.new_folder() as scratch:
                repository = HubRepository(source.place, scratch, source.endpoint, warn=warn)
                repository.describe(
                    "README.md"
                )  # raises where a mirror refuses the repository, unlike its list of files
                repository.choose_gguf(source.tag)
        except (ModelNotFound, ModelRefused) as error:
            warn(f"{source.name} cannot be had, so its checkpoint is quantised here ({error.message})")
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


def _whole(
    source: Source,
    origin: StoredModel | HubRepository | None,
    store: ModelStore,
    record: Record | None,
    *,
    tell: Progress,
    warn: Callable[[str], None],
    settle: Callable[[Path], None],
    mmproj: Path | None,
) -> StoredModel:
    """Pull the whole model from its source, or make it of a stored one's files."""
    with store.new_folder() as folder, disk_errors(store.root):
        if isinstance(origin, StoredModel):
            filled = _Filled(share_files(origin, folder), origin.manifest.survey)
            source = replace(source, revision=origin.manifest.revision)
            settle(folder)
        else:
            filled = _fill(source, origin, store, folder, tell=tell, settle=settle)
            source = source if origin is None else replace(source, revision=origin.commit)
        repository = origin if isinstance(origin, HubRepository) else None
        if isinstance(origin, StoredModel) and mmproj is None:
            projector = origin.manifest.projector
        else:
            projector = ProjectorSource(source, repository, store, tell, warn).bring(folder, folder, mmproj)
        if isinstance(origin, StoredModel):
            draft_head = origin.manifest.draft_head
        else:
            draft_head = DraftHeadSource(source, repository, store, tell, warn).bring(folder, folder)
        _finish(source, folder, filled, tell, record, projector=projector, draft_head=draft_head)
        former = store.find(source.name)
        if former is None or not former.manifest.source.startswith(_PACKAGED):
            return store.install(folder, source.name)
        digest = read_manifest(folder).spec.digest  # the former one cannot be pulled again, so keep it
        store.install(folder, second_name(source.name, digest))
        if kept := store.prefer(source.name, digest):
            warn(f"the former {source.name} stays as {kept}; `meshd rm {kept}` frees its disk space")
        return store.get(source.name)


def _completed(
    source: Source,
    repository: HubRepository,
    store: ModelStore,
    held: StoredModel,
    *,
    layers: LayerRange | None,
    tell: Progress,
    warn: Callable[[str], None],
) -> StoredModel | None:
    """Complete ``layers`` of a stored model. Returns None if it must be pulled again."""
    wanted = layers or held.spec.whole
    packaged = held.manifest.source.startswith(_PACKAGED)
    if packaged and layers is not None:
        raise ModelRefused(
            f"the hub has other weights than this {held.name} of an earlier meshd: start a device that has layers {layers}, "
            f"or run `meshd pull {held.name}@main` on every device"
        )
    if packaged or held.manifest.missing_files:
        return None
    try:
        manifest = read_capped(held.path / MANIFEST_FILE, JSON_CAP_BYTES)
        shard = IncomingShard(store, held.manifest.spec.digest, manifest, companions_of(held))
        if shard.wanted(wanted):
            with store.new_folder() as scratch:
                if mixture := with_mixture(source, repository).mixture:
                    Quantizer(repository, mixture, scratch).complete(shard, wanted, tell)
                else:
                    fetch_layers(repository, shard, wanted, find_places(repository, source.tag, scratch), tell)
            held = shard.install(held.name, wanted)
    except ModelRefused:  # a small file is damaged, or the hub has another model by now
        if layers is not None:
            raise
        return None
    return held if _intact(held, wanted, source.endpoint, tell, warn) else None


def _repository(source: Source, store: ModelStore, warn: Callable[[str], None]) -> HubRepository:
    return HubRepository(source.place, _partial(source, store), source.endpoint, source.revision, warn)


def _partial(source: Source, store: ModelStore) -> Path:
    return store.partial(f"{source.place} {source.endpoint or ''}")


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


@dataclass(slots=True)
class _Filled:
    """What filling a model's folder has found out: the tensors' hashes, if writing them gave these, and a GGUF's survey."""

    hashes: Mapping[str, str]
    survey: Survey | None = None


def _fill(
    source: Source,
    repository: HubRepository | None,
    store: ModelStore,
    folder: Path,
    *,
    tell: Progress,
    settle: Callable[[Path], None],
) -> _Filled:
    """Put the model's files into ``folder``."""
    filled = _Filled({})

    def reserve(total: int, _largest: int) -> bool:
        store.require_room(total)
        return False

    def begin(kept: Gguf | None = None) -> None:
        filled.survey = survey_gguf(kept, folder) if kept else None
        settle(folder)

    if source.mixture:
        _quantize(source, repository, store, folder, tell=tell, begin=begin)
    elif source.kind == "gguf" and source.quantised:
        model = open_gguf(Path(source.place))
        filled.hashes = keep_gguf(model, folder, tell, reserve, lambda: begin(model))
    elif source.kind == "gguf":
        filled.hashes = convert_gguf(Path(source.place), folder, tell, reserve, begin)
    elif source.kind == "folder" or repository is None:
        filled.survey = _copy_folder(Path(source.place), folder, tell, settle, store)
    elif source.tag and source.quantised:
        with store.new_folder() as scratch:
            found = open_hub_gguf(repository, source.tag, scratch)
            files = lay_out(found.model, folder)
        download = ScatteredDownload(repository, found.files, files)
        store.require_room(download.lacking_bytes)
        begin(found.model)
        filled.hashes = download.run(tell)
        _link_all(download.folder, files, folder)
    elif source.tag:
        with store.new_folder() as scratch:
            fetched = _HubFile(open_hub_gguf(repository, source.tag, scratch), repository, store, tell, begin)
            filled.hashes = convert_gguf(fetched.found.model, folder, tell, fetched.reserve, fetched.fetch)
    else:
        for path in repository.fetch_small():
            _link(path, folder / path.name)
        begin()
        weights = repository.weights()
        store.require_room(repository.lacking_bytes(weights))
        for path in repository.fetch(weights, tell):
            _link(path, folder / path.name)
        _settle_weights(folder)
    return filled


def _quantize(
    source: Source,
    repository: HubRepository | None,
    store: ModelStore,
    folder: Path,
    *,
    tell: Progress,
    begin: Callable[[], None],
) -> None:
    """Fill ``folder`` with a GGUF that is made of a checkpoint."""
    with store.new_folder() as scratch:
        quantizer = Quantizer(repository or Path(source.place), source.mixture, scratch)
        files = quantizer.lay_out(folder)
    parts = _partial(source, store)
    store.require_room(quantizer.lacking_bytes(parts))
    begin()
    _link_all(quantizer.write(files, parts, tell), files, folder)


@dataclass(slots=True)
class _HubFile:
    """A GGUF of the hub that is converted. Headers come first, so a refusal costs no download; weights are fetched on demand. If
    the disk cannot hold both copies, the downloaded files are removed as the model is written."""

    found: HubGguf
    repository: HubRepository
    store: ModelStore
    tell: Progress
    begin: Callable[[], None]
    consumed: bool = False

    def reserve(self, total: int, largest: int) -> bool:
        lacking = self.repository.lacking_bytes(self.found.files.values())
        try:
            self.store.require_room(lacking + total)
        except StoreFull:
            self.store.require_room(lacking + largest)
            self.consumed = True
        return self.consumed

    def fetch(self) -> None:
        self.begin()
        remotes = self.found.files
        for header, whole in zip(remotes, self.repository.fetch(list(remotes.values()), self.tell), strict=True):
            header.unlink()
            _link(self.repository.reopen(remotes[header]) if self.consumed else whole, header)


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


def _settle_small(folder: Path, warn: Callable[[str], None]) -> bool:
    """Before fetching weights: re-encode texts as UTF-8, convert a legacy tokenizer. Warns and returns False without one."""
    _as_utf8(folder)
    sentencepiece, fault = folder / SENTENCEPIECE_FILE, None
    if library_vocabulary(folder) is not None:
        warn("only llama.cpp reads this model's vocabulary: devices without it will pass requests on to others")
    elif (fault := tokenizer_fault(folder)) is not None:
        warn(f"this model will take token ids only, no text: its tokenizer cannot be read ({fault})")
    elif sentencepiece.is_file() and not has_tokenizer(folder):
        for name, text in zip(("tokenizer.json", "tokenizer_config.json"), from_sentencepiece(folder), strict=True):
            if not (folder / name).is_file():
                (folder / name).write_text(json.dumps(text, ensure_ascii=False), encoding="utf-8")
    sentencepiece.unlink(missing_ok=True)
    return fault is None


def _settle_weights(folder: Path) -> None:
    """Make weights findable that no index names: rename a single file, or write an index for several."""
    if (folder / SINGLE_FILE).is_file():
        return
    checkpoint, index = read_checkpoint(folder), folder / INDEX_FILE
    places = {**checkpoint.absent, **{name: tensor.file for name, tensor in checkpoint.tensors.items()}}
    if index.is_file() and places == parse_index_untrusted(read_capped(index, JSON_CAP_BYTES), INDEX_FILE):
        return
    index.unlink(missing_ok=True)  # it may be a hard link to the download
    if len(files := set(places.values())) == 1:
        (folder / files.pop()).rename(folder / SINGLE_FILE)
    else:
        write_index(folder, places)


def _as_utf8(folder: Path) -> None:
    """Re-encode Windows text files (byte-order mark, UTF-16) as the plain UTF-8 that libraries expect."""
    for path in (folder / name for name in (*SMALL_FILES, INDEX_FILE)):
        if path.is_file():
            data = path.read_bytes()
            try:
                plain = user_text.decode(data).encode()
            except user_text.Unreadable as error:
                raise ModelRefused(f"{path.name}: {error}") from None
            if plain != data:
                path.unlink()  # it may be a hard link to the download
                path.write_bytes(plain)


def _finish(
    source: Source,
    folder: Path,
    filled: _Filled,
    tell: Progress,
    record: Record | None,
    *,
    projector: SidecarRecord | None,
    draft_head: SidecarRecord | None,
) -> None:
    """Manifest, checks, qspec. A model with a file missing is taken (its other layers can be served), without a qspec."""
    origin = f"{source.kind}:{Path(source.place).name}"
    manifest = make_manifest(folder, source.name, origin, tell, filled.hashes, survey=filled.survey)
    remember_source(folder, source)
    revision = source.revision if _COMMIT.fullmatch(source.revision) else ""  # a mirror may not report the commit
    write_manifest(folder, replace(manifest, revision=revision, projector=projector, draft_head=draft_head))
    opened = open_folder(folder)
    tensors = list(opened.checkpoint.tensors.values())
    total, done = sum(tensor.size_bytes for tensor in tensors), 0

    def add(size: int) -> None:
        nonlocal done
        done += size
        tell("check", done, total)

    refuse_not_finite(folder, tensors, add)
    if manifest.missing_files:
        return
    opened.tensors_of(manifest.spec.whole)
    if record is not None:
        tell("qspec", 0, 0)
        record(folder)


def _intact(
    model: StoredModel, layers: LayerRange | None, endpoint: str | None, tell: Progress, warn: Callable[[str], None]
) -> bool:
    """True if every tensor of ``layers`` (None: all) is present and matches the manifest, if need be after a repair."""
    try:
        for entry in backup.restore(model.path):
            warn(entry.text(model.name))
        manifest, tensors = verify_small_files(model.path), model.open().tensors_of(layers or model.spec.whole)
        if damaged := damaged_tensors(model.path, manifest, tensors, tell):
            repair_log.append(model.path, "damaged", damaged)
            repair_from_source(model.path, damaged, endpoint=endpoint)
            warn(repair_log.append(model.path, "repaired", damaged, "its source").text(model.name))
    except (MeshdError, OSError):
        return False
    return True


def _copy_folder(
    source: Path, target: Path, tell: Progress, settle: Callable[[Path], None], store: ModelStore
) -> Survey | None:
    """Validate, then copy only the files that a model needs: no pickles, code or folders. A stored GGUF brings its survey."""
    if not (source / "config.json").is_file():
        names = [entry.name for entry in source.iterdir()]
        raise ModelRefused(without_config(names, str(source), f"'meshd pull \"{source}/{{file}}\"'"))
    opened = open_folder(source)
    opened.checkpoint.refuse_damaged()
    survey = read_manifest(source).survey if SECTION in opened.config and (source / MANIFEST_FILE).is_file() else None
    read_spec(opened, "", "", survey)
    small = [name for name in (*SMALL_FILES, SENTENCEPIECE_FILE) if (source / name).is_file()]
    if not (source / SINGLE_FILE).is_file() and (source / INDEX_FILE).is_file():
        small.append(INDEX_FILE)
    weights = sorted({tensor.file for tensor in opened.checkpoint.tensors.values()})
    total, done = sum((source / name).stat().st_size for name in (*small, *weights)), 0
    store.require_room(total)
    for name in small:
        shutil.copyfile(source / name, target / name)
        done += (source / name).stat().st_size
    settle(target)
    for name in weights:
        with (source / name).open("rb") as reading, (target / name).open("xb") as writing:
            while chunk := reading.read(_COPY_BYTES):
                writing.write(chunk)
                done += len(chunk)
                tell("copy", done, total)
    _settle_weights(target)
    qspec = source / QSPEC_FILE
    if qspec.is_file() and (source / MANIFEST_FILE).is_file() and tokenizer_sha256(source) == tokenizer_sha256(target):
        shutil.copyfile(qspec, target / QSPEC_FILE)
    return survey


def _link_all(source: Path, names: Iterable[str], target: Path) -> None:
    for name in names:
        _link(source / name, target / name)


def _link(source: Path, target: Path) -> None:
    """Hard-link a fetched file, so that a later failure does not cost a second download."""
    try:
        os.link(source, target)
    except (OSError, AttributeError):  # a filesystem without links, or Termux's Python, which lacks the function
        source.rename(target)
