"""The interface between a worker and an engine that supports KV replication (`kv/replication.py`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

from msgspec import Struct

from meshd.inference.worker.stage import Stage
from meshd.links.codec import Position
from meshd.vocabulary import LayerRange

# This maps each float type to the integer dtype of the same size and the mask of its exponent bits.
_EXPONENTS: Final = {"fp16": ("<u2", 0x7C00), "bf16": ("<u2", 0x7F80), "fp32": ("<u4", 0x7F80_0000)}
# Hidden states larger than this are not replicated along with the KV cache. They help only if two stages fail in quick
# succession, and would take most of the bandwidth.
MAX_REPLICATED_ROW_BYTES: Final = 32 << 10

Bytes = bytes | memoryview


class StateRows(Struct, array_like=True):
    """A session's KV data for the positions ``[start, start + n)``.

    ``planes`` has one buffer of keys and values per layer. ``log`` holds the hidden states that were sent downstream
    for these positions, and is empty if they are unknown. ``snapshots`` holds each layer's recurrent state after the
    last position, and may be empty. A chunk on the wire has either per-token data or snapshots, but not both.
    """

    start: Position
    n: Position
    planes: Sequence[memoryview]
    log: memoryview = memoryview(b"")
    snapshots: Sequence[bytes] = ()


class StateFormat(Protocol):
    """Describes the sizes of an engine's KV state, so that replicated data can be validated."""

    @property
    def layers(self) -> LayerRange: ...

    @property
    def log_bytes(self) -> int:
        """The size in bytes of one token's hidden state, as sent to the next stage."""
        ...

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        """Return each layer's bytes of KV per token and bytes of recurrent state."""
        ...

    def windows(self, layers: LayerRange, /) -> dict[int, int]:
        """Return the window size in tokens of each sliding-window layer among ``layers``."""
        ...

    def is_finite(self, rows: StateRows, /) -> bool:
        """Whether the replicated data holds only finite values. A NaN could corrupt other sessions that share the KV pool."""
        ...


class CopyingStage(Stage, StateFormat, Protocol):
    """A stage that supports KV replication. For other stages, failover recomputes the sessions."""

    @property
    def layout(self) -> str:
        """The name of the format of KV buffers and snapshots. Only stages with the same layout can exchange KV."""
        ...

    def read_rows(self, state: Any, part: LayerRange, start: int, end: int) -> StateRows:
        """Read a session's KV in the layers ``part``, from position ``start`` up to at most ``end``."""
        ...

    def write_rows(self, state: Any, parts: Iterable[StateRows], end: int) -> None:
        """Append consecutive chunks of a replicated KV cache to a session, up to position ``end``. Raises Busy."""
        ...

    def reach(self, state: Any, end: int) -> int:
        """Return the last position up to ``end`` from which the session can resume.

        Recurrent and sliding-window layers cannot resume from every position.
        """
        ...


class RecurrentStage(Protocol):
    """A `CopyingStage` with recurrent layers (`Stage.checkpoints`), whose states it can export too."""

    def snapshots(self, state: Any, position: int) -> Sequence[Bytes]:
        """Return the recurrent state of each of the session's layers at ``position``, which `reach` must have returned."""
        ...


def all_finite(buffers: Iterable[bytes | memoryview], dtype: str) -> bool:
    """Whether no value in ``buffers`` is NaN or infinite."""
    import numpy as np  # noqa: PLC0415  # The daemon imports this module but does not need numpy.

    kind, exponent = _EXPONENTS[dtype]
    return bool((np.frombuffer(b"".join(buffers), kind) & exponent).max(initial=0) != exponent)
