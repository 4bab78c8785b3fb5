"""The engine supervisor, which loads and drops layers and detects crashed or hung engines.

The supervisor owns the serving engine and at most one replacement. ``generation`` counts engine starts, so that a
verification result or a step meant for an earlier engine never applies to the current one. The elector, which assigns
layers to this node, decides what to load and when. It gets the results through `StageObserver`.

The node survives an engine crash, and its layers are reloaded. A stuck worker still sends heartbeats, so two minutes in
one computation without progress also count as a crash (`link.Vitals.advance`). Reloads back off exponentially from 0.5
s to 30 s. A minute of uptime resets the backoff.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Protocol

import trio

from meshd.errors import MeshdError
from meshd.inference.engine import Engine, EngineHealth, Ran, Run
from meshd.inference.load_progress import overall
from meshd.ticks import next_tick
from meshd.vocabulary import LayerRange, Loading

INITIAL_BACKOFF_S: Final = 0.5
MAX_BACKOFF_S: Final = 30.0
# The reload backoff resets once an engine has run for this long. A crash without a reload is reported for as long.
BACKOFF_RESET_S: Final = 60.0
# The supervisor checks for a hang at this interval. It learns of a crash at once.
WATCHDOG_INTERVAL_S: Final = 0.5
# An engine counts as crashed once a computation has made no progress for this long.
HANG_TIMEOUT_S: Final = 120.0

HandOver = Callable[[Engine, Engine | None], Awaitable[None]]
"""A function that saves the sessions of an engine that is about to stop. Its second argument is the replacement, if any."""


async def compute(engine: Engine, run: Run) -> Ran:
    """Submit a run to ``engine``, and return its result or raise its error. Cancelling this call cancels the run."""
    results, answer = trio.open_memory_channel[Ran | MeshdError](1)
    withdraw = engine.submit(run, results.send_nowait)
    try:
        result = await answer.receive()
    except trio.Cancelled:
        withdraw()
        raise
    if isinstance(result, MeshdError):
        raise result
    return result


class Loader(Protocol):
    """Starts and verifies an engine for ``layers``, reporting the phase and its progress (0 to 1). Raises MeshdError."""

    def __call__(
        self, layers: LayerRange, generation: int, progress: Callable[[str, float], None]
    ) -> Awaitable[Engine]: ...


class StageObserver(Protocol):
    """Callbacks that report load results to the elector, which decides which layers this node holds.

    The callbacks name the layers concerned, because the elector's decision may have changed in the meantime.
    """

    def progressed(self, progress: float) -> None: ...

    def loaded(self, layers: LayerRange) -> None: ...

    def failed(self, layers: LayerRange, reason: str) -> None: ...

    def dropped(self, layers: LayerRange) -> None: ...

    def lost(self, layers: LayerRange, reason: str) -> None: ...


class NoObserver:
    """A no-op observer, for a node whose layers are set once."""

    def progressed(self, progress: float) -> None:
        """Ignore a load's progress."""

    def loaded(self, layers: LayerRange) -> None:
        """Ignore a finished load."""

    def failed(self, layers: LayerRange, reason: str) -> None:
        """Ignore a failed load."""

    def dropped(self, layers: LayerRange) -> None:
        """Ignore dropped layers."""

    def lost(self, layers: LayerRange, reason: str) -> None:
        """Ignore a lost engine."""


@dataclass(frozen=True, slots=True)
class StageState:
    """The supervisor's status: the ``layers`` being served, and any load in progress.

    A non-empty ``reason`` means that the engine has failed and no layers are loaded.
    """

    reason: str = ""
    layers: LayerRange | None = None
    loading: Loading | None = None


# A node that holds no layers (an observer) has this status.
OBSERVER: Final = StageState()


@dataclass(slots=True)
class _Watchdog:
    """Measures how long an engine has been in one computation, in order to detect a hang.

    Long gaps between checks are not counted, so that a suspended device or a paused daemon is not mistaken for a hang.
    """

    engine: Engine
    at: float
    since: float
    tick: int = -1
    busy_s: float = 0.0

    def see(self, health: EngineHealth, now: float) -> None:
        busy = health.busy_ms > 0.0 and health.tick == self.tick
        self.busy_s = self.busy_s + min(now - self.at, 2 * WATCHDOG_INTERVAL_S) if busy else 0.0
        self.tick, self.at = health.tick, now

    @property
    def fault(self) -> str:
        return (
            f"the engine worker has been in one computation for {HANG_TIMEOUT_S:g} s"
            if self.busy_s >= HANG_TIMEOUT_S
            else ""
        )


