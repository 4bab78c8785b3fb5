"""Reads safetensors headers and indexes, writes safetensors files, and checks that weights are finite.

A file consists of an 8-byte length, a JSON header and the data. Reading headers needs only the standard library,
because the daemon does it. Validation is as strict as the official reader's: sizes must match shapes, with no overlap,
hole or trailing bytes. A missing or damaged file in an index is an error only once its tensors are needed
(`Checkpoint.need`). A node may hold only part of a model, and one lost file must not stop it from serving other layers
or fetching that file again.

Sizes are in bytes, and offsets count from the start of the file. Errors are raised as ModelRefused, naming the file and
the tensor.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from io import RawIOBase
from pathlib import Path
from typing import Any, Final, Protocol, TypeGuard

from meshd import user_text
from meshd.errors import ModelRefused
from meshd.models.files import CORRUPTION_ERRNOS
from meshd.models.side_files import is_side_file
from meshd.models.unfinished.holes import HOLE_BYTES

# A checkpoint that is not split into parts has this file name.
SINGLE_FILE: Final = "model.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
# This file holds the model's reference outputs (qspec).
QSPEC_FILE: Final = "qspec.safetensors"

DTYPE_BYTES: Final[Mapping[str, int]] = {
    **dict.fromkeys(("BOOL", "U8", "I8", "F8_E4M3", "F8_E5M2"), 1),
    **dict.fromkeys(("U16", "I16", "F16", "BF16"), 2),
    **dict.fromkeys(("U32", "I32", "F32"), 4),
    **dict.fromkeys(("U64", "I64", "F64"), 8),
}

# Larger safetensors headers are rejected. The limit fits 300,000 tensors, ten times as many as the largest
# mixture-of-experts files have.
HEADER_CAP_BYTES: Final = 64 << 20
# Larger JSON files are rejected.
JSON_CAP_BYTES: Final = 64 << 20
# A header or index may list at most this many tensors.
TENSORS_CAP: Final = 500_000
# A tensor name may have at most this many characters.
NAME_CAP: Final = 512
# A tensor may have at most this many dimensions.
DIMENSIONS_CAP: Final = 8
# An index may refer to at most this many files.
FILES_CAP: Final = 4096

# This matches one part of a split checkpoint, such as ``model-00001-of-00004.safetensors``.
_SHARD: Final = re.compile(r"(.+?)[-_.]([0-9]+)[-_]of[-_]([0-9]+)\.safetensors\Z")
_NON_CHECKPOINT_FILES: Final = (QSPEC_FILE, "adapter_model.safetensors")
_LAYER_NUMBER_PATTERN: Final = re.compile(r"\.([0-9]{1,6})\.")
# This matches file names that are safe from path traversal.
_FILE_NAME: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,199}\Z")


@dataclass(frozen=True, slots=True)
class TensorInfo:
    """A tensor and its byte range ``[start, end)`` in ``file``, a plain name inside the model's folder."""

    name: str
    file: str
    dtype: str
    shape: tuple[int, ...]
    start: int
    end: int

    @property
    def size_bytes(self) -> int:
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The tensor headers of all safetensors files in a folder.

    ``absent`` maps each tensor in a missing or damaged file to the file's name. ``damaged`` maps each damaged file to
    the reason.
    """

    folder: Path
    tensors: Mapping[str, TensorInfo]
    absent: Mapping[str, str]
    damaged: Mapping[str, str] = field(default_factory=dict)

    @property
    def names(self) -> list[str]:
        """The sorted names of all tensors, including those whose files are missing."""
        return sorted({*self.tensors, *self.absent})

    def refuse_damaged(self) -> None:
        """Raise ModelRefused if any file is damaged, so that the caller does not mistake it for a missing file."""
        for reason in self.damaged.values():
            raise ModelRefused(reason)

    def need(self, names: Iterable[str]) -> tuple[TensorInfo, ...]:
        """Return the headers of the named tensors. Raises ModelRefused, naming the file and its contents, if one is missing."""
        wanted = list(names)
        lacking = [name for name in wanted if name not in self.tensors]
        if not lacking:
            return tuple(self.tensors[name] for name in wanted)
        file = self.absent.get(lacking[0])
        if file is None:
            raise ModelRefused(f"{self.folder.name}: tensor {lacking[0]!r} is in no file")
        held = sorted(name for name, where in self.absent.items() if where == file)
        missing = self.damaged.get(file, f"{file} is missing from {self.folder}")
        raise ModelRefused(f"{missing}: it holds {_summary(held)}")


def is_plain_file_name(text: str) -> bool:
    """Return whether a file name is safe from path traversal on every platform."""
    return _FILE_NAME.match(text) is not None


def read_checkpoint(folder: Path) -> Checkpoint:
    """Read a model folder's headers from ``model.safetensors``, the files in the index, or `unindexed_files`."""
    single, index = folder / SINGLE_FILE, folder / INDEX_FILE
    if single.is_file():
        tensors = {tensor.name: tensor for tensor in read_header(single)}
        return Checkpoint(folder, tensors, {})
    if not index.is_file():
        return _read_unindexed(folder)
    places = parse_index_untrusted(read_capped(index, JSON_CAP_BYTES), INDEX_FILE)
    files = sorted(set(places.values()))
    # None of the indexed files exist, so the index may be stale.
    if not any((folder / file).is_file() for file in files):
        with contextlib.suppress(ModelRefused):
            unindexed = _read_unindexed(folder)
            # A running download may have delivered the first indexed file in the meantime.
            if not any(tensor.file in files for tensor in unindexed.tensors.values()):
                return unindexed
    damaged: dict[str, str] = {}
    headers = {file: _header_of(folder / file, damaged) if (folder / file).is_file() else None for file in files}
    anywhere = {name: tensor for header in headers.values() for name, tensor in (header or {}).items()}
    found: dict[str, TensorInfo] = {}
    absent: dict[str, str] = {}
    for name, file in sorted(places.items(), key=lambda place: place[1]):
        if (header := headers[file]) is None:
            absent[name] = file
        elif name in anywhere:
            found[name] = header.get(name, anywhere[name])
        else:
            raise ModelRefused(f"{INDEX_FILE} says {file} holds {name!r}, and it does not")
    return Checkpoint(folder, found, absent, damaged)


