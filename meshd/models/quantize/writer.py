"""Streams a checkpoint's weights from a folder or the Hub through the quantiser.

Only a few megabytes are in memory at a time, and the checkpoint is never stored. The output goes directly into the
store's files, and progress is saved so that an interrupted pull can resume. Raises ModelRefused, LocalError or OSError.
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import groupby
from math import prod
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from meshd import system
from meshd.errors import ModelRefused
from meshd.models.download.huggingface.hub import DamagedDownload, HubRepository
from meshd.models.download.huggingface.hub_tensors import place_of, read_checked, read_headers, read_tensor_ranges
from meshd.models.download.source_hashes import Excerpt
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import DTYPE_BYTES, TensorInfo, encode_header
from meshd.models.formats.spec import open_folder
from meshd.models.gguf.keep import is_shared, lay_out, stored_form
from meshd.models.gguf.reader import GgufTensor
from meshd.models.quantize.blocks import quantize
from meshd.models.quantize.conversion import SourcePart, plan_conversion, size_of
from meshd.models.quantize.embedders import is_embedder_checkpoint, plan_embedder
from meshd.models.quantize.sentence_transformers import CheckpointFiles
from meshd.models.source_watch import version_of
from meshd.models.storage import downloads
from meshd.models.storage.shard import IncomingShard
from meshd.models.unfinished.local_files import local_tensors
from meshd.system import device
from meshd.vocabulary import LayerRange

# Each worker thread quantises about this many weights at a time.
_CHUNK_WEIGHTS: Final = 1 << 19
_RANGE_CHECKSUMS_FILE: Final = "excerpts.json.notes"
_MAX_THREADS: Final = 8
# Progress is saved after this many checkpoint bytes, which limits what a crash or power cut can lose.
_SAVE_PROGRESS_BYTES: Final = 64 << 20


@dataclass(frozen=True, slots=True)
class _Rows:
    """Quantised rows of ``part`` that start at ``offset`` in its tensor. ``read_bytes`` is their original size."""

    part: SourcePart
    offset: int
    data: bytes
    read_bytes: int


class Quantizer:
    """Quantises the checkpoint at ``origin``, which is a local folder or a Hub repository.

    ``scratch`` is an empty temporary folder, which must exist for as long as this object is used.
    """

    def __init__(
        self, origin: Path | HubRepository, mixture: str, scratch: Path, *, trusts_zeros: bool = False
    ) -> None:
        self._origin = origin
        self._trusts_zeros = trusts_zeros
        if is_embedder_checkpoint(origin):
            conversion = plan_embedder(CheckpointFiles(origin), mixture, scratch)
        elif isinstance(origin, Path):
            checkpoint = open_folder(origin).checkpoint
            tensors = checkpoint.need(checkpoint.names)
            conversion = plan_conversion(origin, lambda: tensors, mixture, scratch)
        else:
            for path in origin.fetch_small():
                shutil.copyfile(path, scratch / path.name)
            conversion = plan_conversion(scratch, lambda: read_headers(origin), mixture, scratch)
        names = sorted({part.source.file for part in conversion.parts})
        if isinstance(origin, Path):
            version = ascii([version_of(origin / name) for name in ("config.json", *names)])
        else:
            version = repr([origin.require(name).etag for name in names])
        self._conversion, self._parts = conversion, [part for part in conversion.parts if not is_shared(part.tensor)]
        self.model = replace(conversion.model, tensors=tuple(self._with_shared(scratch)))
        self._key = hashlib.sha256(f"{version} {mixture}".encode()).hexdigest()[:16]

    def _with_shared(self, scratch: Path) -> Iterator[GgufTensor]:
        """Yield the GGUF's tensors, converting the small ones that every stage needs into files in ``scratch``.

        Their data is needed early, because it is embedded in the model's config.
        """
        shared = {part.tensor.name: part for part in self._conversion.parts if is_shared(part.tensor)}
        for tensor in self._conversion.model.tensors:
            if (part := shared.get(tensor.name)) is None:
                yield tensor
            else:
                size = (scratch / tensor.name).write_bytes(b"".join(rows.data for rows in self._quantised([part])))
                yield replace(tensor, file=scratch / tensor.name, start=0, end=size)

    def lay_out(self, folder: Path) -> dict[str, list[GgufTensor]]:
        """Write the quantised model's config, tokenizer and index, and return the tensors for each weight file.

        The ``scratch`` folder given to the constructor must still exist.
        """
        return lay_out(self.model, folder, self._conversion.embedder, self._conversion.tokenizer)

    @property
    def size_bytes(self) -> int:
        """Return the size of the quantised model in bytes."""
        return sum(tensor.size_bytes for tensor in self.model.tensors)

    def lacking_bytes(self, partial: Path) -> int:
        """Return the disk space that `write` still needs."""
        return self.size_bytes - sum(file.stat().st_size for file in (partial / self._key).glob("*.safetensors"))

    def pieces(self, names: Collection[str]) -> Iterator[tuple[str, bytes]]:
        """Yield the quantised bytes of the named tensors as ``(name, chunk)``, each tensor in order."""
        parts = [part for part in self._parts if part.tensor.name in names]
        return ((rows.part.tensor.name, rows.data) for rows in self._quantised(parts))

    def complete(self, shard: IncomingShard, layers: LayerRange, tell: Progress) -> None:
        """Quantise the tensors of ``layers`` that ``shard`` lacks. The shard verifies them against the manifest."""
        shard.require_space(layers)
        wanted = {tensor.name: tensor for tensor in shard.wanted(layers)}
        sizes = {tensor.name: tensor.size_bytes for tensor in self.model.tensors}
        if other := [name for name, tensor in wanted.items() if sizes.get(name) != tensor.size_bytes]:
            raise ModelRefused(f"the checkpoint gives another {other[0]!r} than the room's model has")
        made, done, total = dict.fromkeys(wanted, 0), 0, sum(sizes[name] for name in wanted)
        try:
            for name, piece in self.pieces(wanted):
                skipped = max(wanted[name].have_bytes - made[name], 0)
                if piece[skipped:]:
                    shard.write(name, made[name] + skipped, piece[skipped:])
                made[name] += len(piece)
                done += len(piece)
                tell("quantize", done, total)
        finally:
            shard.pause()

    def write(self, files: Mapping[str, Sequence[GgufTensor]], partial: Path, tell: Progress) -> Path:
        """Write or resume the quantised files in a subfolder of ``partial``, and return that folder.

        ``files`` lists the tensors of each file.
        """
        # The folder's name is a hash of the checkpoint's version and the quantisation, so a pull never resumes from the
        # output of a different conversion.
        folder = partial / self._key
        folder.mkdir(exist_ok=True)
        note, places = folder / "done", _begin(folder, files)
        parts = sorted(self._parts, key=lambda part: (part.source.file, part.source.start))
        count = _noted(note, parts, places)
        total, done = (sum(part.source.size_bytes for part in some) for some in (parts, parts[:count]))
        noted, unflushed = done, set[Path]()
        if count:
            self._load_range_checksums(folder / _RANGE_CHECKSUMS_FILE, parts[count:])
        try:
            for part, chunks in groupby(self._quantised(parts[count:], checked=True), lambda rows: rows.part):
                if done - noted >= _SAVE_PROGRESS_BYTES:
                    while unflushed:
                        system.flush(unflushed.pop())
                    self._save_range_checksums(folder / _RANGE_CHECKSUMS_FILE, part)
                    note.write_text(str(count))
                    noted = done
                path, start = places[part.tensor.name]
                with path.open("r+b") as file:
                    for rows in chunks:
                        file.seek(start + rows.offset)
                        file.write(rows.data)
                        done += rows.read_bytes
                        tell("quantize", done, total)
                unflushed.add(path)
                count += 1
            if isinstance(self._origin, HubRepository):
                self._origin.prove()
        except (DamagedDownload, ModelRefused):
            downloads.discard(folder)
            raise
        return folder

    def _save_range_checksums(self, note: Path, part: SourcePart) -> None:
        """Save the checksums of the byte ranges read so far from the current remote file.

        A resumed pull reads and hashes that whole file, and can then verify these ranges too.
        """
        if isinstance(origin := self._origin, HubRepository):
            file = part.source.file
            note.write_bytes(msgspec.json.encode({file: origin.excerpts.get(origin.require(file), [])}))

    def _load_range_checksums(self, note: Path, left: Sequence[SourcePart]) -> None:
        if isinstance(origin := self._origin, HubRepository) and left:
            file = left[0].source.file
            # The file may be missing if an earlier meshd version began this pull.
            with contextlib.suppress(OSError, ValueError, KeyError):
                noted = msgspec.json.decode(note.read_bytes(), type=dict[str, list[Excerpt]])
                origin.excerpts.setdefault(origin.require(file), []).extend(noted[file])

    def _quantised(self, parts: Sequence[SourcePart], *, checked: bool = False) -> Iterator[_Rows]:
        """Yield the quantised rows of ``parts`` in order. Worker threads quantise while the calling thread reads."""
        threads = max(1, min(device.cores(), _MAX_THREADS))
        waiting: deque[Future[_Rows]] = deque()
        with ThreadPoolExecutor(threads) as pool:
            for chunk in _chunks(parts, self._read([part.source for part in parts], checked=checked)):
                waiting.append(pool.submit(_quantise, *chunk))
                if len(waiting) > 2 * threads:
                    yield waiting.popleft().result()
            yield from (future.result() for future in waiting)

    def _read(self, tensors: Sequence[TensorInfo], *, checked: bool) -> Iterator[bytes]:
        """Yield the bytes of ``tensors`` in chunks that never span two tensors.

        If ``checked`` is true, each remote file is read in full so that its hash can be verified.
        """
        origin = self._origin
        if isinstance(origin, Path):
            for each in local_tensors(origin, tensors, trusts_zeros=self._trusts_zeros):
                yield from each.pieces()
        else:
            places = [place_of(origin, each) for each in tensors]
            read = read_checked if checked else read_tensor_ranges
            yield from (piece for _, piece in read(origin, places))


def _begin(folder: Path, files: Mapping[str, Sequence[GgufTensor]]) -> dict[str, tuple[Path, int]]:
    """Write the files' headers, and return each tensor's file and position."""
    places = {}
    for name, tensors in files.items():
        (folder / name).touch()
        with (folder / name).open("r+b") as file:
            at = file.write(encode_header(map(stored_form, tensors)))
        for tensor in tensors:
            places[tensor.name] = folder / name, at
            at += tensor.size_bytes
    return places


def _noted(note: Path, parts: Sequence[SourcePart], places: Mapping[str, tuple[Path, int]]) -> int:
    """Return how many of ``parts`` an earlier pull wrote, or 0 if its files are gone."""

    def is_there(part: SourcePart) -> bool:
        path, start = places[part.tensor.name]
        return path.stat().st_size >= start + part.offset + size_of(prod(part.source.shape), part.tensor.kind)

    with contextlib.suppress(OSError, ValueError):
        count = int(note.read_text())
        if 0 <= count <= len(parts) and all(map(is_there, parts[:count])):
            return count
    return 0


def _chunks(parts: Sequence[SourcePart], pieces: Iterator[bytes]) -> Iterator[tuple[SourcePart, int, bytearray]]:
    """Split each source tensor into chunks of whole rows and attention heads, and yield each with its offset in weights."""
    held = bytearray()
    for part in parts:
        shape, width = part.source.shape, DTYPE_BYTES[part.source.dtype]
        unit = shape[-1] * (part.head_rows or 1) if len(shape) > 1 else shape[0]
        step = max(_CHUNK_WEIGHTS // unit, 1) * unit
        for before in range(0, prod(shape), step):
            size = min(step, prod(shape) - before) * width
            while len(held) < size:
                held += next(pieces)
            yield part, before, held[:size]
            del held[:size]


def _quantise(part: SourcePart, before: int, data: bytearray) -> _Rows:
    source, kind = part.source, part.tensor.kind
    if source.dtype == "BF16":  # numpy has no bfloat16, which is the upper half of a float32.
        values = (np.frombuffer(data, "<u2").astype(np.uint32) << 16).view(np.float32)
    else:
        values = np.frombuffer(data, f"<f{DTYPE_BYTES[source.dtype]}").astype(np.float32)
    if not np.isfinite(values).all():
        raise ModelRefused(f"{source.file}: tensor {source.name!r} has values that are not finite")
    if part.added:
        values = values + np.float32(part.added)
    columns = prod(source.shape[1:])
    if part.head_rows:
        values = values.reshape(-1, 2, part.head_rows // 2, columns).swapaxes(1, 2)
    return _Rows(part, part.offset + size_of(before, kind), quantize(values.reshape(-1, columns), kind), len(data))
