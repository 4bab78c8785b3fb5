"""A lone session over the whole model runs one step ahead: the sampled token is computed during its round trip to the entry.

This changes only the timing. If the entry then asks for anything else, the step is taken back.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from meshd.inference.engine import Run
from meshd.inference.worker.calls.link import Vitals
from meshd.inference.worker.kv.sessions import Sessions, State
from meshd.inference.worker.scheduler import BatchWindow
from meshd.inference.worker.stage import Array, Item, RowCodec, Stage
from meshd.vocabulary import SessionId


@dataclass(frozen=True, slots=True)
class _Step:
    """A step that was computed before it was asked for."""

    session: SessionId
    item: Item
    logits: Array
    took_ms: float


class RunAhead:
    """Computes a lone session's next step before it is asked for, and holds at most one such step.

    ``allowed`` is asked before one is computed, and when one is discarded.
    """

    def __init__(
        self,
        stage: Stage,
        sessions: Sessions[State],
        window: BatchWindow,
        vitals: Vitals,
        clock: Callable[[], float],
        *,
        codec: RowCodec,
        allowed: Callable[[], bool],
    ) -> None:
        self._stage = stage
        self._sessions = sessions
        self._window = window
        self._vitals = vitals
        self._clock = clock
        self._codec = codec
        self._allowed = allowed
        self._step: _Step | None = None

    def compute(self, run: Run, token: int) -> int:
        """Compute the token that ``run`` has just drawn, if its session is alone here. Returns the number of rows: 0 or 1."""
        if not self._stage.runs_ahead or len(self._sessions) != 1 or not self._allowed():
            return 0
        session = self._sessions.get(run.session, run.layers)
        if run.layers.start or session is None:
            return 0
        position = run.start + 1
        within_answer = run.prompt_len <= position < session.tokens - 1
        if not within_answer:
            return 0
        rows = self._codec.ids_untrusted(token.to_bytes(4, "little"), 1)
        item = Item(session.state, position, 1, 1, run.prompt_len, rows, spans=run.spans)
        began = self._clock()
        try:
            (logits,) = self._stage.step(run.layers, [item], logits=True)
        except Exception:  # noqa: BLE001  # the run that asks for this step will get the same error
            return 0
        now = self._clock()
        self._step = _Step(run.session, item, logits, (now - began) * 1e3)
        self._sessions.touch(run.session, run.layers, now)
        self._window.ticked([run.session], now, now - began, alone=True)
        self._vitals.rows += 1
        return 1

    def take(self, run: Run, rows: Array) -> tuple[Array | None, float]:
        """Return the logits of ``run`` if they were computed ahead, and the milliseconds that it is charged.

        A different run of that session is charged for the discarded step, so the entry learns what its drafts cost. It is not if
        running ahead has ended, because the runs after it will not pay that.
        """
        step = self._step
        if step is None or step.session != run.session:
            return None, 0.0
        item = step.item
        session = self._sessions.get(run.session, run.layers)
        same_place = (run.start, run.n, run.emit, run.prompt_len) == (item.start, 1, 1, item.prompt_len)
        same_state = session is not None and session.state is item.state
        if same_place and same_state and run.sampling and rows[0] == item.rows[0]:
            self._step = None
            return step.logits, step.took_ms
        charged_ms = step.took_ms if self._allowed() else 0.0
        self.discard()
        return None, charged_ms

    def discard(self) -> None:
        """Take the step back, if there is one."""
        if self._step is not None:
            self._step.item.state.truncate(self._step.item.start)
            self._step = None