def _read_unindexed(folder: Path) -> Checkpoint:
    names = [entry.name for entry in folder.iterdir() if not is_side_file(entry.name)] if folder.is_dir() else []
    found: dict[str, TensorInfo] = {}
    for file in unindexed_files(names, str(folder)):
        for tensor in read_header(folder / file):
            if tensor.name in found:
                raise ModelRefused(f"{folder}: {found[tensor.name].file} and {file} both hold {tensor.name!r}")
            found[tensor.name] = tensor
    return Checkpoint(folder, found, {})


def unindexed_files(names: Iterable[str], where: str) -> list[str]:
    """Return the checkpoint files of a folder or repository without ``model.safetensors`` or an index.

    The result is one file of any name, such as ``model.fp16.safetensors``, or all parts of a split checkpoint. Raises
    ModelRefused naming ``where`` if there is no checkpoint, a part is missing, or there are several checkpoints.
    """
    sets: dict[tuple[str, int], list[str]] = {}
    for name in sorted(names):
        if name.endswith(".safetensors") and is_plain_file_name(name) and name not in _NON_CHECKPOINT_FILES:
            part = _SHARD.match(name)
            sets.setdefault((part[1], int(part[3])) if part else (name, 1), []).append(name)
    if not sets:
        raise ModelRefused(
            f"{where} has neither {SINGLE_FILE} nor {INDEX_FILE}: only safetensors checkpoints are loaded"
        )
    if len(sets) > 1:  # The "consolidated" files duplicate the transformers checkpoint in the vendor's format.
        sets = {key: files for key, files in sets.items() if not key[0].startswith("consolidated")}
    if len(sets) != 1:
        shown = ", ".join(files[0] for files in sets.values())
        raise ModelRefused(f"{where} has several checkpoints and no {INDEX_FILE}: leave one of {shown[:300]}")
    ((_, count), files), *_ = sets.items()
    if len(files) != count:
        raise ModelRefused(f"{where} has {len(files)} of the {count} parts of {files[0]}, and no {INDEX_FILE}")
    return files


