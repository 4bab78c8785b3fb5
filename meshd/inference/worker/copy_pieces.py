"""Defines the format of the chunks (pieces) in which KV state is sent to other nodes and saved to disk.

A chunk is organised by layer, so replicas with different ranges can replace each other. Each layer has a *plane*, which
holds a fixed number of bytes per position (its keys and values). A recurrent layer has a *snapshot* of its state
instead. Snapshots are large, so they are sent in separate chunks, a few layers at a time. The engine defines the
meaning of the bytes, and `EngineInfo.layout` identifies that format.

Every chunk is validated before it is stored, so an inference library never reads a size, type or position that a peer
chose. This module does no I/O.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Final, cast

from msgspec import Struct, msgpack

from meshd.errors import BadFrame, BadTensor, Busy, NeedRows
from meshd.inference.engine import Export, Exported, ExportSnapshot, StorePiece
from meshd.inference.worker.copying_stage import MAX_REPLICATED_ROW_BYTES, Bytes, StateFormat, StateRows
from meshd.links.codec import unpack_untrusted
from meshd.vocabulary import LayerRange, SessionId

# Each chunk starts with a SHA-256 hash of this size.
_HASH_BYTES: Final = 32
_ENCODER: Final = msgpack.Encoder()


class _Piece(Struct, array_like=True):
    model: str
    session: SessionId
    layers: LayerRange
    rows: StateRows


class PieceFormat:
    """Encodes and validates one engine's KV replication chunks. ``model`` identifies the model and the layout."""

    def __init__(self, model: str, form: StateFormat) -> None:
        self._model = model
        self._form = form

    def export(self, ask: Export, have: int, read: Callable[[int], StateRows]) -> Exported:
        """Encode the next KV chunk of a session that is ``have`` tokens long. Raises NeedRows.

        ``read`` is called with the chunk's end position, and returns the KV data.
        """
        if not ask.layers.covers(ask.part) or ask.start >= min(have, ask.end):
            raise NeedRows(have)
        sizes = self._form.sizes(ask.part)
        log_bytes = self._form.log_bytes if self._form.log_bytes <= MAX_REPLICATED_ROW_BYTES else 0
        most = max(1, ask.most_bytes // max(1, log_bytes + sum(width for width, _ in sizes)))
        rows = read(min(have, ask.end, ask.start + most))
        windowless = not all(rows.planes[layer - ask.part.start] for layer in self._form.windows(ask.part))
        return Exported(rows.start + rows.n, self._sealed(ask.session, ask.part, rows), windowless=windowless)

    def export_snapshot(self, ask: ExportSnapshot, position: int, read: Callable[[int], Bytes]) -> Exported:
        """Encode the next chunk of a session's recurrent state.

        ``read`` returns the state of a layer. The chunk is empty if no layer is left to send.
        """
        chosen = list[Bytes]([b""]) * len(ask.part)
        later_layers = []
        size = 0
        sizes = self._form.sizes(ask.part)
        for layer in range(max(ask.layer, ask.part.start), ask.part.end):
            _, state_bytes = sizes[layer - ask.part.start]
            if size and state_bytes and size + state_bytes > ask.most_bytes:
                later_layers.append(layer)
                size = 0
            size += state_bytes
            if not later_layers:
                chosen[layer - ask.part.start] = read(layer)
        rows = StateRows(position, 0, [memoryview(b"")] * len(ask.part), snapshots=cast(list[bytes], chosen))
        piece = self._sealed(ask.session, ask.part, rows) if size else b""
        return Exported(position, piece, min(later_layers, default=ask.part.end), later_layers=tuple(later_layers))

    def _sealed(self, session: SessionId, layers: LayerRange, rows: StateRows) -> bytes:
        """Encode a chunk of KV data, and prefix it with its SHA-256 hash.

        Memory views are encoded directly, so the data is copied only once.
        """
        sealed = bytearray(_HASH_BYTES)
        _ENCODER.encode_into(_Piece(self._model, session, layers, rows), sealed, _HASH_BYTES)
        sealed[:_HASH_BYTES] = hashlib.sha256(memoryview(sealed)[_HASH_BYTES:]).digest()
        return cast(bytes, sealed)

    def read_untrusted(self, ask: StorePiece) -> StateRows:
        """Validate and decode a KV chunk. Raises BadTensor, or Busy if it omits sliding-window KV that this engine needs."""
        body = memoryview(ask.piece)[_HASH_BYTES:]
        if hashlib.sha256(body).digest() != ask.piece[:_HASH_BYTES]:
            raise BadTensor("a KV replication chunk does not match its hash")
        try:
            piece = unpack_untrusted(body, _Piece)
        except BadFrame as error:
            raise BadTensor(f"not a KV replication chunk: {error.message}") from None
        rows, sizes = piece.rows, self._form.sizes(ask.layers)
        if (piece.model, piece.session, piece.layers, rows.start) != (self._model, ask.session, ask.layers, ask.start):
            raise BadTensor("a piece of another model, layout, session, range or position")
        whole, spans = [rows.n * width for width, _ in sizes], self._form.windows(ask.layers)
        dropped = [0 if layer in spans else size for layer, size in enumerate(whole, ask.layers.start)]
        given = [len(plane) for plane in rows.planes]
        is_windowless = len(given) == len(whole) and all(
            size in (0, full) for size, full in zip(given, whole, strict=True)
        )
        if not spans and given != whole and is_windowless:
            raise Busy("this node needs the tokens that have left the sender's sliding window")
        if (
            bool(rows.n) == any(rows.snapshots)
            or given not in (whole, dropped)
            or len(rows.snapshots) not in (0, len(sizes))
            or any(len(snapshot) not in (0, size) for snapshot, (_, size) in zip(rows.snapshots, sizes, strict=False))
            or len(rows.log) not in (0, rows.n * self._form.log_bytes)
        ):
            raise BadTensor(f"a piece whose sizes are not those of {rows.n} positions of layers {ask.layers}")
        if not self._form.is_finite(rows):
            raise BadTensor("a piece with values that are not finite")
        return rows
