"""The main loop of a worker with an embedding model, which computes one pass per iteration.

Tenants are served round-robin, and so are each tenant's calls. A query therefore waits for only a few texts of another
client's bulk job. Invariants: every call gets exactly one reply, and a cancelled call is dropped before the next pass.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, runtime_checkable

from meshd import system
from meshd.errors import CallerError, MeshdError
from meshd.inference.pooling import PoolInputs, TokenInput
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall, WorkerLink, to_error_reply

_IDLE_POLL_S: Final = 0.25  # An idle loop wakes at this interval, so that its liveness counter advances.
# The memory allocated for long inputs is released after this many idle iterations.
_IDLE_POLLS_BEFORE_RELEASE: Final = 40


@runtime_checkable
class Embedder(Protocol):
    """The interface of a loaded embedding model, as `PoolingLoop` uses it."""

    def pool(self, inputs: Sequence[TokenInput], *, probing: bool) -> list[bytes]:
        """Compute as many leading ``inputs`` as fit in one pass, and return their results (see `PoolInputs`).

        Raises BadTensor or ContextLengthExceeded.
        """
        ...

    def hold(self, kv_bytes: int) -> int:
        """Set the memory budget, and return the length in tokens of the longest input that fits."""
        ...

    def use_threads(self, threads: int) -> None: ...

    def rest(self) -> None:
        """Release the memory that was allocated for long inputs."""
        ...


@dataclass(slots=True)
class _Call:
    number: int
    ask: PoolInputs
    results: list[bytes] = field(default_factory=list)


class PoolingLoop:
    """The main loop that serves the daemon's calls with the embedding model ``embedder``."""

    def __init__(self, embedder: Embedder, link: WorkerLink, vitals: Vitals) -> None:
        self._embedder, self._link, self._vitals = embedder, link, vitals
        self._lines: dict[str, deque[_Call]] = {}  # Each tenant has a queue, and the first tenant is served next.
        self._idle_turns = 0

    def turn(self) -> None:
        """Accept new calls and compute one pass. Raises EOFError when the daemon has disconnected."""
        for arrival in self._link.take(0.0 if self._lines else _IDLE_POLL_S):
            if isinstance(arrival, Withdrawn):
                self._withdraw(arrival.number)
            else:
                self._accept(arrival)
        self._idle_turns = 0 if self._lines else self._idle_turns + 1
        self._vitals.begin()
        if self._lines:
            self._compute_next()
        elif self._idle_turns == _IDLE_POLLS_BEFORE_RELEASE:
            self._embedder.rest()
            system.trim_heap()
        self._vitals.finish()
        self._vitals.tick += 1
        self._vitals.queue = sum(map(len, self._lines.values()))

    def _accept(self, call: WorkerCall) -> None:
        try:
            if call.message.kind == PoolInputs.KIND:
                ask = PoolInputs.read_untrusted(call.message)
                self._lines.setdefault(ask.tenant, deque()).append(_Call(call.number, ask))
            elif call.message.kind == messages.ResizeKv.KIND:
                tokens = self._embedder.hold(messages.ResizeKv.read_untrusted(call.message).kv_bytes)
                self._link.reply(call.number, messages.Positions(tokens).message())
            else:
                raise CallerError("this model only embeds or reranks whole texts: it has no sessions and no stages")
        except MeshdError as error:
            self._link.fail(call.number, error)

    def _withdraw(self, number: int) -> None:
        left = ((tenant, deque(c for c in line if c.number != number)) for tenant, line in self._lines.items())
        self._lines = {tenant: line for tenant, line in left if line}

    def _compute_next(self) -> None:
        tenant = next(iter(self._lines))
        line = self._lines.pop(tenant)
        call = line.popleft()
        given = call.ask.inputs[len(call.results) :]
        try:
            results = self._embedder.pool(given, probing=call.ask.probing)
        except Exception as error:  # noqa: BLE001  # A failed call must not affect the others.
            self._fail(call.number, error)
        else:
            call.results += results
            self._vitals.rows += sum(each.tokens for each in given[: len(results)])
            if len(call.results) < len(call.ask.inputs):
                line.append(call)
            else:
                self._vitals.runs += 1
                self._link.reply(call.number, messages.Rows(b"".join(call.results)).message())
        if line:
            self._lines[tenant] = line

    def _fail(self, number: int, error: Exception) -> None:
        self._vitals.failed += 1
        self._link.fail(number, to_error_reply(error))
