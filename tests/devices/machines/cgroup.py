"""A memory limit for processes that a test starts. It is a cgroup below the test's own, so it needs root."""

import contextlib
import os
import time
from pathlib import Path

import pytest


@contextlib.contextmanager
def memory_limit(size_bytes):
    """Yield a context manager: processes that are started inside it share the limit. End them before this one ends."""
    places = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    version_1 = "memory" in places
    own = Path("/sys/fs/cgroup" + (f"/memory{places['memory']}" if version_1 else places[""]))
    group = own / f"meshd-test-{os.getpid()}"
    with contextlib.ExitStack() as made:
        try:
            group.mkdir()
            made.callback(_remove, group)
            (group / ("memory.limit_in_bytes" if version_1 else "memory.max")).write_text(str(size_bytes))
        except OSError as error:
            pytest.skip(f"needs a memory cgroup of its own: {error}")

        @contextlib.contextmanager
        def inside():
            (group / "cgroup.procs").write_text(str(os.getpid()))
            try:
                yield
            finally:
                (own / "cgroup.procs").write_text(str(os.getpid()))

        yield inside


def _remove(group):
    give_up = time.monotonic() + 30
    while (group / "cgroup.procs").read_text() and time.monotonic() < give_up:
        time.sleep(0.05)
    group.rmdir()
