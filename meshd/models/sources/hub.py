"""Pulls a GGUF or a checkpoint from a repository on the Hugging Face Hub.

If a GGUF does not fit on this disk, its layers are stored across the room's devices (`models/spread`).
"""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import ClassVar, Final

from meshd.errors import LocalError, ModelNotFound, ModelRefused, StoreFull, UsageError
from meshd.models.catalog import BUILT_IN, CATALOG, GGUF_SUFFIX, hub_names, listed, with_quantisation
from meshd.models.download.huggingface.hub import HubRepository, RangesUnsupported
from meshd.models.download.huggingface.hub_scatter import ScatteredDownload
from meshd.models.download.huggingface.hub_tensors import (
    HubGguf,
    fetch_layers,
    fetch_tensors,
    locate_tensors,
    open_hub_files,
    open_hub_gguf,
    read_tensor_ranges,
)
from meshd.models.download.updates import unchecked_warning
from meshd.models.dtypes import SAFETENSORS
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, read_capped
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import MANIFEST_FILE, Manifest, Provenance
from meshd.models.gguf.convert import convert_gguf
from meshd.models.gguf.keep import lay_out
from meshd.models.gguf.reader import Gguf, open_gguf
from meshd.models.gguf.survey import survey_gguf
from meshd.models.quantize.embedders import is_embedder_checkpoint
from meshd.models.quantize.mixtures import QUANTISATION_SCHEMES
from meshd.models.quantize.writer import Quantizer
from meshd.models.sources.gguf_file import refuse_unusable
from meshd.models.sources.paths import is_url
from meshd.models.sources.source import FilesBeside, Filled, PullContext, SelectTensors, Settle, Source, tensor_changed
from meshd.models.sources.steps import as_embedder, fill_quantised, index_weights, link_all, link_file, read_quantised
from meshd.models.spread.download import KeeperRoom, SpreadDownload
from meshd.models.storage.shard import IncomingShard, read_metadata_files, shard_key
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.vocabulary import LayerRange, is_model_name

# This source prefix marks the model bundled with earlier versions, which was dequantised from 4 bits.
PACKAGED_SOURCE: Final = "builtin:"
_HEADER_BYTES: Final = 1 << 20  # This much of a projector file is downloaded to read its header.
# This matches an acceptable branch, tag or commit name.
_REVISION: Final = re.compile(r"[\w.][\w./-]{0,200}", re.ASCII)


