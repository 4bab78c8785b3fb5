"""Signals: the observer pattern, for parts that must not know their subscribers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, ParamSpec

_P = ParamSpec("_P")


class Signal(Generic[_P]):
    """Calls its subscribers at once, in the order of their subscription. A subscriber must neither block nor raise."""

    def __init__(self) -> None:
        self._subscribers: list[Callable[_P, object]] = []

    def subscribe(self, subscriber: Callable[_P, object]) -> None:
        self._subscribers.append(subscriber)

    def emit(self, *args: _P.args, **kwargs: _P.kwargs) -> None:
        for subscriber in self._subscribers:
            subscriber(*args, **kwargs)
