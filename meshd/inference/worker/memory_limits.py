"""Applies the daemon's memory limits to a worker, and reports the worker's memory use.

There are three limits: the engine's KV budget, its share of the memory that the node's engines pool (`LimitCaches`), and
the `Ceiling` that the machine's other programs leave. The ledger enforces them, less what the draft head takes.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from meshd import system
from meshd.inference.engine import PoolResize
from meshd.inference.worker.calls.link import Vitals
from meshd.inference.worker.calls.messages import LimitCaches
from meshd.inference.worker.drafting import HeadDrafting
from meshd.inference.worker.kv.ledger import KvLedger, Use
from meshd.inference.worker.kv.replication import WorkerReplication
from meshd.inference.worker.kv.sessions import Sessions
from meshd.inference.worker.stage import InterruptibleStage, PooledStage, Stage
from meshd.inference.worker.state import State, most_tokens
from meshd.planning.live_memory import Ceiling
from meshd.vocabulary import MB

# Free heap memory is returned to the OS when the KV memory in use drops by more than this.
_TRIM_BYTES = 32 << 20
# Heartbeats list this many recent KV pool resizes, because the daemon reads them only once a second.
_REPORTED_RESIZES = 16


class PassAborted(Exception):
    """A forward pass was rolled back, so that the worker can free memory for ``ceiling``."""

    def __init__(self, ceiling: Ceiling) -> None:
        super().__init__(ceiling)
        self.ceiling = ceiling


class MemoryLimits:
    """The memory limits of one worker. Times are monotonic seconds, and ``is_busy`` means that calls are waiting."""

    def __init__(
        self,
        stage: Stage,
        ledger: KvLedger,
        sessions: Sessions[State],
        vitals: Vitals,
        *,
        head: HeadDrafting | None,
        copies: WorkerReplication | None,
    ) -> None:
        self._stage = stage
        self._ledger = ledger
        self._sessions = sessions
        self._vitals = vitals
        self._head = head
        self._copies = copies
        self._pool = stage if isinstance(stage, PooledStage) else None
        self.cache_limit = LimitCaches(None)
        self.ceiling: Ceiling | None = None  # This one covers the draft head too, unlike the ledger's.
        self.is_ceiling_pending = False  # It arrived during a pass, and the ledger does not have it yet.
        self._may_abort = False
        self._aborted_for: Ceiling | None = None
        self._head_bytes = 0  # The draft head takes this much of the KV memory.
        self._most_bytes = 0  # This is the peak session memory since the last heap trim.
        if self._pool is not None:
            self._pool.before_growth = self._before_growth
            self._pool.after_resize = self._after_resize

    def resize(self, kv_bytes: int) -> int:
        """Change the KV budget, which also covers the draft head, and return its capacity in tokens."""
        if self._head is not None:
            self._head_bytes = kv_bytes - self._head.fit(kv_bytes, self._hold)
        kv_bytes -= self._head_bytes
        self._ledger.budget_bytes = kv_bytes
        self._ledger.settle()  # Evict first, so that the pools can shrink.
        tokens = self._hold(kv_bytes)
        self._sessions.measure()
        self._ledger.settle()
        return tokens

    def _hold(self, kv_bytes: int) -> int:
        self._stage.resize_kv(kv_bytes)
        return most_tokens(self._stage.state(self._stage.layers), kv_bytes)

    def limit_caches(self, limit: LimitCaches) -> None:
        """Apply a limit, and return once the memory beyond it has been released."""
        self.cache_limit = limit
        self._ledger.limit_bytes = None if limit.space_bytes is None else limit.space_bytes - self._head_bytes
        self._ledger.sheds = limit.sheds
        self._ledger.keeps_chats = not self._ledger.borrows and (limit.spares_serve or not limit.sheds)
        self._ledger.settle()
        if self._copies is not None:
            self._copies.release_memory()

    def release_idle(self) -> None:
        """Return the memory and the disk space of finished sessions to the OS."""
        if self._copies and self._copies.file:
            self._copies.file.trim()
        if self._pool and self._pool.shed_bytes:  # The weights may have been loaded again.
            self._ledger.settle()
        used_bytes = self._ledger.total(Use.SESSION)
        if used_bytes < self._most_bytes:
            system.trim_heap()
        self._most_bytes = used_bytes

    def _before_growth(self) -> None:
        """Free the memory that the stage is about to take."""
        self._ledger.fit_stage()
        if self._copies and self._copies.file and self._copies.file.unwritten_bytes:
            # Blocks take their memory one by one, but a pool of cells takes all at once.
            is_paged = self._pool is not None and not self._pool.reserved_bytes
            self._copies.release_memory(self._sessions.unfilled_bytes if is_paged else 0)

    # --- the machine's ceiling ----------------------------------------------------------------------------------------

    def follow_ceiling(self, now: float, *, is_busy: bool) -> None:
        """Free the memory beyond `ceiling`. This must not be called during a pass."""
        self.is_ceiling_pending = False
        self._free_beyond(self.ceiling, now, is_busy=is_busy)
        if self.ceiling is not None and self.ceiling.cache_bytes < self._vitals.resident:
            system.trim_heap()  # The allocator keeps the buffers of earlier KV transfers, which no budget counts.

    def divide_ceiling(self, now: float, *, is_busy: bool) -> None:
        """Divide `ceiling` anew between the draft head and the ledger, which may unload or reload the head."""
        self._divide(self.ceiling, now, is_busy=is_busy)

    def _free_beyond(self, ceiling: Ceiling | None, now: float, *, is_busy: bool) -> None:
        self._divide(ceiling, now, is_busy=is_busy)
        self._ledger.settle()
        if self._copies is not None:
            self._copies.release_memory(self._sessions.unfilled_bytes)

    def _divide(self, ceiling: Ceiling | None, now: float, *, is_busy: bool) -> None:
        if ceiling is None:
            return

        def make_space(head_bytes: int) -> None:
            self._ledger.ceiling = ceiling.less(head_bytes)
            self._ledger.settle()

        if self._head is not None:
            spare = ceiling.less(self._ledger.sessions_bytes)
            self._head.follow(spare, now, is_idle=not (is_busy or self._sessions), make_space=make_space)
        self._ledger.ceiling = ceiling.less(self._resident_head_bytes)

    @property
    def _resident_head_bytes(self) -> int:
        return self._head.resident_bytes if self._head else 0

    def set_ceiling_within_pass(self, ceiling: Ceiling, stage: InterruptibleStage) -> None:
        """Free cached weights for a new ceiling, because other programs cannot wait for the end of a slow pass.

        The pass uses all other memory. If the machine is running out and some of that could be freed, an `abortable` pass
        is aborted.
        """
        self.ceiling = ceiling
        self.is_ceiling_pending = True
        stage.trim_weights(ceiling.cache_bytes - self._resident_bytes_without_weights())
        self._report_resident()
        if self._may_abort and self._can_free() and ceiling.session_bytes < self._vitals.resident:
            self._aborted_for = ceiling

    def shed_during_move(self) -> None:
        """Shed weights for `ceiling` while the stage moves KV, because nothing can be evicted until it has finished."""
        if self.ceiling is None:
            return
        self._ledger.ceiling = self.ceiling.less(self._resident_head_bytes)
        self._ledger.fit_weights()
        reported_bytes = self._vitals.resident
        self._report_resident()
        if self._vitals.resident != reported_bytes:  # The next ceiling is computed from this figure.
            self._vitals.publish()

    def _can_free(self) -> bool:
        pool = self._pool
        return pool is not None and (self._ledger.evictable_bytes > 0 or pool.shed_bytes < pool.sheddable_bytes)

    @property
    def is_aborting(self) -> bool:
        """Whether the running pass should stop."""
        return self._aborted_for is not None

    @contextmanager
    def abortable(self) -> Iterator[None]:
        """Allow a new ceiling to abort the pass in this block, which then raises `PassAborted`."""
        self._may_abort = True
        try:
            yield
        except Exception as error:
            if self._aborted_for is None:
                raise
            raise PassAborted(self._aborted_for) from error
        finally:
            self._may_abort = False
            self._aborted_for = None

    def free_after_abort(self, aborted: PassAborted, now: float) -> bool:
        """Free memory for an aborted pass, and return whether there was any.

        Weights are shed for the caches' margin too, so that the pass has time to finish when it runs again.
        """
        before_bytes = self._vitals.resident
        self._free_beyond(Ceiling(aborted.ceiling.cache_bytes, aborted.ceiling.cache_bytes), now, is_busy=True)
        self._report_resident()
        freed_bytes = max(0, before_bytes - self._vitals.resident)
        sys.stderr.write(
            f"a prefill pass is repeated, because the machine was out of memory ({freed_bytes // MB} MB freed)\n"
        )
        return freed_bytes > 0

    # --- reports ------------------------------------------------------------------------------------------------------

    def report(self) -> None:
        """Update the memory figures of the worker's heartbeat."""
        vitals = self._vitals
        vitals.kv_used = self._ledger.total(Use.SESSION)
        self._most_bytes = max(self._most_bytes, vitals.kv_used)
        vitals.kv_total = self._ledger.budget_bytes
        held_bytes = self._ledger.held_bytes
        # Return freed memory to the OS now, because another engine on this node may allocate it immediately.
        if held_bytes < vitals.kv_held - _TRIM_BYTES:
            system.trim_heap()
        if held_bytes != vitals.kv_held:  # Counting the pool's blocks is too slow for every token.
            vitals.overcharged = self._ledger.overcharged_bytes(self._sessions.unfilled_bytes)
        vitals.kv_held = held_bytes
        vitals.kv_kept = self._ledger.kept_bytes
        vitals.shed = self._pool.shed_bytes if self._pool else 0
        vitals.forced_shed = min(vitals.shed, self._ledger.forced_shed_bytes)
        self._report_resident()
        if self._copies and (file := self._copies.file):
            vitals.spilled = file.size_bytes
            vitals.spill_warning = file.warning

    def _report_resident(self) -> None:
        weights_bytes = self._pool.extra_weights_bytes if self._pool else 0
        self._vitals.resident = self._resident_bytes_without_weights() + weights_bytes
        self._vitals.evictable = self._ledger.evictable_bytes + max(0, weights_bytes)

    def _resident_bytes_without_weights(self) -> int:
        unallocated_bytes = max(self._sessions.unfilled_bytes, self._pool.unallocated_bytes if self._pool else 0)
        return self._ledger.held_bytes - unallocated_bytes + self._resident_head_bytes

    def _after_resize(self, resize: PoolResize) -> None:
        self._vitals.resizes = (*self._vitals.resizes, resize)[-_REPORTED_RESIZES:]
