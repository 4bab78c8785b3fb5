"""Real daemons. On Linux they pretend to run on Windows and macOS (see `pretend`); elsewhere they run as they are."""

import subprocess
import sys
from pathlib import Path

import pytest

from meshd import system
from meshd.cli.local_room import LocalRoom
from meshd.client import Client
from meshd.install.services import keepalive
from tests import rooms
from tests.source_tree import modules

FOR_ONE_FAMILY = ("meshd.system.", "meshd.fleet.device.watchdog", "meshd.install.services.watchdog")


@pytest.fixture
def pretend(monkeypatch):
    def pretend(platform):
        if sys.platform == "linux" and not hasattr(sys, "getandroidapilevel"):
            monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("pretend")))
            monkeypatch.setenv("PRETEND_PLATFORM", platform)

    return pretend


@pytest.mark.slow
def test_every_module_imports_without_posix(pretend):
    pretend("win32")
    code = """
import importlib, sys
sys.modules.update(torch=None, transformers=None, llama_cpp=None)  # slow, and optional
for name in sys.argv[1:]:
    try: importlib.import_module(name)
    except ModuleNotFoundError as error:
        if sys.modules.get(str(error.name).partition(".")[0], error) is not None: raise"""
    names = [name for name, _ in modules() if not name.startswith(FOR_ONE_FAMILY)]
    done = subprocess.run([sys.executable, "-c", code, *names], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.daemon
def test_a_mixed_room_keeps_its_tokens_when_a_node_dies(pretend):
    with LocalRoom(rooms.MODEL) as room:
        for name, platform, layers in (
            ("pc", "win32", "0..15"),
            ("mac", "darwin", "15..30"),
            ("mini", "darwin", "15..30"),
        ):
            pretend(platform)
            room.add(name, "--layers", layers, *rooms.FLAGS)
        room.wait(timeout_s=rooms.PATIENCE_S)
        with room.client("pc") as client:
            rooms.until(lambda: [15, 30, 2] in client.get("/mesh/hive")["stages"], "both replicas are admitted")
            seen = rooms.streamed(client, strike=lambda names: room.kill(names[0]), hops=(1,), after=5)
        assert seen.tokens == rooms.expected(rooms.PROMPT, 64)
        assert [lost["from"] for lost in seen.final["recoveries"]] == seen.struck
        assert rooms.ended(room, "pc") == 0


@pytest.mark.daemon
def test_the_supervisor_runs_a_node_and_lets_it_leave(tmp_path, pretend):
    pretend("win32")
    http, mesh = rooms.ports()
    (tmp_path / "meshd.toml").write_text(f'model = "hash:8"\nhttp = "{http}"\nmesh = "{mesh}"\nmdns = false\n')
    with (
        subprocess.Popen([sys.executable, *keepalive.arguments(tmp_path)]) as supervisor,
        Client([f"http://{http}"]) as client,
    ):
        try:
            rooms.until(lambda: rooms.tried(lambda: client.get("/readyz")), "the node is ready")
            assert keepalive.pid_of(tmp_path) in (supervisor.pid, *system.descendants(supervisor.pid))
        finally:
            system.ask_to_stop(supervisor.pid)
    assert (supervisor.returncode, keepalive.holder(tmp_path)) == (0, None)
    assert b"leaving" in (tmp_path / "service/log").read_bytes()
