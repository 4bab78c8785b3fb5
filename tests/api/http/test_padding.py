"""Signs of life before an answer that is not streamed."""

import json
import socket
import threading

import httpx
import pytest
import trio
import trio.testing

from meshd.api.http import sse
from meshd.api.http.connection import Outgoing
from meshd.errors import NotReady
from tests.api.dialects.entry import saying
from tests.api.every_route import ROUTES, question, text_of
from tests.api.rig import client


class Padded(threading.Event):
    """Holds an answer until spaces have been sent."""

    async def wait(self):
        self.clear()
        await trio.to_thread.run_sync(super().wait, 60, abandon_on_cancel=True)


@pytest.fixture
def slow(monkeypatch):
    """The settings of a chain whose answer is slow enough to be padded."""
    padded = Padded()
    send = Outgoing.send

    async def watched(self, data):
        await send(self, data)
        padded.set()

    monkeypatch.setattr(Outgoing, "send", watched)
    monkeypatch.setattr(sse, "PAD_AFTER_S", 0.01)
    monkeypatch.setattr(sse, "QUIET_S", 0.01)
    return {"hold_at": 1, "release": padded}


@pytest.mark.parametrize("path", ROUTES)
def test_a_slow_answer_is_one_document_behind_spaces(path, slow):
    with client(saying("Hello", **slow)) as http:
        for _ in range(2):
            answer = http.post(path, json=question(path))
            assert answer.text.startswith(" ")
            assert (answer.headers["content-type"], text_of(answer.json())) == ("application/json", "Hello")


@pytest.mark.parametrize("path", ROUTES)
def test_a_late_error_is_told_and_cannot_pass_for_an_answer(path, slow):
    parts = []
    with (
        client(saying("Hello", error=NotReady("gone"), error_at=3, **slow)) as http,
        http.stream("POST", path, json=question(path)) as answer,
        pytest.raises(httpx.RemoteProtocolError),
    ):
        parts.extend(answer.iter_bytes())
    error = json.loads(b"".join(parts))["error"]
    assert (error if path.startswith("/api/") else error["message"]) == "gone"


def test_a_request_with_a_deadline_keeps_its_status(monkeypatch):
    monkeypatch.setattr(sse, "PAD_AFTER_S", 0)
    with client(saying("x" * 30, error=NotReady("gone"), error_at=25)) as http:
        assert http.post("/chain", json=question("/chain", deadline_ms=600_000)).status_code == 503


@pytest.mark.parametrize("version", ["1.0", "1.1"])
def test_late_headers_are_trailers_where_http_has_them(version, slow):
    body = json.dumps(question("/chain", heat=1))
    head = f"POST /chain HTTP/{version}\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {len(body)}"
    with (
        client(saying("Hello", **slow)) as http,
        socket.create_connection((http.base_url.host, http.base_url.port), timeout=60) as stream,
    ):
        stream.sendall(f"{head}\r\n\r\n{body}".encode())
        data = b"".join(iter(lambda: stream.recv(65536), b""))
    if version == "1.0":
        assert json.loads(data.partition(b"\r\n\r\n")[2])["text"] == "Hello"
    else:
        assert b"Server-Timing: ttft" in data.partition(b"\r\n0\r\n")[2]
        assert data.count(b"X-Mesh-Ignored: heat") == 1


def test_spaces_begin_before_a_proxy_gives_up_and_end_where_the_document_begins():
    sent = {}

    class Client:
        started = False

        async def start(self, status, headers):
            assert not self.started
            self.started = True

        async def send(self, data):
            sent[trio.current_time()] = data

    async def run(writer):
        await trio.sleep(70)
        assert not writer.started
        await writer.start(200, ())
        await writer.send(b"[1")
        await trio.sleep(30)
        await writer.send(b"2]")

    trio.run(sse.padded, Client(), run, clock=trio.testing.MockClock(autojump_threshold=0))
    assert sent == {45: b" ", 55: b" ", 65: b" ", 70: b"[1", 100: b"2]"}
