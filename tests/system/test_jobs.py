"""One-shot children: their result, their lines, and their end."""

import sys

import pytest
import trio

from meshd import system
from meshd.system.job_lines import JobLine
from meshd.system.jobs import run_job

SPEAKS = """
import sys
from meshd.cli.shared.common import bars, warn
with bars() as progress:
    progress("download", 1 << 20, 4 << 20)
warn("the hub is slow")
sys.stderr.write("download 99 % of a ")
sys.stderr.flush()
sys.stderr.write("library's own bar")
print(sys.stdin.read().upper(), end="")
sys.exit(3)
"""


def python(code):
    return [sys.executable, "-c", code]


@pytest.mark.slow
def test_progress_and_warnings_come_as_fields_and_other_lines_as_text():
    heard = []
    done = trio.run(lambda: run_job(python(SPEAKS), stdin=b"asked", on_line=heard.append))
    assert heard == [
        JobLine("download 25 % of 4 MB", "download", 25, 4),
        JobLine("meshd: warning: the hub is slow", warning="the hub is slow"),
        JobLine("download 99 % of a library's own bar"),
    ]
    assert (done.status, done.output, done.last_words) == (3, b"ASKED", heard[-1].text)


def test_a_job_that_says_much_is_kept_by_its_end():
    done = trio.run(run_job, python("import sys; sys.stderr.write('x' * 1_000_000 + '\\nthe cause\\n')"))
    assert (len(done.said) < 100_000, done.last_words) == (True, "the cause")


def test_a_job_that_cannot_start_or_takes_too_long_raises_a_plain_error(tmp_path):
    with pytest.raises(FileNotFoundError):
        trio.run(run_job, [str(tmp_path / "nothing")])
    with pytest.raises(trio.TooSlowError):
        trio.run(lambda: run_job(python("import time; time.sleep(600)"), limit_s=0.05))


@pytest.mark.parametrize("kill", [None, system.kill])
def test_a_cancelled_job_has_ended(kill):
    command = python("import os, time; print(os.getpid(), flush=True); time.sleep(600)")
    heard = []

    async def main():
        with trio.CancelScope() as scope:

            def on_line(line):
                heard.append(int(line.text))
                scope.cancel()

            await run_job(command, on_line=on_line, says_on_stdout=True, kill=kill)

    trio.run(main)
    assert not system.is_running(heard[0])
