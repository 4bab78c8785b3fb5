"""The worker's end of the socketpair, and the health counters.

The compute thread reads and writes the socket itself, because waking a second thread would add latency to every token.
A heartbeat thread sends the counters, so a worker in a long matrix multiplication appears busy rather than
unresponsive. The daemon always reads, so blocking writes are safe.

Invariants: the daemon bounds the calls in flight. EOF or a malformed frame closes the link, and `take` then raises
EOFError.
"""

from __future__ import annotations

import contextlib
import select
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from msgspec import Struct, structs

from meshd.errors import BadFrame, EngineFailed, MeshdError
from meshd.inference.engine import EngineHealth, PoolResize
from meshd.inference.worker.calls import framing
from meshd.inference.worker.scheduler import Rate
from meshd.links.codec import pack
from meshd.links.fault import to_err
from meshd.links.frame import clip
from meshd.links.interface import Message
from meshd.models.sizes.offload import DeviceShare

# Each socket read asks for this many bytes. With more, malloc would map and unmap memory on every read.
_READ_BYTES: Final = 64 << 10
# The worker sends a heartbeat at this interval while it has work or its counters change.
_HEARTBEAT_S: Final = 0.25
# A worker without sessions is idle once it has waited this long for a call. By then its loop has released its memory,
# and its counters have stopped changing.
_IDLE_AFTER_S: Final = 12.0
_POLL_S: Final = 0.002  # A running computation checks for cancellation at this interval.
# If a frame has arrived only in part, a read waits this long for the rest, because later calls are queued behind it.
_PARTIAL_FRAME_TIMEOUT_S: Final = 0.05


class WorkerCall(Struct, frozen=True):
    """A request from the daemon. The reply must carry its ``number``. ``arrived`` is a `time.perf_counter` value."""

    number: int
    message: Message
    arrived: float


class Withdrawn(Struct, frozen=True):
    """The notice that the daemon has cancelled a call."""

    number: int


def pick(arrivals: list[WorkerCall | Withdrawn], wanted: Callable[[Message], bool]) -> list[WorkerCall]:
    """Remove the calls that are ``wanted`` from ``arrivals``, and return them."""
    calls = [arrival for arrival in arrivals if isinstance(arrival, WorkerCall) and wanted(arrival.message)]
    for call in calls:
        arrivals.remove(call)
    return calls