def _header_of(path: Path, damaged: dict[str, str]) -> dict[str, TensorInfo] | None:
    """Return a file's tensors by name. If the file is damaged, record the reason in ``damaged`` and return None."""
    try:
        return {tensor.name: tensor for tensor in read_header(path)}
    except ModelRefused as error:
        damaged[path.name] = error.message
    except OSError as error:
        if error.errno not in CORRUPTION_ERRNOS:
            raise
        damaged[path.name] = f"{path} cannot be read: {error.strerror}"
    return None


def read_header(path: Path) -> tuple[TensorInfo, ...]:
    """Return the tensors of one file, sorted by offset."""
    return read_raw_header(path)[1]


def read_raw_header(path: Path) -> tuple[bytes, tuple[TensorInfo, ...]]:
    """Return a safetensors file's raw header bytes, and the tensors that the header declares."""
    with path.open("rb") as file:
        size = path.stat().st_size
        prefix = file.read(8)
        length = int.from_bytes(prefix, "little")
        if len(prefix) < 8 or length > min(size - 8, HEADER_CAP_BYTES):
            raise ModelRefused(f"{path.name} is not a safetensors file, or is cut off ({size} bytes)")
        header = file.read(length)
    if not length or header.endswith(b"\0") or bytes(HOLE_BYTES) in header:
        raise ModelRefused(f"{path.name} is not a safetensors file, or is unfinished: part of its header is zeros")
    return prefix + header, parse_header_untrusted(header, path.name, size)


def parse_header_untrusted(header: bytes, file: str, file_bytes: int) -> tuple[TensorInfo, ...]:
    """Validate a header against the file size, and return its tensors. Raises only ModelRefused."""
    if len(header) > HEADER_CAP_BYTES:
        raise ModelRefused(f"{file}: a header of {len(header)} bytes is above the limit")
    entries = parse_json_untrusted(header, file)
    metadata = entries.pop("__metadata__", {})
    if not isinstance(metadata, dict) or len(entries) > TENSORS_CAP:
        raise ModelRefused(f"{file}: the header is not that of a safetensors file")
    base = 8 + len(header)
    tensors = sorted(
        (_tensor(name, entry, file, base) for name, entry in entries.items()), key=lambda t: (t.start, t.end)
    )
    position = base
    for tensor in tensors:
        if tensor.start != position:
            what = "overlaps the one before it" if tensor.start < position else "leaves a hole before it"
            raise ModelRefused(f"{file}: tensor {tensor.name!r} {what}")
        position = tensor.end
    if position != file_bytes:
        raise ModelRefused(f"{file} has {file_bytes} bytes, its header describes {position}: cut off or damaged")
    return tuple(tensors)


def parse_index_untrusted(text: bytes, file: str) -> dict[str, str]:
    """Parse a checkpoint's index into a mapping from tensor name to file name.

    The ``metadata`` and ``total_size`` keys are ignored and may be absent.
    """
    places = parse_json_untrusted(text, file).get("weight_map")
    if not isinstance(places, dict) or not places or len(places) > TENSORS_CAP:
        raise ModelRefused(f"{file} has no weight_map")
    for name, where in places.items():
        if not isinstance(where, str) or not is_plain_file_name(where) or not where.endswith(".safetensors"):
            raise ModelRefused(
                f"{file}: tensor {name[:NAME_CAP]!r} is placed in {where!r}, not a safetensors file of this folder"
            )
    if len(set(places.values())) > FILES_CAP:
        raise ModelRefused(f"{file} names more than {FILES_CAP} files")
    return places


