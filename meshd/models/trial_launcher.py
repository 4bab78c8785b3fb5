"""Launches trial runs: the child processes that record a model's qspec (`inference/worker/record_qspec.py`).

Every trial run takes a turn of the background scheduler and reserves its memory.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from meshd.background import BackgroundScheduler
from meshd.background_policy import BackgroundJob, JobPace
from meshd.memory_ledger import MemoryNeed
from meshd.system.job_lines import JobLine
from meshd.system.jobs import JobResult, run_job
from meshd.system.python import module_command
from meshd.vocabulary import MB, LayerRange

# The recorder needs at least this much memory. It maps the weights, a few layers at a time.
_RECORDER: Final = MemoryNeed("the trial run", 128 * MB)
_STOP_POLL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class TrialJob:
    """A trial run of the model in ``folder``, or only of its ``layers``.

    It resumes from the temporary file ``draft``, and writes to ``out`` instead of the folder if that is given.
    """

    folder: Path
    draft: Path | None = None
    layers: LayerRange | None = None
    out: Path | None = None

    def command(self) -> list[str]:
        command = module_command("meshd.inference.worker.record_qspec", self.folder)
        if self.out is not None:
            command += ["--out", str(self.out)]
        elif self.draft is not None:
            command += ["--draft", str(self.draft)]
        if self.layers is not None:
            command += ["--layers", str(self.layers.start), str(self.layers.end)]
        return command


async def run_trial(
    trial: TrialJob,
    background: BackgroundScheduler,
    on_line: Callable[[JobLine], None],
    is_awaited: Callable[[], bool] = lambda: True,
) -> JobResult:
    """Run a trial to its end, in the background unless someone waits for it. Raises OSError."""
    while (done := await _run_at_one_priority(trial, background, on_line, is_awaited)) is None:
        pass
    return done


async def _run_at_one_priority(
    trial: TrialJob, background: BackgroundScheduler, on_line: Callable[[JobLine], None], is_awaited: Callable[[], bool]
) -> JobResult | None:
    """Run the recorder at the current priority. If it must change or pause, terminate it and return None.

    The process has to be restarted because only root can raise the priority of a running process.
    """
    done: JobResult | OSError | None = None

    async def watch() -> None:
        await background.until(lambda: background.policy.pace(turn) is not pace)
        nursery.cancel_scope.cancel()

    async with background.turn(BackgroundJob.TRIAL_RUN, is_awaited=is_awaited) as turn, trio.open_nursery() as nursery:
        pace = background.policy.pace(turn)
        flags = [] if pace is JobPace.NORMAL else ["--background"]
        nursery.start_soon(watch)
        try:
            done = await run_job([*trial.command(), *flags], on_line=on_line, says_on_stdout=True, need=_RECORDER)
        except OSError as error:
            done = error  # The error is raised outside the nursery, which would wrap it in an exception group.
        nursery.cancel_scope.cancel()
    if isinstance(done, OSError):
        raise done
    return done


class TrialThread:
    """Runs a trial for a command, which has no event loop. Call `stop` when its result is no longer needed."""

    def __init__(self, trial: TrialJob, *, is_awaited: bool) -> None:
        self._lines: queue.SimpleQueue[JobLine | None] = queue.SimpleQueue()
        self._stopping = threading.Event()
        self._thread = ThreadPoolExecutor(1)
        self._done = self._thread.submit(trio.run, self._run, trial, is_awaited)
        self._done.add_done_callback(lambda _done: self._lines.put(None))

    @property
    def has_ended(self) -> bool:
        return self._done.done()

    def lines(self) -> Iterator[JobLine]:
        """Yield the recorder's output until it ends."""
        return iter(self._lines.get, None)

    def result(self) -> JobResult:
        """Wait for the recorder's end, and return its result. Raises OSError."""
        done = self._done.result()
        if isinstance(done, OSError):
            raise done
        return done

    def stop(self) -> None:
        self._stopping.set()
        self._thread.shutdown()

    async def _run(self, trial: TrialJob, is_awaited: bool) -> JobResult | OSError:
        async def cancel_on_stop() -> None:
            while not self._stopping.is_set():
                await trio.sleep(_STOP_POLL_S)
            nursery.cancel_scope.cancel()

        done: JobResult | OSError = InterruptedError("the trial run was stopped")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on_stop)
            try:
                done = await run_trial(trial, BackgroundScheduler(), self._lines.put, lambda: is_awaited)
            except OSError as error:
                done = error
            nursery.cancel_scope.cancel()
        return done
