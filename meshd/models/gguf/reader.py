"""Parses the metadata and tensor list of a GGUF, which may be split into several files.

``llama-gguf-split`` names the parts ``NAME-00001-of-00003.gguf``. The first part has the model's metadata, and each
part has some of the tensors. `gguf_parts` finds all parts from the name of any one of them, without reading them.
`open_gguf` reads their headers. It needs the ``gguf`` package for the quantisation block sizes, so the daemon never
calls it. That package's own reader is not used: it creates an array for each token, and so takes 100 times as long for
a large vocabulary. Functions raise ModelRefused or OSError.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any, BinaryIO, Final

from meshd.errors import ModelRefused
from meshd.models.unfinished.holes import HOLE_BYTES, unfinished

# A header may have at most this many bytes.
_HEADER_CAP: Final = 256 << 20
_READ_AHEAD_BYTES: Final = 256 << 10
# A header with more values than this is rejected, because each parsed value takes up to 100 bytes of memory. The
# largest vocabularies have 1.3 million values.
_MAX_VALUES: Final = 4 << 20
# These metadata keys hold the ids of special tokens.
_NAMED_TOKENS: Final = tuple(f"tokenizer.ggml.{name}_token_id" for name in ("bos", "eos", "unknown", "padding"))
# These GGUF format versions are supported.
_VERSIONS: Final = (2, 3)
# These metadata keys describe a file's place in a split GGUF.
_SPLIT: Final = frozenset({"split.no", "split.count", "split.tensors.count"})
# Tensor data is read in chunks of this size.
_PIECE_BYTES: Final = 4 << 20
# This matches the file name of one part of a split GGUF.
_PART: Final = re.compile(
    r"(?P<name>.+)-(?P<number>[0-9]{5})-of-(?P<count>[0-9]{5})(?P<suffix>\.gguf)\Z", re.IGNORECASE
)
# These are GGUF's metadata value types, indexed by type id.
_VALUE_TYPES: Final = (
    *("UINT8", "INT8", "UINT16", "INT16", "UINT32", "INT32", "FLOAT32", "BOOL"),
    *("STRING", "ARRAY", "UINT64", "INT64", "FLOAT64"),
)
_STRUCT_FORMATS: Final = dict(zip(_VALUE_TYPES, "BbHhIif?--Qqd", strict=True))
"""The `struct` format character for each GGUF value type. Strings and arrays have none."""
# The header parser raises these errors for invalid input.
_UNPARSABLE: Final = (ValueError, IndexError, KeyError, struct.error, RecursionError)


@dataclass(frozen=True, slots=True)
class GgufTensor:
    """A GGUF tensor and its byte range ``[start, end)`` in ``file``.

    ``kind`` is the GGUF type, such as ``Q4_K``. ``shape`` is row-major as in numpy, which is the reverse of GGUF's
    order.
    """

    name: str
    kind: str
    shape: tuple[int, ...]
    file: Path
    start: int
    end: int

    @property
    def size_bytes(self) -> int:
        return self.end - self.start

    def pieces(self) -> Iterator[bytes]:
        """Read the tensor's bytes lazily. `open_gguf` needs only headers, so the data may arrive later."""
        at = self.start
        with self.file.open("rb", buffering=0) as file:
            file.seek(at)
            while at < self.end:
                piece = file.read(min(self.end - at, _PIECE_BYTES))
                if not piece:
                    raise ModelRefused(f"{self.file.name} is cut off")
                at += len(piece)
                yield piece

    def values(self) -> Any:
        """Dequantise the tensor to a float32 array. Raises NotImplementedError if the ``gguf`` package cannot."""
        import gguf  # noqa: PLC0415 - keeps numpy out of the daemon
        import numpy as np  # noqa: PLC0415 - too large for the daemon

        data = np.frombuffer(b"".join(self.pieces()), np.uint8)
        return gguf.quants.dequantize(data, gguf.GGMLQuantizationType[self.kind]).reshape(self.shape)


@dataclass(frozen=True, slots=True)
class Gguf:
    """A parsed GGUF: its metadata, and the tensors of all its parts in order.

    ``types`` has the GGUF type of each metadata value, or the element type for an array. ``header_bytes`` is the size
    of the longest header.
    """

    metadata: Mapping[str, Any]
    types: Mapping[str, str]
    tensors: tuple[GgufTensor, ...]
    header_bytes: int


