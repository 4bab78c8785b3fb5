"""Precomputes the next decode step of an unsharded session during a token's round trip to the entry node.

The engine then does not wait for the network, and a batch stays together whenever its tokens return. Only the timing
changes. If the entry node requests a different step, the precomputed one is rolled back.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from meshd.inference.engine import Ran, Run
from meshd.inference.worker.kv.sessions import Sessions
from meshd.inference.worker.stage import Array, Stage
from meshd.inference.worker.state import State
from meshd.vocabulary import SessionId

# Precomputation pauses for about this many steps per session after a step that it cannot predict, meaning one with
# draft tokens or for only some layers. Otherwise batches would start just before such steps arrive, and always make
# them wait.
COOLDOWN_STEPS: Final = 4


@dataclass(slots=True)
class StepAhead:
    """A decode step that is computed before it is requested.

    ``number`` is negative, unlike a call's number. ``logits`` is set once the step has been computed.
    """

    number: int
    run: Run
    logits: Array | None = None
    took_ms: float = 0.0
    batch: int = 1


class RunAhead:
    """Predicts each session's next step, and keeps its logits until they are requested.

    ``allowed`` is called before predicting, and after a misprediction. ``withdraw`` removes a predicted step from the
    queue.
    """

    def __init__(
        self, stage: Stage, sessions: Sessions[State], *, allowed: Callable[[], bool], withdraw: Callable[[int], None]
    ) -> None:
        self._stage = stage
        self._sessions = sessions
        self._allowed = allowed
        self._withdraw = withdraw
        self._numbers = itertools.count(-1, -1)
        # Completed runs and their sampled tokens are kept here until `next_steps_ahead` is called.
        self._sampled: dict[SessionId, tuple[Run, int]] = {}
        self._steps: dict[SessionId, StepAhead] = {}
        self._cooldown_steps_left = 0

    def answered(self, run: Run, ran: Ran) -> None:
        """Record the token that a session's last queued step sampled, so that its next step can be precomputed."""
        draws_one = run.layers.start == 0 and len(ran.choices) == 1
        if draws_one and not (run.guessed or ran.drafts):
            self._cooldown_steps_left = max(0, self._cooldown_steps_left - 1)
            # Do not precompute after a prefill if there is only one session, because its next step often has draft
            # tokens.
            if run.n == 1 or len(self._sessions) > 1:
                self._sampled[run.session] = run, ran.choices[0].token
        elif run.start >= run.prompt_len:
            self._cooldown_steps_left = COOLDOWN_STEPS * len(self._sessions)

    def next_steps_ahead(self) -> list[StepAhead]:
        """Return the next steps for the tokens sampled since the last call. The caller queues them."""
        drawn = self._sampled
        self._sampled = {}
        delays_others = self._cooldown_steps_left and len(self._sessions) > 1
        if not drawn or not self._stage.runs_ahead or delays_others or not self._allowed():
            return []
        steps = []
        for run, token in drawn.values():
            session = self._sessions.get(run.session, run.layers)
            position = run.start + run.n
            if session is not None and run.prompt_len <= position < session.tokens - 1:
                following = structs.replace(run, start=position, n=1, rows=token.to_bytes(4, "little"))
                steps.append(StepAhead(next(self._numbers), following))
        self._steps |= {step.run.session: step for step in steps}
        return steps

    def computed(self, session: SessionId, logits: Array, took_ms: float, batch: int) -> None:
        """Store the result of a session's precomputed step."""
        step = self._steps[session]
        step.logits = logits
        step.took_ms = took_ms
        step.batch = batch

    def take(self, run: Run) -> tuple[Array | None, float, int]:
        """Return the precomputed logits for ``run`` (or None), the compute time to report in ms, and the batch size.

        After a misprediction, the time of the discarded step is reported, so that the entry node sees the true cost of
        speculative decoding. It is left out if precomputation has stopped, because later runs will not have that cost.
        """
        step = self._steps.get(run.session)
        charged_ms = 0.0
        if step is not None and step.logits is not None:
            is_held = self._sessions.get(run.session, run.layers) is not None
            if is_held and run.sampling and _input_of(run) == _input_of(step.run):
                del self._steps[run.session]
                return step.logits, step.took_ms, step.batch
            if len(self._sessions) == 1 and self._allowed():
                charged_ms = step.took_ms
        self.discard(run.session)
        return None, charged_ms, 1

    def discard(self, session: SessionId) -> None:
        """Cancel or roll back a session's precomputed step, if it has one."""
        self._sampled.pop(session, None)
        step = self._steps.pop(session, None)
        if step is None:
            return
        if step.logits is None:
            self._withdraw(step.number)
        elif held := self._sessions.get(session, step.run.layers):
            held.state.truncate(step.run.start)

    def discard_all(self) -> None:
        """Cancel or roll back all precomputed steps."""
        for session in [*self._sampled, *self._steps]:
            self.discard(session)


def _input_of(run: Run) -> tuple[object, ...]:
    """Return the fields of a run that determine its logits."""
    return run.layers, run.start, run.emit, run.prompt_len, run.rows
