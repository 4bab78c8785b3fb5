"""Builds a model's folder from its source, and installs it in the store. `pull.py` decides whether that is needed.

This module fills a temporary folder, writes the manifest, checks the weights, records the reference outputs (qspec),
and finally renames the folder into place. The model cannot be found by name before the rename. These functions block,
and raise the same errors as `pull.py`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshd import system, user_text
from meshd.errors import ModelRefused
from meshd.models.download.draft_head_sources import DraftHeadSource
from meshd.models.download.huggingface.hub import SMALL_FILES
from meshd.models.download.projector_sources import ProjectorSource
from meshd.models.download.variant import share_files
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import (
    INDEX_FILE,
    refuse_not_finite,
)
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import SidecarRecord, read_manifest, write_manifest
from meshd.models.formats.spec import open_folder
from meshd.models.sources.source import Filled, PullContext, Settle, Source
from meshd.models.sources.table import remember_source
from meshd.models.spread.download import SpreadDownload
from meshd.models.storage.checksums import save_checksums
from meshd.models.storage.shard import free_name
from meshd.models.storage.store import StoredModel
from meshd.models.tokenizer.tokenizer_json import (
    SENTENCEPIECE_FILE,
    from_sentencepiece,
    has_tokenizer,
    library_vocabulary,
    tokenizer_fault,
)

Record = Callable[[Path], None]
"""A callback that writes the reference outputs (``qspec.safetensors``) into the given model folder."""
# This matches a full git commit hash.
_COMMIT: Final = re.compile(r"[0-9a-f]{40}")


def assemble(
    source: Source,
    stored: StoredModel | None,
    context: PullContext,
    *,
    record: Record | None,
    settle: Settle,
    mmproj: Path | None,
) -> StoredModel:
    """Build and install a complete model from its opened source, or from the files of the ``stored`` model."""
    store = context.store
    projector = stored.manifest.projector if stored else None
    draft_head = stored.manifest.draft_head if stored else None

    def begin(folder: Path) -> None:
        """Finalise the config and tokenizer files, and fetch the vision projector and the draft head.

        The projector and the head may be read from byte ranges of the weight files. Fetching them first lets the later
        hash check of those files verify these ranges too.
        """
        nonlocal projector, draft_head
        settle(folder)
        if stored is None or mmproj is not None:
            projector = ProjectorSource(source, context).bring(folder, folder, mmproj)
        if stored is None:
            draft_head = DraftHeadSource(source, context).bring(folder, folder)

    with store.new_folder() as folder, store.new_folder() as scratch, disk_errors(store.root):
        if stored is not None:
            filled = Filled(share_files(stored, folder), stored.manifest.survey)
            source = replace(source, revision=stored.manifest.revision)
            with context.watch.guarding(()):
                begin(folder)
        else:
            with context.watch.guarding(source.local_files()):
                filled = source.fill(folder, scratch, begin, context)
            source = source.pinned()
        _finish(source, folder, filled, context, record, projector=projector, draft_head=draft_head)
        if filled.spread is not None:
            return _install_spread(folder, source.name, filled.spread, context)
        _refuse_incomplete_update(folder, source, store.find(source.name))
        return store.install(folder, source.name, context.warn, flushed=filled.flushed)


def _refuse_incomplete_update(folder: Path, source: Source, former: StoredModel | None) -> None:
    """Refuse to replace a complete model with one that lacks a shard, such as an export still in progress."""
    is_complete = former is not None and not former.manifest.missing_files
    if is_complete and (missing := read_manifest(folder).missing_files):
        raise ModelRefused(
            f"{source.place} lacks {missing[0]}, so the stored {source.name} stays: add that file, or pull with --name"
        )


def _install_spread(folder: Path, name: str, spread: SpreadDownload, context: PullContext) -> StoredModel:
    """Install a model whose layers were downloaded to other nodes.

    The name keeps pointing to the previous model until those nodes have installed their layers.
    """
    store = context.store
    digest = read_manifest(folder).spec.digest
    store.install(folder, free_name(store, name, digest), context.warn)
    spread.install(digest)
    store.prefer(name, digest)
    spread.list_model(digest)
    return store.get(name)


def prepare_small_files(folder: Path, warn: Callable[[str], None]) -> bool:
    """Re-encode the text files as UTF-8 and convert a legacy tokenizer, before the weights are fetched.

    Warns and returns False if there is no usable tokenizer. A tokenizer that needs no conversion is validated later by
    `check_tokenizer`.
    """
    _as_utf8(folder)
    is_found = True
    if library_vocabulary(folder) is not None:
        warn("only llama.cpp reads this model's vocabulary: devices without it will pass requests on to others")
    elif not has_tokenizer(folder) and (is_found := check_tokenizer(folder, warn)):
        for name, text in zip(("tokenizer.json", "tokenizer_config.json"), from_sentencepiece(folder), strict=True):
            if not (folder / name).is_file():
                (folder / name).write_text(json.dumps(text, ensure_ascii=False), encoding="utf-8")
    (folder / SENTENCEPIECE_FILE).unlink(missing_ok=True)
    return is_found


def check_tokenizer(folder: Path, warn: Callable[[str], None]) -> bool:
    """Return whether the folder's tokenizer can be read, and warn if not. A large one takes seconds."""
    fault = tokenizer_fault(folder) if library_vocabulary(folder) is None else None
    if fault is not None:
        warn(f"this model will take token ids only, no text: its tokenizer cannot be read ({fault})")
    return fault is None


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
                path.unlink()  # The file may be a hard link to the download, which must not change.
                path.write_bytes(plain)


def _finish(
    source: Source,
    folder: Path,
    filled: Filled,
    context: PullContext,
    record: Record | None,
    *,
    projector: SidecarRecord | None,
    draft_head: SidecarRecord | None,
) -> None:
    """Write the manifest, check the weights, and record the reference outputs (qspec).

    A model with a missing file is accepted, because its other layers can still be served, but it gets no qspec.
    """
    report = context.report
    origin = f"{source.KIND}:{Path(source.place).name}"
    elsewhere = filled.spread.tensors if filled.spread else None
    opened = open_folder(folder)
    manifest = make_manifest(
        opened, source.name, origin, report, filled.hashes, survey=filled.survey, elsewhere=elsewhere
    )
    remember_source(folder, source)
    revision = source.revision if _COMMIT.fullmatch(source.revision) else ""  # A mirror may not report the commit.
    manifest = replace(manifest, revision=revision, origin=source.origin)
    write_manifest(folder, replace(manifest, projector=projector, draft_head=draft_head))
    if filled.spread is not None:
        filled.spread.record()
        return
    save_checksums(folder, filled.checksums, set(filled.hashes.values()))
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
    if context.early_trial is not None:
        context.early_trial.hand_over(manifest.spec)
    if record is not None:
        unflushed = {tensor.file for tensor in tensors}.difference(filled.flushed)
        with _flushing([folder / file for file in sorted(unflushed)]):
            record(folder)


@contextmanager
def _flushing(files: Collection[Path]) -> Iterator[None]:
    """Flush files to disk in the background while the block runs, so that installation need not wait."""
    disk = ThreadPoolExecutor(1)
    try:
        flushes = disk.map(system.flush, files)
        yield
        # Collecting the results raises any write error now. The OS would not report it again on a later flush.
        list(flushes)
    finally:
        disk.shutdown(cancel_futures=True)