def gguf_name(path: Path) -> str:
    """Return a GGUF's file name without the ``.gguf`` suffix and the part number."""
    match = _PART.match(path.name)
    return match["name"] if match else path.stem


def part_count(path: Path) -> int:
    """Return how many files a GGUF is split into, according to the name of one of them."""
    match = _PART.match(path.name)
    return int(match["count"]) if match else 1


def gguf_parts(path: Path) -> tuple[Path, ...]:
    """Return all files of the GGUF that ``path`` belongs to, in order. Raises ModelRefused if any is missing."""
    match = _PART.match(path.name)
    if match is None:
        return (path,)
    count = int(match["count"])
    parts = tuple(
        path.with_name(f"{match['name']}-{number:05}-of-{count:05}{match['suffix']}") for number in range(1, count + 1)
    )
    missing = [part.name for part in parts if not part.is_file()]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        raise ModelRefused(
            f"{path.name} is one of {count} parts of a GGUF: {missing[0]}{more} must be in the same folder"
        )
    return parts


def open_gguf(path: Path, sizes: Mapping[Path, int] | None = None) -> Gguf:
    """Read the headers of the GGUF at ``path``, including all parts if it is split.

    ``sizes`` gives the full sizes of files whose header alone was downloaded.
    """
    parts = gguf_parts(path)
    headers = [_read(part, (sizes or {}).get(part)) for part in parts]
    first = headers[0].metadata
    tensors = tuple(tensor for header in headers for tensor in header.tensors)
    for number, (part, header) in enumerate(zip(parts, headers, strict=True)):
        # Merged files have a split count of 0.
        said, count = header.metadata.get("split.no", 0), header.metadata.get("split.count") or 1
        if (said, count) != (number, len(parts)):
            raise ModelRefused(
                f"{part.name} is part {said + 1} of {count} of a split GGUF: give all parts their own names back "
                f"(NAME-{said + 1:05}-of-{count:05}.gguf)"
            )
    declared = first.get("split.tensors.count", len(tensors))
    if declared != len(tensors) or len({tensor.name for tensor in tensors}) != len(tensors):
        raise ModelRefused(f"{path.name}: the parts of this GGUF hold {len(tensors)} tensors, {declared} are declared")
    return Gguf(first, headers[0].types, tensors, max(header.header_bytes for header in headers))


def _read(path: Path, full_size: int | None) -> Gguf:
    """Read the header of one GGUF file."""
    size = path.stat().st_size
    try:
        with path.open("rb") as file:
            header = _Header(file, min(size, _HEADER_CAP))
            with header.refusing_holes(path):
                return header.read(path, full_size or size)
    except _UNPARSABLE as error:
        raise ModelRefused(f"{path.name} is not a readable GGUF file: {_wrong_file_hint(path) or error}") from error


def _wrong_file_hint(path: Path) -> str:
    """Return advice if a supposed GGUF is really a Git LFS pointer, a web page or an empty file, or else ""."""
    with path.open("rb") as file:
        head = file.read(64).lstrip()
    if head.startswith(b"version https://git-lfs"):
        return "it is a Git LFS pointer; `git lfs pull` fetches the file"
    if head.startswith(b"<"):
        return "it is a web page; use the download link on it, or give the page's address"
    return "" if head else "it is empty; download it again"


def _drop_unknown_tokens(metadata: dict[str, Any]) -> None:
    """Remove special token ids that are outside the vocabulary, as llama.cpp does. Some files use 4294967295 for "none"."""
    tokens = metadata.get("tokenizer.ggml.tokens")
    if isinstance(tokens, list) and metadata.get("tokenizer.ggml.model") not in (None, "none", "no_vocab"):
        for key in _NAMED_TOKENS:
            if type(metadata.get(key)) is int and not 0 <= metadata[key] < len(tokens):
                del metadata[key]


