"""An in-process worker: the shared worker loop over a `HashStage`, with lists instead of a socket.

It never blocks. Its driver, which is `engine.py` or a simulator, decides when the loop runs and when replies are
delivered.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from meshd.errors import EngineFailed, MeshdError
from meshd.inference.hash_engine.sampler import HashSampler
from meshd.inference.hash_engine.stage import HashCodec, HashStage
from meshd.inference.worker.calls import framing
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall, pick
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.inference.worker.calls.rpc import Answer
from meshd.inference.worker.loop import Loop
from meshd.links.interface import Message


class HashWorker:
    """A worker loop over the synthetic test model, driven by its caller.

    ``clock`` returns monotonic seconds. The loop's own clock is ahead of it by the stage's pending simulated compute
    time.
    """

    def __init__(self, stage: HashStage, config: WorkerConfig, clock: Callable[[], float]) -> None:
        self.stage, self._clock = stage, clock
        self._numbers = itertools.count(1)
        self._calls: dict[int, Answer] = {}
        self._arrivals: list[WorkerCall | Withdrawn] = []
        self._outcomes: deque[tuple[int, Message | MeshdError]] = deque()
        self.vitals = Vitals(self._now)
        self.vitals.kv_total = config.kv_budget_bytes
        codec, sampler = HashCodec(stage.model), HashSampler(stage.model)
        self.loop = Loop(
            stage,
            self,
            config,
            self.vitals,
            self._now,
            codec=codec,
            sampler=sampler,
            fewest_rows=config.prefill_rows,
            copying=True,
        )

    def _now(self) -> float:
        return self._clock() + self.stage.owed_s

    def call(self, message: Message, answer: Answer) -> int:
        """Queue a call until the next `receive`, and return its call id. The callback ``answer`` gets the reply."""
        number = next(self._numbers)
        self._calls[number] = answer
        self._arrivals.append(WorkerCall(number, message, self._clock()))
        return number

    def withdraw(self, number: int) -> bool:
        """Cancel a call. Return False if it has already completed."""
        if wanted := self._calls.pop(number, None) is not None:
            self._arrivals.append(Withdrawn(number))
        return wanted

    def receive(self) -> None:
        """Expire old sessions, and pass the queued calls to the worker's loop."""
        self.loop.expire()
        self.loop.receive(self.take(0.0))

    @property
    def unwanted(self) -> int:
        """The number of undelivered replies whose calls were cancelled."""
        return sum(number not in self._calls for number, _ in self._outcomes)

    def deliver(self) -> None:
        """Deliver the pending replies to their callbacks, which may make new calls."""
        while self._outcomes:
            number, outcome = self._outcomes.popleft()
            if answer := self._calls.pop(number, None):
                answer(outcome)

    def export_within_pass(self) -> None:
        """Serve the KV export calls that do not need to wait for the current pass.

        The results of the pass itself are held until it ends.
        """
        of_the_pass = self._outcomes
        self._outcomes = deque()
        self.loop.export_within_pass()
        self.deliver()
        self._outcomes = of_the_pass

    def fail_all(self, error: MeshdError) -> None:
        """Fail every pending call with ``error``."""
        self._outcomes = deque((number, error) for number in self._calls)
        self.deliver()

    # --- The `loop.Answers` interface, through which the loop receives calls and replies ---

    @property
    def waiting(self) -> int:
        return len(self._arrivals)

    def take(self, _timeout_s: float, /) -> Sequence[WorkerCall | Withdrawn]:
        taken, self._arrivals = self._arrivals, []
        return taken

    def take_early(self, wanted: Callable[[Message], bool], /) -> Sequence[WorkerCall]:
        return pick(self._arrivals, wanted)

    def withdrawn(self, number: int, /) -> bool:
        return number not in self._calls

    def reply(self, number: int, message: Message | None = None) -> None:
        self._outcomes.append((number, message or framing.DONE))

    def fail(self, number: int, error: Exception) -> None:
        self._outcomes.append((number, error if isinstance(error, MeshdError) else EngineFailed(str(error))))

    def corked(self) -> AbstractContextManager[None]:
        return nullcontext()
