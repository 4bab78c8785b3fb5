"""An idle worker wakes rarely, and is back at its full rate with the first call."""

import itertools
import select
import socket

import pytest

from meshd.inference.engine import EngineHealth
from meshd.inference.worker.calls import framing
from meshd.inference.worker.calls.link import WorkerLink
from meshd.links.codec import unpack_untrusted

POLL_S = 0.25


@pytest.mark.parametrize(("sessions", "longest_s"), [(0, framing.IDLE_HEARTBEAT_S), (1, POLL_S)])
def test_only_a_worker_without_sessions_or_calls_waits_longer(monkeypatch, sessions, longest_s):
    waits = []
    real_select = select.select

    def without_waiting(reading, writing, failing, timeout_s):
        waits.append(timeout_s)
        return real_select(reading, writing, failing, 0)

    monkeypatch.setattr(select, "select", without_waiting)
    daemon, worker = socket.socketpair()
    with daemon, worker:
        link = WorkerLink(worker, lambda: EngineHealth(sessions=sessions))
        for _ in range(100):
            link.take(POLL_S)
        assert (waits[0], waits[-1]) == (POLL_S, longest_s)
        daemon.sendall(framing.encode(1, 0.0, framing.WITHDRAW))
        real_select([worker], [], [], 60)
        assert link.take(POLL_S)
        link.take(POLL_S)
        assert waits[-1] == POLL_S


@pytest.mark.parametrize(("sessions", "next_tick"), [(0, 3), (1, 1)])
def test_a_waiting_worker_without_sessions_reports_only_changes(monkeypatch, sessions, next_tick):
    monkeypatch.setattr(framing, "IDLE_HEARTBEAT_S", 60.0)
    healths = (EngineHealth(tick=tick, sessions=sessions, kv_held_bytes=tick // 3) for tick in itertools.count())
    decoder = framing.CallDecoder()
    frames = []
    daemon, worker = socket.socketpair()
    with daemon, worker:
        daemon.settimeout(60)
        link = WorkerLink(worker, lambda: next(healths))
        link.take(0.001)
        link.start()
        while len(frames) < 2:
            frames += decoder.feed_untrusted(daemon.recv(4096))
    assert [unpack_untrusted(frame.message.body, EngineHealth).tick for frame in frames[:2]] == [0, next_tick]