class _Header:
    """GGUF header parser. Truncated or invalid input raises ValueError, IndexError or struct.error.

    It reads the file instead of mapping it: a mapping kills the process with SIGBUS if another program truncates the file.
    """

    def __init__(self, file: BinaryIO, limit_bytes: int) -> None:
        self._file = file
        self._limit_bytes = limit_bytes
        self._data = bytearray()
        self._at = 0
        self._values = 0
        self._is_parsed = False

    @contextmanager
    def refusing_holes(self, path: Path) -> Iterator[None]:
        """Report a parse error inside this block as an incomplete download, if the parser reached a run of zeros."""
        try:
            yield
        except _UNPARSABLE as error:
            # The search extends from the start of the last 8-byte number read, because a run of zeros may begin inside
            # it.
            latest_start = max(self._at - struct.calcsize("Q"), 0)
            self._read_up_to(latest_start + HOLE_BYTES)
            if not self._is_parsed and self._data.find(bytes(HOLE_BYTES), 0, latest_start + HOLE_BYTES) >= 0:
                raise ModelRefused(unfinished(path.name, "its header")) from error
            raise

    def read(self, path: Path, size: int) -> Gguf:
        if self._bytes(4) != b"GGUF" or self._number("I") not in _VERSIONS:
            raise ValueError(f"it does not begin as one of version {' or '.join(map(str, _VERSIONS))}")
        count, keys = self._count("Q", weight=8), self._count("Q", weight=4)
        metadata: dict[str, Any] = {}
        types: dict[str, str] = {}
        for _ in range(keys):
            key = self._text()
            if key in metadata:
                raise ValueError(f"key {key!r} appears twice")
            types[key], metadata[key] = self._value(_VALUE_TYPES[self._number("I")])
        _drop_unknown_tokens(metadata)
        facts = [self._tensor() for _ in range(count)]
        self._is_parsed = True
        alignment = metadata.get("general.alignment", 32)
        if (
            not all(type(value) is int for value in (alignment, *map(metadata.get, _SPLIT & metadata.keys())))
            or alignment < 1
        ):
            raise ValueError("its alignment or its split position is not a number")
        begin = -(-self._at // alignment) * alignment
        tensors = tuple(
            GgufTensor(name, kind, shape, path, begin + offset, begin + offset + length)
            for name, kind, shape, offset, length in facts
        )
        if any(tensor.end > size for tensor in tensors):
            raise ValueError("it is cut off")
        return Gguf(metadata, types, tensors, begin)

    def _tensor(self) -> tuple[str, str, tuple[int, ...], int, int]:
        """Read a tensor's name, type, shape, offset and size."""
        from meshd.models.gguf.tensor_types import BLOCKS, TYPES  # noqa: PLC0415 - keeps numpy out of the daemon

        name = self._text()
        shape = tuple(self._number("Q") for _ in range(self._count("I")))[::-1]
        number = self._number("I")
        if number not in BLOCKS:
            raise ModelRefused(f"GGUF tensors of type number {number} cannot be run yet: take another quantisation")
        kind = TYPES(number)
        values, size = BLOCKS[kind]
        if not shape or shape[-1] % values:
            raise ValueError(f"tensor {name!r} of {kind.name} has shape {list(shape)}")
        return name, kind.name, shape, self._number("Q"), prod(shape) // values * size

    def _value(self, kind: str) -> tuple[str, Any]:
        """Read a value of the metadata, and return it with its type."""
        if kind == "STRING":
            return kind, self._text()
        if kind != "ARRAY":
            return kind, self._number(_STRUCT_FORMATS[kind])
        inner, count = _VALUE_TYPES[self._number("I")], self._count("Q")
        if inner == "STRING":
            return inner, [self._text() for _ in range(count)]
        if inner == "ARRAY":
            raise ValueError("it has an array of arrays")
        form = f"<{count}{_STRUCT_FORMATS[inner]}"
        return inner, list(struct.unpack(form, self._bytes(struct.calcsize(form))))

    def _number(self, form: str) -> Any:
        layout = f"<{form}"
        (value,) = struct.unpack(layout, self._bytes(struct.calcsize(layout)))
        return value

    def _count(self, form: str, weight: int = 1) -> int:
        """Read a list's length, counting each entry as ``weight`` values against the header's memory limit."""
        count: int = self._number(form)
        self._values += count * weight
        if self._values > _MAX_VALUES:
            raise ValueError(f"its header has more than {_MAX_VALUES} values")
        return count

    def _text(self) -> str:
        """Read a string, replacing invalid UTF-8. llama.cpp accepts any bytes, and some files have a Latin-1 model name."""
        return self._bytes(self._number("Q")).decode(errors="replace")

    def _bytes(self, size: int) -> bytearray:
        end = self._at + size
        if len(self._data) < end <= self._limit_bytes:
            self._read_up_to(end + _READ_AHEAD_BYTES)
        if len(self._data) < end:
            raise ValueError("it is cut off")
        data = self._data[self._at : end]
        self._at = end
        return data

    def _read_up_to(self, end: int) -> None:
        self._data += self._file.read(max(min(end, self._limit_bytes) - len(self._data), 0))
