"""Plays one step of a history: sends its requests, disturbs the room when the triggers occur, and repairs it."""

import re
import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass, field

from tests.household import checks
from tests.household.apps import Request, Response, send
from tests.household.disturbances import DISTURB
from tests.household.invariants import Circumstances
from tests.household.models import CHAT

EVENTS = {
    "prefill": lambda event: event["ev"] == "route",
    "failover": lambda event: event["ev"] == "failover",
    "spare wakes": lambda event: event["ev"] == "recovered" and event["from_disk"],
    "migration": lambda event: event["ev"] == "recovered" and event["reason"] in ("drain", "memory", "full"),
    "claim": lambda event: event["ev"] == "claim",
}
# A disturbance during decode waits for this many characters of the first response.
_DECODED = 12


@dataclass
class Exchange:
    """A request, a lone node's response to it, and the room's."""

    request: Request
    entry: int
    expected: Response
    response: Response = field(default_factory=Response)
    task: Future | None = None


def in_background(function, *arguments):
    """Return the future of a call. Unlike an executor's thread, one that hangs does not keep the process from ending."""
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments))
        except Exception as error:  # noqa: BLE001 - `Future.result` raises it.
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class StepPlayer:
    """The state of one step. ``entries`` are the devices that apps may use, and ``note`` adds a line to the trace."""

    def __init__(self, home, entries, context, note):
        self._home = home
        self._entries = entries
        self._note = note
        self._began = time.time()
        self._requests_ended = threading.Event()
        self._may_repair = threading.Event()
        self._disturbing = []
        self.exchanges = []
        self.struck = []
        self.circumstances = Circumstances(context)

    def events(self):
        return [event for event in self._home.events() if event["t"] >= self._began]

    def start(self, exchange):
        exchange.task = in_background(self._converse, exchange)
        self.exchanges.append(exchange)

    def arm(self, disturbance):
        self._disturbing.append(in_background(self._disturb, disturbance))

    def hung(self, exchanges):
        """Wait for these exchanges, and describe those that have stopped making progress."""

        def waiting():
            return ", ".join({each.request.label for each in exchanges if not each.task.done() or each.task.result()})

        def progress():
            yield sum(len(each.response.text) + each.task.done() for each in self.exchanges)
            yield from (event["t"] for event in self.events() if event["ev"] in ("reading", "loading"))

        return checks.eventually(waiting, progress, poll_s=0.2)

    def disarm(self):
        self._requests_ended.set()

    def repair(self):
        self.disarm()
        self._may_repair.set()
        for task in self._disturbing:
            task.result()

    def _converse(self, exchange):
        """Send a request. An app turns to another node only if its own was stopped, and then resumes if its API can."""
        for device in (*self._entries[exchange.entry :], *self._entries[: exchange.entry]):
            send(self._home.http, device.node.url, exchange.request, exchange.response)
            was_stopped = any((kind, device) in self.struck for kind in ("kill", "power cut", "restart"))
            if not (exchange.response.error and was_stopped):
                return
            ids = exchange.response.ids
            exchange.response = Response(text=exchange.response.text if ids else "", ids=ids)
        self._note(f"{exchange.request.label} has no node left to ask")
        exchange.expected = exchange.response

    def _disturb(self, disturbance):
        while not self._has_occurred(disturbance.trigger):
            if self._requests_ended.wait(0.02 if disturbance.trigger == "decode" else 0.1):
                return
        device = self._victim(disturbance.hop)
        if not self.circumstances.losses:
            status = device.get("/status") or {}
            self.circumstances.replication_lag = status.get("copies_behind", 0)
            self.circumstances.was_unprotected = self._is_displaced()
            self.circumstances.was_prefilling = not all(each.response.text for each in self.exchanges)
        self.circumstances.disturbances.append(disturbance.kind)
        self.struck.append((disturbance.kind, device))
        self._note(f"{disturbance.kind} at {device.name}, on {disturbance.trigger}")
        with DISTURB[disturbance.kind](self._home, device):
            self._may_repair.wait(disturbance.seconds or None)

    def _is_displaced(self):
        """Return whether another model has just taken the memory of a standby, and no spare has replaced that yet."""
        is_released_evicted = any(
            event["ev"] == "unload" and event["model"] == CHAT and event["at"] in self._home.released
            for event in self.events()
        )
        return bool(checks.displaced_spares(self._home)) or (
            is_released_evicted and checks.is_unprotected(self._entries[0])
        )

    def _has_occurred(self, trigger):
        if trigger == "decode":
            return len(self.exchanges[0].response.text) >= _DECODED
        return any(map(EVENTS[trigger], self.events()))

    def _victim(self, hop):
        """Return a device on the step's first route, or any other if all of those were disturbed already."""
        signature = next((event["signature"] for event in self.events() if event["ev"] == "route"), "")
        untouched = [each for each in self._home.devices if all(each is not device for _, device in self.struck)]
        on_route = [each for each in untouched if each.name in re.findall(r"(d\d)\[", signature)] or untouched
        return on_route[hop % len(on_route)]