@dataclass(frozen=True, slots=True)
class HubSource(Source):
    """A model source that is the Hugging Face repository ``place``.

    ``tag`` selects one of its GGUF files. If the tag is empty, the safetensors checkpoint is used.
    """

    KIND = "hub"
    local = False

    # If the GGUF of a catalog model is unavailable, the checkpoint in this repository is downloaded and quantised
    # instead.
    fallback: str = ""
    connection: HubRepository | None = None  # The Hub client is None until `opened` is called.

    @classmethod
    def recognise(cls, text: str, known: Collection[str], /, *, quantised: bool) -> Source | None:
        if is_url(text):
            return None
        base, at, revision = text.partition("@")
        base = base.rstrip("/").removesuffix(":latest")  # Ollama's default tag has no meaning on the Hugging Face Hub.
        row = listed(base)
        names = hub_names(base)
        if row is not None and revision in SAFETENSORS:
            if not row.checkpoint_mb:
                raise UsageError(f"{base} is a GGUF, which is computed as it is: leave out @{revision}")
            plain = cls.recognise(base, known, quantised=False)
            return plain and replace(plain, quantised=quantised)
        if is_model_name(base) and revision in SAFETENSORS:
            raise UsageError(
                f"{text[:200]!r} is {base} computed in another dtype: pull {base}, and start with --model {text[:200]}"
            )
        name = names[0] if names else base
        if row is not None and row.checkpoint_mb and (not quantised or (row.name == BUILT_IN and BUILT_IN in known)):
            name = row.repository
        place, _, tag = name.partition(":")
        if not is_model_name(name) or "/" not in place or (at and not _REVISION.fullmatch(revision)):
            return None
        if row is not None and row.name == BUILT_IN and not tag:
            name = BUILT_IN
        sized, _ = with_quantisation(base)
        fallback = sized.repository if sized and place == sized.repository + GGUF_SUFFIX and not revision else ""
        origin = Provenance("" if revision == "main" else revision)
        return cls(name, place, revision, tag=tag, quantised=quantised, fallback=fallback, origin=origin)

    @property
    def is_gguf(self) -> bool:
        return bool(self.tag)

    @property
    def checkpoint(self) -> HubRepository:
        return self._repository

    @property
    def _repository(self) -> HubRepository:
        if self.connection is None:
            raise RuntimeError(f"{self.place} has not been opened")
        return self.connection

    # --- looking up the stored copy -----------------------------------------------------------------------------------

    def obtainable(self, context: PullContext) -> Source:
        """Return this source, or one that quantises the original checkpoint if a catalog model's GGUF is unavailable."""
        if not (self.fallback and self.quantised and self.tag in QUANTISATION_SCHEMES) or context.store.find(self.name):
            return self
        name = f"{self.fallback}:{self.tag}"
        if context.store.find(name) is None:
            try:
                with context.store.new_folder() as scratch:
                    repository = HubRepository(self.place, scratch, context.endpoint, warn=context.warn)
                    # Requesting a file raises if a mirror blocks the repository, whereas listing the files does not.
                    repository.describe("README.md")
                    repository.choose_gguf(self.tag)
            except (ModelNotFound, ModelRefused) as error:
                cause = error.message.partition(". ")[0]  # The advice after the first sentence does not apply here.
                context.warn(
                    f"{self.name} is unavailable ({cause}). meshd uses the larger original checkpoint "
                    "instead, and quantises it while it downloads"
                )
            else:
                return self
        return replace(self, name=name, place=self.fallback, tag="", mixture=self.tag)

    def stored_copy(self, context: PullContext) -> tuple[StoredModel | None, Source]:
        """Return the stored model, if its revision matches, and the source of its missing parts.

        The revision defaults to the stored one. Hub names are case-insensitive, so the stored spelling is kept.
        """
        same = [name for name in context.store.names() if name.lower() == self.name.lower()]
        source = replace(self, name=same[0]) if same and self.name not in same else self
        model = context.store.find(source.name)
        if model is None:
            return None, source
        if self.tag and self.quantised and model.spec.dtype in SAFETENSORS:
            return None, source  # The stored copy was converted for torch before llama.cpp was installed.
        if not self.revision:
            followed = Provenance((model.manifest.origin or Provenance()).revision)
            return model, replace(source, revision=model.manifest.revision, origin=followed)
        commit = self.opened(context).checkpoint.find_commit()
        return model if model.manifest.revision == commit else None, source

    def opened(self, context: PullContext) -> HubSource:
        partial = context.partial_folder(self)
        is_stored = context.store.find(context.store.name_of(self.name)) is not None
        repository = HubRepository(
            self.place, partial, context.endpoint, self.revision, context.warn, optional=is_stored
        )
        return replace(self, connection=repository)

    def resolved(self, context: PullContext) -> Source | None:
        return self._with_tag(context) if self.tag or not self._repository.has_checkpoint() else None

    def _with_tag(self, context: PullContext) -> Source:
        """Return the source with its GGUF's tag resolved to the canonical name."""
        if self.mixture:
            raise ModelRefused(f"{self.place} has only GGUF files, and --quantize takes a checkpoint: leave it out")
        if (made := self._with_mixture()).mixture:
            try:
                made.weight_bytes(context)
            except ModelRefused as error:
                raise ModelNotFound(
                    f"{self.place} has no GGUF files, and meshd cannot make one ({error.message}); "
                    f"take {self.place} alone, or look for {self.place}-GGUF"
                ) from error
            is_expected = any(row.repository == self.place and not row.published for row in CATALOG)
            if not is_expected:
                context.warn(f"{self.place} has no GGUF, so its checkpoint is quantised to {made.mixture} here")
            return made
        models = self._repository.gguf_models()
        tag = self._repository.choose_gguf(self.tag)
        if len(models) > 1 and (not self.tag or (self.tag.upper() != tag.upper() and "." not in self.tag)):
            context.warn(f"{self.place}:{tag} is selected; there are also {', '.join(sorted(set(models) - {tag}))}")
        return replace(self, tag=tag, name=f"{self.place}:{tag}")

    def _with_mixture(self) -> Source:
        """Return the source, set to be converted locally if it is an embedding model or has no published GGUF."""
        mixture = self.tag.upper()
        can_be_made = self.quantised and mixture in QUANTISATION_SCHEMES
        if can_be_made and not self._repository.gguf_models() and self._repository.describe("config.json"):
            return replace(self, name=f"{self.name.partition(':')[0]}:{mixture}", tag="", mixture=mixture)
        return as_embedder(self)

    def newer_than(self, held: StoredModel, context: PullContext) -> Source | None:
        if not self._has_changed(held, context):
            return None
        context.warn(f"the hub has a newer {held.name}")
        newer = replace(self, revision=self.origin.revision).opened(context)
        return replace(newer._with_tag(context), name=held.name) if self.tag else newer

    def _has_changed(self, model: StoredModel, context: PullContext) -> bool:
        """Return whether the model's source files have changed on the Hub. Commits to other files are ignored."""
        manifest = model.manifest
        origin = manifest.origin or Provenance()
        if not (manifest.revision or self.has_made(manifest)):
            context.warn(
                unchecked_warning(
                    model, f"it was made of another file, and `meshd pull {model.name}@main` takes the hub's"
                )
            )
            return False
        if origin.revision:
            context.warn(
                f"{model.name} stays at its revision {origin.revision}; `meshd pull {model.name}@main` takes the newest"
            )
        try:
            with context.store.new_folder() as scratch:
                repository = HubRepository(
                    self.place, scratch, context.endpoint, origin.revision, context.warn, patient=False
                )
                if not origin.etags:  # Models pulled by earlier versions or from the Hugging Face cache have no ETags.
                    return repository.find_commit() not in (manifest.revision, origin.revision or "main")
                for name in origin.etags:
                    repository.describe(name)
        except (LocalError, ModelNotFound) as error:
            context.warn(unchecked_warning(model, error.message))
            return False
        if not any(repository.etags.values()):
            context.warn(unchecked_warning(model, f"{repository.endpoint} has none of its files"))
            return False
        return repository.etags != origin.etags

    def complete(self, held: StoredModel, layers: LayerRange | None, context: PullContext) -> StoredModel | None:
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
            with context.store.downloads.running(shard_key(held.manifest.spec.digest), held.name):
                shard = IncomingShard(context.store, held.manifest.spec.digest, manifest, read_metadata_files(held))
                if shard.wanted(wanted):
                    self._fetch_layers(shard, wanted, context)
                    return shard.install(held.name, wanted, context.report)
        except ModelRefused:  # A stored config or tokenizer file is damaged, or the model on the Hub has changed.
            if layers is not None:
                raise
            return None
        return held

    def _fetch_layers(self, shard: IncomingShard, layers: LayerRange, context: PullContext) -> None:
        repository = self._repository
        with context.store.new_folder() as scratch:
            if mixture := self._with_mixture().mixture:
                Quantizer(repository, mixture, scratch).complete(shard, layers, context.report)
            else:
                fetch_layers(repository, shard, layers, locate_tensors(repository, self.tag, scratch), context.report)

    # --- making a new model -------------------------------------------------------------------------------------------

    def is_embedder_checkpoint(self) -> bool:
        # A config alone does not prove that there is a checkpoint, because GGUF repositories may have one too.
        return not self.tag and is_embedder_checkpoint(self._repository) and self._repository.has_checkpoint()

    def weight_bytes(self, context: PullContext) -> int:
        repository = self._repository
        if self.mixture:
            with context.store.new_folder() as scratch:
                return Quantizer(repository, self.mixture, scratch).size_bytes
        if self.tag:
            return sum(repository.require(name).size_bytes for name in repository.gguf_models()[self.tag])
        repository.fetch_small()  # This rejects a non-model repository with a clearer error than a missing file.
        return sum(file.size_bytes for file in repository.weights())

    def fill(self, folder: Path, scratch: Path, settle: Settle, context: PullContext) -> Filled:
        if self.mixture:
            return fill_quantised(self, folder, settle, context)
        if not self.tag:
            return self._fill_checkpoint(folder, settle, context)
        if self.quantised:
            return self._fill_kept(folder, scratch, settle, context)
        return self._fill_converted(folder, settle, context)

    def _fill_checkpoint(self, folder: Path, settle: Settle, context: PullContext) -> Filled:
        repository = self._repository
        for path in repository.fetch_small():
            link_file(path, folder / path.name)
        settle(folder)
        weights = repository.weights()
        context.store.require_space(repository.lacking_bytes(weights))
        for path in repository.fetch(weights, context.report):
            link_file(path, folder / path.name)
        index_weights(folder)
        return Filled()

    def _fill_kept(self, folder: Path, scratch: Path, settle: Settle, context: PullContext) -> Filled:
        """Download a GGUF without converting it. Its headers are saved in ``scratch``."""
        found = open_hub_gguf(self._repository, self.tag, scratch)
        refuse_unusable(found.model)
        files = lay_out(found.model, folder)
        download = ScatteredDownload(self._repository, found.files, files)
        keepers = _keepers_for(download, context)
        survey = survey_gguf(found.model, folder)
        settle(folder)
        if keepers is None:
            if trial := context.early_trial:
                trial.begin(folder, download.folder, download.tensors, survey, lacking_bytes=download.lacking_bytes)
                download.on_written = trial.advance
                download.on_damaged = trial.close
            hashes = download.run(context.report)
            link_all(download.folder, files, folder)
            return Filled(hashes, survey, flushed=files.keys(), checksums=download.checksums)
        name = self.name
        unknown = dict.fromkeys(download.tensors, "unknown")
        manifest = make_manifest(folder, name, "", None, unknown, survey=survey, elsewhere=download.tensors)
        model = LocalModel.stored(StoredModel(name, folder, manifest.spec, manifest))
        spread = SpreadDownload(keepers, model, download, tell=context.report, warn=context.warn)
        return Filled(spread.download(), survey, spread)

    def _fill_converted(self, folder: Path, settle: Settle, context: PullContext) -> Filled:
        with context.store.new_folder() as scratch:
            found = open_hub_gguf(self._repository, self.tag, scratch)
            refuse_unusable(found.model)
            fetched = _HubFile(found, self._repository, context.store, context.report, lambda: settle(folder))
            return Filled(convert_gguf(found.model, folder, context.report, fetched.reserve, fetched.fetch))

    def files_beside(self, context: PullContext) -> FilesBeside:
        return _RepositoryFiles(self._repository, self.tag, context)

    def pinned(self) -> Source:
        # Each file was verified by itself, but a mirror may have replaced the model between two files.
        self._repository.require_unchanged(self._repository.etags)
        return replace(
            self, revision=self._repository.commit, origin=replace(self.origin, etags=self._repository.etags)
        )

    # --- repair and eviction ------------------------------------------------------------------------------------------

    def read_tensors(self, sizes: Mapping[str, int], context: PullContext) -> Iterator[tuple[str, bytes]]:
        with context.store.new_folder() as scratch:
            repository = HubRepository(
                self.place, scratch, context.endpoint, self.revision, context.warn, optional=True
            )
            made = replace(self, connection=repository)._with_mixture()
            if made.mixture:
                yield from read_quantised(made, sizes, context.store)
                return
            places = locate_tensors(repository, self.tag, scratch)
        for name, size in sizes.items():
            if name not in places or places[name].end - places[name].start != size:
                raise tensor_changed(self, name)
        wanted = sorted((places[name] for name in sizes), key=lambda place: (place.file.name, place.start))
        yield from ((place.name, piece) for place, piece in read_tensor_ranges(repository, wanted))

    def still_has(self, manifest: Manifest, endpoint: str | None) -> bool:
        with tempfile.TemporaryDirectory() as scratch:  # The store's own disk may be full.
            repository = HubRepository(self.place, Path(scratch), endpoint, manifest.revision, patient=False)
            if manifest.origin is None or not manifest.origin.etags:  # Models pulled by earlier versions have no ETags.
                return bool(manifest.revision) and _has_weights(repository, self.tag)
            for name in manifest.origin.etags:
                repository.describe(name)
            return repository.etags == manifest.origin.etags


