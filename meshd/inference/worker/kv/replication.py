"""A worker's side of KV replication: exports its sessions, stores other nodes' KV, and restores sessions from it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Final, cast

from meshd.errors import NeedRows
from meshd.inference.engine import BeginCopy, Export, Exported, ExportSnapshot, MarkCopy, Reserve, Restore, StorePiece
from meshd.inference.worker.calls.messages import EndCopy, LackingMarks, Positions, WorkerConfig
from meshd.inference.worker.copying_stage import CopyingStage, RecurrentStage, StateRows
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.kv.records import QUEUE_BYTES, SpillFailed
from meshd.inference.worker.kv.replicated_cache import ReplicatedCache
from meshd.inference.worker.kv.replication_store import ReplicationStore
from meshd.inference.worker.kv.sessions import Sessions
from meshd.inference.worker.kv.spill_file import SpillFile
from meshd.inference.worker.stage import PooledStage
from meshd.inference.worker.state import MarkableState, State, WindowedState
from meshd.links.codec import Packed
from meshd.links.interface import Message

# These are the message types of the KV replication calls.
KINDS: Final = frozenset(
    shape.KIND for shape in (Export, ExportSnapshot, BeginCopy, MarkCopy, StorePiece, Reserve, Restore, EndCopy)
)
# A chunk waits this long for a disk that is behind. A longer wait would be a noticeable pause in running responses.
_DISK_WAIT_S: Final = 0.1
# If memory is needed, the caches that are leaving it get this long to reach the disk. The rest is lost.
_RELEASE_TIMEOUT_S: Final = 5.0


class WorkerReplication:
    """Handles a worker's KV replication calls, which `KINDS` lists.

    A restored session adopts the replicated blocks if its stage has any, and otherwise copies them. ``blocks`` and ``file``
    have outlasted the worker's sleep. ``on_progress`` is called during a long restore.
    """

    def __init__(
        self,
        stage: CopyingStage,
        sessions: Sessions[State],
        config: WorkerConfig,
        *,
        blocks: BlockStore | None = None,
        file: SpillFile | None = None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_progress = on_progress
        folders = [Path(folder) for folder in (config.folder, config.state_folder) if folder]
        self.file = file or (SpillFile(folders, "replicated KV caches") if folders else None)
        self._stage = stage
        self._sessions = sessions
        self._ledger = sessions.ledger
        self._is_pooled = isinstance(stage, PooledStage)
        if isinstance(stage, PooledStage) and stage.blocks:
            if blocks:
                stage.use_blocks(blocks)
            blocks = blocks or stage.blocks
        model = f"{config.digest} {stage.layout}"
        self.store = ReplicationStore(model, stage, self._ledger, blocks, file=self.file, disk_wait_s=_DISK_WAIT_S)

    def release_memory(self, unfilled_bytes: int = 0) -> None:
        """Wait until the caches that are moving to disk have left the memory that the ledger has given to others.

        Those have yet to write ``unfilled_bytes`` of it.
        """
        if self.file is not None:
            self.file.release_memory(QUEUE_BYTES + unfilled_bytes + max(0, self._ledger.free_bytes), _RELEASE_TIMEOUT_S)

    def is_safe_within_pass(self, message: Message) -> bool:
        """Whether a call can be served during a forward pass, because it reads only earlier positions or a saved snapshot."""
        if message.kind != ExportSnapshot.KIND:
            return message.kind == Export.KIND and not Export.read_untrusted(message).source
        ask = ExportSnapshot.read_untrusted(message)
        found = self._sessions.get(ask.session, ask.layers)
        return found is not None and ask.position in found.snapshots

    def answer(self, message: Message, now: float) -> Message | None:
        """Handle one KV replication call and return its reply."""
        self._ledger.now = now
        reply: Packed
        match message.kind:
            case Export.KIND:
                reply = self._export(Export.read_untrusted(message))
            case ExportSnapshot.KIND:
                reply = self._export_snapshot(ExportSnapshot.read_untrusted(message), now)
            case BeginCopy.KIND:
                begin = BeginCopy.read_untrusted(message)
                self._stage.state(begin.layers)  # This raises an error if the layers are not loaded.
                reply = Positions(self.store.begin(begin))
            case MarkCopy.KIND:
                reply = LackingMarks(self.store.mark(MarkCopy.read_untrusted(message)))
            case StorePiece.KIND:
                reply = Positions(self.store.store_untrusted(StorePiece.read_untrusted(message)))
            case Reserve.KIND:
                self._reserve(Reserve.read_untrusted(message), now)
                return None
            case Restore.KIND:
                reply = Positions(self._restore(Restore.read_untrusted(message), now))
            case _:
                end = EndCopy.read_untrusted(message)
                self.store.end(end.session, keep=end.keep)
                return None
        return reply.message()

    def _export(self, ask: Export) -> Exported:
        if ask.source and not ask.running:
            return self.store.export(ask)
        found = self._sessions.get(ask.source or ask.session, ask.layers)
        if found is None:
            raise NeedRows(0)
        return self.store.pieces.export(
            ask, found.state.have, lambda end: self._stage.read_rows(found.state, ask.part, ask.start, end)
        )

    def _export_snapshot(self, ask: ExportSnapshot, now: float) -> Exported:
        """Export the next chunk of a session's recurrent state.

        The snapshot stays in memory until the layer range that starts at the session's first layer has been exported,
        because callers request that range last.
        """
        if ask.source and not ask.running:
            return self.store.export(ask)
        found = self._sessions.get(ask.source or ask.session, ask.layers)
        if not (self._stage.checkpoints and found and found.state.have and ask.layers.covers(ask.part)):
            raise NeedRows(0)
        stage, position = cast(RecurrentStage, self._stage), ask.position
        if position not in found.snapshots:
            position = self._stage.reach(found.state, min(position, found.final))
        if ask.layer >= ask.part.end:
            return Exported(position, b"", ask.layer)
        if not position:
            raise NeedRows(0)
        if position not in found.snapshots:
            # Keep the previous snapshot too, because session migration and KV replication may each be exporting one.
            found.snapshots = dict(list(found.snapshots.items())[-1:])
            found.snapshots[position] = stage.snapshots(found.state, position)
            self._sessions.touch(ask.source or ask.session, ask.layers, now)
        layers = found.snapshots[position]
        made = self.store.pieces.export_snapshot(ask, position, lambda layer: layers[layer - ask.layers.start])
        if made.next_layer == ask.part.end and ask.part.start == ask.layers.start:
            found.snapshots = {at: held for at, held in found.snapshots.items() if at > position}
        return made

    def _reserve(self, ask: Reserve, now: float) -> None:
        if self._sessions.get(ask.session, ask.layers) is None:
            self._sessions.open(
                ask.session, ask.layers, start=0, n=0, reserve_tokens=ask.tokens, now=now, failover=True
            )

    def _restore(self, ask: Restore, now: float) -> int:
        """Restore as much of a session as can be read, and return its length, or 0."""
        self.store.drop_lost()
        copy = self.store.get(ask.source)
        while True:
            try:
                return self._restore_from(copy, ask, now)
            except SpillFailed:  # A record is lost, so the next attempt is shorter.
                cast(ReplicatedCache, copy).drop_lost()

    def _restore_from(self, copy: ReplicatedCache | None, ask: Restore, now: float) -> int:
        own = self._sessions.get(ask.session, ask.layers)
        start = held = min(ask.start, own.state.have) if own else 0
        if own:
            start = self._stage.reach(own.state, start)
        source = self._sessions.get(ask.source, ask.layers) if ask.running else None

        def reach(end: int) -> int:
            return self._stage.reach(source.state, end) if source else copy.reach(ask.layers, start, end) if copy else 0

        end = reach(ask.end)
        # Round down to a prefill block boundary, because resuming in the middle of a block would change the numerical
        # results.
        while not self._stage.splits_blocks and (whole := ask.schedule.floor(end, self._stage.block_rows)) < end:
            end = reach(whole)
        if end <= held:
            return 0
        # Keep the session out of the prefix cache if its KV came from different arithmetic, or if it reserves no
        # tokens, which means that it is restored only to be exported again.
        if ask.foreign or not ask.reserve_tokens:
            self._sessions.never_cache(ask.session, ask.layers)
        if source and ask.move:
            self._sessions.rename(ask.source, ask.session, ask.layers)
        kept = start if source is None else end if ask.move else 0
        failover = ask.source == ask.session
        # A cache that has other layers too must still protect the stages that run those.
        is_fully_restored = failover and copy is not None and all(layer in ask.layers for layer in copy.layers)
        takes_over = self._is_pooled and is_fully_restored and source is None and ask.source in self.store.copies
        with self.store.handing_over(ask.source) if takes_over else nullcontext():
            state = self._sessions.open(
                ask.session,
                ask.layers,
                start=kept,
                n=end - kept,
                reserve_tokens=ask.reserve_tokens,
                now=now,
                failover=failover,
            ).state
        if source is None and copy is not None:
            self.release_memory()
            self._write(state, copy, ask, start, end)
            self.store.restored(ask.source, end, is_fully_restored=is_fully_restored)
        elif source is not None and not ask.move:
            state.copy_from(source.state, end)
        self._sessions.touch(ask.session, ask.layers, now)
        return end

    def _write(self, state: State, copy: ReplicatedCache, ask: Restore, start: int, end: int) -> None:
        """Append positions ``[start, end)`` of a replicated KV cache to a session, with a checkpoint at each breakpoint.

        For a recurrent model, every write ends with an ordinary checkpoint, which is enough for the turn's own
        breakpoint. A sliding window is also kept at the end of the prompt, as it was on the node that computed it.
        """
        layers = ask.layers
        prompt_end = ask.prompt_len if isinstance(state, WindowedState) else 0
        for mark in sorted({*copy.marks, copy.turn_snapshot(layers), prompt_end}):
            is_restorable = start < mark <= end and copy.reach(layers, start, mark) == mark
            if is_restorable and isinstance(state, MarkableState):
                self._stage.write_rows(state, self._rows(copy, ask, start, mark), mark)
                if mark in copy.marks:
                    state.mark(self._ledger.evict_cached)
                if mark == prompt_end:
                    cast(WindowedState, state).keep_window()
                start = mark
        if start < end:
            self._stage.write_rows(state, self._rows(copy, ask, start, end), end)

    def _rows(self, copy: ReplicatedCache, ask: Restore, start: int, end: int) -> Iterator[StateRows]:
        """Yield the chunks of a replicated KV cache.

        If the cache was evicted for the session, each chunk is freed after its use, so that both are never whole at once.
        That begins after the last read from disk, whose failure would need the earlier chunks again.
        """
        spilled_end = copy.spilled_end
        for rows in copy.rows(ask.layers, start, end):
            yield rows
            self._on_progress()
            if self.store.get(ask.source) is not copy and rows.start + rows.n >= spilled_end:
                copy.drop_before(rows.start + rows.n)
