"""Sleep mode for an idle worker that runs from disk: it unloads its stage, and only stores replicated KV.

The compute libraries use most of such a worker's memory, and Python cannot unload them. The worker therefore
re-executes itself, and passes its state to the new program in a file, and its replicated KV in the spill file.

A sleeping worker has only a small allowance of memory. It wakes once the daemon has granted it more, which the node's
in-memory engine must release first (`model_kv.py`). This module must not import numpy.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from msgspec import structs

from meshd import system
from meshd.errors import NeedRows, RangeNotHeld
from meshd.inference.engine import BeginCopy, Export, ExportSnapshot, MarkCopy, StorePiece
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall, WorkerLink, pick, to_error_reply
from meshd.inference.worker.copying_stage import Bytes, StateFormat, StateRows
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.kv.ledger import COPIES, KvLedger
from meshd.inference.worker.kv.records import QUEUE_BYTES, SpillFailed
from meshd.inference.worker.kv.replication_store import ReplicationStore, StandingCopy
from meshd.inference.worker.kv.spill_file import SpillFile
from meshd.links.interface import Message
from meshd.vocabulary import F16, Q8, LayerRange, SessionId

# The check for NaN reads one float16 value every this many bytes, depending on the KV type. In q8, only the scale of
# each 34-byte block is a float.
_HALF_STRIDES: Final = {F16: 2, Q8: 34}
# A worker that runs from disk unloads its stage after being idle for this long.
SLEEP_AFTER_S: Final = 3.0
# This environment variable passes the state file's descriptor across exec.
_STATE_FD_VARIABLE: Final = "_MESHD_SLEEPER"
# A sleeping worker waits this long for a disk that is behind, which slows the sender down to its speed.
_DISK_WAIT_S: Final = 2.0
# A sleeping worker updates its health counters at least this often.
_POLL_S: Final = 0.25
_MEMORY_LIMITS: Final = (messages.ResizeKv.KIND, messages.LimitCaches.KIND)


def _modified_ns(path: str) -> int | None:
    try:
        return Path(path).stat().st_mtime_ns
    except OSError:
        return None


# These are the modification times of meshd's loaded source files, which define everything in the state file.
_LOADED_FILES: Final = {
    module.__file__: _modified_ns(module.__file__)
    for name, module in sys.modules.copy().items()
    if name.partition(".")[0] == "meshd" and module.__file__
}


class SleepingStage(StateFormat, Protocol):
    """A stage that can be closed and loaded again. Its keys and values are float16, and all else is float32."""

    @property
    def notes(self) -> bytes:
        """Serialised results of this load, which speed up the stage's next load (`WorkerConfig.notes`)."""
        ...

    @property
    def tokens_in(self) -> Callable[[int], int]:
        """A function that returns the longest session for a KV budget. It can be pickled, and needs no numpy."""
        ...

    def close(self) -> None: ...


@dataclass(slots=True)
class RetainedKv:
    """The memory limits and replicated KV that a worker retains while it sleeps with its stage unloaded.

    The limits come from `Engine.resize_kv` and `Engine.limit_caches`.
    """

    kv_bytes: int
    limit: messages.LimitCaches
    blocks: BlockStore | None = None
    file: SpillFile | None = None
    copies: dict[SessionId, StandingCopy] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Format:
    """The KV state sizes of an unloaded stage, which are kept to validate the replicated KV that still arrives."""

    layers: LayerRange
    log_bytes: int
    layer_sizes: Sequence[tuple[int, int]]
    spans: Mapping[int, int]
    kv_type: str

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        if not self.layers.covers(layers):
            raise RangeNotHeld(f"layers {layers} are not held here", held=self.layers)
        return list(self.layer_sizes[layers.start - self.layers.start :][: len(layers)])

    def windows(self, layers: LayerRange, /) -> dict[int, int]:
        return {layer: span for layer, span in self.spans.items() if layer in layers}

    def is_finite(self, rows: StateRows, /) -> bool:
        has_finite_planes = _are_finite(rows.planes, 2, 0x7C, _HALF_STRIDES[self.kv_type])
        return has_finite_planes and _are_finite((rows.log, *rows.snapshots), 4, 0x7F)


