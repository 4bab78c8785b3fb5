"""A disk that takes its time: what this node writes down must not stand in the way of its heartbeats."""

from __future__ import annotations

import itertools
import threading
from pathlib import Path

import pytest
import trio
import trio.testing

from meshd.chain.routing import memory
from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.memory import SAVE_INTERVAL_S, remember_routes


def test_statistics_are_written_beside_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[bool] = []

    def write(_path: Path, _data: bytes) -> None:
        written.append(threading.current_thread() is threading.main_thread())

    monkeypatch.setattr(memory, "write_whole", write)
    samples = itertools.count()
    monkeypatch.setattr(BanditPlanner, "dump", lambda *_: {"route": {"samples": next(samples)}})

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(remember_routes, BanditPlanner(), tmp_path)
            await trio.sleep(SAVE_INTERVAL_S * 2 + 1)
            while len(written) < 2:
                await trio.sleep(1)
            nursery.cancel_scope.cancel()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert written[:2] == [False, False]
    assert written[-1] is True, "at the end nobody waits for anything else"
