"""Real nodes that joined by invite: their logs, restarts and upgrades. `benchmarks/devices/upgrade.py` adds power cuts."""

import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event

import httpx
import pytest

from meshd import __version__, cli
from meshd.cli.shared import background
from meshd.errors import PeerError
from meshd.install.upgrade import mailbox, trial
from meshd.install.upgrade.messages import AskBuild, BuildWheel, NodeBuild, TryBuild
from meshd.system.state_folder import StateFolder
from tests import rooms
from tests.install.upgrade import builds
from tests.rooms import meshd, until

pytestmark = [pytest.mark.daemon, pytest.mark.skipif(sys.platform == "win32", reason="a restart refuses clients there")]


@contextmanager
def joined(home, **switches):
    """A room of the node ``first`` and one for each name, which joins with these switches. Yields their state folders."""
    folders = {name: home / name for name in ("first", *switches)}
    with ExitStack() as stack:
        for name, folder in folders.items():
            folder.mkdir()
            http, mesh = rooms.ports()
            model = 'model = "hash:4,step_ms=10"' if name == "first" else ""
            (folder / "meshd.toml").write_text(
                f'name = "{name}"\nhttp = "{http}"\nmesh = "{mesh}"\nmdns = false\n{model}'
            )
            stack.callback(background.stop, folder)
        assert cli.run(["key", "new", "--state-dir", str(folders["first"])]) == 0
        for name, words in switches.items():
            invite = json.loads(
                meshd("invite", "--json", "--state-dir", str(folders["first"])).stdout
            )  # starts the node
            assert cli.run(["join", invite["short_link"], *words, "--state-dir", str(folders[name])]) == 0
        for folder in folders.values():
            until(lambda folder=folder: get(folder, "/mesh/hive")["min_replicas"] == len(folders), "all hold the model")
        yield folders


def get(folder, path):
    with background.find(folder).client() as client:
        return client.get(path)


@contextmanager
def asked(*folders):
    """A client at each node that knows no other and never tries again."""

    def ask(url):
        answers, body = [], {"prompt": "hi", "max_tokens": 32, "temperature": 0}
        while not (over.is_set() and answers):
            answer = httpx.post(f"{url}/v1/completions", json=body, timeout=120, trust_env=False, verify=False)
            assert answer.status_code == 200, answer.text
            answers.append(answer.json()["choices"][0]["text"])
        return answers

    over = Event()
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(ask, background.own_url(folder)) for folder in folders]
        try:
            yield
        finally:
            over.set()
    assert len({answer for client in clients for answer in client.result()}) == 1


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    with joined(tmp_path_factory.mktemp("room"), second=[]) as folders:
        yield folders


def test_any_node_shows_the_log_of_any_other(room, capsys):
    assert cli.run(["logs", "--node", "second", "--state-dir", str(room["first"])]) == 0
    assert " INFO listening second " in capsys.readouterr().out
    assert cli.run(["logs", "-n", "1", "--json", "--state-dir", str(room["second"])]) == 0
    assert len(json.loads(capsys.readouterr().out)["lines"]) == 1
    assert cli.run(["logs", "--node", "third", "--state-dir", str(room["first"])]) == 1
    assert "no node 'third'" in capsys.readouterr().err


def test_a_drained_node_still_sends_its_log(room):
    with background.find(room["second"]).client() as second:
        second.post("/admin/drain")
        try:
            until(lambda: get(room["first"], "/mesh/peers")["peers"][0]["state"] == "draining", "the room knows")
            assert get(room["first"], "/admin/logs?node=second")["lines"]
        finally:
            second.post("/admin/resume")
    until(lambda: get(room["second"], "/mesh/hive")["min_replicas"] == 2, "it is back")


def test_a_device_without_consent_refuses_every_order_until_its_owner_gives_it(room):
    second = get(room["second"], "/status")["node_id"]
    with StateFolder(room["first"] / mailbox.FOLDER) as box:
        for order in (BuildWheel("9", "0" * 64, b""), TryBuild("0" * 64, 1)):
            with pytest.raises(PeerError, match="has not allowed"):
                mailbox.ask(box, second, order, 60)
        with (room["second"] / "meshd.toml").open("a") as settings:
            settings.write("allow_upgrades = true")
        assert NodeBuild.read_untrusted(mailbox.ask(box, second, AskBuild(), 60)).refusal == ""


