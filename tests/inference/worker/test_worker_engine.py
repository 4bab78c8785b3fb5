"""The daemon's side of a worker: refusals, deaths, cancellation (cases E24 and F41's local half), with a fake worker."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from meshd import system
from meshd.errors import Busy, DoesNotFit, EngineFailed, MeshdError, ModelRefused
from meshd.inference.engine import Ran, Run
from meshd.inference.engines import ENGINES
from meshd.inference.supervisor import compute
from meshd.inference.worker import client, process
from meshd.inference.worker.calls import messages, rpc
from meshd.inference.worker.client import WorkerEngine, WorkerOptions, config_for
from meshd.planning.live_memory import Ceiling
from meshd.vocabulary import MB, LayerRange, ModelSpec, SessionId

SPEC = ModelSpec("tiny", "d1", "bf16", 4, 2, 9, (50 * MB,) * 4, 10 * MB, 10 * MB, True, 8, 64)
WHOLE = LayerRange(0, 4)
RUNTIME = ENGINES["torch"].runtime_mb * MB


@pytest.fixture(autouse=True)
def _fake_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        ENGINES, "torch", replace(ENGINES["torch"], worker="tests.inference.worker.fake_worker", packages=())
    )
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))


def run_of(session: str, rows: bytes = b"abcd") -> Run:
    return Run(SessionId(session), WHOLE, 0, 1, 1, 1, rows)


@asynccontextmanager
async def worker(log: list[str] | None = None, parts: list[float] | None = None) -> AsyncIterator[WorkerEngine]:
    async with trio.open_nursery() as nursery:
        engine = await WorkerEngine.spawn(
            nursery,
            Path(),
            SPEC,
            WHOLE,
            generation=3,
            log=(log if log is not None else []).append,
            progress=(parts if parts is not None else []).append,
        )
        try:
            yield engine
        finally:
            await engine.aclose()


def within(test: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        with trio.fail_after(60):
            await test()

    trio.run(bounded)


@pytest.mark.slow
def test_loads_runs_and_ends() -> None:
    log: list[str] = []
    parts: list[float] = []

    async def scenario() -> None:
        async with worker(log, parts) as engine:
            assert (engine.info.arith, engine.info.generation, engine.info.warnings) == ("fake", 3, ("slow",))
            assert parts == [0.0, 0.5, 1.0]
            assert (await compute(engine, run_of("a"))).rows == b"abcd"
            assert await engine.lm_head(b"x" * 300_000, 1) == b"x" * 300_000
            engine.drop(SessionId("a"))
            while engine.health().tick != 7:
                await trio.testing.wait_all_tasks_blocked(0.01)
        assert log == ["a fake worker starts"]
        assert engine.health().alive is False
        with pytest.raises(EngineFailed):
            await compute(engine, run_of("a"))
        await engine.aclose()
        engine.drop(SessionId("a"))

    within(scenario)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="priorities of threads are Linux's")
def test_a_worker_loads_with_the_daemons_priority_and_computes_with_a_lower_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("FAKE_WORKER", "serve")
    ours = os.getpriority(os.PRIO_PROCESS, 0)

    async def scenario() -> None:
        async with worker() as engine:
            assert engine.info.warnings == (str(ours),)
            threads = [int(task.name) for task in Path(f"/proc/{engine._child.pid}/task").iterdir()]
            assert {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads} == {min(19, ours + 5)}
            assert len(threads) > 1

    within(scenario)


def test_death_fails_pending_and_later_calls_with_its_last_words() -> None:
    async def scenario() -> None:
        async with worker() as engine:
            failed: list[EngineFailed] = []

            async def pending() -> None:
                with pytest.raises(EngineFailed) as caught:
                    await compute(engine, run_of("hang"))
                failed.append(caught.value)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(pending)
                await trio.testing.wait_all_tasks_blocked()
                with pytest.raises(EngineFailed, match="the tensor was too heavy"):
                    await compute(engine, run_of("die"))
            assert "the tensor was too heavy" in failed[0].message
            with pytest.raises(EngineFailed, match="the tensor was too heavy"):
                await compute(engine, run_of("a"))
            assert await engine.closed() == "the tensor was too heavy"
            health = engine.health()
            assert (health.alive, health.reason) == (False, "the tensor was too heavy")
            engine.drop(SessionId("a"))

    within(scenario)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no OOM killer")
def test_a_kill_from_outside_is_told() -> None:
    async def scenario() -> None:
        async with worker() as engine:
            os.kill(engine.pid, signal.SIGKILL)
            assert "out of memory?" in await engine.closed()

    within(scenario)


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")
def test_a_stopped_worker_is_given_up_and_bounds_what_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "MAX_UNSENT_BYTES", 4 * MB)
    monkeypatch.setattr(client, "_EXIT_GRACE_S", 0.1)

    async def scenario() -> None:
        async with worker() as engine:
            os.kill(engine.pid, signal.SIGSTOP)
            told: list[Ran | MeshdError] = []
            for _ in range(8):
                engine.submit(run_of("a", bytes(MB)), told.append)
            assert [type(what) for what in told] == [Busy] * 3
            while not engine.health().frozen:
                await trio.sleep(0.05)
            monkeypatch.setattr(rpc, "HEARTBEAT_TIMEOUT_S", 1)
            assert (await engine.closed()).startswith("stopped by meshd, because it sent no heartbeat")
            await trio.testing.wait_all_tasks_blocked()
            assert [type(what) for what in told[3:]] == [EngineFailed] * 5

    within(scenario)


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")
def test_a_stopped_worker_is_killed_when_memory_runs_out():
    async def scenario():
        async with worker() as engine:
            engine.set_ceiling(Ceiling(-MB, -MB))
            await compute(engine, run_of("a"))
            os.kill(engine.pid, signal.SIGSTOP)
            while not system.is_suspended(engine.pid):
                await trio.sleep(0.02)
            engine.set_ceiling(Ceiling(-MB, MB))
            assert system.is_suspended(engine.pid)
            engine.set_ceiling(Ceiling(-MB, -MB))
            assert "suspended while the device ran out of memory" in await engine.closed()

    within(scenario)


@pytest.mark.slow
def test_large_calls_and_answers_pass_each_other() -> None:
    async def scenario() -> None:
        async def echo(rows: bytes) -> None:
            assert await engine.lm_head(rows, 1) == rows

        async with worker() as engine, trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(echo, bytes([number]) * (3 * MB if number % 2 else 1))

    within(scenario)


def test_a_cancelled_call_is_withdrawn_and_the_next_one_is_answered() -> None:
    async def scenario() -> None:
        async with worker() as engine:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(compute, engine, run_of("hang"))
                await trio.testing.wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
            assert (await compute(engine, run_of("a"))).rows == b"abcd"
            while engine.health().counters["runs"] != 1:  # the fake counts what was withdrawn
                await trio.testing.wait_all_tasks_blocked(0.01)

    within(scenario)


def test_runs_without_a_task_are_answered_refused_withdrawn_and_fail_with_the_worker() -> None:
    async def scenario() -> None:
        async with worker() as engine:
            told: dict[str, Ran | MeshdError] = {}

            def submit(name: str, session: str) -> Callable[[], None]:
                stop = engine.submit(run_of(session), lambda what: told.__setitem__(name, what))
                assert stop is not None
                return stop

            for number in range(3):
                submit(str(number), "a")
            withdraw = submit("withdrawn", "hang")
            assert not told, "nothing is told before the caller has its answer"
            withdraw()
            while len(told) < 3 or engine.health().counters["runs"] != 1:
                await trio.testing.wait_all_tasks_blocked(0.01)
            assert all(isinstance(what, Ran) and what.rows == b"abcd" for what in told.values())
            submit("pending", "hang")
            submit("dying", "die")
            await engine.closed()
            while len(told) < 5:
                await trio.testing.wait_all_tasks_blocked(0.01)
            assert isinstance(told["pending"], EngineFailed)
            assert isinstance(told["dying"], EngineFailed)
            assert "withdrawn" not in told
            submit("late", "a")
            assert isinstance(told["late"], EngineFailed)

    within(scenario)


@pytest.mark.parametrize(
    ("mode", "error", "words"),
    [("die", EngineFailed, "no such instruction"), ("refuse", ModelRefused, "layer 3 is not finite")],
)
def test_a_load_that_fails_says_why(
    monkeypatch: pytest.MonkeyPatch, mode: str, error: type[Exception], words: str
) -> None:
    monkeypatch.setenv("FAKE_WORKER", mode)

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            with pytest.raises(error, match=words):
                await WorkerEngine.spawn(nursery, Path(), SPEC, WHOLE, generation=1, log=print)

    within(scenario)


def test_a_load_without_progress_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAKE_WORKER", "stall")
    monkeypatch.setattr(client, "_STALLED_S", 0.1)

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            with pytest.raises(EngineFailed, match="no progress"):
                await WorkerEngine.spawn(nursery, Path(), SPEC, WHOLE, generation=1, log=print)

    within(scenario)


def test_a_load_advances_while_its_worker_computes_without_a_report(monkeypatch):
    monkeypatch.setenv("FAKE_WORKER", "spin")
    monkeypatch.setattr(client, "_SILENT_STEP_S", 0.05)
    monkeypatch.setattr(client, "_MIN_ACTIVE_CPU_S", 0.005)
    parts = []

    async def scenario():
        async with trio.open_nursery() as nursery:

            def advanced(part):
                parts.append(part)
                if len(parts) == 5:
                    nursery.cancel_scope.cancel()

            await WorkerEngine.spawn(nursery, Path(), SPEC, WHOLE, generation=1, log=print, progress=advanced)

    within(scenario)
    assert parts == pytest.approx([0.01, 0.02, 0.03, 0.04, 0.05])


def test_a_slow_load_reports_less_than_a_percent(monkeypatch):
    clock, link = Mock(), Mock()
    monkeypatch.setattr(process, "time", clock)
    progress = process._Progress(link, 1)
    for second in range(10):
        clock.monotonic.return_value = second
        progress(second / 10_000)
    parts = [messages.LoadProgress.read_untrusted(call.args[1]).part for call in link.reply.call_args_list]
    assert parts == [0.0, 0.0003, 0.0006, 0.0009]


def test_a_load_that_reports_is_not_counted_further_than_it_says():
    parts = []

    async def ask(_message, reported):
        for second in range(1, 100):
            await trio.sleep(1)
            reported(messages.LoadProgress(second / 10_000).message())
        return messages.Loaded("bf16", "fake", True, 2, 9, 0.5, 1.5, 0, ()).message()

    async def after_slow_imports(*asked):
        await trio.sleep(2.5 * client._SILENT_STEP_S)
        return await ask(*asked)

    async def scenario():
        async with trio.open_nursery() as nursery:
            child, link = Mock(used_s=trio.current_time), Mock(ask=after_slow_imports)
            await client._load(nursery, child, link, Mock(), parts.append)

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert parts[-1] == pytest.approx(0.02)


def test_a_worker_that_stays_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAKE_WORKER", "stay")
    monkeypatch.setattr(client, "_EXIT_GRACE_S", 0.1)

    async def scenario() -> None:
        async with worker() as engine:
            pid = engine.pid
        assert not system.is_running(pid)

    within(scenario)


def test_cancelling_the_nursery_leaves_no_process() -> None:
    async def scenario() -> None:
        pids = []
        async with trio.open_nursery() as nursery:
            engine = await WorkerEngine.spawn(nursery, Path(), SPEC, WHOLE, generation=1, log=print)
            pids.append(engine.pid)
            nursery.cancel_scope.cancel()
        assert not system.is_running(pids[0])

    within(scenario)


def test_what_cannot_fit_is_refused_before_a_process_exists() -> None:
    weights = 4 * 50 * MB + 10 * MB
    fits = WorkerOptions(memory_bytes=RUNTIME + weights + 64 * MB, kv_bytes=256 * MB)
    config = config_for(Path("/m"), SPEC, WHOLE, fits)
    assert (config.kv_budget_bytes, config.private_budget_bytes) == (64 * MB, 48 * MB)
    roomy = config_for(Path("/m"), SPEC, WHOLE, WorkerOptions(memory_bytes=RUNTIME + weights + 300 * MB))
    assert (roomy.kv_budget_bytes, roomy.private_budget_bytes) == (256 * MB, 192 * MB)
    small = WorkerOptions(memory_bytes=RUNTIME + weights - 5 * MB)
    with pytest.raises(DoesNotFit, match=r"layers 0\.\.4 of tiny take 210 MB .* 5 MB more than the 535 MB"):
        config_for(Path("/m"), SPEC, WHOLE, small)
    with pytest.raises(DoesNotFit):
        config_for(Path("/m"), SPEC, WHOLE, WorkerOptions(dtype="fp32", memory_bytes=fits.memory_bytes))

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            with pytest.raises(DoesNotFit):
                await WorkerEngine.spawn(nursery, Path(), SPEC, WHOLE, generation=1, log=print, options=small)
            assert not nursery.child_tasks

    within(scenario)
