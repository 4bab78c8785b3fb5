"""Builds a model's folder from its source, and installs it in the store. `pull.py` decides whether that is needed.

The steps: fill a temporary folder, write the manifest, check the weights, record the qspec, rename. The model cannot be found by
name before the rename. The layers of a GGUF of the hub that this disk cannot hold go to the room's devices (`models/spread`).
Blocking, like `pull.py`, and with the same errors.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd import user_text
from meshd.errors import ModelRefused, StoreFull
from meshd.models.download.draft_head_sources import DraftHeadSource
from meshd.models.download.huggingface.hub import SMALL_FILES, HubRepository, without_config
from meshd.models.download.huggingface.hub_scatter import ScatteredDownload
from meshd.models.download.huggingface.hub_tensors import HubGguf, open_hub_gguf
from meshd.models.download.imports import refuse_damaged, refuse_dialect
from meshd.models.download.projector_sources import ProjectorSource
from meshd.models.download.sources import Source
from meshd.models.download.variant import share_files
from meshd.models.files import Progress, disk_errors
from meshd.models.formats.checkpoint import (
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
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import MANIFEST_FILE, SidecarRecord, read_manifest, tokenizer_sha256, write_manifest
from meshd.models.formats.spec import open_folder, read_spec
from meshd.models.gguf.architectures import SECTION, Survey
from meshd.models.gguf.convert import convert_gguf
from meshd.models.gguf.keep import keep_gguf, lay_out
from meshd.models.gguf.reader import Gguf, open_gguf
from meshd.models.gguf.survey import survey_gguf
from meshd.models.quantize.writer import Quantizer
from meshd.models.repair import remember_source
from meshd.models.spread.download import KeeperRoom, SpreadDownload
from meshd.models.storage.registry import second_name
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.models.tokenizer.tokenizer_json import (
    SENTENCEPIECE_FILE,
    from_sentencepiece,
    has_tokenizer,
    library_vocabulary,
    tokenizer_fault,
)

Record = Callable[[Path], None]
"""Writes ``qspec.safetensors`` into the model folder it is given."""
_COMMIT: Final = re.compile(r"[0-9a-f]{40}")
PACKAGED_SOURCE: Final = (
    "builtin:"  # the source of the built-in model of earlier versions, which was widened from 4 bits
)
_COPY_BYTES: Final = 4 << 20


def assemble(
    source: Source,
    origin: StoredModel | HubRepository | None,
    store: ModelStore,
    record: Record | None,
    *,
    report: Progress,
    warn: Callable[[str], None],
    settle: Callable[[Path], None],
    mmproj: Path | None,
    keepers: KeeperRoom | None = None,
) -> StoredModel:
    """Pull the whole model from its source, or make it of a stored one's files."""
    repository = origin if isinstance(origin, HubRepository) else None
    stored = origin if isinstance(origin, StoredModel) else None
    projector = stored.manifest.projector if stored else None
    draft_head = stored.manifest.draft_head if stored else None

    def begin(folder: Path) -> None:
        """Sidecars come before the weights: they may be parts of the weights' files, whose hashes then prove them too."""
        nonlocal projector, draft_head
        settle(folder)
        if stored is None or mmproj is not None:
            projector = ProjectorSource(source, repository, store, report, warn).bring(folder, folder, mmproj)
        if stored is None:
            draft_head = DraftHeadSource(source, repository, store, report, warn).bring(folder, folder)

    with store.new_folder() as folder, store.new_folder() as scratch, disk_errors(store.root):
        if stored is not None:
            filled = _Filled(share_files(stored, folder), stored.manifest.survey)
            source = replace(source, revision=stored.manifest.revision)
            begin(folder)
        elif repository is not None and source.tag and source.quantised and not source.mixture:
            kept = _KeptHubFile(source, repository, store, keepers, report, warn)
            filled = kept.fill(folder, scratch, begin)
        else:
            filled = _fill(source, repository, store, folder, report=report, settle=begin)
        if repository is not None:
            source = replace(source, revision=repository.commit, origin=replace(source.origin, etags=repository.etags))
        _finish(source, folder, filled, report, record, projector=projector, draft_head=draft_head)
        model = _install(folder, source.name, store, warn, filled.flushed)
        if filled.spread is not None:
            filled.spread.install(model.spec.digest)
        return model


