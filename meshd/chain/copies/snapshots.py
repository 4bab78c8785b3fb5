"""Replication of recurrent state: when a snapshot is due, and how it leaves its engine.

A takeover replays the tokens since the last snapshot that arrived whole. A snapshot is as large as thousands of tokens' keys and
values, so it is sent as rarely as the bound on that replay allows.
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

SNAPSHOT_PIECE_BYTES: Final = 8 * MB  # or one layer's state, if that is larger
REPLAY_ROWS: Final = 104  # the aim is 128: the sender looks only every 16 steps, and transfers vary
_TIGHT_ROWS: Final = 120  # where only a busy link can meet that aim
_ROWS_FOR_DISK: Final = 12  # so at each of the sender's looks
_REST_FOR_DISK: Final = 3  # times the rows that a snapshot takes
_READING_MS_PER_MB: Final = 100.0  # a prompt's rows are cheap, so there the compute at stake decides too


@dataclass(slots=True)
class SnapshotSpacing:
    """Decides when a hop's next snapshot of recurrent state is due, from the cost of its last one.

    ``passed_rows`` were written while it travelled, and ``owed_ms`` computed since. ``fresh``: it was a standby's first,
    which also waited for that standby's memory and for the link's slow start. ``is_timed``: ``passed_rows`` was measured.
    """

    passed_rows: int = REPLAY_ROWS // 3  # until it is measured
    owed_ms: float = 0.0
    fresh: bool = False
    is_timed: bool = False

    def due(self, behind_rows: int) -> bool:
        """Whether to send the next snapshot now, so that it arrives before the last is `REPLAY_ROWS` rows old.

        A link rests for as long as it has carried one, unless it meets the aim with a shorter rest.
        """
        rested = 0 if self.fresh else 2 * self.passed_rows
        if rested <= _TIGHT_ROWS:
            rested = min(rested, _TIGHT_ROWS - self.passed_rows)
        return behind_rows >= max(REPLAY_ROWS - self.passed_rows, rested)

    def due_for_experts_on_disk(self, behind_rows: int) -> bool:
        """As `due`, for a spare of a mixture of experts, but as often as a link that mostly rests can carry one.

        Each row that such a spare replays makes it read further experts, and a hundred rows reach nearly all.
        """
        rested = _REST_FOR_DISK * self.passed_rows if self.is_timed and not self.fresh else 0
        return behind_rows >= max(_ROWS_FOR_DISK, rested) or self.due(behind_rows)

    def due_in_prompt(self, behind_rows: int, unread_rows: int, size_bytes: int) -> bool:
        """Whether to send the next snapshot during prefill.

        One sets out near its end, to be there for the answer. The engine hands out only one piece for each chunk, so an
        earlier one is sent only if it will be out of the way by then.
        """
        if unread_rows <= CHUNK_ROWS:
            return behind_rows >= REPLAY_ROWS
        pieces = -(-size_bytes // SNAPSHOT_PIECE_BYTES)
        in_time = unread_rows > (pieces + 1) * CHUNK_ROWS
        return in_time and self.owed_ms >= _READING_MS_PER_MB * size_bytes / MB and self.due(behind_rows)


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
    """Export the latest snapshot at or before ``position``, and return the snapshot's position.

    ``put`` gets each piece with that position. Raises NeedRows.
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
    """The position of the latest snapshot up to ``end`` that a session can give, or 0. Raises NeedRows."""
    return (await engine.export(ExportSnapshot(session, layers, layers, end, layers.end, 0))).end