def parse_json_untrusted(text: bytes, file: str) -> dict[str, Any]:
    """Parse a JSON object, rejecting duplicate keys and NaN. Raises only ModelRefused."""
    try:
        value = json.loads(user_text.decode(text), object_pairs_hook=_unique, parse_constant=_no_constant)
    except (ValueError, RecursionError) as error:
        raise ModelRefused(f"{file} is not JSON: {error}") from error
    if not isinstance(value, dict):
        raise ModelRefused(f"{file} is not a JSON object")
    return value


def read_capped(path: Path, cap_bytes: int) -> bytes:
    """Read a small file. Raises ModelRefused if it is missing or larger than ``cap_bytes``."""
    try:
        with path.open("rb") as file:
            data = file.read(cap_bytes + 1)
    except FileNotFoundError:
        raise ModelRefused(f"{path.name} is missing from {path.parent}") from None
    if len(data) > cap_bytes:
        raise ModelRefused(f"{path.name} is larger than {cap_bytes} bytes")
    return data


def _tensor(name: str, entry: Any, file: str, base: int) -> TensorInfo:
    shown = name[:NAME_CAP]
    if not name or len(name) > NAME_CAP or not name.isprintable():
        raise ModelRefused(f"{file}: {shown!r} is not a tensor name")
    if not isinstance(entry, dict):
        raise ModelRefused(f"{file}: tensor {shown!r} is not described by an object")
    dtype, shape, offsets = entry.get("dtype"), entry.get("shape"), entry.get("data_offsets")
    if not isinstance(dtype, str) or dtype not in DTYPE_BYTES:
        raise ModelRefused(f"{file}: tensor {shown!r} has dtype {dtype!r}, which is not supported")
    if not (_naturals(shape) and len(shape) <= DIMENSIONS_CAP and _naturals(offsets) and len(offsets) == 2):
        raise ModelRefused(f"{file}: tensor {shown!r} has a damaged shape or offsets")
    size = DTYPE_BYTES[dtype]
    for length in shape:
        size *= length
    if offsets[1] - offsets[0] != size:
        raise ModelRefused(f"{file}: tensor {shown!r} of {dtype} {shape} takes {size} bytes, {offsets} were given")
    return TensorInfo(name, file, dtype, tuple(shape), base + offsets[0], base + offsets[1])


def _naturals(value: Any) -> TypeGuard[list[int]]:
    return isinstance(value, list) and all(type(item) is int and 0 <= item < 1 << 48 for item in value)


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs)
    if len(value) != len(pairs):
        raise ValueError("a key appears twice in one object")
    return value


def _no_constant(text: str) -> Any:
    raise ValueError(f"{text} is not a JSON number")


def _summary(names: list[str]) -> str:
    """Summarise tensor names in one line, grouping layer tensors as ``layer 15, layer 16``."""
    layers = {int(match[1]) for name in names if (match := _LAYER_NUMBER_PATTERN.search(f".{name}"))}
    others = [name for name in names if not _LAYER_NUMBER_PATTERN.search(f".{name}")]
    shown = [f"layer {layer}" for layer in sorted(layers)][:40] + others[:4]
    return ", ".join(shown) + (" ..." if len(shown) < len(layers) + len(others) else "")


# --- writing ----------------------------------------------------------------------------------------------------------
# The official safetensors writer needs every tensor in memory, needs torch for bfloat16, and chooses its own header
# order. A model's identity depends on these bytes, so this writer streams tensors in the caller's order, and its output
# depends only on the arguments. Data starts on a 64-byte boundary, so a memory-mapped file is aligned for all SIMD
# instruction sets. ModelRefused is raised if a tensor's bytes do not match its declared size.

ALIGNMENT_BYTES: Final = 64


class Sha256(Protocol):
    """An incremental SHA-256 hasher. An implementation may also compute other checksums."""

    def update(self, data: bytes, /) -> None: ...
    def hexdigest(self) -> str: ...


@dataclass(frozen=True, slots=True)
class TensorPlan:
    """A tensor to write: its header entry and a lazy source of its little-endian bytes, in chunks."""

    name: str
    dtype: str  # The dtype is named as in safetensors, for example BF16 or F32.
    shape: tuple[int, ...]
    size_bytes: int
    load: Callable[[], Iterable[bytes]]


