"""Jobs: child processes that do one thing and end, such as a download or the reading of a PDF."""

from __future__ import annotations

import math
import os
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from meshd.system.job_lines import JSON_LINES, JobLine

_KEPT_BYTES: Final = 1 << 16  # of what a job says, the end; and of a single line


@dataclass(frozen=True, slots=True)
class JobResult:
    """How a job ended. ``said`` is the end of its stderr."""

    status: int
    output: bytes
    said: str

    @property
    def last_words(self) -> str:
        """Return the last line of the job's stderr, which names the cause of a failure; "" if there is none."""
        return JobLine.read(self.said.strip().rpartition("\n")[2].strip()).text


async def run_job(
    command: Sequence[str],
    *,
    stdin: bytes = b"",
    limit_s: float = math.inf,
    variables: Mapping[str, str] | None = None,
    on_line: Callable[[JobLine], None] | None = None,
    says_on_stdout: bool = False,
    kill: Callable[[int], None] | None = None,
) -> JobResult:
    """Run a job to its end. Raises OSError if it cannot be started, and trio.TooSlowError after ``limit_s``.

    ``variables`` are added to this process's environment. ``on_line`` gets each line that the job says, at once.
    ``says_on_stdout``: it has no result, and its stdout is for people too.
    A job that is cancelled or too slow is asked to end, unless ``kill`` ends it by its process id.
    """
    environment = {**os.environ, **(variables or {})}
    if on_line is not None:
        environment[JSON_LINES] = "1"

    async def end(process: trio.Process) -> None:
        if kill is not None:
            kill(process.pid)

    async def start(task_status: trio.TaskStatus[trio.Process]) -> None:
        await trio.run_process(
            command,
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if says_on_stdout else subprocess.PIPE,
            env=environment,
            check=False,
            deliver_cancel=end if kill else None,
            task_status=task_status,
        )

    output = bytearray()
    said = bytearray()
    failure: OSError | None = None
    with trio.fail_after(limit_s):
        async with trio.open_nursery() as nursery:
            try:
                process: trio.Process = await nursery.start(start)
            except OSError as error:
                failure = error  # raised outside of the nursery, which would wrap it
            else:
                assert process.stdout is not None  # noqa: S101 - it is a pipe
                nursery.start_soon(_read_lines, process.stderr or process.stdout, said, on_line)
                if not says_on_stdout:
                    nursery.start_soon(_read_all, process.stdout, output)
    if failure is not None:
        raise failure
    return JobResult(await process.wait(), bytes(output), said.decode(errors="replace"))


async def _read_all(pipe: trio.abc.ReceiveStream, output: bytearray) -> None:
    async with pipe:
        async for chunk in pipe:
            output += chunk


async def _read_lines(pipe: trio.abc.ReceiveStream, said: bytearray, on_line: Callable[[JobLine], None] | None) -> None:
    def tell(data: bytes) -> None:
        for line in data.decode(errors="replace").splitlines():
            if on_line is not None and line.strip():
                on_line(JobLine.read(line.strip()))

    unfinished = b""
    async with pipe:
        async for chunk in pipe:
            said += chunk
            del said[:-_KEPT_BYTES]
            finished, _, unfinished = (unfinished[-_KEPT_BYTES:] + chunk).rpartition(b"\n")
            tell(finished)
    tell(unfinished)