def _has_weights(repository: HubRepository, tag: str) -> bool:
    names = (
        repository.gguf_models().get(tag, ())
        if tag
        else [name for name in repository.names() if name.endswith(".safetensors")]
    )
    return bool(names) and all(map(repository.describe, names))


def _keepers_for(download: ScatteredDownload, context: PullContext) -> KeeperRoom | None:
    """Return the room's devices if the download must be spread across them, or None if it fits on this disk.

    Raises StoreFull if neither is possible.
    """
    try:
        context.store.require_space(download.lacking_bytes)
    except StoreFull as error:
        if context.keepers is None:
            raise
        if len(context.keepers.nodes()) < 2:
            raise StoreFull(f"{error.message}; in a room that runs, the devices' disks add up") from None
        context.store.require_space(download.missing_non_tensor_bytes)
        return context.keepers
    return None


@dataclass(slots=True)
class _HubFile:
    """A GGUF on the Hub that is downloaded for conversion.

    Headers are fetched first, so an unsupported model is rejected before its weights are downloaded. If the disk cannot
    hold both copies, the downloaded files are removed as the model is written.
    """

    found: HubGguf
    repository: HubRepository
    store: ModelStore
    report: Progress
    begin: Callable[[], None]
    consumed: bool = False

    def reserve(self, total: int, largest: int) -> bool:
        lacking = self.repository.lacking_bytes(self.found.files.values())
        try:
            self.store.require_space(lacking + total)
        except StoreFull:
            self.store.require_space(lacking + largest)
            self.consumed = True
        return self.consumed

    def fetch(self) -> None:
        self.begin()
        remotes = self.found.files
        for header, whole in zip(remotes, self.repository.fetch(list(remotes.values()), self.report), strict=True):
            header.unlink()
            link_file(self.repository.reopen(remotes[header]) if self.consumed else whole, header)


