"""Fetches single tensors from the Hub with HTTP range requests, so a device downloads only its layers.

Tensors are located from file headers alone, and adjacent tensors share a request. For a GGUF, `open_hub_gguf` keeps the
headers in local files. This module needs ``huggingface_hub``, and ``gguf`` for GGUF files, so it is imported only
during a pull. Functions raise ModelNotFound, ModelRefused or LocalError.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path, PurePosixPath
from typing import Final, Protocol, TypeVar

from meshd.errors import LocalError, ModelRefused
from meshd.models.download.huggingface.hub import HubRepository, RemoteFile
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import HEADER_CAP_BYTES, TensorInfo, parse_header_untrusted
from meshd.models.gguf.keep import is_shared, stored_tensors
from meshd.models.gguf.reader import Gguf, GgufTensor, open_gguf
from meshd.models.storage.shard import IncomingShard
from meshd.vocabulary import LayerRange

# To read a remote GGUF's header, prefixes of these sizes are downloaded in turn until one can be parsed. A large
# vocabulary makes the header longer.
_HEADER_BYTES: Final = (8 << 20, 16 << 20, 64 << 20)
# This much is downloaded at first from each later part of a split GGUF. Those parts have short headers that only list
# tensors, and there may be fifty of them.
_LATER_HEADER_BYTES: Final = 1 << 20
# Tensors at most this far apart share one request, because downloading the gap is faster than sending another request.
_GAP_BYTES: Final = 1 << 20


# --- locating tensors -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TensorLocation:
    """The byte range ``[start, end)`` of a remote file that holds a tensor, or the part of it still to download."""

    name: str
    file: RemoteFile
    start: int
    end: int


def locate_tensors(repository: HubRepository, tag: str, scratch: Path) -> dict[str, TensorLocation]:
    """Return each tensor's location by its stored name. ``tag`` selects a GGUF, or the checkpoint if it is empty."""
    if tag:
        found = open_hub_gguf(repository, tag, scratch)
        tensors = stored_tensors(found.model)
        return {name: found.place(name, tensor) for name, tensor in tensors}
    return {tensor.name: place_of(repository, tensor) for tensor in read_headers(repository)}


def place_of(repository: HubRepository, tensor: TensorInfo) -> TensorLocation:
    """Return the remote location of a checkpoint tensor."""
    return TensorLocation(tensor.name, repository.require(tensor.file), tensor.start, tensor.end)


def read_headers(repository: HubRepository) -> list[TensorInfo]:
    """Read the headers of the repository's checkpoint, and return its tensors."""
    return [tensor for remote in repository.weights() for tensor in read_file_header(repository, remote)]


def read_file_header(repository: HubRepository, remote: RemoteFile) -> tuple[TensorInfo, ...]:
    """Read the header of a remote safetensors file, and return its tensors."""
    size = min(8, remote.size_bytes)
    end = size + int.from_bytes(b"".join(repository.stream(remote, 0, size)), "little")
    if end > min(remote.size_bytes, HEADER_CAP_BYTES):
        raise ModelRefused(f"{repository.repository}/{remote.name} is not a safetensors file")
    return parse_header_untrusted(b"".join(repository.stream(remote, 0, end))[size:], remote.name, remote.size_bytes)


@dataclass(frozen=True, slots=True)
class HubGguf:
    """A GGUF on the Hub whose headers were downloaded. ``files`` maps each local header file to its remote file."""

    model: Gguf
    files: Mapping[Path, RemoteFile]

    def place(self, name: str, tensor: GgufTensor) -> TensorLocation:
        """Return the remote location of ``tensor``, labelled with its stored name."""
        return TensorLocation(name, self.files[tensor.file], tensor.start, tensor.end)


def open_hub_gguf(repository: HubRepository, tag: str, folder: Path) -> HubGguf:
    """Open the remote GGUF that matches ``tag``.

    The header of each part, and the small tensors that every stage needs, are downloaded into ``folder``.
    """
    found = open_hub_files(repository, repository.gguf_models()[repository.choose_gguf(tag)], folder)
    model, files = found.model, found.files
    tensors = list(model.tensors)
    for number, tensor in enumerate(tensors):
        if is_shared(tensor):
            file = folder / f"shared-{number}"
            file.write_bytes(b"".join(repository.stream(files[tensor.file], tensor.start, tensor.end)))
            tensors[number] = replace(tensor, file=file, start=0, end=tensor.size_bytes)
    return HubGguf(replace(model, tensors=tuple(tensors)), files)


