"""Runs jobs: child processes that do one task and exit, such as a download or parsing a PDF."""

from __future__ import annotations

import errno
import math
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import trio

from meshd.errors import Busy
from meshd.memory_ledger import MemoryNeed, ledger
from meshd.system.job_lines import JSON_LINES, JobLine

_KEPT_BYTES: Final = 1 << 16  # Only this many trailing bytes are kept of a job's stderr, and of any single line.
_SMALL_JOB: Final = MemoryNeed("a helper process", 32 << 20)  # This is enough for Python and a few modules.


@dataclass(frozen=True, slots=True)
class JobResult:
    """A finished job's exit status, its stdout (``output``) and the tail of its stderr (``said``)."""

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
    need: MemoryNeed = _SMALL_JOB,
) -> JobResult:
    """Run a job to completion. Raises OSError if it cannot start, and trio.TooSlowError after ``limit_s``.

    ``variables`` are added to its environment. ``on_line`` receives each stderr line as it arrives. With
    ``says_on_stdout``, stdout is treated as log output too, rather than as a result. On cancellation or timeout the job
    is terminated, by calling ``kill`` with its pid if that is given. The job first waits for the memory in ``need``,
    which does not count towards its limit.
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
    async with _reserved(need):
        with trio.fail_after(limit_s):
            async with trio.open_nursery() as nursery:
                try:
                    process: trio.Process = await nursery.start(start)
                except OSError as error:
                    failure = error  # Raise it outside the nursery, which would wrap it in an exception group.
                else:
                    assert process.stdout is not None  # noqa: S101 - stdout was opened as a pipe.
                    nursery.start_soon(_read_lines, process.stderr or process.stdout, said, on_line)
                    if not says_on_stdout:
                        nursery.start_soon(_read_all, process.stdout, output)
    if failure is not None:
        raise failure
    return JobResult(await process.wait(), bytes(output), said.decode(errors="replace"))


@asynccontextmanager
async def _reserved(need: MemoryNeed) -> AsyncIterator[None]:
    """Reserve a job's memory. A refusal is raised like the system's own refusal to start a process."""
    try:
        async with ledger().reserve(need):
            yield
    except Busy as error:
        raise OSError(errno.ENOMEM, error.message) from None


async def _read_all(pipe: trio.abc.ReceiveStream, output: bytearray) -> None:
    async with pipe:
        async for chunk in pipe:
            output += chunk


async def _read_lines(
    pipe: trio.abc.ReceiveStream, output: bytearray, on_line: Callable[[JobLine], None] | None
) -> None:
    def tell(data: bytes) -> None:
        for line in data.decode(errors="replace").splitlines():
            if on_line is not None and line.strip():
                on_line(JobLine.read(line.strip()))

    unfinished = b""
    async with pipe:
        async for chunk in pipe:
            output += chunk
            del output[:-_KEPT_BYTES]
            finished, _, unfinished = (unfinished[-_KEPT_BYTES:] + chunk).rpartition(b"\n")
            tell(finished)
    tell(unfinished)
