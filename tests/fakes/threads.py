"""Threads for virtual time, which jumps ahead while a real thread works."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import trio


async def inline(sync_fn: Callable[..., Any], *args: Any, **_options: Any) -> Any:
    """Replaces `trio.to_thread.run_sync`: a thread that is done before anybody else runs."""
    await trio.lowlevel.checkpoint()
    return sync_fn(*args)