def _are_finite(buffers: Sequence[Bytes], value_bytes: int, exponent: int, stride: int = 0) -> bool:
    """Whether all values are finite, judged by the ``exponent`` bits in each value's highest byte.

    For float32, this also rejects values beyond about 1e38.
    """
    harmless = bytes(byte for byte in range(256) if byte & exponent != exponent)
    return not b"".join(buffers)[value_bytes - 1 :: stride or value_bytes].translate(None, harmless)


class Sleeper:
    """A sleeping worker, which stores replicated KV while its ``stage`` is unloaded.

    ``config`` is used to reload the stage, and ``loaded`` holds the properties that were reported to the daemon.
    """

    def __init__(
        self, stage: SleepingStage, config: messages.WorkerConfig, loaded: messages.Loaded, kept: RetainedKv
    ) -> None:
        self.config = structs.replace(config, notes=stage.notes)
        self.loaded = loaded
        self.kept = kept
        self._tokens_in = stage.tokens_in
        sizes = stage.sizes(config.layers) if loaded.layout else []
        self._format = _Format(config.layers, stage.log_bytes, sizes, stage.windows(config.layers), config.kv_type)
        # The worker cannot re-execute itself on Windows, where exec starts a new process.
        self._may_restart = sys.platform != "win32"

    @staticmethod
    def handed_over() -> Sleeper | None:
        """Return the sleeping worker's state that this process saved before it restarted itself, or None."""
        if (descriptor := os.environ.pop(_STATE_FD_VARIABLE, None)) is None:
            return None
        with os.fdopen(int(descriptor), "rb") as file:
            try:
                sleeper: Sleeper = pickle.load(file)  # noqa: S301  # This process wrote the unnamed file itself.
            except (pickle.UnpicklingError, AttributeError, ImportError, TypeError) as error:
                raise SystemExit(f"meshd was replaced while this node ran ({error}); run `meshd restart`") from error
        return sleeper

    def sleep(self, link: WorkerLink, vitals: Vitals) -> list[WorkerCall | Withdrawn]:
        """Serve calls until one needs the stage, and return that call and all later arrivals. Raises EOFError."""
        model = f"{self.config.digest} {self.loaded.layout}"
        ledger = KvLedger(self.kept.kv_bytes, borrows=True)
        file = self.kept.file
        store = ReplicationStore(model, self._format, ledger, self.kept.blocks, file=file, disk_wait_s=_DISK_WAIT_S)
        store.adopt(self.kept.copies)
        while True:
            if self._may_restart and link.is_quiet:
                self._restart(link, store)
            vitals.tick += 1
            vitals.wants_memory = False
            vitals.kv_held = ledger.total(*COPIES)
            vitals.kv_total = self.kept.kv_bytes
            if file is not None:
                file.trim()
                vitals.spilled = file.size_bytes
                vitals.spill_warning = file.warning
            arrivals = link.take(_POLL_S)
            for number, arrival in enumerate(arrivals):
                self._settle(ledger)
                if isinstance(arrival, WorkerCall) and not self._answer(arrival, link, store):
                    later = self._wait_for_memory(arrivals[number + 1 :], link, vitals, store)
                    self.kept.copies = store.standing
                    # Drop the old store's references now. It is part of a reference cycle, which would keep the KV data
                    # alive until the next garbage collection.
                    store.copies.clear()
                    return [arrival, *later]
            self._settle(ledger)
            # If replicated KV was evicted, return its memory to the OS, because the node's in-memory engine may now
            # allocate it.
            if ledger.total(*COPIES) < vitals.kv_held:
                system.trim_heap()

    def _wait_for_memory(
        self, later: list[WorkerCall | Withdrawn], link: WorkerLink, vitals: Vitals, store: ReplicationStore
    ) -> list[WorkerCall | Withdrawn]:
        """Ask the daemon for the memory to wake, wait for it, and return ``later`` with the arrivals since."""
        vitals.wants_memory = True
        vitals.publish()
        while True:
            for call in pick(later, lambda each: each.kind in _MEMORY_LIMITS):
                self._answer(call, link, store)
            if self.kept.limit.spares_serve or self.kept.limit.space_bytes is None:
                return later
            vitals.tick += 1
            later = later + link.take(_POLL_S)

    def _settle(self, ledger: KvLedger) -> None:
        ledger.now = time.perf_counter()
        ledger.budget_bytes = self.kept.kv_bytes
        ledger.limit_bytes = self.kept.limit.space_bytes
        ledger.settle()

    def hand_back(self) -> RetainedKv:
        """Return the retained memory limits and replicated KV for the reloaded stage, and drop this object's reference
        to that KV.
        """
        kept = self.kept
        self.kept = RetainedKv(kept.kv_bytes, kept.limit)
        return kept

    def _answer(self, call: WorkerCall, link: WorkerLink, store: ReplicationStore) -> bool:
        """Handle a call while the stage is unloaded. Returns False if the stage must be reloaded for it."""
        try:
            reply = self._reply(call.message, store)
        except _StageNeededError:
            return False
        except Exception as error:  # noqa: BLE001  # A failed call must not affect the others.
            link.fail(call.number, to_error_reply(error))
        else:
            link.reply(call.number, reply)
        return True

    def _reply(self, message: Message, store: ReplicationStore) -> Message | None:
        match message.kind:
            case BeginCopy.KIND:
                begin = BeginCopy.read_untrusted(message)
                self._format.sizes(begin.layers)  # This raises an error if the worker does not hold these layers.
                return messages.Positions(store.begin(begin)).message()
            case MarkCopy.KIND:
                return messages.LackingMarks(store.mark(MarkCopy.read_untrusted(message))).message()
            case StorePiece.KIND:
                return messages.Positions(store.store_untrusted(StorePiece.read_untrusted(message))).message()
            case Export.KIND | ExportSnapshot.KIND:
                shape = Export if message.kind == Export.KIND else ExportSnapshot
                return store.export(shape.read_untrusted(message)).message()
            case messages.EndCopy.KIND:
                end = messages.EndCopy.read_untrusted(message)
                store.end(end.session, keep=end.keep)
            case messages.ResizeKv.KIND:
                self.kept.kv_bytes = messages.ResizeKv.read_untrusted(message).kv_bytes
                return messages.Positions(self._tokens_in(self.kept.kv_bytes)).message()
            case messages.LimitCaches.KIND:
                self.kept.limit = messages.LimitCaches.read_untrusted(message)
                self._settle(store.ledger)
                if self.kept.file is not None:
                    self.kept.file.release_memory(QUEUE_BYTES, _DISK_WAIT_S)
            case messages.StandBy.KIND if messages.StandBy.read_untrusted(message).standing:
                pass
            case messages.DropSession.KIND | messages.SetCeiling.KIND:
                pass
            case messages.ReadBoundary.KIND:  # A sleeping worker has no session to read from.
                raise NeedRows(0)
            case _:
                raise _StageNeededError
        return None

    def _restart(self, link: WorkerLink, store: ReplicationStore) -> None:
        """Re-execute this process, and pass the sleeping state to the new program.

        This returns only on failure, such as a full disk. The libraries then stay loaded.
        """
        spill_file = self.kept.file
        # After an upgrade, the new program might understand neither the state file nor the running daemon.
        self._may_restart = all(_modified_ns(path) == loaded_ns for path, loaded_ns in _LOADED_FILES.items())
        try:
            if self._may_restart and spill_file is not None:
                store.spill_all()
                spill_file.flush(0, _DISK_WAIT_S)
        except SpillFailed:  # The restart is tried again, because the caches expire and the disk may recover.
            return
        if not self._may_restart:
            return
        self._may_restart = False
        self.kept.copies = store.standing
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile(dir=self.config.state_folder or self.config.folder))
            if spill_file is not None:
                stack.enter_context(spill_file.inheritable())
            pickle.dump(self, file, pickle.HIGHEST_PROTOCOL)
            file.seek(0)
            os.set_inheritable(file.fileno(), True)
            with link.silenced():
                command = [sys.executable, *sys.orig_argv[1:]]
                os.execve(sys.executable, command, {**os.environ, _STATE_FD_VARIABLE: str(file.fileno())})  # noqa: S606
        self.kept.copies = {}


class _StageNeededError(Exception):
    pass
