"""Schedules and exports snapshots of recurrent state for replication.

A failover replays the tokens since the last complete snapshot. A snapshot is as large as the KV cache of thousands of
tokens, so it is sent as rarely as the limit on that replay allows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from meshd.errors import NeedRows
from meshd.inference.engine import Engine, ExportSnapshot
from meshd.links.codec import MAX_POSITION
from meshd.models.dtypes import CHUNK_ROWS
from meshd.vocabulary import MB, LayerRange, SessionId

# A snapshot is exported in chunks of at most this size, unless a single layer's state is larger.
SNAPSHOT_PIECE_BYTES: Final = 8 * MB
# A new snapshot should reach the standby before the previous one is this many tokens old. The goal is that a failover
# replays at most 128 tokens; the margin allows for varying transfer times, and for the sender checking only every 16
# steps.
TARGET_REPLAY_TOKENS: Final = 104
# On a slow link, the pause between snapshots is shortened to keep the latest one at most this many tokens old.
_TIGHT_REPLAY_ROWS: Final = 120
# A standby that runs a MoE model from disk gets a snapshot after this many tokens, which in practice means every time
# that the sender checks.
_MOE_SPARE_INTERVAL_TOKENS: Final = 12
# The interval between snapshots for a standby that runs a MoE model from disk is this multiple of their transfer time.
_MOE_SPARE_SPACING_FACTOR: Final = 3
# During prefill, a snapshot is sent only if it would save this many milliseconds of recomputation per MB of its size,
# because prefill is cheap per token.
_MIN_PREFILL_MS_PER_MB: Final = 100.0


@dataclass(slots=True)
class SnapshotSpacing:
    """Decides when a hop's next snapshot of recurrent state is due, from the cost of its last one.

    ``passed_rows`` counts the tokens decoded during the last transfer, and ``is_timed`` says whether that was measured.
    ``owed_ms`` is the compute time since then. ``fresh`` marks a standby's first snapshot, which was also delayed by
    memory allocation and slow start.
    """

    # A transfer is assumed to last for this many decoded tokens until one has been measured.
    passed_rows: int = TARGET_REPLAY_TOKENS // 3
    owed_ms: float = 0.0
    fresh: bool = False
    is_timed: bool = False

    def due(self, behind_rows: int) -> bool:
        """Return whether to send a snapshot now, so that it arrives before the last is `TARGET_REPLAY_TOKENS` tokens old.

        The link stays idle for as long as the last transfer took, unless a shorter pause would meet the replay target.
        """
        rested = 0 if self.fresh else 2 * self.passed_rows
        if rested <= _TIGHT_REPLAY_ROWS:
            rested = min(rested, _TIGHT_REPLAY_ROWS - self.passed_rows)
        return behind_rows >= max(TARGET_REPLAY_TOKENS - self.passed_rows, rested)

    def due_for_experts_on_disk(self, behind_rows: int) -> bool:
        """Return whether to send a snapshot to a standby that runs a MoE model from disk.

        Such a standby gets snapshots as often as is possible while leaving the link mostly idle. Each replayed token
        makes it read more experts from disk, and a hundred tokens touch nearly all of them.
        """
        rested = _MOE_SPARE_SPACING_FACTOR * self.passed_rows if self.is_timed and not self.fresh else 0
        return behind_rows >= max(_MOE_SPARE_INTERVAL_TOKENS, rested) or self.due(behind_rows)

    def is_due_in_prefill(self, behind_rows: int, unread_rows: int, size_bytes: int) -> bool:
        """Return whether to send the next snapshot during prefill.

        A snapshot is sent near the end of prefill, to be ready for decode. The engine exports only one piece per chunk,
        so an earlier snapshot is sent only if it will finish by then.
        """
        if unread_rows <= CHUNK_ROWS:
            return behind_rows >= TARGET_REPLAY_TOKENS
        pieces = -(-size_bytes // SNAPSHOT_PIECE_BYTES)
        in_time = unread_rows > (pieces + 1) * CHUNK_ROWS
        return in_time and self.owed_ms >= _MIN_PREFILL_MS_PER_MB * size_bytes / MB and self.due(behind_rows)


async def export_snapshot(
    engine: Engine,
    session: SessionId,
    layers: LayerRange,
    part: LayerRange,
    put: Callable[[bytes, int], Awaitable[object]],
    *,
    position: int = MAX_POSITION,
    most_bytes: Callable[[], int] = lambda: SNAPSHOT_PIECE_BYTES,
) -> int:
    """Export the latest snapshot of recurrent state at or before ``position``, and return its token position.

    ``put`` is called with each chunk of the snapshot and that position. Raises NeedRows if the engine no longer has the
    state.
    """
    layer = part.start
    while layer < part.end:
        made = await engine.export(ExportSnapshot(session, layers, part, position, layer, most_bytes()))
        if layer > part.start and made.end != position:
            raise NeedRows(made.end)
        position, layer = made.end, made.next_layer
        if made.piece:
            await put(made.piece, position)
    return position


async def snapshot_position(engine: Engine, session: SessionId, layers: LayerRange, end: int) -> int:
    """Return the position of a session's latest snapshot up to ``end``, or 0. Raises NeedRows."""
    return (await engine.export(ExportSnapshot(session, layers, layers, end, layers.end, 0))).end
