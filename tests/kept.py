"""Rooms and browsers that consecutive tests share. They take long to start, and use the processor while they idle."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import pytest

_running: dict[str, tuple[Any, ExitStack]] = {}


def kept(request: pytest.FixtureRequest, start: Callable[[], AbstractContextManager[Any]]) -> Any:
    """The value of a fixture: that of the test before, or else a new one."""
    name = request.fixturename
    if name not in _running:
        stack = ExitStack()
        _running[name] = (stack.enter_context(start()), stack)
    return _running[name][0]


def end_all_but(fixtures: Collection[str]) -> None:
    for name in _running.keys() - fixtures:
        _, stack = _running.pop(name)
        stack.close()
