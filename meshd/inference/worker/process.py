"""The entry point of every engine worker, which sets up its socket and priority and then loads its layers.

The daemon (`inference/worker/client.py`) starts a worker as ``python -m MODULE FD``, where FD is the worker's end of a
socketpair. The worker exits when the socket closes. A parent-death signal is not used, because it fires when the
forking *thread* exits. The first message is a `WorkerConfig`, optionally preceded by a `LoadAhead`. Stderr goes to the
daemon's log, and its last line is the exit reason.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import math
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import NoReturn, cast

from msgspec import structs

from meshd import system
from meshd.errors import EngineFailed, MeshdError
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall, WorkerLink
from meshd.inference.worker.colocated import ColocatedModel, HostLink
from meshd.inference.worker.loop import Loop
from meshd.inference.worker.pooling_loop import Embedder, PoolingLoop
from meshd.inference.worker.scheduler import BLOCK_ROWS
from meshd.inference.worker.sleep import RetainedKv, Sleeper, SleepingStage
from meshd.inference.worker.stage import Closeable, ProgressReporter, ScanningStage, Stage
from meshd.inference.worker.state import most_tokens
from meshd.inference.worker.threads import ThreadGovernor
from meshd.system import device
from meshd.system.imports import lasting_imports

Progress = Callable[[float], None]
Load = Callable[[messages.WorkerConfig, Progress], tuple[Stage | Embedder, messages.Loaded]]
"""A function that loads a config's layers and reports progress from 0 to 1. Heartbeats continue during its slow imports."""
LoadAhead = Callable[[messages.WorkerConfig], Iterable[float]]
"""A function that loads incrementally while weights are downloading, and yields the seconds to wait after each step."""

_NICE = 5  # A worker normally runs at this nice level, so that the daemon's heartbeats take priority over computation.
# A worker that yields to the device owner's programs runs at this nice level, which leaves it 6 % of a contended core.
# At 19, a long step would look like a hang.
_YIELDING_NICE = 12
# A background worker runs at this nice level, so that it gets only the CPU time that other workers leave free.
_BACKGROUND_NICE = 19
# Load progress is sent to the daemon at most this often.
_MIN_REPORT_INTERVAL_S = 0.1
# A slow load reports even small progress at this interval. After a longer gap, the daemon would start to estimate it.
_MAX_REPORT_INTERVAL_S = 3.0
# This oom_score_adj makes the OOM killer pick the worker first. The node survives losing a worker, but not its daemon.
_OOM_SCORE = "800"


def serve(
    arguments: list[str], load: Load, imports: Sequence[str] = (), load_ahead: LoadAhead = lambda _config: ()
) -> NoReturn:
    """Load the layers, serve calls until the daemon closes the socket, and then exit the process.

    The modules in ``imports`` are imported while waiting for the first call.

    The exit skips library destructors. Metal's destructors abort if buffers remain, which would also hide the exit
    reason, and a failed GPU may be unable to free its buffers.
    """
    status = 1
    try:
        _serve(arguments, load, imports, load_ahead)
        status = 0
    except SystemExit as reason:
        sys.stderr.write(f"{reason}\n")
    except BaseException:  # noqa: BLE001  # Print the traceback as the interpreter would.
        traceback.print_exc()
    finally:
        os._exit(status)


def _serve(arguments: list[str], load: Load, imports: Sequence[str], load_ahead: LoadAhead) -> None:
    _prepare()
    worker = _Worker(arguments[0], load)
    with contextlib.suppress(EOFError):
        sleeper = Sleeper.handed_over() or worker.start(imports, load_ahead)
        while True:  # EOFError ends this loop when the daemon disconnects.
            gc.collect()
            system.trim_heap()
            sleeper = worker.wake(sleeper, sleeper.sleep(worker.link, worker.vitals))