class EngineSupervisor:
    """Supervises this node's engines.

    Run it in a nursery, then call `load` and `drop`. ``on_change`` is called whenever the status in ``held`` changes.
    """

    def __init__(self, start: Loader, on_change: Callable[[], None], hand_over: HandOver | None = None) -> None:
        self._hand_over = hand_over
        self._start = start
        self._on_change = on_change
        self._reports: StageObserver = NoObserver()
        self._beside: Engine | None = None
        self._wanted: LayerRange | None = None  # These layers are being loaded.
        self._layers: LayerRange | None = None  # These layers are being served.
        self._loading: Loading | None = None
        self._reason = ""
        self._pause_s = 0.0
        self._work_put, self._work = trio.open_memory_channel[tuple[str, LayerRange]](16)
        self._loading_scope: trio.CancelScope | None = None
        self._hand_over_scope = trio.CancelScope()
        self._engine_came = trio.Event()
        self.engine: Engine | None = None
        self.generation = 0
        self.held = OBSERVER

    def report_to(self, reports: StageObserver) -> None:
        """Register the callbacks that receive load results. Call this before `run`."""
        self._reports = reports

    def load(self, layers: LayerRange) -> None:
        """Start an engine for these layers, alongside the serving engine if there is one."""
        self._work_put.send_nowait(("load", layers))

    def drop(self, layers: LayerRange) -> None:
        """Stop serving these layers. If a second engine was loaded alongside them, it takes over."""
        if self._wanted == layers and self._loading_scope is not None:
            self._loading_scope.cancel()
        self._work_put.send_nowait(("drop", layers))

    async def run(self) -> None:
        """Run until cancelled, then close the engines."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                async for what, layers in self._work:
                    await (self._load(layers) if what == "load" else self._drop(layers))
        finally:
            with trio.CancelScope(shield=True):
                for engine in (self.engine, self._beside):
                    if engine is not None:
                        await engine.aclose()

    # --- LOAD and DROP ------------------------------------------------------------------------------------------------

    async def _load(self, layers: LayerRange) -> None:
        if self._has(layers):
            self._layers = layers
            self._show()
            self._reports.loaded(layers)
            return
        self._wanted, self._reason = layers, ""
        # This load's error is kept separately, because another engine may crash meanwhile and overwrite the reason.
        refused = ""
        try:
            with trio.CancelScope() as self._loading_scope:
                engine = await self._started(layers)
                self._take(engine, layers)
        except MeshdError as error:
            self._reason = refused = error.message
            self._pause_s = min(max(2 * self._pause_s, INITIAL_BACKOFF_S), MAX_BACKOFF_S)
        given_up = self._loading_scope is not None and self._loading_scope.cancelled_caught
        self._wanted, self._loading, self._loading_scope = None, None, None
        self._show()
        if given_up:
            return  # The load was cancelled by `drop`, which reports the outcome itself.
        if refused:
            self._reports.failed(layers, refused)
        else:
            self._reports.loaded(layers)

    def _has(self, layers: LayerRange) -> bool:
        """Whether ``layers`` can be served at once, without starting a new engine.

        They must already be loaded, and must either contain the served range or lie within it. Switching to a shifted
        range would stop serving some layers before they have been dropped.
        """
        if self.engine is None or self._layers is None:
            return False
        return self.engine.info.layers.covers(layers) and (layers.covers(self._layers) or self._layers.covers(layers))

    async def _started(self, layers: LayerRange) -> Engine:
        self.generation += 1
        self._progress("loading", 0.0)
        await trio.sleep(self._pause_s)
        return await self._start(layers, self.generation, self._progress)

    def _take(self, engine: Engine, layers: LayerRange) -> None:
        if self.engine is None:
            self.engine, self._layers = engine, layers
            self._engine_came.set()
        else:
            self._beside = engine
        self._reason = ""

    async def _drop(self, layers: LayerRange) -> None:
        if self._layers == layers and self.engine is not None and self._hand_over is not None:
            with trio.CancelScope() as self._hand_over_scope:
                await self._hand_over(self.engine, self._beside)
        gone: Engine | None = None
        if self._layers == layers and self.engine is not None:
            gone, self.engine, self._beside = self.engine, self._beside, None
            self._layers = self.engine.info.layers if self.engine is not None else None
        elif self._beside is not None and self._beside.info.layers == layers:
            gone, self._beside = self._beside, None
        self._show()  # Stop advertising the layers before closing the engine.
        if gone is not None:
            await gone.aclose()
        self._reports.dropped(layers)

    # --- monitoring and status ----------------------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Detect and close an engine that has crashed or hung."""
        watched: _Watchdog | None = None
        while True:
            if self.engine is not None:
                with trio.move_on_at(next_tick(WATCHDOG_INTERVAL_S)):
                    await self.engine.closed()
            engine, now = self.engine, trio.current_time()
            if engine is None:
                watched = None
                await self._await_engine()
                continue
            if watched is None or watched.engine is not engine:
                watched = _Watchdog(engine, now, since=now)
            health = engine.health()
            watched.see(health, now)
            if health.alive and not watched.fault:
                if now - watched.since > BACKOFF_RESET_S:
                    self._pause_s = 0.0
                continue
            self._reason = watched.fault if health.alive else health.reason or "the engine worker died"
            self._pause_s = min(max(2 * self._pause_s, INITIAL_BACKOFF_S), MAX_BACKOFF_S)
            lost, reason = self._layers or engine.info.layers, self._reason
            self.engine, self._layers = self._beside, self._beside.info.layers if self._beside else None
            self._beside = None
            self._show()
            await engine.aclose()
            # Stop any migration of the dead engine's sessions. They are already lost, and waiting would block the next
            # load.
            self._hand_over_scope.cancel()
            self._reports.lost(lost, reason)

    async def _await_engine(self) -> None:
        """Wait for the next engine. A crash is forgotten if no load follows it, since the room then needs no layers here."""
        self._engine_came = trio.Event()
        crash = self.generation, self._reason
        with trio.move_on_after(BACKOFF_RESET_S if self._reason else math.inf):
            await self._engine_came.wait()
        if (self.generation, self._reason) == crash and not self._engine_came.is_set():
            self._reason = ""
            self._show()
        await self._engine_came.wait()

    def _progress(self, stage: str, share: float) -> None:
        if self._wanted is not None:
            self._loading = Loading(self._wanted, stage, round(min(max(share, 0.0), 1.0), 2))
            self._show()
            # Report some progress, because other nodes stop counting on this node for the layers if its load appears
            # stalled.
            self._reports.progressed(max(overall(self._loading), 0.001))

    def _show(self) -> None:
        held = self._as_held()
        if held != self.held:
            self.held = held
            self._on_change()

    def _as_held(self) -> StageState:
        if self.engine is not None:
            return StageState(layers=self._layers, loading=self._loading)
        if self._loading is not None:
            return StageState(loading=self._loading)
        return StageState(self._reason)
