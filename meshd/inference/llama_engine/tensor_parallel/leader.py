"""The leader's side of tensor parallelism, which splits matmuls and covers for a late or failed partner.

It maintains these invariants:

* Results are bit-identical to computing alone. Both sides compute one stripe of each request, and a mismatch ends the
  pairing.
* At most one request is in flight. The leader waits no longer than it would take to compute that part itself, and sends
  no more requests until a late response has arrived.
* A misbehaving partner never causes an exception. The problem is recorded in `Leader.fault` instead.
"""

from __future__ import annotations

import socket
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import numpy as np

from meshd.errors import BadFrame, EngineFailed
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.matmul import STRIPE, Matrix, Multiplier
from meshd.inference.llama_engine.tensor_parallel.balance import Balance
from meshd.inference.llama_engine.tensor_parallel.channel import MatmulRequest, MatmulResult, SealedChannel
from meshd.links.codec import pack, unpack_untrusted

MAX_ROUND_TRIP_MS: Final = (
    # A partner is rejected if its round-trip time exceeds this, because latency would cancel the speedup. Wi-Fi is
    # rarely this fast.
    2.5
)
RESPONSE_TIMEOUT_S: Final = 10.0
# Connecting and sending time out after this many seconds. The limit is short, because decode is blocked meanwhile.
_CONNECT_S: Final = 0.25
# The round-trip time is the median of up to this many pings.
_PINGS: Final = 9
# The leader waits this much longer for the partner's result than it would take to compute that part itself.
_GRACE_S: Final = 0.001
_BUSY_BACKOFF_S: Final = 0.25  # A partner that reports being busy gets no requests for this long.

Group = Sequence[Matrix]
"""A group is a list of matrices that multiply the same input, and so share one round trip to the partner."""


