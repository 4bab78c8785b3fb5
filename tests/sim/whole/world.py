"""The machine under simulated nodes: what a run may know of the outside is its seed.

Owns the replacing of every door through which a daemon reaches its machine (`sealed`): randomness, threads, sockets, sensors; and
the process of each node: `NODE` says whose a task is, and a frozen node's tasks stay where they are while the clock goes on, as
after SIGSTOP. Uses trio's deterministic scheduling, which hypothesis uses too, and replaces its run queue.

Sets of text are ordered by the interpreter's hash seed: a run repeats in another process only under ``PYTHONHASHSEED=0``.
"""

from __future__ import annotations

import contextlib
import gc
import math
import os
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any, Final
from unittest import mock

import trio
from trio._core import _run as scheduler

from meshd.system.device import Memory
from meshd.system.process_tree import ProcessTree
from meshd.vocabulary import Health
from tests.fakes import threads
from tests.fakes.scheduling import seeded_scheduler

NODE: Final[ContextVar[str]] = ContextVar("NODE", default="")
"""The name of the node that a task is part of; empty for the world's own."""
LIVELOCK_READINGS: Final = 200_000


class Clock(trio.abc.Clock):
    """Time that passes only while everybody waits. ``on_livelock`` is called if some task never does."""

    def __init__(self, on_livelock: Callable[[], None] = lambda: None) -> None:
        self._now = 0.0
        self._on_livelock = on_livelock
        self._readings = 0  # in this instant

    def start_clock(self) -> None: ...

    def current_time(self) -> float:
        self._readings += 1
        if self._readings == LIVELOCK_READINGS:
            self._on_livelock()
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Trio asks when no task can run, so the time is that of the deadline at once."""
        if deadline == math.inf:
            return math.inf
        if deadline > self._now:
            self._now = deadline
            self._readings = 0
        return 0.0


class Alarm:
    """A task's sleep, whose end can be moved. It lies among trio's deadlines like a cancel scope, at a third of the cost."""

    __slots__ = ("_registered_deadline", "_runner", "_task")

    def __init__(self) -> None:
        self._registered_deadline = math.inf
        self._task: Any = None

    async def sleep_until(self, deadline: float) -> None:
        self._runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        self._task = scheduler.GLOBAL_RUN_CONTEXT.task
        self.advance_to(deadline)
        await trio.lowlevel.wait_task_rescheduled(self._abort)
        # A scope that expires in the same instant wins, whichever of the two trio has seen first.
        await trio.lowlevel.checkpoint_if_cancelled()

    def advance_to(self, deadline: float) -> None:
        """End the sleep by then at the latest, if there is one."""
        if self._task is not None and deadline < self._registered_deadline:
            self._withdraw()
            self._registered_deadline = deadline
            self._runner.deadlines.add(deadline, self)

    def _withdraw(self) -> None:
        if self._registered_deadline < math.inf:
            self._runner.deadlines.remove(self._registered_deadline, self)
            self._registered_deadline = math.inf

    def _abort(self, _raise_cancel: object = None) -> trio.lowlevel.Abort:
        self._withdraw()
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _cancel(self, _reason: object) -> None:
        """Trio's call when the deadline has come."""
        task = self._task
        self._abort()
        self._runner.reschedule(task)


async def _sleep_until(deadline: float) -> None:
    if math.isnan(deadline):
        raise ValueError("deadline must not be NaN")
    await Alarm().sleep_until(deadline)


class Processes(deque[Any]):
    """Trio's run queue, with the tasks of frozen nodes kept aside."""

    def __init__(self) -> None:
        super().__init__()
        self._aside: dict[str, list[Any]] = {}

    def install(self) -> None:
        """Into the running loop."""
        runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        self.extend(runner.runq)
        runner.runq = self

    def append(self, task: Any) -> None:
        aside = self._aside.get(task.context.get(NODE, "")) if self._aside else None
        if aside is None:
            super().append(task)
        else:
            aside.append(task)

    def freeze(self, node: str) -> None:
        """SIGSTOP: what is runnable waits, and what becomes runnable too."""
        self._aside.setdefault(node, [])
        tasks = list(self)
        self.clear()
        for task in tasks:
            self.append(task)

    def thaw(self, node: str) -> None:
        """SIGCONT."""
        self.extend(self._aside.pop(node, ()))

    def frozen(self, node: str) -> bool:
        return node in self._aside


class Dice:
    """All randomness of a run, in streams that do not disturb each other."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def stream(self, name: str) -> random.Random:
        return _Random(f"{self.seed} {name}")


_Random: Final = random.Random


def _free_mb(_root: object) -> int:
    return 1 << 20


def _no_mount_point(_path: object) -> None:
    return None


def _memory() -> Memory:
    return Memory(8000 << 20, 16000 << 20)


def _health() -> Health:
    return Health(ram_free_mb=4000, ram_total_mb=8000, load1=0.1)


@contextlib.contextmanager
def sealed(
    seed: int,
    *,
    connect: Callable[..., Awaitable[Any]],
    readable: Callable[[Any], Awaitable[None]],
    told_to_stop: Callable[[], Awaitable[None]],
) -> Iterator[None]:
    """While inside, nothing but ``seed`` decides what daemons meet. No garbage collection: it would run finalizers when it
    pleases."""
    drawn = _Random(f"{seed} drawn")

    class Drawn(_Random):  # type: ignore[valid-type, misc]  # the class as it was before it was replaced
        def __init__(self, given: object = None) -> None:
            super().__init__(drawn.getrandbits(64) if given is None else given)

    def urandom(size: int) -> bytes:
        return drawn.randbytes(size)

    gc.collect()
    gc.disable()
    try:
        with (
            seeded_scheduler(seed),
            mock.patch.object(random, "Random", Drawn),
            mock.patch.object(random, "SystemRandom", Drawn),
            mock.patch.object(os, "urandom", urandom),
            mock.patch.object(random, "_urandom", urandom),  # that of `secrets`
            mock.patch("trio._timeouts.sleep_until", _sleep_until),  # that of `trio.sleep`
            mock.patch.object(trio.to_thread, "run_sync", threads.inline),
            mock.patch.object(trio, "open_tcp_stream", connect),
            mock.patch.object(trio.lowlevel, "wait_readable", readable),
            mock.patch("meshd.node.health.sample", _health),
            mock.patch("meshd.system.device.memory", _memory),
            mock.patch("meshd.system.process_tree.measure", ProcessTree),
            mock.patch("meshd.node.disk_watch.store_free_mb", _free_mb),
            mock.patch("meshd.models.storage.store_folder.vacant_mount_point", _no_mount_point),
            mock.patch("meshd.gossip.addresses.interfaces", list),
            mock.patch("meshd.gossip.service._suspended_s", float),
            mock.patch("meshd.node.network.interfaces", list),
            mock.patch("meshd.daemon.gc"),  # what a daemon freezes would never be freed
            mock.patch("meshd.daemon._stop_signals", return_value=contextlib.nullcontext(told_to_stop)),
        ):
            yield
    finally:
        gc.enable()
