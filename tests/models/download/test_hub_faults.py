"""Pulls from a hub that is overloaded, blocked or slow, that rejects the token, or whose files change."""

import json
import os
import socket
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from meshd.errors import LocalError, MeshdError
from meshd.models.download.huggingface.hub_search import about
from meshd.models.download.pull import PullHooks, pull
from meshd.models.gguf.reader import open_gguf
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import CONFIG, write_model
from tests.models.download.hub_server import Hub
from tests.models.draft_heads import pulled
from tests.models.tiny_gguf import tiny_gguf

pytest.importorskip("huggingface_hub")

FILE = "some-Q8_0.gguf"
NAME = "org/name:Q8_0"


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (1 << 15,))
    (tmp_path / "repository").mkdir()
    tiny_gguf(tmp_path / "repository" / FILE, layers=2)
    with Hub(tmp_path / "repository").running() as server:
        monkeypatch.setenv("HF_ENDPOINT", server.endpoint)
        yield server


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


@pytest.fixture(autouse=True)
def slept(monkeypatch):
    """The pauses between retries, which take no real time."""
    pauses = []
    monkeypatch.setattr(
        "meshd.models.download.huggingface.hub.time", SimpleNamespace(sleep=pauses.append, time=lambda: 1e9)
    )
    return pauses


def is_download(request):
    return request.command == "GET" and request.path.endswith(FILE)


# --- overload ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [429, 503, 522, 530])
@pytest.mark.parametrize("is_affected", [bool, is_download], ids=["all requests", "downloads"])
def test_a_pull_backs_off_through_five_minutes_of_errors(hub, store, slept, status, is_affected):
    hub.intercept = lambda request: status if is_affected(request) and sum(slept) < 300 else None
    model, warnings = pulled(NAME, store)
    assert model.name == NAME
    assert slept[:7] == [1, 2, 4, 8, 16, 30, 30]
    assert str(status) in warnings


def test_a_retry_after_of_zero_is_backed_off_too(hub, store, slept):
    hub.busy = [("Retry-After", "0")] * 3
    pulled(NAME, store)
    assert slept == [1, 2, 4]


@pytest.mark.parametrize("status", [429, 522])
def test_retries_end_after_about_ten_minutes(hub, store, slept, status):
    hub.refuses = status
    with pytest.raises(LocalError, match=str(status)):
        pulled(NAME, store)
    assert 600 <= sum(slept) < 700


# --- the storage host -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [None, 403, 200], ids=["firewall", "proxy", "block page"])
def test_a_blocked_storage_host_is_named(hub, store, slept, status):
    hub.storage = True
    hub.intercept = lambda request: status if request.path.startswith("/storage/") else None
    warnings = []
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        hub.storage_port = 0 if status else closed.getsockname()[1]
        with pytest.raises(LocalError, match=r"storage host localhost:\d+.*firewall") as caught:
            pull(NAME, store, hooks=PullHooks(warn=warnings.append), quantised=True)
    assert "HF_TOKEN" not in caught.value.message
    assert all("storage host localhost" in line for line in warnings)
    assert sum(slept) < 20


# --- the token --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_affected", [bool, is_download], ids=["before the pull", "during the pull"])
def test_a_public_model_is_pulled_without_a_token_that_has_expired(hub, store, monkeypatch, is_affected):
    monkeypatch.setenv("HF_TOKEN", "hf_expired")
    hub.intercept = lambda request: 401 if is_affected(request) and "Authorization" in request.headers else None
    model, warnings = pulled(NAME, store)
    assert model.name == NAME
    assert warnings.count("rejects your access token") == 1
    assert "hf_expired" not in warnings
    assert about("org/name").files == [FILE]