class WorkerLink:
    """The worker's end of its socket to the daemon, which receives calls and sends replies and heartbeats.

    Both callbacks run in the heartbeat thread. ``health`` must be fast and lock-free. ``on_end`` is called when the
    daemon disconnects, which a busy compute thread would not notice.
    """

    def __init__(
        self, sock: socket.socket, health: Callable[[], EngineHealth], on_end: Callable[[], None] = lambda: None
    ) -> None:
        self._socket, self._health, self._on_end = sock, health, on_end
        self._decoder = framing.CallDecoder()
        self._arrivals: list[WorkerCall | Withdrawn] = []
        # Replies are collected here inside a `corked` block, and then sent in one write.
        self._held: list[bytes] | None = None
        self._poll_at = 0.0
        self._writing = threading.Lock()
        self._waited_s = 0.0  # The loop has done nothing but wait for this long.
        self._active = threading.Event()
        self._active.set()

    def start(self) -> None:
        """Start the heartbeat thread, which exits when the socket closes."""
        threading.Thread(target=self._beat, name="heartbeat", daemon=True).start()

    @property
    def waiting(self) -> int:
        """The number of received messages that `take` has not returned yet. Raises EOFError."""
        self._read(0.0)
        return len(self._arrivals)

    def take(self, timeout_s: float) -> list[WorkerCall | Withdrawn]:
        """Return the calls and cancellations that have arrived, waiting up to ``timeout_s`` for the first.

        An idle worker waits longer, so that it rarely wakes. Raises EOFError once the daemon is gone.
        """
        if timeout_s and self._waited_s >= _IDLE_AFTER_S and not self._health().sessions:
            self._active.clear()
            timeout_s = max(timeout_s, framing.IDLE_HEARTBEAT_S)
        self._read(0.0 if self._arrivals else timeout_s)
        taken, self._arrivals = self._arrivals, []
        has_work = bool(taken) or not timeout_s
        self._waited_s = 0.0 if has_work else self._waited_s + timeout_s
        if has_work and not self._active.is_set():
            self._active.set()
        return taken

    def take_early(self, wanted: Callable[[Message], bool]) -> list[WorkerCall]:
        """Remove and return the queued calls for which ``wanted`` is true. This is cheap enough to call during a pass."""
        self._poll_socket()
        return pick(self._arrivals, wanted)

    def withdrawn(self, number: int) -> bool:
        """Whether the running call ``number`` has been cancelled. This is cheap enough to call after every operator."""
        self._poll_socket()
        return bool(self._arrivals) and Withdrawn(number) in self._arrivals

    def _poll_socket(self) -> None:
        if (now := time.perf_counter()) >= self._poll_at:
            self._poll_at = now + _POLL_S
            with contextlib.suppress(EOFError):  # The next `take` detects the EOF again.
                self._read(0.0)

    def reply(self, number: int, message: Message | None = None) -> None:
        """Send the reply to a call, or an intermediate `LoadProgress`."""
        frame = framing.encode(number, 0.0, message or framing.DONE)
        if self._held is None:
            self._write(frame)
        else:
            self._held.append(frame)

    def fail(self, number: int, error: Exception) -> None:
        """Reply to a call with an error."""
        err = to_err(number, error)
        self.reply(number, Message(framing.FAILED, body=pack(structs.replace(err, message=clip(err.message)))))

    @contextlib.contextmanager
    def corked(self) -> Iterator[None]:
        """Buffer the replies made in this block and send them in one write, so that the daemon wakes only once."""
        held = self._held = []
        try:
            yield
        finally:
            self._held = None
            if held:
                self._write(b"".join(held))

    @property
    def is_quiet(self) -> bool:
        """Whether all data that was read from the socket has been consumed."""
        return not (self._arrivals or self._decoder.partial)

    @contextlib.contextmanager
    def silenced(self) -> Iterator[None]:
        """Suspend heartbeats, so that the worker can exec without leaving a partial frame."""
        with self._writing:
            yield

    def send_heartbeat(self, health: EngineHealth) -> bool:
        """Send a heartbeat now, from any thread. Return False if the daemon has disconnected."""
        return self._write(framing.encode(0, 0.0, Message(framing.HEALTH, body=pack(health))))

    def _read(self, timeout_s: float) -> None:
        try:
            while select.select([self._socket], [], [], timeout_s)[0]:
                if not (data := self._socket.recv(_READ_BYTES)):
                    raise EOFError
                for frame in self._decoder.feed_untrusted(data):
                    withdrawn = frame.message.kind == framing.WITHDRAW.kind
                    self._arrivals.append(
                        Withdrawn(frame.call) if withdrawn else WorkerCall(frame.call, frame.message, frame.sent)
                    )
                if not self._decoder.partial:
                    return
                timeout_s = _PARTIAL_FRAME_TIMEOUT_S
        except (OSError, BadFrame) as error:
            raise EOFError from error

    def _write(self, data: bytes) -> bool:
        """Write to the socket. Return False if the daemon has disconnected, which the next read also detects."""
        try:
            with self._writing:
                self._socket.sendall(data)
        except OSError:
            return False
        return True

    def _beat(self) -> None:
        health = self._health()
        while self.send_heartbeat(health):
            health = self._next_heartbeat(health)
        self._on_end()

    def _next_heartbeat(self, last: EngineHealth) -> EngineHealth:
        """Wait until a heartbeat is due, and return it. A worker that only waits for calls rarely wakes the daemon."""
        due_at = time.monotonic() + framing.IDLE_HEARTBEAT_S
        while True:
            if self._active.is_set():
                time.sleep(_HEARTBEAT_S)
            else:
                self._active.wait(due_at - time.monotonic())
            health = self._health()
            has_work = health.sessions or health.queue_depth or not self._waited_s
            if has_work or replace(health, tick=last.tick) != last or time.monotonic() >= due_at:
                return health