@pytest.mark.parametrize(("at", "words"), [("second", []), ("first", ["--node", "second"])])
def test_a_restart_refuses_no_client(room, at, words):
    epoch = get(room["second"], "/mesh/peers")["self"]["epoch"]
    until(lambda: get(room["first"], "/mesh/peers")["peers"][0]["epoch"] == epoch, "the first knows this run")
    with asked(room["second"]):
        assert cli.run(["restart", *words, "--state-dir", str(room[at])]) == 0
    assert get(room["second"], "/mesh/peers")["self"]["epoch"] > epoch


def test_a_node_with_wrong_settings_is_not_restarted_and_goes_on_running(room, capsys):
    settings, url = room["second"] / "meshd.toml", background.own_url(room["second"])
    right = settings.read_text()
    settings.write_text(f"threds = 2\n{right}")
    try:
        assert cli.run(["restart", "--state-dir", str(room["second"])]) == 1
    finally:
        settings.write_text(right)
    said = capsys.readouterr().err
    assert ("is still running" in said, "threds" in said, background.find(room["second"]).url) == (True, True, url)


def test_a_question_starts_the_node_of_a_device_that_has_a_room(room):
    background.stop(room["second"])
    answered = meshd("ask", "hi", "--max-tokens", "4", MESHD_STATE_DIR=str(room["second"]), MESHD_URL="")
    assert (answered.returncode, "started this device's node" in answered.stderr) == (0, True), answered.stderr


def test_an_order_to_stop_also_ends_the_watcher_of_a_trial(tmp_path):
    watch = "import pathlib, sys, time; from meshd.system.state_folder import StateFolder"
    watch += "\nwith StateFolder(pathlib.Path(sys.argv[1], 'trial')): time.sleep(100)"
    node = background.start(tmp_path, ["--http", ":0", "--mesh", ":0"])
    with subprocess.Popen([sys.executable, "-c", watch, tmp_path]) as watcher, node.client() as client:
        until(lambda: trial.watcher_of(tmp_path), "the watcher has its lock")
        client.post("/admin/stop")
    assert watcher.returncode == -signal.SIGTERM


def test_a_device_that_leaves_forgets_its_room(room):
    assert cli.run(["leave", "--state-dir", str(room["second"])]) == 0
    assert background.find(room["second"]) is None
    assert not {"mesh.key", "peers", "invites"} & {path.name for path in room["second"].iterdir()}


def upgrade(folder, checkout, *words):
    command = [sys.executable, "-m", "meshd", "upgrade", *words, "--state-dir", str(folder)]
    return subprocess.run(command, cwd=checkout, capture_output=True, text=True, timeout=600, check=False)


@pytest.mark.soak
def test_a_room_is_upgraded_under_load_and_a_broken_build_stops_at_the_first_device(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)  # A checkout on that path would shadow the new build.
    with joined(tmp_path, second=["--allow-upgrades"], third=[]) as folders, asked(*folders.values()):
        broken = upgrade(folders["first"], builds.copy(tmp_path / "broken", "8", builds.CRASHES), "--room")
        assert (broken.returncode, f"status 2. The device was rolled back to {__version__}" in broken.stderr) == (
            1,
            True,
        ), broken.stderr
        assert not (folders["second"] / "envs").exists()
        done = upgrade(folders["first"], builds.copy(tmp_path / "newer", "9"), "--room")
        assert (done.returncode, "third: skipped" in done.stdout) == (0, True), done.stderr
        assert [get(folder, "/status")["version"] for folder in folders.values()] == ["9", "9", __version__]
        assert meshd("--version", MESHD_STATE_DIR=str(folders["second"])).stdout == "meshd 9\n"
        own = upgrade(folders["third"], tmp_path)
        assert get(folders["third"], "/status")["version"] == "9", own.stderr
