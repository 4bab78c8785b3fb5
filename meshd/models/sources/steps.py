"""The steps that several sources share: quantising a checkpoint, placing files, and reading tensors again."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import (
    INDEX_FILE,
    JSON_CAP_BYTES,
    SINGLE_FILE,
    parse_index_untrusted,
    read_capped,
    read_checkpoint,
    write_index,
)
from meshd.models.gguf.reader import GgufTensor
from meshd.models.quantize.writer import Quantizer
from meshd.models.sources.source import Filled, PullContext, Settle, Source, tensor_changed
from meshd.models.storage.store import ModelStore


def as_embedder(source: Source) -> Source:
    """Return ``source``, set to convert to a 16-bit GGUF if it is an embedding checkpoint, which only llama.cpp runs."""
    if not source.mixture and source.is_embedder_checkpoint():
        return replace(source, quantised=True, mixture="F16")
    return source


def fill_quantised(source: Source, folder: Path, settle: Settle, context: PullContext) -> Filled:
    """Quantise the source's checkpoint into ``folder``."""
    with context.store.new_folder() as scratch:
        quantizer = Quantizer(source.checkpoint, source.mixture, scratch, trusts_zeros=source.origin.trusts_zeros)
        files = quantizer.lay_out(folder)
    parts = context.partial_folder(source)
    context.store.require_space(quantizer.lacking_bytes(parts))
    settle(folder)
    link_all(quantizer.write(files, parts, context.report), files, folder)
    return Filled()


def read_quantised(source: Source, sizes: Mapping[str, int], store: ModelStore) -> Iterator[tuple[str, bytes]]:
    """Quantise the named tensors of the source's checkpoint again, and return them in pieces."""
    with store.new_folder() as scratch:
        # The scan for the zero-filled gaps of an incomplete download is skipped, because the caller verifies each
        # tensor's hash.
        quantizer = Quantizer(source.checkpoint, source.mixture, scratch, trusts_zeros=True)
    made = {tensor.name: tensor.size_bytes for tensor in quantizer.model.tensors}
    for name, size in sizes.items():
        if made.get(name) != size:
            raise tensor_changed(source, name)
    return quantizer.pieces(sizes)


def read_local(source: Source, tensors: Iterable[GgufTensor], sizes: Mapping[str, int]) -> Iterator[tuple[str, bytes]]:
    """Yield the data of the local tensors named in ``sizes``, in chunks."""
    found = {tensor.name: tensor for tensor in tensors}
    for name, size in sizes.items():
        if name not in found or found[name].size_bytes != size:
            raise tensor_changed(source, name)
        yield from ((name, piece) for piece in found[name].pieces())


def existing_path(source: Source) -> Path:
    """Return the path of a local source. Raises ModelRefused if it is gone."""
    path = Path(source.place)
    if not path.exists():
        raise ModelRefused(f"{path} is gone")
    return path


def index_weights(folder: Path) -> None:
    """Give unindexed weights the standard layout, by renaming a single file or writing an index for several."""
    if (folder / SINGLE_FILE).is_file():
        return
    checkpoint, index = read_checkpoint(folder), folder / INDEX_FILE
    places = {**checkpoint.absent, **{name: tensor.file for name, tensor in checkpoint.tensors.items()}}
    if index.is_file() and places == parse_index_untrusted(read_capped(index, JSON_CAP_BYTES), INDEX_FILE):
        return
    index.unlink(missing_ok=True)  # The file may be a hard link to the download.
    if len(files := set(places.values())) == 1:
        (folder / files.pop()).rename(folder / SINGLE_FILE)
    else:
        write_index(folder, places)


def link_all(source: Path, names: Iterable[str], target: Path) -> None:
    """Hard-link the named files of one folder into another."""
    for name in names:
        link_file(source / name, target / name)


def link_file(source: Path, target: Path) -> None:
    """Hard-link a fetched file, so that a later failure does not cost a second download."""
    try:
        os.link(source, target)
    except (OSError, AttributeError):  # Some file systems have no hard links, and Termux's Python lacks `os.link`.
        source.rename(target)
