"""The owner of a stock Mac installs meshd, runs a model, makes it a service and stops it. The tests run in order."""

import json
import tempfile
from pathlib import Path

import pytest

from meshd.cli.shared import background
from meshd.install.services import keepalive, service
from meshd.system.state_folder import LOG_FILE, holder_of
from tests import rooms
from tests.devices.machines.mac import Mac
from tests.models.tiny_gguf import tiny_gguf

QUESTION = ("Hello there", "--max-tokens", "8")


@pytest.fixture(scope="module")
def mac():
    with tempfile.TemporaryDirectory(prefix="mac-") as home:  # pytest's folder is too long for the watchdog's socket
        mac = Mac(Path(home))
        yield mac
        service.stop(lambda: keepalive.pid_of(mac.state))
        background.stop(mac.state)


def answers_on_metal(mac):
    node = rooms.until(lambda: background.find(mac.state), "the node runs")
    with node.client() as client:
        rooms.until(lambda: client.get("/status")["state"] == "ready", "the model is loaded")
        assert len(rooms.streamed(client, prompt="Hello there", max_tokens=8).tokens) == 8
        assert client.get("/status")["device"] == "mps"
        assert client.get("/mesh/peers")["self"]["capacity_mb"] >= 10 * 1024


def service_runs(mac):
    return keepalive.pid_of(mac.state) is not None


def test_the_installer_fetches_a_python_and_the_archive_with_metal(mac):
    said = mac.types("sh", "install.sh")
    assert "no Python 3.11 or newer for Apple silicon" in said
    assert "bin-macos-arm64" in said
    assert said.endswith("next: meshd run\n")


def test_a_model_runs(mac):
    assert "warning" not in mac.types("meshd", "run", tiny_gguf(mac.home / "tiny.gguf", seed=4), *QUESTION)
    answers_on_metal(mac)


def test_the_selftest_reports_a_mac(mac):
    report = mac.types("meshd", "selftest", "tiny")
    assert "macOS 15.6" in report
    assert report.count("proof    passed") == 2


def test_the_service_takes_over_with_the_model_and_the_gpu(mac):
    assert "(launchd --user)" in mac.types("meshd", "service", "install", "--user")
    answers_on_metal(mac)
    assert json.loads(mac.types("meshd", "service", "status", "--user", "--json"))["running"]


def test_a_stop_lasts_until_a_restart(mac):
    assert "stopped this device's node" in mac.types("meshd", "stop")
    assert (service_runs(mac), holder_of(mac.state)) == (False, None)
    mac.types("meshd", "restart")
    assert service_runs(mac)
    answers_on_metal(mac)


def test_all_ends_cleanly(mac):
    mac.types("meshd", "service", "uninstall", "--user")
    assert (service_runs(mac), holder_of(mac.state)) == (False, None)
    logs = (mac.state / LOG_FILE).read_text() + (keepalive.folder_of(mac.state) / "log").read_text()
    assert not any(sign in logs for sign in ("ERROR", "Traceback", "GGML_ASSERT")), logs
    mac.types("meshd", "uninstall")
    assert not list(mac.home.glob(".local/*/meshd*"))
