"""Runs the daemon's store reads in dedicated threads, because an unreachable network share can block indefinitely."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar, TypeVarTuple

import trio

# At most this many store reads run concurrently.
_THREADS: Final = 16
_limiter: Final[trio.lowlevel.RunVar[trio.CapacityLimiter]] = trio.lowlevel.RunVar("store threads")
_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")


async def in_store_thread(read: Callable[[*_Arguments], _Result], *arguments: *_Arguments) -> _Result:
    """Run the blocking function ``read`` in a thread, and return its result.

    A cancelled caller does not wait for the thread, and the thread does not count against trio's default thread limit.
    """
    try:
        limiter = _limiter.get()
    except LookupError:
        limiter = trio.CapacityLimiter(_THREADS)
        _limiter.set(limiter)
    return await trio.to_thread.run_sync(read, *arguments, abandon_on_cancel=True, limiter=limiter)