def files_of_repository(place: str, partial: Path, context: PullContext) -> FilesBeside:
    """Return the files of a repository, with its default GGUF as the model. Downloads go into ``partial``."""
    return _RepositoryFiles(
        HubRepository(place, partial, context.endpoint, warn=context.warn, optional=True), "", context
    )


@dataclass(frozen=True, slots=True)
class _RepositoryFiles:
    """Gives access to the files of the Hub repository that contains a GGUF model. ``tag`` selects that model."""

    are_published_together: ClassVar[bool] = True

    repository: HubRepository
    tag: str
    context: PullContext

    def model_file(self) -> str:
        return self.repository.gguf_models()[self.repository.choose_gguf(self.tag)][0]

    def names(self) -> list[str]:
        return self.repository.names()

    def is_placeholder(self, name: str) -> bool:
        return not self.repository.require(name).size_bytes

    def header(self, name: str) -> Gguf:
        remote = self.repository.require(name)
        with self.context.store.new_folder() as scratch:
            head = scratch / PurePosixPath(name).name
            head.write_bytes(b"".join(self.repository.stream(remote, 0, min(_HEADER_BYTES, remote.size_bytes))))
            return open_gguf(head, {head: remote.size_bytes})

    def copy(self, name: str, target: Path) -> None:
        remote = self.repository.require(name)
        self.context.store.require_space(self.repository.lacking_bytes([remote]) + remote.size_bytes)
        shutil.copyfile(self.repository.fetch([remote], self.context.report)[0], target)

    def open(self, name: str, scratch: Path, select: SelectTensors) -> Gguf:
        repository = self.repository
        parts = next((files for files in repository.gguf_models().values() if name in files), None)
        is_sidecar = parts is None
        try:
            found = open_hub_files(repository, parts or [name], scratch)
            tensors = list(select(found.model))
            needed_bytes = sum(tensor.size_bytes for tensor in tensors)
            if is_sidecar and tensors and _is_nearly_whole(found, needed_bytes):
                return self._open_whole(name)
            self.context.store.require_space(needed_bytes)
            return fetch_tensors(repository, found, tensors, self.context.report)
        except RangesUnsupported:
            if not is_sidecar:
                raise
            self.context.warn(f"{repository.endpoint} does not support range requests, so {name} is downloaded whole")
            return self._open_whole(name)

    def _open_whole(self, name: str) -> Gguf:
        remote = self.repository.require(name)
        self.context.store.require_space(self.repository.lacking_bytes([remote]))
        return open_gguf(self.repository.fetch([remote], self.context.report)[0])


def _is_nearly_whole(found: HubGguf, needed_bytes: int) -> bool:
    """Return whether range requests would save no more than the size of the header.

    In that case downloading the whole file is better, because its hash can be verified.
    """
    saved_bytes = sum(remote.size_bytes for remote in found.files.values()) - needed_bytes
    return saved_bytes <= sum(header.stat().st_size for header in found.files)
