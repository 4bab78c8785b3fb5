"""Repairs damaged tensors from the model's source: the hub, or the file or folder that it was imported from.

Only the damaged tensors are read. The daemon runs this as ``python -m meshd.models.repair FOLDER [--offline]``, with their
names on stdin, one a line, because the hub's and GGUF's libraries are larger than the daemon. It exits with 1 and one line on
stderr if any of them is still damaged. Errors: ModelRefused, ModelNotFound, LocalError, StoreFull, StateError.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path

from meshd.errors import MeshdError, ModelRefused
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.huggingface.hub_tensors import find_places, read_places
from meshd.models.download.sources import Source, recognise
from meshd.models.dtypes import GGUF
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, parse_json_untrusted, read_capped, read_checkpoint
from meshd.models.formats.manifest import Manifest
from meshd.models.gguf.reader import GgufTensor, open_gguf
from meshd.models.quantize.writer import Quantizer, with_mixture
from meshd.models.storage.own_files import SOURCE_FILE
from meshd.models.storage.shard import TensorRepair
from meshd.models.storage.store import ModelStore


def remember_source(folder: Path, source: Source) -> None:
    """Note in a folder that is not installed yet where its tensors can be read again."""
    said = {"kind": source.kind, "place": source.place, "tag": source.tag, "mixture": source.mixture}
    (folder / SOURCE_FILE).write_text(json.dumps(said))


def repair_from_source(
    folder: Path, names: Collection[str], *, endpoint: str | None = None, offline: bool = False
) -> None:
    """Write the tensors ``names`` of the model in ``folder`` again. ``offline``: the hub is not asked."""
    repair = TensorRepair(folder, names)
    source = source_of(folder, repair.manifest)
    sizes = {tensor.name: tensor.size_bytes for tensor in repair.wanted()}
    if source.local:
        pieces = _from_disk(source, ModelStore(folder.parent), sizes)
    elif offline:
        raise ModelRefused("--offline forbids the hub")
    else:
        pieces = _from_hub(replace(source, endpoint=endpoint), ModelStore(folder.parent), sizes)
    have = dict.fromkeys(sizes, 0)
    with disk_errors(folder):
        for name, piece in pieces:
            try:
                repair.write(name, have[name], piece)
            except ModelRefused:
                raise _has_another(source, name) from None
            have[name] += len(piece)


def remembered_source(folder: Path) -> Source | None:
    """What `remember_source` has noted, without name and revision. None if the model came from a neighbour."""
    if not (folder / SOURCE_FILE).is_file():
        return None
    said = parse_json_untrusted(read_capped(folder / SOURCE_FILE, JSON_CAP_BYTES), SOURCE_FILE)
    return Source(said["kind"], "", said["place"], tag=said["tag"], mixture=said.get("mixture", ""))


def source_of(folder: Path, manifest: Manifest) -> Source:
    """Where the tensors of the model in ``folder`` can be read again. Raises ModelRefused if that is not known."""
    name = manifest.spec.name
    if source := remembered_source(folder):
        return replace(source, name=name, revision=manifest.revision)
    if manifest.source.startswith("hub:"):  # it came from a neighbour, or an earlier version pulled it
        quantised = manifest.spec.dtype in GGUF
        return replace(recognise(name, quantised=quantised), revision=manifest.revision, quantised=quantised)
    raise ModelRefused(f"it was made of {manifest.source.partition(':')[2]}, whose place is not known here")


def _from_disk(source: Source, store: ModelStore, sizes: dict[str, int]) -> Iterator[tuple[str, bytes]]:
    path = Path(source.place)
    if not path.exists():
        raise ModelRefused(f"{path} is gone")
    if source.mixture:
        yield from _quantised(source, path, store, sizes)
        return
    if source.kind == "gguf":
        found = {tensor.name: tensor for tensor in open_gguf(path).tensors}
    else:
        found = {
            name: GgufTensor(name, tensor.dtype, tensor.shape, path / tensor.file, tensor.start, tensor.end)
            for name, tensor in read_checkpoint(path).tensors.items()
        }
    for name, size in sizes.items():
        if name not in found or found[name].size_bytes != size:
            raise _has_another(source, name)
        yield from ((name, piece) for piece in found[name].pieces())


def _from_hub(source: Source, store: ModelStore, sizes: dict[str, int]) -> Iterator[tuple[str, bytes]]:
    with store.new_folder() as scratch:
        repository = HubRepository(source.place, scratch, source.endpoint, source.revision)
        if (source := with_mixture(source, repository)).mixture:
            yield from _quantised(source, repository, store, sizes)
            return
        places = find_places(repository, source.tag, scratch)
    for name, size in sizes.items():
        if name not in places or places[name].end - places[name].start != size:
            raise _has_another(source, name)
    wanted = sorted((places[name] for name in sizes), key=lambda place: (place.file.name, place.start))
    yield from ((place.name, piece) for place, piece in read_places(repository, wanted))


def _quantised(
    source: Source, origin: Path | HubRepository, store: ModelStore, sizes: dict[str, int]
) -> Iterator[tuple[str, bytes]]:
    with store.new_folder() as scratch:
        quantizer = Quantizer(origin, source.mixture, scratch)
    made = {tensor.name: tensor.size_bytes for tensor in quantizer.model.tensors}
    for name, size in sizes.items():
        if made.get(name) != size:
            raise _has_another(source, name)
    return quantizer.pieces(sizes)


def _has_another(source: Source, name: str) -> ModelRefused:
    return ModelRefused(f"{source.place} does not have {name} as it was stored")


def main(folder: str, *flags: str) -> int:
    """The command line."""
    try:
        repair_from_source(Path(folder), sys.stdin.buffer.read().decode().splitlines(), offline="--offline" in flags)
    except MeshdError as error:
        sys.stderr.write(f"{error.message}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