def open_hub_files(repository: HubRepository, names: Sequence[str], folder: Path) -> HubGguf:
    """Open the remote GGUF whose parts are ``names``, downloading each part's header into ``folder``."""
    files = {folder / PurePosixPath(name).name: repository.require(name) for name in names}
    first, sizes = next(iter(files)), {path: remote.size_bytes for path, remote in files.items()}
    tries = [(size, min(size, _LATER_HEADER_BYTES)) for size in _HEADER_BYTES]
    for first_bytes, later_bytes in (*tries, (_HEADER_BYTES[-1], _HEADER_BYTES[-1])):
        for path, remote in files.items():
            size = first_bytes if path == first else later_bytes
            with path.open("ab") as file:
                file.writelines(repository.stream(remote, file.tell(), min(size, remote.size_bytes)))
        with contextlib.suppress(ModelRefused):
            return HubGguf(open_gguf(first, sizes), files)
    return HubGguf(open_gguf(first, sizes), files)  # All attempts failed, so this call raises the parse error.


# --- downloading tensors ----------------------------------------------------------------------------------------------


def fetch_layers(
    repository: HubRepository,
    shard: IncomingShard,
    layers: LayerRange,
    places: Mapping[str, TensorLocation],
    tell: Progress,
) -> None:
    """Download the tensors of ``layers`` that ``shard`` lacks. Progress survives an interruption."""
    shard.require_space(layers)
    have, wanted = {}, []
    for tensor in shard.wanted(layers):
        place = places.get(tensor.name)
        if place is None or place.end - place.start != tensor.size_bytes:
            raise ModelRefused(f"{repository.repository} has another {tensor.name!r} than the room's model")
        have[tensor.name] = tensor.have_bytes
        wanted.append(replace(place, start=place.start + tensor.have_bytes))
    done, total = 0, sum(place.end - place.start for place in wanted)
    try:
        for place, piece in read_tensor_ranges(
            repository, sorted(wanted, key=lambda place: (place.file.name, place.start))
        ):
            shard.write(place.name, have[place.name], piece)
            have[place.name] += len(piece)
            done += len(piece)
            tell("download", done, total)
    except ModelRefused as error:
        raise LocalError(f"{repository.repository}: {error.message}; pull again") from error
    finally:
        shard.pause()


def fetch_tensors(repository: HubRepository, found: HubGguf, tensors: Sequence[GgufTensor], tell: Progress) -> Gguf:
    """Download the given tensors of a remote GGUF into local files, and return a `Gguf` that points to those files."""
    ranges = {}
    local = {}
    for number, tensor in enumerate(tensors):
        file = tensor.file.with_name(f"{number}.weight")
        ranges[file] = (found.files[tensor.file], tensor.start, tensor.end)
        local[tensor.name] = replace(tensor, file=file, start=0, end=tensor.size_bytes)
    repository.fetch_ranges(ranges, tell)
    return replace(found.model, tensors=tuple(local.get(tensor.name, tensor) for tensor in found.model.tensors))


def read_tensor_ranges(
    repository: HubRepository, places: Sequence[TensorLocation]
) -> Iterator[tuple[TensorLocation, bytes]]:
    """Yield the bytes of each range in ``places``, in order.

    The data is unverified. The caller must check it against a manifest, or call the repository's `prove`.
    """
    at = 0
    while at < len(places):
        until = at + 1
        while until < len(places) and _follows(places[until - 1], places[until]):
            until += 1
        run = places[at:until]
        repository.unproven.add(run[0].file)
        yield from split_pieces(run, run[0].start, repository.stream(run[0].file, run[0].start, run[-1].end))
        at = until


def read_checked(repository: HubRepository, places: Sequence[TensorLocation]) -> Iterator[tuple[TensorLocation, bytes]]:
    """Yield the bytes of the sorted ranges in ``places``, reading each file in full to verify its hash.

    The last chunk from each file is withheld until the file has been verified.
    """
    for file, run in groupby(places, lambda place: place.file):
        held: list[tuple[TensorLocation, bytes]] = []
        for part in split_pieces(list(run), 0, repository.stream_checked(file)):
            yield from held
            held = [part]
        yield from held


def _follows(first: TensorLocation, second: TensorLocation) -> bool:
    return first.file == second.file and 0 <= second.start - first.end <= _GAP_BYTES


class _Span(Protocol):
    @property
    def start(self) -> int: ...

    @property
    def end(self) -> int: ...


_SomeSpan = TypeVar("_SomeSpan", bound=_Span)


def split_pieces(run: Sequence[_SomeSpan], at: int, pieces: Iterator[bytes]) -> Iterator[tuple[_SomeSpan, bytes]]:
    """Split a byte stream that starts at file offset ``at`` into the byte ranges listed in ``run``.

    Yields each chunk of data together with the range that it belongs to.
    """
    waiting = iter(run)
    place = next(waiting)
    for piece in pieces:
        end = at + len(piece)
        while True:
            part = piece[max(place.start - at, 0) : max(place.end - at, 0)]
            if part:
                yield place, part
            if place.end > end or (following := next(waiting, None)) is None:
                break
            place = following
        at = end