def encode_header(
    tensors: Iterable[tuple[str, str, tuple[int, ...], int]], metadata: Mapping[str, str] | None = None
) -> bytes:
    """Encode a safetensors header for tensors ``(name, dtype, shape, size_bytes)`` stored back to back."""
    header: dict[str, object] = {"__metadata__": dict(metadata or {"format": "pt"})}
    offset = 0
    for name, dtype, shape, size_bytes in tensors:
        header[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [offset, offset + size_bytes]}
        offset += size_bytes
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=True).encode()
    text += b" " * (-(8 + len(text)) % ALIGNMENT_BYTES)
    return len(text).to_bytes(8, "little") + text


def write_safetensors(
    path: Path,
    tensors: Iterable[TensorPlan],
    written: Callable[[int], None] | None = None,
    new_sha256: Callable[[], Sha256] = hashlib.sha256,
) -> dict[str, str]:
    """Write ``tensors`` to a safetensors file in order, and return their SHA-256 hashes by name.

    The callback ``written`` receives the number of data bytes written so far.
    """
    plans = list(tensors)
    header = encode_header((plan.name, plan.dtype, plan.shape, plan.size_bytes) for plan in plans)
    done, hashes = 0, {}
    with path.open("xb", buffering=0) as file:
        _write(file, header)
        for plan in plans:
            size, total = 0, new_sha256()
            for piece in plan.load():
                _write(file, piece)
                total.update(piece)
                size += len(piece)
                if written is not None:
                    written(done + size)
            if size != plan.size_bytes:
                raise ModelRefused(f"{path.name}: {plan.name} has {size} bytes, {plan.size_bytes} were declared")
            done += size
            hashes[plan.name] = total.hexdigest()
    return hashes


def write_index(folder: Path, places: Mapping[str, str]) -> None:
    """Write the index. ``places`` maps tensor names to file names."""
    (folder / INDEX_FILE).write_text(json.dumps({"weight_map": places}, indent=1, sort_keys=True))


def _write(file: RawIOBase, data: bytes) -> None:
    left = memoryview(data)
    while left:
        left = left[file.write(left) or 0 :]


# --- finite weights ---------------------------------------------------------------------------------------------------
# One NaN in a weight corrupts every response that uses its layer. Interrupted writes and diverged training runs produce
# NaNs. The check needs numpy, so only pulls run it.

# Tensors are read and checked in chunks of this size.
_CHUNK_BYTES: Final = 4 << 20
_EXPONENTS: Final[Mapping[str, tuple[str, int]]] = {
    "BF16": ("<u2", 0x7F80),
    "F16": ("<u2", 0x7C00),
    "F32": ("<u4", 0x7F800000),
    "F64": ("<u8", 0x7FF0000000000000),
}
"""Maps each float dtype to its unsigned integer type and exponent mask. An all-ones exponent means infinity or NaN."""


def refuse_not_finite(folder: Path, tensors: Iterable[TensorInfo], read_bytes: Callable[[int], None]) -> None:
    """Raise ModelRefused on NaN or infinity. Reads each tensor once, then passes its size to ``read_bytes``."""
    import numpy as np  # noqa: PLC0415 - too large for the daemon

    for tensor in tensors:
        form = _EXPONENTS.get(tensor.dtype)
        if form is not None:
            kind, exponent = form
            with (folder / tensor.file).open("rb") as file:
                file.seek(tensor.start)
                left = tensor.size_bytes
                while left:
                    values = np.frombuffer(file.read(min(_CHUNK_BYTES, left)), dtype=kind)
                    if ((values & exponent) == exponent).any():
                        raise ModelRefused(f"{tensor.file}: tensor {tensor.name!r} has values that are not finite")
                    left -= values.nbytes
        read_bytes(tensor.size_bytes)


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object from a file, or return an empty dict if the file does not exist."""
    return parse_json_untrusted(read_capped(path, JSON_CAP_BYTES), path.name) if path.is_file() else {}
