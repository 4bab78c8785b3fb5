"""Schedules and exports snapshots for replication.

A snapshot is the part of a session's state that does not grow with its length, such as the state of recurrent layers.

A failover replays the tokens since the last complete snapshot. A snapshot is as large as the KV cache of thousands of
tokens, so it is sent as rarely as the limit on that replay allows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import trio
from msgspec import structs

from meshd.errors import MeshdError, NeedRows
from meshd.inference.breakpoints import MAX_PREFILL_SNAPSHOT_GAP
from meshd.inference.engine import Engine, Export, Exported, ExportSnapshot
from meshd.links.codec import MAX_POSITION
from meshd.memory_ledger import is_low_on_memory, ledger
from meshd.models.dtypes import CHUNK_ROWS
from meshd.vocabulary import MB, LayerRange, SessionId

# A snapshot is exported in chunks of at most this size, unless a single layer's state is larger.
SNAPSHOT_PIECE_BYTES: Final = 8 * MB
# A new snapshot should reach the standby before the previous one is this many tokens old. The goal is that a failover
# replays at most 128 tokens; the margin allows for varying transfer times, and for the sender checking only every 16
# steps.
TARGET_REPLAY_TOKENS: Final = 104
# On a slow link, the pause between snapshots is shortened to keep the latest one within the first of these ages, in
# tokens, that the link can achieve.
_REPLAY_LIMITS: Final = (120, 232)
# A standby that runs a MoE model from disk gets a snapshot after this many tokens, which in practice means every time
# that the sender checks.
_MOE_SPARE_INTERVAL_TOKENS: Final = 12
# The interval between snapshots for a standby that runs a MoE model from disk is this multiple of their transfer time.
_MOE_SPARE_SPACING_FACTOR: Final = 3
# An export blocks the engine for up to 3 ms per MB. Snapshots during prefill are therefore at least this many
# milliseconds of compute per MB apart. Only a GPU computes `MAX_PREFILL_SNAPSHOT_GAP` tokens faster than that.
_MIN_PREFILL_MS_PER_MB: Final = 50.0
# A slow prefill gets a snapshot early, once it saves both of these amounts of recomputation.
_SLOW_PREFILL_MS: Final = 5000.0
_SLOW_PREFILL_MS_PER_MB: Final = 100.0
# During prefill, this much of a snapshot is exported at a time, or more if it would take too many forward passes.
_EXPORT_BATCH_BYTES: Final = 64 * MB
_MAX_EXPORT_BATCHES: Final = 4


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
    # This many tokens are expected to be prefilled during a transfer.
    passed_prefill_rows: int = 4 * CHUNK_ROWS

    def sent(self, position: int, final: int, prompt_len: int) -> None:
        """Record that the snapshot at ``position`` arrived when the stage had computed ``final`` tokens."""
        if (passed_rows := final - max(position, prompt_len)) >= 0:
            self.passed_rows = passed_rows
            self.is_timed = True
        else:
            self.passed_prefill_rows = max(final - position, self.passed_prefill_rows // 2)

    def due(self, behind_rows: int) -> bool:
        """Return whether to send a snapshot now, so that it arrives before the last is `TARGET_REPLAY_TOKENS` tokens old.

        The link stays idle for as long as the last transfer took, unless a shorter pause would meet the replay target.
        """
        rested = 0 if self.fresh else 2 * self.passed_rows
        if limit := next((limit for limit in _REPLAY_LIMITS if rested <= limit), None):
            rested = min(rested, limit - self.passed_rows)
        return behind_rows >= max(TARGET_REPLAY_TOKENS - self.passed_rows, rested)

    def due_for_experts_on_disk(self, behind_rows: int) -> bool:
        """Return whether to send a snapshot to a standby that runs a MoE model from disk.

        Such a standby gets snapshots as often as is possible while leaving the link mostly idle. Each replayed token
        makes it read more experts from disk, and a hundred tokens touch nearly all of them.
        """
        rested = _MOE_SPARE_SPACING_FACTOR * self.passed_rows if self.is_timed and not self.fresh else 0
        return behind_rows >= max(_MOE_SPARE_INTERVAL_TOKENS, rested) or self.due(behind_rows)

    def is_due_in_prefill(
        self, behind_rows: int, unread_rows: int, size_bytes: int, step_rows: int = CHUNK_ROWS
    ) -> bool:
        """Return whether to send the next snapshot during a prefill whose steps have ``step_rows`` tokens.

        The last snapshot leaves shortly before the prompt ends, so that it protects the first token. An earlier one is
        sent only if it will have arrived by then.
        """
        if behind_rows < TARGET_REPLAY_TOKENS:
            return False
        rows_before_last = unread_rows - step_rows - CHUNK_ROWS
        if rows_before_last <= 0:
            return unread_rows <= CHUNK_ROWS or behind_rows + unread_rows > 2 * CHUNK_ROWS
        size_mb = size_bytes / MB
        if rows_before_last <= self.passed_prefill_rows or self.owed_ms < _MIN_PREFILL_MS_PER_MB * size_mb:
            return False
        # The next chance to send is one step away, and the export then waits for another step.
        age_at_arrival = behind_rows + 2 * step_rows + self.passed_prefill_rows
        is_slow = self.owed_ms >= max(_SLOW_PREFILL_MS, _SLOW_PREFILL_MS_PER_MB * size_mb)
        return is_slow or age_at_arrival >= MAX_PREFILL_SNAPSHOT_GAP


async def export_snapshot(
    engine: Engine,
    session: SessionId,
    layers: LayerRange,
    part: LayerRange,
    put: Callable[[bytes, int], Awaitable[object]],
    *,
    position: int = MAX_POSITION,
    most_bytes: Callable[[], int] = lambda: SNAPSHOT_PIECE_BYTES,
    source: SessionId | None = None,
    running: bool = False,
) -> int:
    """Export the latest snapshot of recurrent state at or before ``position``, and return its token position.

    ``put`` is called with each chunk of the snapshot and that position. ``source`` and ``running`` are as in `Export`.
    Raises NeedRows if the engine no longer has the state.
    """
    layer = part.start
    while layer < part.end:
        with ledger().kv_chunk(most_bytes()) as size:
            made = await engine.export(ExportSnapshot(session, layers, part, position, layer, size, source, running))
            if layer > part.start and made.end != position:
                raise NeedRows(made.end)
            position, layer = made.end, made.next_layer
            if made.piece:
                await put(made.piece, position)
    return position


async def export_in_prefill(
    engine: Engine, ask: ExportSnapshot, rows: Export, put: Callable[[bytes, int], Awaitable[object]]
) -> tuple[int, Exported | None]:
    """Export a snapshot like `export_snapshot`, together with the KV cache that it needs.

    An engine exports only between forward passes, which are long during prefill, so several chunks are requested at
    once, unless the node is low on memory. Returns the snapshot's position and the result of ``rows``, which is None if
    there is no new token.
    """
    result, new_rows = await _export_together(engine, [ask, rows])
    first = _unwrap(result)
    if first.piece:
        await put(first.piece, first.end)
    rest = [structs.replace(ask, position=first.end, layer=layer) for layer in first.later_layers]
    count = max(_EXPORT_BATCH_BYTES // max(ask.most_bytes, len(first.piece)), len(rest) // _MAX_EXPORT_BATCHES + 1)
    count = 1 if is_low_on_memory() else count
    for start in range(0, len(rest), count):
        for made in map(_unwrap, await _export_together(engine, rest[start : start + count])):
            if made.end != first.end:
                raise NeedRows(made.end)
            await put(made.piece, made.end)
    return first.end, None if isinstance(new_rows, NeedRows) else _unwrap(new_rows)


async def _export_together(engine: Engine, asks: Sequence[Export | ExportSnapshot]) -> list[Exported | MeshdError]:
    """Queue all ``asks`` at the engine in order, and return the result or the error of each."""
    results: dict[int, Exported | MeshdError] = {}
    pending = enumerate(asks)

    async def export_next() -> None:
        index, ask = next(pending)  # Tasks start in any order, but the engine frees a snapshot after its last chunk.
        try:
            results[index] = await engine.export(ask)
        except MeshdError as error:
            results[index] = error.with_traceback(None)  # A traceback would keep the chunks alive in a reference cycle.

    async with trio.open_nursery() as nursery:
        for _ in asks:
            nursery.start_soon(export_next)
    return [results[index] for index in range(len(asks))]


def _unwrap(result: Exported | MeshdError) -> Exported:
    if isinstance(result, MeshdError):
        raise result
    return result


async def snapshot_position(engine: Engine, session: SessionId, layers: LayerRange, end: int) -> int:
    """Return the position of a session's latest snapshot up to ``end``, or 0. Raises NeedRows."""
    return (await engine.export(ExportSnapshot(session, layers, layers, end, layers.end, 0))).end


async def replicated_position(engine: Engine, source: SessionId, layers: LayerRange, end: int) -> int:
    """Return the last position up to ``end`` at which the replicated KV cache of ``source`` can be resumed, or 0."""
    try:
        return (await engine.export(ExportSnapshot(source, layers, layers, end, layers.end, 0, source))).end
    except NeedRows:
        return 0
