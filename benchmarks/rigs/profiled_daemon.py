"""A command prefix that runs a daemon of any version under a profiler: ``python -P THIS_FILE python -P -m meshd start …``.

On `REPORT_SIGNAL`, the daemon writes what it has recorded since the last report to `report_file`. This file imports nothing
from the benchmarks, because a release's folder does not have them. Times are seconds on a clock that all processes share.
"""

import json
import runpy
import signal
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path

import trio

from meshd.chain.streams import SessionStreams
from meshd.inference.engine import Ran
from meshd.inference.worker.client import WorkerEngine
from meshd.links.transport import SocketTransport

PREFIX = (sys.executable, "-P", __file__)
REPORT_SIGNAL = signal.SIGUSR2
# Tasks of every kind wait in these modules, so a cause is named after their caller.
_SHARED_MODULES = (
    "meshd.hosting.wakeup",
    "meshd.links.stream",
    "meshd.links.transport",
    "meshd.models.storage.store_thread",
    "meshd.system.",
)


def report_file(state):
    return state.with_suffix(".profile")


class Profiler(trio.abc.Instrument):
    """Records the CPU time of each task by the function in which it woke, and the events on the path of a token."""

    def __init__(self):
        self._cpu_s = Counter()
        self._runs = Counter()
        self._events = []
        self._cause = ""
        self._charged_s = 0.0
        self._reported_s = 0.0
        self._woke_at = 0.0
        self._is_sending = False

    def after_io_wait(self, timeout):
        if timeout > 0:
            self._woke_at = time.perf_counter()
            self._runs["event loop"] += 1

    def before_task_step(self, task):
        self._charge("event loop")
        self._cause = _cause_of(task)
        self._runs[self._cause] += 1
        self._charge("profiler")

    def after_task_step(self, _task):
        self._charge(self._cause)

    def _charge(self, cause):
        now_s = time.thread_time()
        self._cpu_s[cause] += now_s - self._charged_s
        self._charged_s = now_s

    def _note(self, kind, **fields):
        self._events.append({"kind": kind, "at": time.perf_counter(), "woke_at": self._woke_at, **fields})

    def trace_steps(self):
        """Record when a decode step goes to the worker, comes back, and is written to a link."""
        submit = WorkerEngine.submit
        send = SessionStreams.send
        write = SocketTransport.write

        def traced_settle(settle, outcome):
            if isinstance(outcome, Ran):
                self._note("computed", compute_s=outcome.compute_ms / 1000, queue_s=outcome.queue_ms / 1000)
            settle(outcome)

        def traced_submit(engine, run, settle):
            if run.start < run.prompt_len:
                return submit(engine, run, settle)
            self._is_sending = False
            self._note("submitted", layer=run.layers.start)
            return submit(engine, run, partial(traced_settle, settle))

        def traced_send(streams, to, message, *rest, **named):
            is_remote = to != streams._self
            self._is_sending |= is_remote and message.KIND in ("chain.step", "chain.reply")
            return send(streams, to, message, *rest, **named)

        def traced_write(transport, data):
            if self._is_sending:
                self._is_sending = False
                self._note("sent")
            return write(transport, data)

        WorkerEngine.submit = traced_submit
        SessionStreams.send = traced_send
        SocketTransport.write = traced_write

    def report(self, file):
        self._charge("event loop")
        self._cpu_s["other threads"] = time.process_time() - self._reported_s - self._cpu_s.total()
        unfinished = file.with_suffix(".part")
        unfinished.write_text(json.dumps({"cpu_s": self._cpu_s, "runs": self._runs, "events": self._events}))
        unfinished.replace(file)
        for records in (self._cpu_s, self._runs, self._events):
            records.clear()
        self._reported_s = time.process_time()
        self._charged_s = time.thread_time()


def _cause_of(task):
    """Return the innermost function of meshd in which ``task`` waits."""
    cause = task.name
    coroutine = task.coro
    while frame := getattr(coroutine, "cr_frame", None):
        module = frame.f_globals["__name__"]
        is_in_a_package = module.startswith("meshd.") and module.count(".") > 1
        if is_in_a_package and not module.startswith(_SHARED_MODULES):
            cause = f"{module}.{frame.f_code.co_name}"
        coroutine = coroutine.cr_await
    return cause.removeprefix("meshd.")


def main():
    del sys.argv[: sys.argv.index("meshd")]
    file = report_file(Path(sys.argv[sys.argv.index("--state-dir") + 1]))
    profiler = Profiler()
    profiler.trace_steps()
    trio.run = partial(trio.run, instruments=[profiler])
    signal.signal(REPORT_SIGNAL, lambda *_: profiler.report(file))
    runpy.run_module("meshd", run_name="__main__")


if __name__ == "__main__":
    main()
