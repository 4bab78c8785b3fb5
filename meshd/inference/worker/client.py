"""The daemon's client of an engine worker: implements `Engine` with a child process (see `engines.py`).

Owns the child, its link and the encoding of calls. The daemon decides what to load, and replaces a dead worker with one of the
next generation. `closed` waits for the worker's exit.

Invariants: all pending and later calls to a dead worker raise EngineFailed with its exit reason. A cancelled call is withdrawn
from the worker. Weights that cannot fit are refused before a process starts. Units: bytes, seconds. `spawn` raises DoesNotFit,
ModelRefused or EngineFailed.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import trio

from meshd import device
from meshd.dtypes import WIRE_BYTES
from meshd.errors import BadFrame, DoesNotFit, EngineFailed, LinkLost, MeshdError, ModelRefused
from meshd.inference.engine import (
    BeginCopy,
    EngineHealth,
    EngineInfo,
    Export,
    Exported,
    Opening,
    Ran,
    Restore,
    Run,
    Settle,
    StorePiece,
    Withdraw,
)
from meshd.inference.engines import engine_of
from meshd.inference.process import Child
from meshd.inference.worker import messages
from meshd.links.codec import (
    Packed,
    convert_untrusted,
)
from meshd.links.interface import Message, Stream
from meshd.links.link import LinkTiming, PeerLink, PeerStream
from meshd.links.multiplex import Multiplexer
from meshd.vocabulary import MB, LayerRange, ModelSpec, NodeId, SessionId

_STALLED_S: Final = 300.0  # load timeout without progress; no tensor takes this long to page in
_ELEMENT_BYTES: Final = {"int8": 1, **WIRE_BYTES}
_PIECE_BYTES: Final = 16 * MB  # of a boundary log in one message
_WIDEST_BYTES: Final = 4  # of a value in such a row
_DYING_S: Final = 1.0
_SILENT_MS: Final = 1000.0
_TIMING: Final = LinkTiming(idle_ping_s=0.25, idle_silence_s=30.0)
"""A ping costs 0.1 ms, and the hop passes on the latest result in its own pongs. Load can silence a local process briefly; half a
minute of silence means it is stopped."""


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """A worker's settings and limits.

    ``memory_bytes`` covers runtime, weights, KV (None: not limited). ``kv_bytes`` shrinks to what the weights leave.
    """

    dtype: str = "auto"
    threads: int = 0  # 0: physical cores minus one
    deterministic: bool = True
    prepack: str = "auto"
    memory_bytes: int | None = None
    kv_bytes: int = 256 * MB
    max_batch: int = 32
    prefill_rows: int = 128
    max_queue: int = 256
    prefix_bytes: int | None = None  # part of ``kv_bytes`` for the prefix cache (None: half)
    prefix_ttl_s: float = 3600.0
    cuts: tuple[int, ...] = ()  # where other nodes' ranges begin and end
    gpu: str = ""  # its name in the engine's library; "": the CPU


def config_for(folder: Path, spec: ModelSpec, layers: LayerRange, options: WorkerOptions) -> messages.WorkerConfig:
    """Build the worker's config. Raises DoesNotFit with the shortfall."""
    weights = _weight_bytes(spec, layers, options.dtype)
    kv_bytes, private_bytes = options.kv_bytes, None
    if options.memory_bytes is not None:
        runtime_mb = engine_of(spec.dtype).runtime_mb
        left = options.memory_bytes - runtime_mb * MB - weights
        if left <= 0:
            raise DoesNotFit(
                f"layers {layers} of {spec.name} take {_mb(weights)} MB and the runtime {runtime_mb} MB:"
                f" {_mb(-left)} MB more than the {options.memory_bytes // MB} MB this node gives"
            )
        kv_bytes = min(kv_bytes, left)
        private_bytes = left - kv_bytes
    return messages.WorkerConfig(
        folder=str(folder.resolve()),
        layers=layers,
        dtype=options.dtype,
        threads=options.threads or _default_threads(),
        deterministic=options.deterministic,
        prepack=options.prepack,
        private_budget_bytes=private_bytes,
        kv_budget_bytes=kv_bytes,
        context=spec.context,
        max_batch=options.max_batch,
        prefill_rows=options.prefill_rows,
        max_queue=options.max_queue,
        digest=spec.digest,
        prefix_bytes=kv_bytes // 2 if options.prefix_bytes is None else min(kv_bytes, options.prefix_bytes),
        prefix_ttl_s=options.prefix_ttl_s,
        cuts=options.cuts,
        gpu=options.gpu,
    )


