"""Writes a SentencePiece model."""

from __future__ import annotations

import struct

from tests.models.gguf.parts import PIECES


def field(number: int, value: int | bytes | float) -> bytes:
    """One field of a protobuf message."""
    if isinstance(value, float):
        return bytes([number << 3 | 5]) + struct.pack("<f", value)
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def sentencepiece(*, kind: int = 2, prefix: bool = True) -> bytes:
    """A ``tokenizer.model`` of `PIECES`, as SentencePiece's trainer writes it."""
    types = {"<unk>": 2, "<s>": 3, "</s>": 3, "<0x0A>": 6}
    pieces = b"".join(
        field(1, field(1, piece.encode()) + field(2, score) + (field(3, types[piece]) if piece in types else b""))
        for piece, score in PIECES.items()
    )
    return pieces + field(2, field(3, kind) + field(35, 1)) + field(3, field(1, b"identity") + field(3, int(prefix)))