def _install(
    folder: Path, name: str, store: ModelStore, warn: Callable[[str], None], flushed: Collection[str]
) -> StoredModel:
    former = store.find(name)
    if former is None or not former.manifest.source.startswith(PACKAGED_SOURCE):
        return store.install(folder, name, warn, flushed=flushed)
    digest = read_manifest(folder).spec.digest  # the former one cannot be pulled again, so keep it
    store.install(folder, second_name(name, digest), flushed=flushed)
    if kept := store.prefer(name, digest):
        warn(f"the former {name} stays as {kept}; `meshd rm {kept}` frees its disk space")
    return store.get(name)


def download_key(source: Source) -> str:
    """Names the download of a source in the store."""
    return f"{source.place} {source.endpoint or ''}"


def partial_folder(source: Source, store: ModelStore) -> Path:
    """Where the downloads of a source stay until its pull has succeeded."""
    return store.partial(download_key(source))


@dataclass(slots=True)
class _Filled:
    """What filling a model's folder has found out: the tensors' hashes, if writing them gave these, and a GGUF's survey.

    With ``spread``, the folder has no weights. ``flushed``: its files that would outlast a power cut already.
    """

    hashes: Mapping[str, str]
    survey: Survey | None = None
    spread: SpreadDownload | None = None
    flushed: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class _KeptHubFile:
    """A GGUF of the hub that stays as it is."""

    source: Source
    repository: HubRepository
    store: ModelStore
    keepers: KeeperRoom | None
    report: Progress
    warn: Callable[[str], None]

    def fill(self, folder: Path, scratch: Path, settle: Callable[[Path], None]) -> _Filled:
        """``scratch`` gets the headers, and must last as long as the result."""
        found = open_hub_gguf(self.repository, self.source.tag, scratch)
        refuse_dialect(found.model)
        files = lay_out(found.model, folder)
        download = ScatteredDownload(self.repository, found.files, files)
        keepers = self._keepers_for(download)
        survey = survey_gguf(found.model, folder)
        settle(folder)
        if keepers is None:
            hashes = download.run(self.report)
            _link_all(download.folder, files, folder)
            return _Filled(hashes, survey, flushed=files.keys())
        name = self.source.name
        unknown = dict.fromkeys(download.tensors, "unknown")
        manifest = make_manifest(folder, name, "", None, unknown, survey=survey, elsewhere=download.tensors)
        model = LocalModel.stored(StoredModel(name, folder, manifest.spec, manifest))
        spread = SpreadDownload(keepers, model, download, tell=self.report, warn=self.warn)
        return _Filled(spread.download(), survey, spread)

    def _keepers_for(self, download: ScatteredDownload) -> KeeperRoom | None:
        """None if this disk holds all of it. Raises StoreFull if it does not, and the device is alone."""
        try:
            self.store.require_room(download.lacking_bytes)
        except StoreFull as error:
            if self.keepers is None:
                raise
            if len(self.keepers.nodes()) < 2:
                raise StoreFull(f"{error.message}; in a room that runs, the devices' disks add up") from None
            self.store.require_room(download.lacking_beside_layers_bytes)
            return self.keepers
        return None


