"""The daemon's client for an engine worker, which implements `Engine` with a child process (see `engines.py`).

The client owns the child process and its socket, and encodes the calls. The daemon decides what to load, and starts a
new worker if one exits. `closed` waits for the worker's exit.

After a worker has exited, all pending and later calls raise EngineFailed with its exit reason. Cancelling a call also
cancels it in the worker. Weights that cannot fit are rejected before a process starts. `spawn` raises DoesNotFit,
ModelRefused or EngineFailed. Sizes are in bytes and times in seconds.
"""

from __future__ import annotations

import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from meshd import system
from meshd.errors import BadFrame, DoesNotFit, EngineFailed, LinkLost, MeshdError, ModelRefused
from meshd.inference.breakpoints import Marks
from meshd.inference.engine import (
    BeginCopy,
    BePartner,
    Borrow,
    Borrowed,
    Computed,
    EngineHealth,
    EngineInfo,
    Export,
    Exported,
    ExportSnapshot,
    MarkCopy,
    Opening,
    PartnerPort,
    Ran,
    Reserve,
    Restore,
    Run,
    Settle,
    StorePiece,
    Withdraw,
)
from meshd.inference.engines import engine_of
from meshd.inference.misses import Reuse
from meshd.inference.pooling import PoolInputs
from meshd.inference.worker.calls import framing, messages
from meshd.inference.worker.calls.rpc import HEARTBEAT_TIMEOUT_S, Answer, WorkerCaller, WorkerRpc
from meshd.links.codec import Packed
from meshd.links.interface import Message
from meshd.models.dtypes import WIRE_BYTES
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.models.sizes.offload import GpuLimit, single_device_placement
from meshd.planning.live_memory import Ceiling
from meshd.planning.spare_memory import KvGrant
from meshd.system import device
from meshd.system.process import Child
from meshd.vocabulary import MB, LayerRange, ModelSpec, SessionId

_STALLED_S: Final = 300.0  # A load fails after this long without progress. No tensor takes this long to page in.
# While a loading worker uses the CPU without reporting progress, its progress is advanced by one percent at this
# interval, so that the load does not appear stalled.
_SILENT_STEP_S: Final = 10.0
# A worker counts as computing if it uses this much CPU time per interval. Heartbeats alone use far less.
_MIN_ACTIVE_CPU_S: Final = 0.05
_ELEMENT_BYTES: Final = {"int8": 1, **WIRE_BYTES}
_PIECE_BYTES: Final = 16 * MB  # Logged hidden states are read from the worker in messages of at most this size.
_MAX_ELEMENT_BYTES: Final = 4  # An element of a hidden state takes at most this many bytes.
# OpenMP threads busy-wait this many times longer before sleeping if the worker reduces its thread count under CPU
# contention (`threads.py`).
_ADAPTING_SPINS: Final = 10
# OpenMP threads busy-wait this many times longer in an embedding model, whose operators each process hundreds of
# tokens.
_EMBEDDER_SPINS: Final = 30
# OpenMP threads busy-wait this many times longer for an unsharded model. No other stage needs the core, and waking a
# sleeping thread is slow.
_WHOLE_MODEL_SPINS: Final = 10
# After its socket closes, a worker gets this long to exit before it is killed.
_EXIT_GRACE_S: Final = 1.0
# A worker whose heartbeat is this late is reported as busy.
_LATE_HEARTBEAT_MS: Final = 1000.0


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """A worker's settings and limits.

    ``memory_bytes`` covers the runtime, the weights and the KV cache, and None means no limit. ``kv_bytes`` is reduced
    to the memory that remains after the weights.
    """

    dtype: str = "auto"
    threads: int = 0  # The worker uses this many compute threads. 0 means one for each of the `cores` that is free.
    cores: int = 0  # The worker may use this many CPU cores. 0 means that the number is detected.
    deterministic: bool = True
    prepack: str = "auto"
    kernels: str = "auto"
    offline: bool = True  # If set, the worker does not download a compiler to build missing kernels.
    kv_type: str = "f16"  # The llama.cpp engine stores its KV cache as "f16" or "q8".
    memory_bytes: int | None = None
    kv_bytes: int = 256 * MB
    max_batch: int = 32
    prefill_rows: int = 128
    max_queue: int = 256
    prefix_bytes: int | None = None  # This limits the prefix cache. None allows it all free KV memory.
    prefix_ttl_s: float = 3600.0
    cuts: tuple[int, ...] = ()  # These are the shard boundaries of other nodes.
    gpus: tuple[GpuLimit, ...] = ()  # The GPUs are filled in this order.
    background: bool = False  # If set, the worker uses only the CPU time that other workers leave free.
    yields: bool = False  # If set, the device owner's programs have priority over the worker.
    draft_head_leaves: int = 0  # The draft head must leave KV space for this many tokens. 0 disables the head.
    warnings: tuple[str, ...] = ()  # These are shown together with the worker's own warnings.
    embeds: bool = False  # If set, the model is an embedding model.
    disk_bytes_per_s: float = 0.0  # If non-zero, the weights stay on a disk of this speed instead of being loaded.
    # When weights are streamed from disk, this fraction of them is expected to miss the in-memory cache for each token.
    missed_share: float = 1.0
    state_folder: Path | None = None  # Replicated KV caches spill into this folder if the model's cannot take them.