def test_the_error_for_a_private_model_names_the_rejected_token(hub, store, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_expired")
    hub.refuses = 401
    with pytest.raises(MeshdError, match="rejects your access token"):
        pulled("org/name", store)


# --- files that change ------------------------------------------------------------------------------------------------


def publish_next_version(file):
    """Change one weight of each tensor. The header and the size stay, as in the next export of a fine-tune."""
    data = bytearray(file.read_bytes())
    for tensor in open_gguf(file).tensors:
        data[tensor.start + 4] ^= 1
    later = file.stat().st_mtime + 60
    file.write_bytes(data)
    os.utime(file, (later, later))


@pytest.mark.parametrize("version_header", ["hash", "etag", "date", "none"])
@pytest.mark.parametrize("between_pulls", [False, True])
def test_a_file_that_changes_is_never_stored_as_a_mixture(hub, store, tmp_path, version_header, between_pulls):
    def change_halfway(request):
        if is_download(request) and len(hub.fetched(FILE)) == 3:
            publish_next_version(file)
            hub.refuses = 403 if between_pulls else 0

    file = hub.folder / FILE
    hub.version_header = version_header
    hub.cut = file.stat().st_size // 2
    hub.intercept = change_halfway
    with pytest.raises(LocalError, match="pull again"):
        pulled(NAME, store)
    assert not store.names()
    hub.refuses = 0
    if between_pulls and version_header == "none":
        with pytest.raises(LocalError, match="changed"):
            pulled(NAME, store)
    assert pulled(NAME, store)[0].spec.digest == pulled(file, ModelStore(tmp_path / "other"))[0].spec.digest


def test_files_of_two_versions_of_a_mirror_are_not_combined(hub, store):
    def change_config(request):
        if request.path.endswith("tokenizer.json"):
            (hub.folder / "config.json").write_text(json.dumps({**CONFIG, "rope_theta": 5.0}))

    write_model(hub.folder)
    hub.version_header = "etag"
    hub.intercept = change_config
    with pytest.raises(LocalError, match=r"config\.json changed"):
        pull("org/name", store)
    assert json.loads((pull("org/name", store).path / "config.json").read_text())["rope_theta"] == 5.0


def test_only_the_first_request_names_the_branch(hub, store):
    write_model(hub.folder)
    pull("org/name", store)
    assert [request for request in hub.asked if "/main" in request[1]] == hub.asked[:1]


# --- slow connections -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("slow_request", [1, 3], ids=["the only connection", "one of four"])
def test_a_connection_that_trickles_is_replaced(hub, store, monkeypatch, slow_request):
    def trickle(request, path, start, end):
        """Send 2 kB/s until the client hangs up."""
        request.close_connection = True
        request.connection.settimeout(0.01)
        data = path.read_bytes()[start:end]
        with suppress(ConnectionError):
            for at in range(0, len(data), 20):
                request.wfile.write(data[at : at + 20])
                with suppress(TimeoutError):
                    request.connection.recv(1)

    def slow_down(request):
        with hub.counting:
            if is_download(request) and len(hub.fetched(FILE)) >= slow_request and not slow_ranges:
                slow_ranges.append(request.headers["Range"])
                request._send = lambda *part: trickle(request, *part)

    monkeypatch.setattr("meshd.models.download.huggingface.hub_ranges.PART_BYTES", 1 << 16)
    monkeypatch.setattr("meshd.models.download.huggingface.slow_connections.WINDOW_S", 0.1)
    slow_ranges = []
    hub.intercept = slow_down
    assert pulled(NAME, store)[1] == ""
    last_byte = slow_ranges[0].partition("-")[2]
    assert len({asked for asked in hub.fetched(FILE) if asked.endswith(f"-{last_byte}")}) > 1


# --- telemetry --------------------------------------------------------------------------------------------------------

PULL_AND_QUERY = f"""
import pathlib, sys
import huggingface_hub.constants
from meshd.models.download.huggingface.hub_search import about
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
about("org/name")
pull("{NAME}", ModelStore(pathlib.Path(sys.argv[1])), quantised=True)
assert "hf_xet" not in sys.modules
"""


@pytest.mark.slow
def test_requests_say_nothing_about_this_device(hub, tmp_path):
    headers = []
    hub.storage = True
    hub.intercept = lambda request: headers.extend((name.lower(), value) for name, value in request.headers.items())
    variables = dict.fromkeys(("HF_HUB_DISABLE_TELEMETRY", "DISABLE_TELEMETRY", "DO_NOT_TRACK", "HF_TOKEN"), "")
    variables |= {"HF_HOME": str(tmp_path / "hf"), "AI_AGENT": "some-agent", "HF_HUB_USER_AGENT_ORIGIN": "a-cloud"}
    command = [sys.executable, "-c", PULL_AND_QUERY, tmp_path / "store"]
    subprocess.run(command, env=os.environ | variables, check=True, timeout=120)
    assert [path for _, path, _ in hub.asked if "/org/name/" not in path and path != f"/storage/{FILE}"] == []
    assert {value for name, value in headers if name == "user-agent"} == {"meshd"}
    request_id = "x-amzn-trace-id"  # It is random for each request.
    assert set(dict(headers)) <= {"host", "accept", "accept-encoding", "connection", "range", "user-agent", request_id}