def _fill(
    source: Source,
    repository: HubRepository | None,
    store: ModelStore,
    folder: Path,
    *,
    report: Progress,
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

    if source.local:
        refuse_damaged(source, report)
    if source.mixture:
        _quantize(source, repository, store, folder, report=report, begin=begin)
    elif source.kind == "gguf":
        model = open_gguf(Path(source.place))
        refuse_dialect(model)
        if source.quantised:
            filled.hashes = keep_gguf(model, folder, report, reserve, lambda: begin(model))
        else:
            filled.hashes = convert_gguf(model, folder, report, reserve, begin)
    elif source.kind == "folder" or repository is None:
        filled.survey = _copy_folder(Path(source.place), folder, report, settle, store)
    elif source.tag:
        with store.new_folder() as scratch:
            fetched = _HubFile(open_hub_gguf(repository, source.tag, scratch), repository, store, report, begin)
            refuse_dialect(fetched.found.model)
            filled.hashes = convert_gguf(fetched.found.model, folder, report, fetched.reserve, fetched.fetch)
    else:
        for path in repository.fetch_small():
            _link(path, folder / path.name)
        begin()
        weights = repository.weights()
        store.require_room(repository.lacking_bytes(weights))
        for path in repository.fetch(weights, report):
            _link(path, folder / path.name)
        _index_weights(folder)
    return filled


def _quantize(
    source: Source,
    repository: HubRepository | None,
    store: ModelStore,
    folder: Path,
    *,
    report: Progress,
    begin: Callable[[], None],
) -> None:
    """Fill ``folder`` with a GGUF that is made of a checkpoint."""
    with store.new_folder() as scratch:
        quantizer = Quantizer(repository or Path(source.place), source.mixture, scratch)
        files = quantizer.lay_out(folder)
    parts = partial_folder(source, store)
    store.require_room(quantizer.lacking_bytes(parts))
    begin()
    _link_all(quantizer.write(files, parts, report), files, folder)


@dataclass(slots=True)
class _HubFile:
    """A GGUF of the hub that is converted. Headers come first, so a refusal costs no download; weights are fetched on demand. If
    the disk cannot hold both copies, the downloaded files are removed as the model is written."""

    found: HubGguf
    repository: HubRepository
    store: ModelStore
    report: Progress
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
        for header, whole in zip(remotes, self.repository.fetch(list(remotes.values()), self.report), strict=True):
            header.unlink()
            _link(self.repository.reopen(remotes[header]) if self.consumed else whole, header)


def prepare_small_files(folder: Path, warn: Callable[[str], None]) -> bool:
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


def _index_weights(folder: Path) -> None:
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
    report: Progress,
    record: Record | None,
    *,
    projector: SidecarRecord | None,
    draft_head: SidecarRecord | None,
) -> None:
    """Manifest, checks, qspec. A model with a file missing is taken (its other layers can be served), without a qspec."""
    origin = f"{source.kind}:{Path(source.place).name}"
    elsewhere = filled.spread.tensors if filled.spread else None
    opened = open_folder(folder)
    manifest = make_manifest(
        opened, source.name, origin, report, filled.hashes, survey=filled.survey, elsewhere=elsewhere
    )
    remember_source(folder, source)
    revision = source.revision if _COMMIT.fullmatch(source.revision) else ""  # a mirror may not report the commit
    manifest = replace(manifest, revision=revision, origin=source.origin)
    write_manifest(folder, replace(manifest, projector=projector, draft_head=draft_head))
    if filled.spread is not None:
        filled.spread.record()
        return
    tensors = list(opened.checkpoint.tensors.values())
    total, done = sum(tensor.size_bytes for tensor in tensors), 0

    def add(size: int) -> None:
        nonlocal done
        done += size
        report("check", done, total)

    refuse_not_finite(folder, tensors, add)
    if manifest.missing_files:
        return
    opened.tensors_of(manifest.spec.whole)
    if record is not None:
        report("qspec", 0, 0)
        record(folder)


def _copy_folder(
    source: Path, target: Path, report: Progress, settle: Callable[[Path], None], store: ModelStore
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
                report("copy", done, total)
    _index_weights(target)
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