class Leader:
    """The leader's connection to a partner. Raises EngineFailed if the partner is unreachable or the link is too slow."""

    def __init__(self, host: str, port: int, key: bytes, multiplier: Multiplier) -> None:
        self.fault = ""
        self.products = 0  # This counts the matmuls that the partner has contributed to.
        self._multiplier = multiplier
        self._balances: defaultdict[object, Balance] = defaultdict(Balance)
        self._unanswered = 0
        self._asked_at = self._busy_until = 0.0
        try:
            sock = socket.create_connection((host, port), _CONNECT_S)
        except OSError as error:
            raise EngineFailed(
                f"its port {port} cannot be reached ({error}); a firewall must allow the peer"
            ) from error
        self._channel = SealedChannel(sock, key, leads=True, send_s=_CONNECT_S)
        self.round_trip_ms = 1e3 * self._round_trip_s()
        if self.round_trip_ms > MAX_ROUND_TRIP_MS:
            self.close(
                f"a round trip takes {self.round_trip_ms:.1f} ms, and tensor parallelism needs at most {MAX_ROUND_TRIP_MS} ms"
            )
        if self.fault:
            raise EngineFailed(self.fault)

    def close(self, fault: str) -> None:
        """End the pairing, and record ``fault`` unless a reason is already recorded."""
        self.fault = self.fault or fault
        self._channel.close()

    def keep_alive(self) -> None:
        """Ping the partner, or end the pairing if its response is overdue. Call this about once a second."""
        if self._caught_up():
            self._send(b"")
        elif time.perf_counter() > self._asked_at + RESPONSE_TIMEOUT_S:
            self.close(f"no answer for {RESPONSE_TIMEOUT_S:g} s")

    def shares(self, group: Group, n: int) -> bool:
        """Whether this group's matmuls of ``n`` rows should be split with the partner now."""
        now = time.perf_counter()
        return not self.fault and now >= self._busy_until and self._balance(group, n).pays(now)

    def products_of(self, group: Group, rows: Array) -> list[Array]:
        """Return the product of ``rows`` with each matrix in ``group``."""
        balance, began = self._balance(group, len(rows)), time.perf_counter()
        if (alone_s := balance.alone_s) is not None and self.shares(group, len(rows)) and self._caught_up():
            whole, waited_s = self._shared(group, rows, balance.share, patience_s=balance.share * alone_s + _GRACE_S)
            # The timing is ignored if the partner declined because it was busy.
            if (now := time.perf_counter()) >= self._busy_until:
                balance.record_shared(now, waited_s=waited_s, took_s=now - began)
            return whole
        whole = [self._multiplier.product(matrix, rows, 0, matrix.rows) for matrix in group]
        if alone_s is None:
            balance.record_alone(time.perf_counter() - began)
        return whole

    def _shared(self, group: Group, rows: Array, share: float, *, patience_s: float) -> tuple[list[Array], float]:
        """Compute a group's matmuls together with the partner, and return them with the seconds spent waiting for it."""
        product, cuts = self._multiplier.product, [_cut(matrix.rows, share) for matrix in group]
        parts = list(zip(group, cuts, strict=True))
        self._send(pack(MatmulRequest([(matrix.name, cut) for matrix, cut in parts], rows.tobytes())))
        ours = [product(matrix, rows, 0, cut + STRIPE * (matrix is group[0])) for matrix, cut in parts]
        message, waited_s = self._receive(0.0), 0.0
        if message is None:
            began = time.perf_counter()
            message, waited_s = self._receive(patience_s), time.perf_counter() - began
        theirs = self._parts_untrusted(message, group, cuts, ours[0]) if message else None
        self.products += theirs is not None
        theirs = theirs or [product(matrix, rows, cut, matrix.rows) for matrix, cut in parts]
        halves = zip(ours, cuts, theirs, strict=True)
        return [np.concatenate([own[:, :cut], other], axis=1) for own, cut, other in halves], waited_s

    def _balance(self, group: Group, n: int) -> Balance:
        return self._balances[group[0].kind, len(group), n.bit_length()]

    def _parts_untrusted(self, message: bytes, group: Group, cuts: list[int], first: Array) -> list[Array] | None:
        """Decode the partner's matmul results. Returns None if the partner is busy or the results are invalid.

        ``first`` is the leader's own result for the first matrix. Both sides computed its last few columns, which must
        match.
        """
        try:
            parts = unpack_untrusted(message, MatmulResult).parts
        except BadFrame:
            parts = [b""]
        if not parts:
            self._busy_until = time.perf_counter() + _BUSY_BACKOFF_S
            return None
        sizes = [4 * len(first) * (matrix.rows - cut) for matrix, cut in zip(group, cuts, strict=True)]
        if [len(part) for part in parts] == sizes:
            found = [np.frombuffer(part, np.float32).reshape(len(first), -1) for part in parts]
            agrees = found[0][:, :STRIPE].tobytes() == first[:, -STRIPE:].tobytes()
            if agrees and all(np.isfinite(part).all() for part in found):
                return found
        self.close(f"its product with {group[0].name} differs from this node's")
        return None

    def _round_trip_s(self) -> float:
        times, deadline = list[float](), time.perf_counter() + _CONNECT_S
        while len(times) < _PINGS and (began := time.perf_counter()) < deadline:
            self._send(b"")
            self._receive(deadline - began)
            times.append(time.perf_counter() - began)
        return statistics.median(times)

    def _caught_up(self) -> bool:
        """Discard late responses, and return True if none is outstanding and the pairing is healthy."""
        while self._unanswered and self._receive(0.0) is not None:
            pass
        return not (self._unanswered or self.fault)

    def _send(self, message: bytes) -> None:
        self._unanswered, self._asked_at = self._unanswered + 1, time.perf_counter()
        try:
            self._channel.send(message)
        except OSError as error:
            self.close(str(error))

    def _receive(self, timeout_s: float) -> bytes | None:
        try:
            message = None if self.fault else self._channel.receive_untrusted(timeout_s)
        except (OSError, BadFrame) as error:
            self.close(str(error))
            return None
        self._unanswered -= message is not None
        return message


def _cut(rows: int, share: float) -> int:
    """Return the matrix row at which the partner's part begins. Each side gets at least `STRIPE` rows."""
    return STRIPE * min(rows // STRIPE - 1, max(1, round(rows * (1.0 - share) / STRIPE)))
