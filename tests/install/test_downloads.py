"""Archives arrive over slow and broken lines, and a failure names its cause."""

import contextlib
import hashlib
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from meshd.install import downloads
from meshd.install.bootstrap import InstallFailed
from meshd.install.downloads import Downloads
from tests.fakes.certificates import serve_tls

DATA = os.urandom(3000)
SHA256 = hashlib.sha256(DATA).hexdigest()


class Handler(BaseHTTPRequestHandler):
    """Each request takes the next step of the server's script. A number is a status."""

    def log_message(self, *_):
        pass

    def do_GET(self):
        step = self.server.script.pop(0) if self.server.script else "whole"
        wanted = self.headers.get("Range")
        self.server.asked.append(wanted)
        start = int(wanted[6:-1]) if wanted and step != "no ranges" else 0
        if step == "slow redirect":
            time.sleep(0.2)
            self.send_response(302)
            self.send_header("Location", f"{self.path}x")
            self.end_headers()
        elif isinstance(step, int) or start >= len(DATA):
            self.send_error(step if isinstance(step, int) else 416)
        elif step != "hang up":
            self.send_response(206 if start else 200)
            self.send_header("Content-Length", str(len(DATA) - start))
            self.end_headers()
            self.wfile.write(DATA[start : start + 1000] if step == "cut" else DATA[start:])


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(downloads, "PAUSE_S", 0.0)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.script, server.asked, server.url = [], [], f"http://127.0.0.1:{server.server_port}/file"
        yield server


@contextlib.contextmanager
def running(server, *script):
    server.script = list(script)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield server.url
    finally:
        server.shutdown()


def test_a_broken_transfer_goes_on_after_an_outage(server, tmp_path):
    with running(server, 503, "cut", *["hang up"] * 10, "cut") as url:
        assert Downloads(tmp_path).fetch(url, SHA256).read_bytes() == DATA
    assert server.asked == [None, None, *["bytes=1000-"] * 11, "bytes=2000-"]
    assert [file.name for file in tmp_path.iterdir()] == [SHA256]


def test_a_server_without_ranges_begins_again(server, tmp_path):
    with running(server, "cut", "no ranges") as url:
        assert Downloads(tmp_path).fetch(url, SHA256).read_bytes() == DATA


def test_a_break_is_named_as_one_and_the_next_run_goes_on(server, tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "ATTEMPTS", 1)
    with running(server, "cut") as url:
        with pytest.raises(
            InstallFailed, match=r"broke after 0 MB .the connection was closed.; the next attempt resumes"
        ):
            Downloads(tmp_path).fetch(url, SHA256)
        assert Downloads(tmp_path).fetch(url, SHA256).read_bytes() == DATA
    assert server.asked == [None, "bytes=1000-"]


@pytest.mark.parametrize("left", [b"wrong", DATA + b"more"])
def test_a_wrong_beginning_is_not_blamed_on_the_server(server, tmp_path, left):
    (tmp_path / f"{SHA256}.part").write_bytes(left)
    with running(server) as url:
        assert Downloads(tmp_path).fetch(url, SHA256).read_bytes() == DATA


def test_each_redirect_has_its_own_time(server, tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "CONNECT_S", 1.5)
    monkeypatch.setattr(downloads, "INITIAL_ATTEMPTS", 1)
    with running(server, *["slow redirect"] * 8) as url:
        assert Downloads(tmp_path).fetch(url, SHA256).read_bytes() == DATA


def test_the_certificates_are_those_of_pip(server, tmp_path, monkeypatch):
    certificate = serve_tls(server, tmp_path)
    monkeypatch.delenv("PIP_CERT", raising=False)
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    with running(server) as plain:
        url = plain.replace("http:", "https:")
        with pytest.raises(InstallFailed, match=r"certificate of .* is not trusted .*PIP_CERT"):
            Downloads(tmp_path).fetch(url, SHA256)
        (tmp_path / "pip.conf").write_text(f"[global]\ncert = {certificate}\n")
        assert Downloads(tmp_path).fetch(url, SHA256).read_bytes() == DATA


def test_a_python_without_certificates_has_those_that_pip_brings(server, tmp_path, monkeypatch):
    certificate = serve_tls(server, tmp_path)
    monkeypatch.setattr("certifi.where", lambda: str(certificate))
    with running(server) as url:
        assert Downloads(tmp_path).fetch(url.replace("http:", "https:"), SHA256).read_bytes() == DATA
