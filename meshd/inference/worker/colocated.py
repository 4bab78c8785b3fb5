"""Runs the node's draft model as a second model inside a worker's process.

A separate process would slow the main model at any priority, by using a core's sibling hyperthread or a container's CPU
quota. The *colocated* model therefore has its own `Loop`, which the worker's single compute thread runs while the main
(host) loop waits for calls.

Its calls share the socket, and are recognised by a prefix on their kind. Its errors fail only its own calls.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from meshd import system
from meshd.errors import EngineFailed
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall, WorkerLink, to_error_reply
from meshd.inference.worker.calls.messages import COLOCATED
from meshd.inference.worker.loop import Loop
from meshd.links.interface import Message

_MAIN_TO_DRAFT_TIME_RATIO: Final = 20  # A busy main model gets this many times as much compute time as the draft model.


@dataclass(frozen=True, slots=True)
class ColocatedModel:
    """A small second model that is loaded in a worker's process, with a loop of its own."""

    loop: Loop
    loaded: messages.Loaded
    use_threads: Callable[[int], None]
    close: Callable[[], None]


class HostLink(WorkerLink):
    """A worker's link to the daemon that also serves the calls to a draft model in the same process.

    ``load`` loads the draft model. ``vitals`` belongs to the main model.
    """

    def __init__(
        self,
        sock: socket.socket,
        vitals: Vitals,
        load: Callable[[messages.WorkerConfig], ColocatedModel],
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(sock, vitals.snapshot, on_end)
        vitals.send = self.send_heartbeat
        self._vitals = vitals
        self._load = load
        self._colocated: ColocatedModel | None = None
        self._has_drafted = False  # This records whether the draft model has run since the last `may_run_ahead`.
        self._tick_s = 0.0  # This is how long the draft model's last batch took.
        self._due_at = 0.0  # At this time, the draft model runs even if the main model is busy.

    def use_threads(self, threads: int) -> None:
        if self._colocated is not None:
            self._colocated.use_threads(threads)

    def may_run_ahead(self) -> bool:
        """Whether the main model may compute the next step before it is requested.

        It may not while the draft model is active, because the next step will include draft tokens and should not be
        delayed.
        """
        has_drafted = self._has_drafted
        self._has_drafted = False
        return not (has_drafted or self._is_drafting)

    def take(self, timeout_s: float) -> list[WorkerCall | Withdrawn]:
        """Return the calls for the main model, and run the draft model while waiting for them.

        If the main model is never idle, the draft model still gets to run a batch occasionally.
        """
        deadline = time.perf_counter() + timeout_s
        while True:
            own = self._sort(super().take(0.0 if self._is_drafting else max(0.0, deadline - time.perf_counter())))
            host_waits = timeout_s > 0.0 and not own
            if host_waits or time.perf_counter() >= self._due_at:
                self._turn_colocated()
            if own or time.perf_counter() >= deadline:
                return own

    @property
    def _is_drafting(self) -> bool:
        return self._colocated is not None and self._colocated.loop.busy

    def _sort(self, arrivals: Sequence[WorkerCall | Withdrawn]) -> list[WorkerCall | Withdrawn]:
        """Dispatch the draft model's calls, and return the main model's. Cancellations go to both."""
        own: list[WorkerCall | Withdrawn] = []
        for arrival in arrivals:
            if isinstance(arrival, WorkerCall) and arrival.message.kind.startswith(COLOCATED):
                message = Message(arrival.message.kind.removeprefix(COLOCATED), body=arrival.message.body)
                self._accept(structs.replace(arrival, message=message))
                continue
            if isinstance(arrival, Withdrawn) and self._colocated is not None:
                self._colocated.loop.receive([arrival])
            own.append(arrival)
        return own

    def _accept(self, call: WorkerCall) -> None:
        if call.message.kind == messages.WorkerConfig.KIND:
            self._replace_colocated(call)
        elif call.message.kind == messages.Unload.KIND:
            self._unload()
            self.reply(call.number)
        elif self._colocated is None:
            self.fail(call.number, EngineFailed("the draft model is not loaded"))
        else:
            if not self._is_drafting:
                self._postpone()
            self._colocated.loop.receive([call])

    def _postpone(self) -> None:
        self._due_at = time.perf_counter() + _MAIN_TO_DRAFT_TIME_RATIO * self._tick_s

    def _replace_colocated(self, call: WorkerCall) -> None:
        self._unload()
        self._vitals.begin()
        try:
            self._colocated = self._load(messages.WorkerConfig.read_untrusted(call.message))
        except Exception as error:  # noqa: BLE001  # The main model keeps serving without a draft model.
            self.fail(call.number, to_error_reply(error))
        else:
            self.reply(call.number, self._colocated.loaded.message())
        finally:
            self._vitals.finish()

    def _unload(self) -> None:
        if self._colocated is not None:
            self._colocated.loop.fail_all(EngineFailed("the draft model was unloaded"))
            self._colocated.close()
            self._colocated = None
            system.trim_heap()

    def _turn_colocated(self) -> None:
        if self._colocated is None:
            return
        self._colocated.loop.expire()
        if self._colocated.loop.busy:
            self._has_drafted = True
            self._vitals.begin()
            try:
                self._colocated.loop.work()
            finally:
                self._vitals.finish()
            self._tick_s = self._vitals.computed_s
            self._postpone()
