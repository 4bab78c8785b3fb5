"""The partner's side of tensor parallelism, which serves matmul requests with one thread per leader.

The stage's own work has priority, so requests are declined while it holds ``lock``. A thread exits when its connection
closes or has been idle for `IDLE_TIMEOUT_S`.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Mapping
from typing import Final

import numpy as np

from meshd.errors import BadFrame, Busy, EngineFailed, MeshdError
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.matmul import MAX_DECODE_ROWS, STRIPE, Matrix, Multiplier
from meshd.inference.llama_engine.tensor_parallel.channel import MatmulRequest, MatmulResult, SealedChannel
from meshd.links.codec import pack, unpack_untrusted

# A partner computes matmuls for at most this many other nodes at once.
MAX_LEADERS: Final = 4
ACCEPT_TIMEOUT_S: Final = 10.0
IDLE_TIMEOUT_S: Final = 60.0
_HANDSHAKE_TIMEOUT_S: Final = 0.5


class Partner:
    """Computes parts of matmuls on behalf of tensor-parallel leaders.

    ``matrices`` holds the matrices that can be split, by name. They and ``multiplier`` are used only under ``lock``.
    """

    def __init__(self, matrices: Mapping[str, Matrix], multiplier: Multiplier, lock: threading.Lock) -> None:
        self._matrices, self._multiplier, self._lock = matrices, multiplier, lock
        self._threads: list[threading.Thread] = []

    def listen(self, host: str, key: bytes) -> int:
        """Listen on ``host`` for a single leader that knows ``key``, and return the port. Raises Busy or EngineFailed."""
        self._threads = [thread for thread in self._threads if thread.is_alive()]
        if len(self._threads) >= MAX_LEADERS:
            raise Busy(f"it computes for {MAX_LEADERS} nodes already")
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server((host, 0), family=family, dualstack_ipv6=host == "::")
        except (OSError, ValueError) as error:
            raise EngineFailed(f"it cannot listen on {host}: {error}") from error
        port = int(listener.getsockname()[1])
        self._threads.append(threading.Thread(target=self._serve, args=(listener, key), name="partner", daemon=True))
        self._threads[-1].start()
        return port

    def _serve(self, listener: socket.socket, key: bytes) -> None:
        with contextlib.suppress(OSError, MeshdError):  # On any error, the leader sees the connection close.
            with listener:
                channel = _accept(listener, key)
            with contextlib.closing(channel):
                message: bytes | None = b""
                while message is not None:
                    channel.send(message and pack(self._result_untrusted(message)))
                    message = channel.receive_untrusted(IDLE_TIMEOUT_S)

    def _result_untrusted(self, message: bytes) -> MatmulResult:
        order = unpack_untrusted(message, MatmulRequest)
        if not self._lock.acquire(blocking=False):
            return MatmulResult([])
        try:
            return MatmulResult([self._part_untrusted(order.rows, *part).tobytes() for part in order.parts])
        finally:
            self._lock.release()

    def _part_untrusted(self, rows: bytes, name: str, start: int) -> Array:
        matrix = self._matrices.get(name)
        if matrix is None or start % STRIPE or start >= matrix.rows:
            raise BadFrame(f"no matrix {name!r} with a stripe at {start}")
        n, rest = divmod(len(rows), 4 * matrix.width)
        if rest or not 0 < n <= MAX_DECODE_ROWS:
            raise BadFrame(f"{len(rows)} bytes are no rows for {name}")
        return self._multiplier.product(matrix, np.frombuffer(rows, np.float32).reshape(n, -1), start, matrix.rows)


def _accept(listener: socket.socket, key: bytes) -> SealedChannel:
    """Return the first connection that opens with a ping encrypted with ``key``. Raises TimeoutError."""
    deadline = time.monotonic() + ACCEPT_TIMEOUT_S
    while (left_s := deadline - time.monotonic()) > 0:
        listener.settimeout(left_s)
        channel = SealedChannel(listener.accept()[0], key, leads=False, send_s=IDLE_TIMEOUT_S)
        with contextlib.suppress(OSError, BadFrame):
            if channel.receive_untrusted(_HANDSHAKE_TIMEOUT_S, most_bytes=0) is not None:
                return channel
        channel.close()
    raise TimeoutError