def to_error_reply(error: Exception) -> MeshdError:
    """Convert an exception to the error reply for a call. An unexpected exception also logs its traceback."""
    if isinstance(error, MeshdError):
        return error
    traceback.print_exception(error, file=sys.stderr)
    return EngineFailed(f"the engine failed: {type(error).__name__}: {error}")


# --- Health counters ---
# The compute thread writes these counters, and the heartbeat thread reads them. The values are immutable, so no lock is
# needed. ``tick`` advances on every loop iteration, including idle ones, and whenever a computation makes progress. It
# therefore distinguishes a long computation from a stuck one.


class Vitals:
    """The health counters of one worker. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._busy_since: float | None = None
        self._rate = Rate()
        self.send: Callable[[EngineHealth], object] = lambda _health: None  # This sends an extra heartbeat.
        self.computed_s = 0.0  # The last computation took this many seconds.
        self.tick = 0
        self.queue = 0
        self.sessions = 0
        self.kv_used = 0
        self.kv_total = 0
        self.kv_held = 0
        self.kv_kept = 0
        self.wants_memory = False
        self.shed = 0
        self.forced_shed = 0
        self.resident = 0
        self.evictable = 0
        self.overcharged = 0
        self.spilled = 0
        self.spill_warning = ""
        self.tokens_per_s = 0.0
        self.runs = 0
        self.rows = 0
        self.need_rows = 0
        self.busy = 0
        self.evicted = 0
        self.failed = 0
        self.draft_warning = ""
        self.placement: tuple[DeviceShare, ...] = ()
        self.gpu_warning = ""
        self.resizes: tuple[PoolResize, ...] = ()

    def begin(self) -> None:
        """Record the start of a computation."""
        self._busy_since = self._clock()

    def advance(self) -> None:
        """Record that the current computation has made progress, so that it is not mistaken for a hang."""
        self.tick += 1

    def finish(self) -> None:
        """Record the end of a computation and its duration."""
        self.computed_s, self._busy_since = self._clock() - (self._busy_since or 0.0), None

    def publish(self) -> None:
        """Send the counters to the daemon now, before any later reply."""
        self.send(self.snapshot())

    def generated(self, tokens: int) -> None:
        """Add generated tokens to the throughput window."""
        now = self._clock()
        self._rate.add(tokens, now)
        self.tokens_per_s = self._rate.per_s(now)

    def snapshot(self) -> EngineHealth:
        """Return the worker's present health and counters, for a heartbeat."""
        since = self._busy_since
        return EngineHealth(
            tick=self.tick,
            busy_ms=0.0 if since is None else max(0.0, self._clock() - since) * 1e3,
            queue_depth=self.queue,
            sessions=self.sessions,
            kv_used_bytes=self.kv_used,
            kv_total_bytes=self.kv_total,
            kv_held_bytes=self.kv_held,
            kv_kept_bytes=self.kv_kept,
            wants_memory=self.wants_memory,
            shed_bytes=self.shed,
            forced_shed_bytes=self.forced_shed,
            resident_bytes=self.resident,
            evictable_bytes=self.evictable,
            overcharged_bytes=self.overcharged,
            spill_bytes=self.spilled,
            spill_warning=self.spill_warning,
            tokens_per_s=self.tokens_per_s,
            draft_warning=self.draft_warning,
            placement=self.placement,
            gpu_warning=self.gpu_warning,
            resizes=self.resizes,
            counters={
                "runs": self.runs,
                "rows": self.rows,
                "need_rows": self.need_rows,
                "busy": self.busy,
                "evicted": self.evicted,
                "failed": self.failed,
            },
        )