class _Worker:
    """Loads a worker's stage and runs its loop, at start-up and after each sleep.

    `start` and `wake` return when a stage that runs from disk should sleep. For any other stage they never return.
    """

    def __init__(self, socket: str, load: Load) -> None:
        self._load = load
        self._governor: ThreadGovernor | None = None
        self._threads = 1
        # perf_counter is used because time.monotonic has a resolution of only 16 ms on Windows.
        self.vitals = Vitals(time.perf_counter)
        # Exit as soon as the daemon is gone: the work is useless, and the next worker needs the memory.
        self.link: HostLink = HostLink(
            system.worker_socket(socket),
            self.vitals,
            lambda small: _colocated(load, structs.replace(small, threads=self._threads), self.link, self.vitals),
            on_end=lambda: os._exit(0),
        )
        self.link.start()

    def start(self, imports: Sequence[str], load_ahead: LoadAhead) -> Sleeper:
        link = self.link
        call = _load_call(link, imports, load_ahead)
        used_before_s = time.thread_time()
        try:
            config = messages.WorkerConfig.read_untrusted(call.message)
            # An engine that runs from disk lowers its priority before loading, because other engines are serving
            # requests meanwhile.
            if config.from_disk:
                _lower_priority(config)
            stage, loaded = self._load(self._begin_threads(config), _Progress(link, call.number))
            loop, kv_tokens = _loop(stage, loaded, link, config, self.vitals, may_run_ahead=link.may_run_ahead)
            loaded = structs.replace(loaded, kv_tokens=kv_tokens)
        except Exception as error:  # noqa: BLE001  # Every load error is reported to the daemon.
            link.fail(call.number, error if isinstance(error, MeshdError) else _failure(error))
            _wait_for_end(link)
        # Count the load as a sample of CPU contention, so that on an idle machine the first prompt already uses all
        # cores.
        if self._governor:
            self._governor.record(time.monotonic(), time.thread_time() - used_before_s)
        # In-memory engines load at normal priority, because the cluster is waiting for them and a busy program would
        # slow them severely.
        if not config.from_disk:
            _lower_priority(config)
        link.reply(call.number, loaded.message())
        return self._work(stage, loop, config, loaded)

    def wake(self, sleeper: Sleeper, arrivals: Sequence[WorkerCall | Withdrawn]) -> Sleeper:
        """Reload the stage after a sleep, and pass it the calls that woke the worker."""
        config = structs.replace(sleeper.config, kv_budget_bytes=sleeper.kept.kv_bytes)
        self.vitals.begin()
        try:
            stage, again = self._load(self._begin_threads(config), lambda _part: self.vitals.advance())
        except MeshdError as error:
            raise SystemExit(f"layers {config.layers} did not wake: {error.message}") from error
        if (again.arith, again.layout) != (sleeper.loaded.arith, sleeper.loaded.layout):
            raise SystemExit("the engine was replaced by another version while it slept")
        link = self.link
        loop, _ = _loop(
            stage, sleeper.loaded, link, config, self.vitals, may_run_ahead=link.may_run_ahead, kept=sleeper.hand_back()
        )
        self.vitals.finish()
        cast(Loop, loop).receive(arrivals)
        return self._work(stage, loop, config, sleeper.loaded)

    def _begin_threads(self, config: messages.WorkerConfig) -> messages.WorkerConfig:
        """Create the thread governor, and return the config with the initial thread count."""
        self._governor = ThreadGovernor(config.threads, device.core_wait_s) if config.adapts else None
        self._threads = self._governor.threads if self._governor else config.threads
        return structs.replace(config, threads=self._threads)

    def _work(
        self, stage: Stage | Embedder, loop: Loop | PoolingLoop, config: messages.WorkerConfig, loaded: messages.Loaded
    ) -> Sleeper:
        governor = self._governor
        while not (config.from_disk and isinstance(loop, Loop) and loop.is_sleep_due()):
            if governor and governor.record(time.monotonic(), self.vitals.computed_s) != self._threads:
                self._threads = governor.threads
                stage.use_threads(self._threads)
                self.link.use_threads(self._threads)
            loop.turn()
        with contextlib.closing(cast(SleepingStage, stage)) as closing:
            return Sleeper(closing, config, loaded, loop.kept)


