"""Writes a GGUF file incrementally, leaving sparse holes for tensors that are not needed.

This module needs the ``gguf`` package, and may raise OSError.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from math import prod
from pathlib import Path
from typing import Any, Final

import gguf

from meshd import system
from meshd.models.gguf.tensor_types import BLOCKS

# Tensor data is aligned to this many bytes.
_ALIGNMENT: Final = 32
# This maps each scalar GGUF value type to its `struct` format.
_SCALARS: Final = {
    "UINT8": "<B",
    "INT8": "<b",
    "UINT16": "<H",
    "INT16": "<h",
    "UINT32": "<I",
    "INT32": "<i",
    "UINT64": "<Q",
    "INT64": "<q",
    "FLOAT32": "<f",
    "FLOAT64": "<d",
    "BOOL": "<?",
}


@dataclass(frozen=True, slots=True)
class Part:
    """One tensor to write, with a row-major ``shape``.

    ``pieces`` yields its data as bytes or arrays. If it is None, the tensor is left as a sparse hole. ``place`` is the
    file and offset of the same bytes in the store, and callers must call ``check`` before mapping them. ``take_packed``
    returns the data in the layout of meshd's kernels, if it was packed before the load.
    """

    name: str
    kind: IntEnum
    shape: tuple[int, ...]
    pieces: Callable[[], Iterable[Any]] | None
    place: tuple[Path, int] | None = None
    check: Callable[[], None] = lambda: None
    take_packed: Callable[[], Any | None] = lambda: None

    @property
    def size_bytes(self) -> int:
        values, size = BLOCKS[self.kind]
        return prod(self.shape) // values * size


def write_gguf(
    path: Path, metadata: Mapping[str, tuple[str, Any]], parts: list[Part], progress: Callable[[float], None]
) -> None:
    """Write a version 3 GGUF. The ``gguf`` package's writer is not used, because it cannot write sparse files."""
    head = bytearray(struct.pack("<4sIQQ", b"GGUF", 3, len(parts), len(metadata)))
    for key, (kind, value) in metadata.items():
        head += _text(key) + _typed(kind, value)
    offset = 0
    for part in parts:
        head += _text(part.name) + struct.pack("<I", len(part.shape))
        head += struct.pack(f"<{len(part.shape)}Q", *reversed(part.shape)) + struct.pack("<IQ", part.kind, offset)
        offset += _aligned(part.size_bytes)
    with path.open("wb") as file:
        file.write(head)
        at = _aligned(len(head))
        for part in parts:
            file.seek(at)
            for piece in part.pieces() if part.pieces is not None else ():
                file.write(piece)
            at += _aligned(part.size_bytes)
            progress(at / (_aligned(len(head)) + offset))
        system.extend_sparse(file, at)


def _aligned(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def _text(text: str) -> bytes:
    data = text.encode()
    return struct.pack("<Q", len(data)) + data


def _typed(kind: str, value: Any) -> bytes:
    number = gguf.GGUFValueType[kind]
    if isinstance(value, list):
        items = b"".join(_bare(kind, item) for item in value)
        return struct.pack("<IIQ", gguf.GGUFValueType.ARRAY, number, len(value)) + items
    return struct.pack("<I", number) + _bare(kind, value)


def _bare(kind: str, value: Any) -> bytes:
    return _text(str(value)) if kind == "STRING" else struct.pack(_SCALARS[kind], value)
