"""What tests of several packages share."""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import socket
import sys
import tempfile
from collections.abc import Collection, Generator, Iterator, Set
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import trio
import typer
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

from meshd import system
from meshd.cli import local_room
from meshd.cli.local_room import LocalRoom
from meshd.inference.engines import ENGINES
from meshd.system.imports import lasting_imports
from tests import needs, rooms
from tests.environment import ROOT, STATE, isolate
from tests.fakes import threads
from tests.fakes.clock import StallFreeClock
from tests.kept import end_all_but, kept

ROOMS = frozenset({"daemon", "netns"})
SHARED = ("smollm2_room", "four_halves", "browser")
PLACED = pytest.StashKey[bool]()
OWN_PORTS = 500

collect_ignore = ["devices", "household/test_household.py"]  # These run only when their file is named.

# Before any test loads torch, numpy or llama.cpp: on a busy machine, threads that spin starve the one that they wait for.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

# On a busy machine neither the drawing of an example nor the example has a time that says anything.
settings.register_profile("meshd", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("meshd")


def pytest_configure(config: pytest.Config) -> None:
    """Set the variables, and bind ``llama_cpp`` to its library. By itself it finds only one that pip compiled."""
    state = tempfile.TemporaryDirectory(prefix="meshd-state-", ignore_cleanup_errors=True)
    config.add_cleanup(state.cleanup)
    if (STATE / "models").exists():
        system.link_folder(Path(state.name, "models"), STATE / "models")
    isolate(os.environ, state.name)
    if ENGINES["llama"].installed:
        importlib.import_module("meshd.inference.llama_engine.bindings")
    else:
        sys.modules["llama_cpp"] = None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say how to get what the skipped tests need."""
    if line := needs.advice(report.longrepr[2] for report in terminalreporter.stats.get("skipped", ())):
        terminalreporter.write_line(line, yellow=True)


class Files(LoadScopeScheduling):  # type: ignore[misc]  # has no types
    """The scheduler of `pytest -n`, which runs files in parallel.

    All rooms of daemons are one scope, because two rooms at once would take each other's CPUs and judge each other slow.
    Each simulator test is a scope of its own, because they share nothing and one of their files takes minutes.
    """

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        if _has_rooms(file):
            return "rooms"
        return nodeid if file.startswith("tests/sim/") else file


@cache
def _has_rooms(file: str) -> bool:
    text = (ROOT / file).read_text(encoding="utf-8")
    return any(f"pytest.mark.{name}" in text for name in ROOMS)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Files:
    return Files(config, log)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The longest come first, so that no worker is left alone at the end."""
    items.sort(key=_turn)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Every full garbage collection would walk all tests and all their libraries, and stop a test for a second or more."""
    with lasting_imports():
        return (yield)


def _turn(item: pytest.Item) -> tuple[bool, ...]:
    """Tests that share a room or the browser follow each other, so that it is started once."""
    long = _marked(item, {"torch"}) or "sim" in item.path.parts
    shares = [name in _fixtures(item) for name in SHARED]
    return not _marked(item, ROOMS), *shares, not long


def _fixtures(item: pytest.Item | None) -> Collection[str]:
    return getattr(item, "fixturenames", ())


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test that lacks llama.cpp. The process with the rooms has the processor first: daemons judge each other by time."""
    if "PYTEST_XDIST_WORKER" in os.environ and not item.config.stash.get(PLACED, False):
        item.config.stash[PLACED] = True
        system.lower_priority(0 if _marked(item, ROOMS) else 10)
    if _marked(item, {"gguf"}):
        pytest.importorskip("llama_cpp")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(nextitem: pytest.Item | None) -> Generator[None, object, object]:
    try:
        return (yield)
    finally:
        end_all_but(_fixtures(nextitem))


def pytest_sessionfinish() -> None:
    """After an interrupt or `-x`, the next test does not come."""
    end_all_but(())


def _marked(item: pytest.Item, names: Set[str]) -> bool:
    return any(mark.name in names for mark in item.iter_markers())


@pytest.fixture(autouse=True)
def logging_as_before() -> Iterator[None]:
    """A daemon that a test starts in this process configures logging, onto a stderr that is closed after the test."""
    root = logging.getLogger()
    before, level = list(root.handlers), root.level
    yield
    for handler in set(root.handlers) - set(before):
        if type(handler) is logging.StreamHandler:  # pytest's own are of other classes
            root.removeHandler(handler)
    root.setLevel(level)


@pytest.fixture(scope="session", autouse=True)
def stall_free_clock() -> Iterator[None]:
    """`trio.run` without a clock runs on a `StallFreeClock`."""
    run = trio.run
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trio, "run", lambda *call, clock=None, **how: run(*call, clock=clock or StallFreeClock(), **how))
        yield


