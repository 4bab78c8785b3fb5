"""A worker's side of KV cache replication: exports its sessions, stores the copies of others, and restores sessions from them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol, cast

from meshd import system
from meshd.errors import Busy, NeedRows
from meshd.inference.engine import BeginCopy, Export, Exported, ExportSnapshot, MarkCopy, Restore, StorePiece
from meshd.inference.worker.calls.messages import EndCopy, ExpectPrefill, LackingMarks, Positions, WorkerConfig
from meshd.inference.worker.kv.copy_store import Bytes, Copy, CopyStore, StateFormat, StateRows
from meshd.inference.worker.kv.sessions import MarkableState, Sessions, State
from meshd.inference.worker.kv.spool import spooled
from meshd.inference.worker.stage import Stage
from meshd.links.codec import Packed
from meshd.links.interface import Message
from meshd.vocabulary import LayerRange

KINDS: Final = frozenset(
    shape.KIND for shape in (Export, ExportSnapshot, BeginCopy, MarkCopy, StorePiece, Restore, EndCopy, ExpectPrefill)
)
_EXPONENTS: Final = {"fp16": ("<u2", 0x7C00), "bf16": ("<u2", 0x7F80), "fp32": ("<u4", 0x7F80_0000)}


class CopyingStage(Stage, StateFormat, Protocol):
    """A stage whose sessions can be copied. Without this, a replacement computes them again."""

    before_growth: Callable[[], None]
    """The stage calls this when `pool_bytes` has risen, before it takes the memory."""

    @property
    def pool_bytes(self) -> int:
        """The bytes of the KV pool for sessions, whether they use it or not. 0 where each session has its own memory."""
        ...

    def shrink(self) -> None:
        """Give back a pool that sessions hardly use."""
        ...

    @property
    def layout(self) -> str:
        """Names the format of planes and snapshots. Stages exchange copies only where it is equal."""
        ...

    def read_rows(self, state: Any, part: LayerRange, start: int, end: int) -> StateRows:
        """Read a session's KV in the layers ``part``, from position ``start`` up to at most ``end``."""
        ...

    def write_rows(self, state: Any, parts: Iterable[StateRows], end: int) -> None:
        """Append consecutive pieces of a KV copy to a session, up to position ``end``. Raises Busy."""
        ...

    def reach(self, state: Any, end: int) -> int:
        """The last position up to ``end`` from which the session can go on. Not all can, with recurrent or windowed layers."""
        ...

    def expect(self, layers: LayerRange, tokens: int) -> None:
        """Prepare for a session of ``tokens`` that may come, so that it starts quickly."""
        ...


class RecurrentStage(Protocol):
    """A `CopyingStage` with recurrent layers (`Stage.checkpoints`), whose states it can export too."""

    def snapshots(self, state: Any, position: int) -> Sequence[Bytes]:
        """The recurrent state of each of the session's layers, at a position that `reach` has given."""
        ...


def all_finite(buffers: Iterable[bytes | memoryview], dtype: str) -> bool:
    """Whether no value in ``buffers`` is NaN or infinite."""
    import numpy as np  # noqa: PLC0415  # the daemon loads this module too

    kind, exponent = _EXPONENTS[dtype]
    return bool((np.frombuffer(b"".join(buffers), kind) & exponent).max(initial=0) != exponent)