def _weight_bytes(spec: ModelSpec, layers: LayerRange, dtype: str) -> int:
    stored = spec.weight_bytes(layers)
    if dtype == "auto" or not (dtype in _ELEMENT_BYTES and spec.dtype in _ELEMENT_BYTES):
        return stored
    return stored * _ELEMENT_BYTES[dtype] // _ELEMENT_BYTES[spec.dtype]


def _mb(size_bytes: int) -> int:
    return -(-size_bytes // MB)


def _default_threads() -> int:
    """Leave one core to the daemon."""
    return max(1, device.cores() - 1)


class WorkerEngine:
    """`Engine` backed by a worker process. Make it with `WorkerEngine.spawn`."""

    def __init__(self, child: Child, link: PeerLink, info: EngineInfo) -> None:
        self._child = child
        self._link = link
        self._info = info
        self._closing = False
        self._orphans: dict[int, Settle] = {}  # runs whose link broke, awaiting the worker's exit reason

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
    ) -> WorkerEngine:
        """Start a worker and load ``layers``; returns when they can be run. ``nursery`` holds its tasks, ``log`` gets its
        stderr line by line, ``progress`` 0..1. Raises DoesNotFit, ModelRefused, EngineFailed."""
        options = options or WorkerOptions()
        config, kind = config_for(folder, spec, layers, options), engine_of(spec.dtype)
        if not kind.installed:
            raise ModelRefused(kind.missing(spec.dtype))
        try:
            child = await Child.start(nursery, kind.worker, environment=_environment(config, kind.spins), log=log)
        except OSError as error:
            raise EngineFailed(f"the engine worker did not start: {error}") from error
        try:
            link = PeerLink(
                child.stream,
                Multiplexer(dialler=True),
                NodeId("engine"),
                accept=PeerStream.cancel,  # a worker never opens a stream
                timing=_TIMING,
            )
            nursery.start_soon(_serve, link, child)
            loaded = await _load(child, link, config, progress)
        except BaseException:
            child.kill()
            raise
        info = EngineInfo(
            spec=spec,
            layers=layers,
            dtype=loaded.dtype,
            arith=loaded.arith,
            deterministic=loaded.deterministic,
            generation=generation,
            layer_ms_1=loaded.layer_ms_1,
            layer_ms_64=loaded.layer_ms_64,
            warnings=loaded.warnings,
            rewinds=loaded.rewinds,
            layout=loaded.layout,
        )
        engine = cls(child, link, info)
        nursery.start_soon(engine._settle_orphans)
        return engine

    @property
    def info(self) -> EngineInfo:
        return self._info

    @property
    def pid(self) -> int:
        """The worker's process."""
        return self._child.pid

    def health(self) -> EngineHealth:
        try:
            health = convert_untrusted(self._link.pong, EngineHealth)
        except BadFrame:
            health = EngineHealth()
        if self._alive:
            # Pings go out four times a second; longer silence counts as busy time.
            silent_ms = (trio.current_time() - self._link.last_heard) * 1e3
            return health if silent_ms < _SILENT_MS else replace(health, busy_ms=max(health.busy_ms, silent_ms))
        return replace(health, alive=False, busy_ms=0.0, reason=self._why())

    async def closed(self) -> str:
        """Wait for the worker to exit; return the reason."""
        await self._child.gone.wait()
        return self._why()

    def submit(self, run: Run, settle: Settle) -> Withdraw:
        stream: PeerStream | None = None

        def answer(reply: Message | MeshdError | None) -> None:
            if isinstance(reply, LinkLost) and self._alive:
                self._orphans[id(run)] = settle
            else:
                settle(self._outcome(reply))

        def withdraw() -> None:
            self._orphans.pop(id(run), None)
            if stream is not None:
                stream.cancel()

        try:
            stream = self._link.start(run.message(), last=True)
            stream.tell(answer)
        except MeshdError as error:
            answer(error)
        return withdraw

    def _outcome(self, reply: Message | MeshdError | None) -> Ran | MeshdError:
        if reply is None or isinstance(reply, LinkLost):
            return EngineFailed(f"the engine worker is gone: {self._why()}")
        try:
            return Ran.read_untrusted(reply) if isinstance(reply, Message) else reply
        except BadFrame as error:
            return error

    async def _settle_orphans(self) -> None:
        await self._child.gone.wait()
        while self._orphans:
            self._orphans.popitem()[1](self._outcome(None))

    async def boundary(self, session: SessionId, layers: LayerRange, start: int, end: int) -> bytes:
        """Read in pieces: the rows of a long prompt are more than one message may hold."""
        step = max(1, _PIECE_BYTES // (self._info.spec.hidden_size * _WIDEST_BYTES))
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

    async def _rows(self, request: Packed) -> bytes:
        return messages.Rows.read_untrusted(await self._call(request.message())).rows

    async def open(self, opening: Opening) -> int:
        return await self._positions(opening)

    async def export(self, ask: Export) -> Exported:
        return Exported.read_untrusted(await self._call(ask.message()))

    async def begin_copy(self, ask: BeginCopy) -> int:
        return await self._positions(ask)

    async def store(self, ask: StorePiece) -> int:
        return await self._positions(ask)

    async def restore(self, ask: Restore) -> int:
        return await self._positions(ask)

    async def _positions(self, request: Packed) -> int:
        return messages.Positions.read_untrusted(await self._call(request.message())).have

    def drop(self, session: SessionId) -> None:
        """Send the drop before returning, so the next call finds the memory freed and the prompt cached."""
        self._notify(messages.DropSession(session))

    def end_copy(self, session: SessionId, *, keep: bool) -> None:
        self._notify(messages.EndCopy(session, keep))

    def _notify(self, notice: Packed) -> None:
        if not self._alive:
            return
        with contextlib.suppress(MeshdError):  # the session is then evicted later, as idle
            self._link.start(notice.message(), last=True).tell(_nothing)

    async def aclose(self) -> None:
        self._closing = True
        await self._child.aclose()

    @property
    def _alive(self) -> bool:
        return not self._closing and not self._child.gone.is_set()

    def _why(self) -> str:
        return "stopped" if self._closing else self._child.reason or "the link to the engine worker broke"

    async def _call(self, message: Message) -> Message:
        if not self._alive:
            raise EngineFailed(f"the engine worker is gone: {self._why()}")
        try:
            reply = await _ask(self._link, message)
        except LinkLost:
            await _last_words(self._child)
            raise EngineFailed(f"the engine worker is gone: {self._why()}") from None
        if reply is None:
            raise EngineFailed(f"the engine worker did not answer a {message.kind}")
        return reply


async def _serve(link: PeerLink, child: Child) -> None:
    """Run the link, then stop the worker."""
    await link.run()
    await _last_words(child)


async def _last_words(child: Child) -> None:
    """Let a worker whose link broke exit by itself, to keep its exit reason; then kill it."""
    with trio.CancelScope(shield=True):
        with trio.move_on_after(_DYING_S):
            await child.gone.wait()
        child.kill()
        await child.gone.wait()


async def _ask(link: PeerLink, message: Message) -> Message | None:
    """One call: a stream with one message and at most one answer. Raises LinkLost or the worker's error."""
    with await link.open(message, last=True) as stream:
        return await stream.receive()


async def _load(
    child: Child, link: PeerLink, config: messages.WorkerConfig, progress: Callable[[float], None]
) -> messages.Loaded:
    try:
        with await link.open(config.message(), last=True) as stream:
            return await _loaded(stream, progress)
    except trio.TooSlowError:
        raise EngineFailed(f"loading layers {config.layers} made no progress for {_STALLED_S:.0f} s") from None
    except LinkLost:
        await _last_words(child)
        raise EngineFailed(f"the engine worker died while loading layers {config.layers}: {child.reason}") from None


async def _loaded(stream: Stream, progress: Callable[[float], None]) -> messages.Loaded:
    while True:
        with trio.fail_after(_STALLED_S):
            message = await stream.receive()
        if message is None:
            raise LinkLost("the engine worker said nothing")
        if message.kind != messages.LoadProgress.KIND:
            return messages.Loaded.read_untrusted(message)
        progress(min(1.0, messages.LoadProgress.read_untrusted(message).part))


def _environment(config: messages.WorkerConfig, spins: int) -> dict[str, str]:
    """Return the worker's environment. The math libraries read it at import, so it cannot be set later."""
    threads = str(config.threads)
    return {
        # Threads that spin while they wait take the processor from the daemon and from other workers (measured: 137 ms
        # at the 90th percentile instead of 20).
        "OMP_WAIT_POLICY": "PASSIVE",
        "GOMP_SPINCOUNT": os.environ.get("GOMP_SPINCOUNT", str(spins)),
        "OMP_NUM_THREADS": threads,
        "MKL_NUM_THREADS": threads,
        "TOKENIZERS_PARALLELISM": "false",
        "HF_HUB_OFFLINE": "1",
        "TRANSFORMERS_OFFLINE": "1",
        "PYTHONUNBUFFERED": "1",
        # Weights are streamed through once a token, and with pages of 4 KB that is a page walk every 64 cache lines: copies of
        # weights in pages of 2 MB decode 1.2 to 1.8 times as fast (measured, in a virtual machine; 1 % more memory).
        "GLIBC_TUNABLES": ":".join(filter(None, (os.environ.get("GLIBC_TUNABLES"), "glibc.malloc.hugetlb=1"))),
    }


def _nothing(_answer: Message | MeshdError | None) -> None:
    """A dropped session has no answer."""