def _prepare() -> None:
    """Leave Ctrl-C to the daemon and, where supported, make the OOM killer pick this process first."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE)


def _lower_priority(config: messages.WorkerConfig) -> None:
    """Lower this process's scheduling priority.

    The priority stays low even while nobody is using the device. Only root could raise it again, and a low priority
    costs nothing on an idle device.
    """
    nice = _BACKGROUND_NICE if config.background else _YIELDING_NICE if config.yields else _NICE
    system.lower_priority(nice)
    if config.yields:
        try:
            system.lower_session_priority(nice)
        except OSError as error:
            sys.stderr.write(f"the engine keeps its priority beside the programs of other sessions: {error}\n")


def _load_call(link: WorkerLink, imports: Sequence[str], load_ahead: LoadAhead) -> WorkerCall:
    """Wait for the load call. Meanwhile, import ``imports`` and start loading the weights that have arrived."""
    steps: Iterator[float] = map(_import, imports)
    wait_s = 0.0
    while True:
        for call in (arrival for arrival in link.take(wait_s) if isinstance(arrival, WorkerCall)):
            if call.message.kind != messages.LoadAhead.KIND:
                return call
            link.reply(call.number)
            steps = chain(steps, load_ahead(messages.LoadAhead.read_untrusted(call.message).config))
        with contextlib.suppress(Exception):  # The real load hits the same error and reports it.
            wait_s = next(steps, 60.0)


def _import(module: str) -> float:
    with lasting_imports():
        importlib.import_module(module)
    return 0.0


def _wait_for_end(link: WorkerLink) -> None:
    """Block until the daemon has read the load error and closed the link, which raises EOFError."""
    while True:
        link.take(60.0)


def _loop(
    stage: Stage | Embedder,
    loaded: messages.Loaded,
    link: WorkerLink,
    config: messages.WorkerConfig,
    vitals: Vitals,
    *,
    may_run_ahead: Callable[[], bool] = lambda: True,
    kept: RetainedKv | None = None,
) -> tuple[Loop | PoolingLoop, int]:
    """Make the main loop for a stage or an embedder, and return it with the number of tokens that its budget holds."""
    if isinstance(stage, ProgressReporter):
        stage.on_progress = vitals.advance
    if isinstance(stage, Embedder):
        return PoolingLoop(stage, link, vitals), stage.hold(config.kv_budget_bytes)
    from meshd.inference.worker import rows  # noqa: PLC0415  # numpy is slow to import.
    from meshd.inference.worker.decoding import sampling  # noqa: PLC0415  # numpy is slow to import.

    scan = stage.noise_scan if isinstance(stage, ScanningStage) else None
    loop = Loop(
        stage,
        link,
        config,
        vitals,
        ms_64=loaded.layer_ms_64 * len(config.layers),
        bulk_rows=loaded.bulk_rows,
        row_exact=loaded.row_exact,
        copying=bool(loaded.layout),
        may_run_ahead=may_run_ahead,
        kept=kept,
        codec=rows.ArrayCodec(stage),
        sampler=sampling.LogitSampler(Path(config.folder), stage.vocab_size, scan),
    )
    if config.draft_head_leaves:  # `resize` loads the draft head if it fits in the budget.
        return loop, loop.memory.resize(config.kv_budget_bytes)
    return loop, most_tokens(stage.state(config.layers), config.kv_budget_bytes)


def _colocated(load: Load, config: messages.WorkerConfig, link: WorkerLink, host: Vitals) -> ColocatedModel:
    """Load a draft model into this process, with its own loop.

    It never precomputes its next step, because after the last draft token that would delay the main model's
    verification.
    """
    # The draft model prefills in small chunks, because the main model's next step must wait for the current chunk to
    # finish.
    config = structs.replace(config, prefill_rows=BLOCK_ROWS)
    stage, loaded = load(config, lambda _part: host.advance())
    loop, _ = _loop(stage, loaded, link, config, Vitals(time.perf_counter), may_run_ahead=lambda: False)
    if not (isinstance(loop, Loop) and isinstance(stage, Closeable)):
        raise EngineFailed("this model cannot be a draft model")
    return ColocatedModel(loop, loaded, stage.use_threads, stage.close)


class _Progress:
    """Sends load progress to the daemon, rate-limited because each report updates the node's advertisement.

    Reports are at least 1 % and `_MIN_REPORT_INTERVAL_S` apart, but a slow load also reports smaller steps.
    """

    def __init__(self, link: WorkerLink, number: int) -> None:
        self._link = link
        self._number = number
        self._reported = -1.0
        self._reported_at = -math.inf

    def __call__(self, part: float) -> None:
        silent_s = time.monotonic() - self._reported_at
        is_step = part >= self._reported + 0.01 and (part >= 1.0 or silent_s >= _MIN_REPORT_INTERVAL_S)
        is_slow = part > self._reported and silent_s >= _MAX_REPORT_INTERVAL_S
        if is_step or is_slow:
            self._reported_at = time.monotonic()
            self._reported = part
            self._link.reply(self._number, messages.LoadProgress(part).message())


def _failure(error: Exception) -> EngineFailed:
    return EngineFailed(f"loading failed: {type(error).__name__}: {error}")