def config_for(folder: Path, spec: ModelSpec, layers: LayerRange, options: WorkerOptions) -> messages.WorkerConfig:
    """Build the worker's config. Raises DoesNotFit, stating how much memory is missing, if the weights do not fit."""
    kv_bytes, private_bytes = options.kv_bytes, None
    if options.memory_bytes is not None:
        kv_bytes = min(kv_bytes, _left_bytes(spec, layers, options, options.memory_bytes))
        # Copying weights makes torch faster, but KV space for the full context and a small batch has priority.
        private_bytes = max(0, kv_bytes - max(kv_bytes_for(spec, layers, spec.context), kv_bytes // 4))
    # When streaming from disk, allow half of the KV budget for the few tensors that must stay in memory.
    if options.disk_bytes_per_s:
        private_bytes = kv_bytes // 2
    return messages.WorkerConfig(
        # `absolute` is used because `resolve` would access the disk and block the event loop.
        folder=str(folder.absolute()),
        layers=layers,
        state_folder=str(options.state_folder.absolute()) if options.state_folder else "",
        dtype=options.dtype,
        threads=options.threads or options.cores or device.cores(),
        adapts=not options.threads,
        deterministic=options.deterministic,
        prepack=options.prepack,
        kernels=options.kernels,
        offline=options.offline,
        kv_type=options.kv_type,
        private_budget_bytes=private_bytes,
        kv_budget_bytes=kv_bytes,
        context=spec.context,
        max_batch=options.max_batch,
        prefill_rows=options.prefill_rows,
        max_queue=options.max_queue,
        digest=spec.digest,
        prefix_bytes=options.prefix_bytes,
        prefix_ttl_s=options.prefix_ttl_s,
        cuts=options.cuts,
        gpus=options.gpus,
        background=options.background,
        yields=options.yields,
        draft_head_leaves=options.draft_head_leaves,
        from_disk=bool(options.disk_bytes_per_s),
        missed_share=options.missed_share,
    )


def _left_bytes(spec: ModelSpec, layers: LayerRange, options: WorkerOptions, memory_bytes: int) -> int:
    """Return the bytes of ``memory_bytes`` that remain after the runtime and the weights.

    Raises DoesNotFit with the shortfall.
    """
    weights, runtime_mb = _weight_bytes(spec, layers, options.dtype), engine_of(spec.dtype).runtime_mb
    left = memory_bytes - runtime_mb * MB - weights
    if left <= 0:
        raise DoesNotFit(
            f"layers {layers} of {spec.name} take {_mb(weights)} MB and the runtime {runtime_mb} MB:"
            f" {_mb(-left)} MB more than the {memory_bytes // MB} MB this node gives"
        )
    return left


def _weight_bytes(spec: ModelSpec, layers: LayerRange, dtype: str) -> int:
    stored = spec.weight_bytes(layers)
    if dtype == "auto" or not (dtype in _ELEMENT_BYTES and spec.dtype in _ELEMENT_BYTES):
        return stored
    return stored * _ELEMENT_BYTES[dtype] // _ELEMENT_BYTES[spec.dtype]


def _mb(size_bytes: int) -> int:
    return -(-size_bytes // MB)


class WorkerClient(ABC):
    """Implements the `Engine` methods by sending messages to a worker."""

    def __init__(self, link: WorkerCaller, info: EngineInfo) -> None:
        self._link = link
        self._last_resize: trio.Event | None = None
        self._info = info

    @property
    def info(self) -> EngineInfo:
        return self._info

    @property
    @abstractmethod
    def _alive(self) -> bool: ...

    @abstractmethod
    def _why(self) -> str:
        """Return the reason why the worker is no longer running."""

    def submit(self, run: Run, settle: Settle) -> Withdraw:
        try:
            number = self._link.call(run.message(), lambda reply: settle(self._outcome(reply)))
        except MeshdError as error:
            settle(self._outcome(error))
            return _nothing
        return partial(self._link.withdraw, number)

    def _outcome(self, reply: Message | MeshdError) -> Ran | MeshdError:
        if isinstance(reply, LinkLost):
            return EngineFailed(f"the engine worker is gone: {self._why()}")
        try:
            return Ran.read_untrusted(reply) if isinstance(reply, Message) else reply
        except BadFrame as error:
            return error

    async def boundary(self, session: SessionId, layers: LayerRange, start: int, end: int) -> bytes:
        """Read the hidden states that a session sent downstream. A long prompt needs several messages."""
        step = max(1, _PIECE_BYTES // (self._info.spec.hidden_size * _MAX_ELEMENT_BYTES))
        rows = bytearray()
        for at in range(start, max(end, start + 1), step):
            rows += await self._rows(messages.ReadBoundary(session, layers, at, min(end - at, step)))
        return bytes(rows)

    async def forward(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        return await self._rows(messages.Forward(layers, n, rows))

    async def embed(self, rows: bytes, n: int) -> bytes:
        return await self._rows(messages.Embed(n, rows))

    async def forward_embedded(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        return await self._rows(messages.Forward(layers, n, rows, embedded=True))

    async def lm_head(self, rows: bytes, n: int) -> bytes:
        return await self._rows(messages.LmHead(n, rows))

    async def pool(self, ask: PoolInputs) -> bytes:
        return await self._rows(ask)

    async def _rows(self, request: Packed) -> bytes:
        return messages.Rows.read_untrusted(await self._call(request.message())).rows

    async def open(self, opening: Opening) -> Reuse:
        reply = messages.Positions.read_untrusted(await self._call(opening.message()))
        return Reuse(reply.have, reply.lost)

    async def export(self, ask: Export | ExportSnapshot) -> Exported:
        return Exported.read_untrusted(await self._call(ask.message()))

    async def begin_copy(self, ask: BeginCopy) -> int:
        return await self._positions(ask)

    async def mark_copy(self, ask: MarkCopy) -> Marks:
        return messages.LackingMarks.read_untrusted(await self._call(ask.message())).marks

    async def store(self, ask: StorePiece) -> int:
        return await self._positions(ask)

    async def restore(self, ask: Restore) -> int:
        return await self._positions(ask)

    async def reserve(self, ask: Reserve) -> None:
        await self._call(ask.message())

    async def _positions(self, request: Packed) -> int:
        return messages.Positions.read_untrusted(await self._call(request.message())).have

    def drop(self, session: SessionId, computed: Computed | None = None, *, moved: bool = False) -> None:
        """Free a session. The message is sent at once, so the next call finds the memory freed and the prompt cached."""
        self._notify(messages.DropSession(session, computed, moved))

    def end_copy(self, session: SessionId, *, keep: bool) -> None:
        self._notify(messages.EndCopy(session, keep))

    def resize_kv(self, kv_bytes: int, then: Callable[[], None] | None = None) -> None:
        answered = trio.Event()

        def take_reply(reply: Message | MeshdError) -> None:
            answered.set()
            before = self._info.kv_tokens
            if isinstance(reply, Message):
                with contextlib.suppress(BadFrame):
                    self._info = replace(self._info, kv_tokens=messages.Positions.read_untrusted(reply).have)
            if then is not None and self._info.kv_tokens != before:
                then()

        with contextlib.suppress(MeshdError):  # If the worker has exited, its replacement starts with the new budget.
            self._link.call(messages.ResizeKv(kv_bytes).message(), take_reply)
            self._last_resize = answered

    async def resized(self) -> None:
        if self._last_resize is not None and not self._last_resize.is_set():
            await self._last_resize.wait()

    def limit_caches(self, grant: KvGrant, then: Callable[[], None] = lambda: None) -> None:
        limit = messages.LimitCaches(grant.space_bytes, grant.spares_serve, grant.sheds)
        try:
            self._link.call(limit.message(), lambda _reply: then())
        except MeshdError:  # The worker has exited, which has released its memory.
            then()

    def set_ceiling(self, ceiling: Ceiling) -> None:
        if not self._info.pools:  # An embedding model has neither caches nor sessions.
            self._notify(messages.SetCeiling(ceiling))

    def on_wants_memory(self, callback: Callable[[], None]) -> None:
        self._link.on_wants_memory = callback

    def stand_by(self, standing: bool) -> None:
        if self._info.from_disk and standing == self._info.needed:
            self._info = replace(self._info, needed=not standing)
            self._notify(messages.StandBy(standing))

    def _notify(self, notice: Packed) -> None:
        if not self._alive:
            return
        # Losing a notification is tolerable. For example, a session that is never dropped is later evicted as idle.
        with contextlib.suppress(MeshdError):
            self._link.call(notice.message(), _nothing)

    async def _call(self, message: Message) -> Message:
        if not self._alive:
            raise EngineFailed(f"the engine worker is gone: {self._why()}")
        try:
            return await self._link.ask(message)
        except LinkLost:
            raise EngineFailed(f"the engine worker is gone: {self._why()}") from None


class WorkerEngine(WorkerClient):
    """An `Engine` that runs in a worker process. Create it with `WorkerEngine.spawn`."""

    def __init__(self, child: Child, link: WorkerRpc, info: EngineInfo) -> None:
        super().__init__(link, info)
        self._child = child
        self._rpc = link
        self._closing = False
        self._ended_by_itself = False

    @classmethod
    async def spawn(
        cls,
        nursery: trio.Nursery,
        folder: Path,
        spec: ModelSpec,
        layers: LayerRange,
        *,
        generation: int,
        log: Callable[[str], None],
        options: WorkerOptions | None = None,
        progress: Callable[[float], None] = lambda _part: None,
        fetch: Callable[[], Awaitable[WorkerOptions]] | None = None,
    ) -> WorkerEngine:
        """Start a worker, load ``layers``, and return once they can run.

        ``nursery`` hosts the client's tasks, ``log`` receives the worker's stderr line by line, and ``progress``
        receives values from 0 to 1. ``fetch`` downloads missing weights and returns updated options, while the worker
        starts on the weights that are present. Raises DoesNotFit, ModelRefused or EngineFailed.
        """
        options = options or WorkerOptions()
        config, kind = config_for(folder, spec, layers, options), engine_of(spec.dtype)
        if not kind.installed:
            raise ModelRefused(kind.missing(spec.dtype))
        spins = kind.spins
        if options.embeds:
            spins *= _EMBEDDER_SPINS
        elif layers == spec.whole and config.adapts and not options.background:
            spins *= _WHOLE_MODEL_SPINS
        try:
            child = await Child.start(nursery, kind.worker, environment=_environment(config, spins), log=log)
        except OSError as error:
            raise EngineFailed(f"the engine worker did not start: {error}") from error
        try:
            link = WorkerRpc(child.stream, child.used_s)
            nursery.start_soon(_serve, link, child)
            if fetch is not None:
                link.call(messages.LoadAhead(config).message(), _nothing)
                options = await fetch()
                config = config_for(folder, spec, layers, options)
            loaded = await _load(nursery, child, link, config, progress)
        except BaseException:
            child.kill()
            raise
        engine = cls(child, link, _info(spec, config, loaded, generation, options.warnings))
        if engine.info.copied_bytes:
            engine.resize_kv(config.kv_budget_bytes)
        return engine

    async def host(self, folder: Path, spec: ModelSpec, options: WorkerOptions) -> ColocatedEngine:
        """Load a small draft model into this worker's process, replacing any earlier draft model.

        Raises DoesNotFit, ModelRefused or EngineFailed.
        """
        config = config_for(folder, spec, spec.whole, options)
        link = _ColocatedCaller(self._rpc)
        try:
            loaded = messages.Loaded.read_untrusted(await link.ask(config.message()))
        except LinkLost:
            raise EngineFailed(f"the engine worker is gone: {self._why()}") from None
        except trio.Cancelled:
            # The worker finishes the load despite the cancellation, so tell it to unload the model afterwards.
            with contextlib.suppress(MeshdError):
                link.call(messages.Unload().message(), _nothing)
            raise
        return ColocatedEngine(self, link, _info(spec, config, loaded, self._info.generation, ()))

    @property
    def has_crashed(self) -> bool:
        """Whether the worker process exited before the engine was closed."""
        return self._ended_by_itself if self._closing else self._child.gone.is_set()

    @property
    def pid(self) -> int:
        """The worker's process id."""
        return self._child.pid

    def health(self) -> EngineHealth:
        health = self._rpc.health
        if self._alive:
            silent_ms = (trio.current_time() - self._rpc.last_heard) * 1e3
            allowed_ms = _LATE_HEARTBEAT_MS + (0.0 if health.sessions else framing.IDLE_HEARTBEAT_S * 1e3)
            return health if silent_ms < allowed_ms else replace(health, busy_ms=max(health.busy_ms, silent_ms))
        return replace(health, alive=False, busy_ms=0.0, reason=self._why())

    async def closed(self) -> str:
        """Wait for the worker to exit; return the reason."""
        await self._child.gone.wait()
        return self._why()

    async def be_partner(self, ask: BePartner) -> PartnerPort:
        return PartnerPort.read_untrusted(await self._call(ask.message()))

    async def borrow(self, ask: Borrow) -> Borrowed:
        return Borrowed.read_untrusted(await self._call(ask.message()))

    async def borrowed(self) -> Borrowed:
        return Borrowed.read_untrusted(await self._call(messages.ReadBorrowed().message()))

    def end_borrow(self) -> None:
        self._notify(messages.EndBorrow())

    def resize_kv(self, kv_bytes: int, then: Callable[[], None] | None = None) -> None:
        super().resize_kv(max(kv_bytes - self._info.copied_bytes, kv_bytes // 4), then)

    def set_ceiling(self, ceiling: Ceiling) -> None:
        """Send the ceiling, or kill a suspended worker that exceeds it. The system might otherwise kill another program."""
        if ceiling.session_bytes < self._rpc.health.resident_bytes and system.is_suspended(self.pid):
            self._child.kill("it was suspended while the device ran out of memory")
        super().set_ceiling(ceiling)

    async def aclose(self) -> None:
        self._ended_by_itself = self.has_crashed
        self._closing = True
        await self._child.aclose()

    @property
    def _alive(self) -> bool:
        return not self._closing and not self._child.gone.is_set()

    def _why(self) -> str:
        return "stopped" if self._closing else self._child.reason or "the link to the engine worker broke"


class ColocatedEngine(WorkerClient):
    """An `Engine` for a draft model that shares the main model's worker process. Create it with `WorkerEngine.host`."""

    def __init__(self, host: WorkerEngine, link: WorkerCaller, info: EngineInfo) -> None:
        super().__init__(link, info)
        self._host = host
        self._closed = trio.Event()

    def health(self) -> EngineHealth:
        return EngineHealth(alive=self._alive, reason="" if self._alive else self._why())

    async def closed(self) -> str:
        async def follow_host() -> None:
            await self._host.closed()
            self._closed.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow_host)
            await self._closed.wait()
            nursery.cancel_scope.cancel()
        return self._why()

    async def aclose(self) -> None:
        self._notify(messages.Unload())
        self._closed.set()

    @property
    def _alive(self) -> bool:
        return not self._closed.is_set() and self._host.health().alive

    def _why(self) -> str:
        return self._host.health().reason or "stopped"


class _ColocatedCaller(WorkerCaller):
    def __init__(self, host: WorkerCaller) -> None:
        self._host = host

    def call(self, message: Message, answer: Answer) -> int:
        return self._host.call(Message(messages.COLOCATED + message.kind, body=message.body), answer)

    def withdraw(self, number: int) -> None:
        self._host.withdraw(number)


def _info(
    spec: ModelSpec, config: messages.WorkerConfig, loaded: messages.Loaded, generation: int, warnings: tuple[str, ...]
) -> EngineInfo:
    return EngineInfo(
        spec=spec,
        layers=config.layers,
        dtype=loaded.dtype,
        arith=loaded.arith,
        deterministic=loaded.deterministic,
        generation=generation,
        layer_ms_1=loaded.layer_ms_1,
        layer_ms_64=loaded.layer_ms_64,
        warnings=(*warnings, *loaded.warnings),
        row_exact=loaded.row_exact,
        snapshot_bytes=loaded.snapshot_bytes,
        layout=loaded.layout,
        sheddable_bytes=loaded.sheddable_bytes,
        workspace_bytes=loaded.workspace_bytes,
        copied_bytes=min(loaded.private_bytes, config.private_budget_bytes or 0),
        pairs=loaded.pairs,
        pools=loaded.pools,
        version=loaded.version,
        build=loaded.build,
        kernels=loaded.kernels,
        library=loaded.library,
        kv_type=loaded.kv_type,
        threads=config.threads,
        kv_tokens=loaded.kv_tokens,
        kv_cost=loaded.kv_cost,
        placement=loaded.placement or single_device_placement(config.gpu, spec, config.layers),
        from_disk=config.from_disk,
    )


async def _serve(link: WorkerRpc, child: Child) -> None:
    """Run the link until it closes, and then fail the pending calls.

    The worker gets a moment to exit on its own, which preserves its exit reason, and is then killed.
    """
    try:
        await link.run()
        with trio.move_on_after(_EXIT_GRACE_S):
            await child.gone.wait()
        child.kill(f"it sent no heartbeat for {HEARTBEAT_TIMEOUT_S} s" if link.has_timed_out else "")
        await child.gone.wait()
    finally:
        link.fail_all()


async def _load(
    nursery: trio.Nursery,
    child: Child,
    link: WorkerRpc,
    config: messages.WorkerConfig,
    progress: Callable[[float], None],
) -> messages.Loaded:
    """Tell a worker to load its layers, and count its CPU time as progress too.

    Imports and self-checks report no progress, and take minutes on a slow device. Other nodes must not mistake that for
    a stall.
    """
    done = 0.0
    reports = 0
    counting = trio.CancelScope()

    def advanced(part: float) -> None:
        nonlocal done
        done = max(done, min(1.0, part))
        stalled.deadline = trio.current_time() + _STALLED_S
        progress(done)

    def reported(message: Message) -> None:
        nonlocal reports
        reports += 1
        advanced(messages.LoadProgress.read_untrusted(message).part)

    async def count_silent_work() -> None:
        with counting:
            # This counts the CPU time used since progress reached 99 %, so that a spinning worker still times out.
            at_the_end_s = 0.0
            while at_the_end_s < _STALLED_S:
                done_before = done
                reports_before = reports
                used_before_s = child.used_s()
                await trio.sleep(_SILENT_STEP_S)
                computed_s = child.used_s() - used_before_s
                if reports == reports_before and computed_s >= _MIN_ACTIVE_CPU_S:
                    advanced(min(done + 0.01, 0.99))
                    at_the_end_s += computed_s * (done == done_before)

    with trio.move_on_after(_STALLED_S) as stalled:
        nursery.start_soon(count_silent_work)
        try:
            return messages.Loaded.read_untrusted(await link.ask(config.message(), reported))
        except LinkLost:
            raise EngineFailed(f"the engine worker died while loading layers {config.layers}: {child.reason}") from None
        finally:
            counting.cancel()
    raise EngineFailed(f"loading layers {config.layers} made no progress for {_STALLED_S:.0f} s")


def _environment(config: messages.WorkerConfig, spins: int) -> dict[str, str]:
    """Return the worker's environment. The math libraries read it at import, so it cannot be set later."""
    threads = str(config.threads)
    # A worker that streams from disk gets no extra busy-waiting, because its reader threads need the cores.
    adapting = config.adapts and device.core_wait_s() > 0.0 and not config.from_disk
    return {
        # Waiting threads sleep, because spinning takes CPU time from the daemon and from other workers. Spinning raised
        # the measured 90th-percentile latency from 20 ms to 137 ms.
        "OMP_WAIT_POLICY": "PASSIVE",
        "GOMP_SPINCOUNT": os.environ.get("GOMP_SPINCOUNT", str(spins * (_ADAPTING_SPINS if adapting else 1))),
        "OMP_NUM_THREADS": threads,
        "MKL_NUM_THREADS": threads,
        "TOKENIZERS_PARALLELISM": "false",
        "HF_HUB_OFFLINE": "1",
        "TRANSFORMERS_OFFLINE": "1",
        "PYTHONUNBUFFERED": "1",
        # Make malloc use huge pages. Every token reads all weights, which with 4 KB pages costs a page walk every 64
        # cache lines. With copied weights in 2 MB pages, decode was 1.2 to 1.8 times as fast in a virtual machine, for
        # 1 % more memory.
        "GLIBC_TUNABLES": ":".join(filter(None, (os.environ.get("GLIBC_TUNABLES"), "glibc.malloc.hugetlb=1"))),
    }


def _nothing(*_answer: object) -> None:
    """Do nothing. This is the reply callback of a notification, and the cancel function of a rejected run."""
