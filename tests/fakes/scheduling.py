"""A repeatable order for trio's tasks, which is otherwise random."""

from contextlib import contextmanager
from unittest import mock

from trio._core import _run as scheduler


@contextmanager
def seeded_scheduler(seed):
    """Let ``seed`` decide the order of runnable tasks, through the hook that trio keeps for hypothesis."""
    scheduler._r.seed(seed)
    with mock.patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True):
        yield