class WorkerCopies:
    """Exports, stores and restores a worker's copies: answers the calls in `KINDS`.

    Copies give way to sessions, and the prefix cache to copies of running answers.

    A stage that runs from the disk is on a node that is short of memory. So it keeps no space for a session beside its copy: if
    need be, the copy passes through a file.
    """

    def __init__(self, stage: CopyingStage, sessions: Sessions[State], config: WorkerConfig) -> None:
        self._stage, self._sessions = stage, sessions
        self._from_disk = config.from_disk
        self._folder = Path(config.folder)
        self.store = CopyStore(
            f"{config.digest} {stage.layout}",
            stage,
            self._space,
            self._reclaim,
            borrows=config.from_disk,
            occupied=lambda: sessions.occupied_bytes,
        )
        self._pool_grows = False
        self._prefill: ExpectPrefill | None = None  # the latest
        stage.before_growth = self._before_growth

    @property
    def _keeps_pool(self) -> bool:
        """Whether the pool is sized for a running prefill, all of whose stages would wait if a copy resized it."""
        return self._prefill is not None and self._sessions.is_prefilling(self._prefill.session, self._prefill.layers)

    def _before_growth(self) -> None:
        self._pool_grows = True
        self.store.trim()
        self._pool_grows = False
        system.trim_heap()

    def _reclaim(self, more: int, before: float) -> bool:
        """Evict one cached prefix. A pool keeps its memory until it shrinks, which is worth it only for a running answer."""
        sessions, store = self._sessions, self.store
        hopeless = store.growing_bytes + store.largest_bytes + more > sessions.space_bytes - sessions.used_bytes
        pooled = store.used_bytes + more > sessions.space_bytes - self._stage.pool_bytes
        if hopeless or sessions.prefixes.oldest_use >= before or self._pool_grows or (pooled and before < math.inf):
            return False
        sessions.prefixes.release(1)
        if pooled:
            with suppress(Busy):  # the copy is then refused
                self._stage.shrink()
        return True

    def _space(self) -> int:
        """Return the bytes that copies may take.

        A copy is of use only if the session that is restored from it fits beside it.
        """
        sessions = self._sessions
        if self._from_disk:  # and its first, small pool is paid for with its runtime
            has_state = sessions or sessions.prefixes.used_bytes
            pool_bytes = self._stage.pool_bytes if has_state else 0
            space_bytes = sessions.vacant_bytes if sessions and pool_bytes else sessions.space_bytes
            return min(sessions.free_bytes, space_bytes - pool_bytes)
        return min(sessions.free_bytes - self.store.largest_bytes, sessions.space_bytes - self._stage.pool_bytes)

    def _lacks_space_beside_copies(self) -> bool:
        """Whether the pool of a stage from the disk, which may grow to twice what its sessions need, would push copies out."""
        sessions = self._sessions
        pool_bytes = min(sessions.budget_bytes, 2 * (sessions.used_bytes + sessions.prefixes.used_bytes))
        is_pooled = self._from_disk and self._stage.pool_bytes > 0
        return is_pooled and pool_bytes + self.store.used_bytes > sessions.vacant_bytes

    def is_safe_within_pass(self, message: Message) -> bool:
        """Whether a call reads only what no pass changes: earlier positions, or a snapshot that was taken before."""
        if message.kind != ExportSnapshot.KIND:
            return message.kind == Export.KIND
        ask = ExportSnapshot.read_untrusted(message)
        found = self._sessions.get(ask.session, ask.layers)
        return found is not None and ask.position in found.snapshots

    def answer(self, message: Message, now: float) -> Message | None:
        """The reply to one call."""
        reply: Packed
        match message.kind:
            case Export.KIND:
                reply = self._export(Export.read_untrusted(message))
            case ExportSnapshot.KIND:
                reply = self._export_snapshot(ExportSnapshot.read_untrusted(message), now)
            case BeginCopy.KIND:
                begin = BeginCopy.read_untrusted(message)
                self._stage.state(begin.layers)  # refuses layers that are not held
                if not self._keeps_pool:
                    self._stage.shrink()
                reply = Positions(self.store.begin(begin))
            case MarkCopy.KIND:
                reply = LackingMarks(self.store.mark(MarkCopy.read_untrusted(message)))
            case StorePiece.KIND:
                piece = StorePiece.read_untrusted(message)
                have = self.store.store_untrusted(piece)
                is_taken_over = self._sessions.get(piece.session, piece.layers) is not None
                if not (is_taken_over or self._from_disk or self._keeps_pool):
                    self._stage.expect(piece.layers, have - self.store.first(piece.session, piece.layers))
                reply = Positions(have)
            case Restore.KIND:
                reply = Positions(self._restore(Restore.read_untrusted(message), now))
            case ExpectPrefill.KIND:
                self._expect(ExpectPrefill.read_untrusted(message))
                return None
            case _:
                end = EndCopy.read_untrusted(message)
                self.store.end(end.session, now, keep=end.keep)
                return None
        return reply.message()

    def _expect(self, ask: ExpectPrefill) -> None:
        """Grow the pool for a prefill that fits as it is. Any other is left to its first step, which evicts or is refused."""
        self._prefill = ask
        if self._stage.state(ask.layers).bytes_for(ask.tokens) <= self._sessions.free_bytes - self.store.used_bytes:
            with suppress(Busy):
                self._stage.expect(ask.layers, ask.tokens)

    def _export(self, ask: Export) -> Exported:
        found = self._sessions.get(ask.session, ask.layers)
        if found is None:
            raise NeedRows(0)
        return self.store.export(
            ask, found.state.have, lambda end: self._stage.read_rows(found.state, ask.part, ask.start, end)
        )

    def _export_snapshot(self, ask: ExportSnapshot, now: float) -> Exported:
        """Export the next piece of a session's recurrent state.

        A snapshot is held until the part with the session's first layer has left, which goes last.
        """
        found = self._sessions.get(ask.session, ask.layers)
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
            found.snapshots = dict(list(found.snapshots.items())[-1:])  # a hand-over may run beside the sender
            found.snapshots[position] = stage.snapshots(found.state, position)
            self._sessions.touch(ask.session, ask.layers, now)
        made = self.store.export_snapshot(ask, position, found.snapshots[position])
        if made.next_layer == ask.part.end and ask.part.start == ask.layers.start:
            found.snapshots = {at: held for at, held in found.snapshots.items() if at > position}
        return made

    def _restore(self, ask: Restore, now: float) -> int:
        own = self._sessions.get(ask.session, ask.layers)
        start = held = min(ask.start, own.state.have) if own else 0
        if own:
            start = self._stage.reach(own.state, start)
        source = self._sessions.get(ask.source, ask.layers) if ask.running else None
        copy = self.store.get(ask.source)

        def reach(end: int) -> int:
            return self._stage.reach(source.state, end) if source else copy.reach(ask.layers, start, end) if copy else 0

        end = reach(ask.end)
        # The rest of a block would round differently.
        while not self._stage.splits_blocks and (whole := ask.schedule.floor(end, self._stage.block_rows)) < end:
            end = reach(whole)
        if end <= held:
            return 0
        if ask.foreign:
            self._sessions.never_cache(ask.session, ask.layers)
        if source and ask.move:
            self._sessions.rename(ask.source, ask.session, ask.layers)
        kept = start if source is None else end if ask.move else 0
        state = self._sessions.open(
            ask.session, ask.layers, start=kept, n=end - kept, reserve_tokens=ask.reserve_tokens, now=now
        ).state
        if source is None and copy is not None:
            expected = max(end, ask.prompt_len) - start
            if self._lacks_space_beside_copies():
                with spooled(copy.rows(ask.layers, start, end), self._folder) as parts:
                    self.store.end(ask.source, now, keep=False)
                    copy = None
                    system.trim_heap()
                    self._stage.expect(ask.layers, expected)
                    self._stage.write_rows(state, parts, end)
            else:
                self._stage.expect(ask.layers, expected)
                self._write(state, copy, ask.layers, start, end)
            if ask.source == ask.session:
                self.store.used(ask.session)
        elif source is not None and not ask.move:
            state.copy_from(source.state, end)
        self._sessions.touch(ask.session, ask.layers, now)
        return end

    def _write(self, state: State, copy: Copy, layers: LayerRange, start: int, end: int) -> None:
        """Append positions ``[start, end)`` of a copy to a session, with a checkpoint at each mark that it has."""
        for mark in copy.marks:
            is_restorable = start < mark <= end and copy.reach(layers, start, mark) == mark
            if is_restorable and isinstance(state, MarkableState):
                self._stage.write_rows(state, copy.rows(layers, start, mark), mark)
                state.mark(self._sessions.evict_prefix)
                start = mark
        if start < end:
            self._stage.write_rows(state, copy.rows(layers, start, end), end)