@pytest.fixture(scope="session", autouse=True)
def one_command_tree() -> Iterator[None]:
    """Building the tree of commands anew would take most of the time of each command that runs in this process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_command", cache(typer.main.get_command))
        yield


@pytest.fixture(scope="session", autouse=True)
def shared_tls_contexts() -> Iterator[None]:
    """Each HTTP client of a test or an SDK would read all root certificates again, which takes a tenth of a second."""
    with pytest.MonkeyPatch.context() as patch:
        for package in ("httpx", "httpx2"):
            if transport := sys.modules.get(f"{package}._transports.default"):
                patch.setattr(transport, "create_ssl_context", cache(transport.create_ssl_context))
        yield


@pytest.fixture(scope="session", autouse=True)
def own_ports() -> Iterator[None]:
    """`free_ports` gives out ports that no other process of tests does: a port is free until its node has started, and while
    that is down. A process owns the ports behind the one that it holds."""
    with socket.socket() as held, pytest.MonkeyPatch.context() as patch:
        for first in local_room._PORTS[::OWN_PORTS]:
            with contextlib.suppress(OSError):
                held.bind(("127.0.0.1", first))
                patch.setattr(local_room, "_PORTS", range(first + 1, first + OWN_PORTS))
                break
        yield


@pytest.fixture
def inline_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests in virtual time whose outcome must not depend on how soon a thread gets the processor."""
    monkeypatch.setattr("trio.to_thread.run_sync", threads.inline)


@pytest.fixture(scope="session")
def smollm2_store() -> Path:
    """The store of the tests, which has SmolLM2-135M; skips where it has not."""
    from meshd.models.catalog import BUILT_IN
    from meshd.models.storage.store import ModelStore

    if ModelStore.under(STATE).find(BUILT_IN) is None:
        pytest.skip(f"{BUILT_IN} is not in {STATE}: make model")
    return STATE / "models"


@pytest.fixture(scope="session")
def smollm2(request: pytest.FixtureRequest) -> Path:
    """The folder of SmolLM2-135M: MESHD_TEST_MODEL, else the store's."""
    given = os.environ.get("MESHD_TEST_MODEL")
    if given:
        return Path(given)
    store: Path = request.getfixturevalue("smollm2_store")
    from meshd.models.catalog import BUILT_IN
    from meshd.models.storage.store import ModelStore

    model = ModelStore(store).find(BUILT_IN)
    assert model is not None
    return model.path


@pytest.fixture
def four_halves(request: pytest.FixtureRequest) -> LocalRoom:
    """The shared room: n1, n3 hold 0..15, n2, n4 15..30, e0 none. All of them well, whatever a test did to them before."""
    room = kept(request, rooms.four_halves)
    rooms.whole(room, replicas=2)
    return room


@pytest.fixture
def smollm2_room(request: pytest.FixtureRequest, smollm2_store: Path) -> LocalRoom:
    """SmolLM2-135M: n1 holds 0..15, n2 15..30, n3 all of it. All of them well."""
    room = kept(request, lambda: rooms.halves_and_whole(smollm2_store))
    rooms.whole(room, replicas=2)
    return room


@pytest.fixture(scope="session")
def gpu_build():
    """The first GPU that llama.cpp finds; skips where there is none."""
    pytest.importorskip("llama_cpp")
    from meshd.inference.llama_engine.devices import gpus

    for gpu, _ in gpus():
        return gpu
    pytest.skip("llama.cpp finds no GPU: CONTRIBUTING.md says how to test with a software one")


@pytest.fixture(scope="session")
def torch_gpu():
    """The first real GPU that torch finds; skips where there is none."""
    from meshd.hosting.replica.placement import listed_by

    kind = ENGINES["torch"]
    for gpu in trio.run(listed_by, kind.gpus) if kind.installed and kind.may_have_gpus() else ():
        return gpu
    pytest.skip("torch finds no GPU")
