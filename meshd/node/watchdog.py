"""Watchdog: restarts a daemon whose event loop is stuck.

The process re-execs with the same arguments, so this works from a terminal, cron, Termux:Boot or a container. systemd's
watchdog (see `node.systemd`) still covers a call that holds the GIL.

A thread pings the loop every 5 s. It counts unanswered pings rather than time: a suspended laptop or a process stopped by
SIGSTOP, strace or gdb sends none, and a busy machine slows both threads alike. A Python debugger stops only the loop, so restarts
are disabled while one is loaded.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NoReturn

import trio

from meshd import system
from meshd.eventlog import is_writable

# The watchdog thread pings the event loop at this interval.
PING_S: Final = 5.0
# The daemon restarts after this many missed pings, which is within a minute. Peers fail over within seconds, so the
# wait only delays this node's return.
LIMIT: Final = 11
_STACK_DUMP_TIMEOUT_S: Final = 5.0
# The watchdog does not restart the daemon while one of these debugger modules is loaded.
_DEBUGGERS: Final = {"bdb", "pydevd"}

_log = logging.getLogger(__name__)


class Watchdog:
    """A context manager that restarts the daemon if the current trio event loop stops responding.

    If ``stopping`` returns true, a stuck daemon exits instead.
    """

    def __init__(self, stopping: Callable[[], bool], restart: Callable[[bool], Any] | None = None) -> None:
        self._stopping = stopping
        self._restart = restart or _restart
        self._unanswered = 0
        self._ended = threading.Event()

    def __enter__(self) -> Watchdog:
        ask = partial(trio.lowlevel.current_trio_token().run_sync_soon, idempotent=True)
        threading.Thread(target=self._watch, args=(ask,), name="watchdog", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()

    def _watch(self, ask: Callable[[Callable[[], None]], None]) -> None:
        while not self._ended.wait(PING_S):
            try:
                self.ping(ask)
            except trio.RunFinishedError:
                return

    def ping(self, ask: Callable[[Callable[[], None]], None]) -> None:
        """Ping the loop; restart the daemon after `LIMIT` unanswered pings."""
        if self._unanswered >= LIMIT and not _DEBUGGERS & sys.modules.keys():
            self._restart(not self._stopping())
        self._unanswered += 1
        ask(self._answered)

    def _answered(self) -> None:
        self._unanswered = 0


def _restart(again: bool) -> NoReturn:
    """Log every thread's stack, then re-execute the daemon if ``again`` is true, or else exit."""
    try:
        writing = threading.Thread(target=_log_stacks, args=(again,), daemon=True)
        writing.start()
        # The wait is limited, because a blocked stderr may be why the loop is stuck.
        writing.join(_STACK_DUMP_TIMEOUT_S)
        if again:
            # The delay lets the workers notice their closed sockets, exit and free their memory.
            system.restart(after_s=2)
    finally:
        os._exit(1)


def _log_stacks(again: bool) -> None:
    if is_writable(sys.stderr):
        faulthandler.dump_traceback(sys.stderr)
    _log.error("the event loop is stuck (its threads are above): this node %s", "restarts" if again else "ends")
