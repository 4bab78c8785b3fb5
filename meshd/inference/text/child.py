"""Manages a child process that handles the requests in `messages.py` one at a time.

Calls are shielded, so cancellation never leaves a partial message. A child that times out is killed, and the next call
starts a new one, so a request that hangs or crashes the child affects no other request. Time spent waiting for a CPU
does not count towards the timeout.

Calls raise `ResourceLimitExceeded` for such a request, EngineFailed if no child can be started, Busy if too many calls
are queued or no memory comes, or the error that the child reports.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Final, TypeVar

import trio

from meshd.errors import BadFrame, Busy, CallerError, ContextLengthExceeded, EngineFailed, GrammarFailed, ModelRefused
from meshd.inference.text import messages as wire
from meshd.links.codec import unpack_untrusted
from meshd.memory_ledger import MemoryNeed, ledger
from meshd.system.process import Child

_START_TIMEOUT_S: Final = 60.0
# A call raises Busy if this many calls are already queued for the child process. The limit exceeds the number of
# requests that a node accepts.
_MAX_WAITING: Final = 2048
# The tokenizer runs on one thread, because each extra thread would count against the child's memory limit.
_ENVIRONMENT: Final = {"TOKENIZERS_PARALLELISM": "false"}

_T = TypeVar("_T")


class ResourceLimitExceeded(Exception):
    """A request took more time or memory than a child may use. The message says which."""


class _ChildLost(Exception):
    """The child process exited or was killed. ``slow`` is true if it was killed because it timed out."""

    def __init__(self, reason: str, *, slow: bool) -> None:
        super().__init__(reason)
        self.slow = slow


class TextChild:
    """Starts ``python -m module`` on demand. The child may exit on its own when idle."""

    def __init__(
        self, nursery: trio.Nursery, module: str, arguments: Sequence[str], log: Callable[[str], None]
    ) -> None:
        self._nursery = nursery
        self._module = module
        self._arguments = arguments
        self._log = log
        self._lock = trio.Lock()
        self._child: Child | None = None
        self._buffer = bytearray()
        self._closed = False

    @property
    def pid(self) -> int | None:
        """The child's process id, or None if it is not running."""
        return None if self._child is None or self._child.gone.is_set() else self._child.pid

    async def call(self, request: bytes, shape: type[_T], limit_s: float, need: MemoryNeed | None = None) -> _T:
        """Send an encoded request and return its response. Time spent queued does not count towards the limit.

        ``need`` is the memory that the request takes, unless the model's capacity covers that.
        """
        if self._lock.statistics().tasks_waiting >= _MAX_WAITING:
            raise Busy("too many texts wait for the tokenizer")
        reserving = ledger().reserve(need) if need and need.size_bytes else nullcontext()
        async with self._lock, reserving:
            with trio.CancelScope(shield=True):
                answer = await self._answer(request, limit_s)
        return _expect(answer, shape)

    async def start(self) -> None:
        """Start the child process now, so that the next call does not have to wait for it."""
        async with self._lock:
            await self._running()

    async def stop(self) -> None:
        """Stop the child once the queued calls have finished. The next call starts a new one."""
        async with self._lock:
            if self._child is not None:
                await self._child.aclose()

    async def aclose(self) -> None:
        """Stop the child process permanently. Calling this again is harmless."""
        self._closed = True
        if self._child is not None:
            await self._child.aclose()

    async def _answer(self, request: bytes, limit_s: float) -> wire.TextAnswer:
        """Send a request to the child and return its response.

        Calls are idempotent, so the request is retried on a new child if the first failure may have had an unrelated
        cause: the child hung before it began the request, or was killed externally.
        """
        for last in (False, True):
            child, began = await self._running(), False
            try:
                _expect(await self._exchange(child, request, limit_s), wire.Began)
                began = True
                return await self._exchange(child, b"", limit_s)
            except _ChildLost as lost:
                if began and lost.slow:
                    raise ResourceLimitExceeded(f"more than {limit_s:.1f} s") from None
                if last and began and not self._closed:
                    raise ResourceLimitExceeded(f"too much memory ({lost})") from None
                if last:
                    raise EngineFailed(f"the text worker died: {lost}") from None
        raise AssertionError("unreachable")

    async def _running(self) -> Child:
        if self._closed:
            raise EngineFailed("the text worker has been stopped")
        if self._child is None or self._child.gone.is_set():
            self._buffer.clear()
            try:
                self._child = await Child.start(
                    self._nursery, self._module, self._arguments, environment=_ENVIRONMENT, log=self._log
                )
                hello = await self._exchange(self._child, b"", _START_TIMEOUT_S)
            except (OSError, _ChildLost) as error:
                # The system may be out of file descriptors or memory. The next call retries.
                raise EngineFailed(f"the text worker did not start: {error}") from error
            if isinstance(hello, wire.TextError):
                await self._child.aclose()
                raise ModelRefused(hello.message)
        return self._child

    async def _exchange(self, child: Child, data: bytes, limit_s: float) -> wire.TextAnswer:
        """Send ``data``, if any, and receive one message. On failure, stop the child and raise `_ChildLost`."""
        try:
            with child.fail_after(limit_s):
                if data:
                    await child.stream.send_all(data)
                size = wire.length(await self._receive(child, wire.LENGTH.size))
                return unpack_untrusted(await self._receive(child, size), wire.TextAnswer)
        except trio.TooSlowError:
            await child.aclose(0)
            raise _ChildLost(f"no answer in {limit_s:.0f} s", slow=True) from None
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError, EOFError, ValueError, BadFrame) as error:
            await child.aclose()
            raise _ChildLost(child.reason or str(error), slow=False) from None

    async def _receive(self, child: Child, size: int) -> bytes:
        while len(self._buffer) < size:
            data = await child.stream.receive_some(256 << 10)
            if not data:
                raise EOFError
            self._buffer += data
        taken = bytes(self._buffer[:size])
        del self._buffer[:size]
        return taken


def _expect(answer: wire.TextAnswer, shape: type[_T]) -> _T:
    """Return the reply ``answer`` if it is of the type ``shape``. Otherwise raise the error that the child reported."""
    if isinstance(answer, shape):
        return answer
    if not isinstance(answer, wire.TextError):
        raise EngineFailed(f"the text worker answered with {type(answer).__name__}")
    for error in (CallerError, ContextLengthExceeded, GrammarFailed):
        if answer.code == error.code:
            raise error(answer.message, param=answer.param)
    raise EngineFailed(answer.message)
