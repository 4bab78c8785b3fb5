"""A burst of requests waits in a bounded, fair queue."""

import json
from collections import Counter
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock, wait_all_tasks_blocked

from meshd.api.app import App
from meshd.api.http.connection import HttpLimits
from meshd.api.http.message import Request, json_response
from meshd.api.http.server import HttpServer, listen
from meshd.api.request_queue import RequestQueue
from meshd.errors import MeshdError
from meshd.vocabulary import DEFAULT_SESSIONS
from tests.api.http.echo_server import ask
from tests.api.keys import guards
from tests.api.rig import LOOPBACK, Rig
from tests.fakes.chain import FakeChain

CHAT = {"messages": [{"role": "user", "content": "hi"}], "max_tokens": 2, "stream": False}
PROMPT = {"prompt": "hi", "stream": False}
BODIES = {
    **dict.fromkeys(("/chain", "/v1/chat/completions", "/v1/messages", "/api/chat"), CHAT),
    **dict.fromkeys(("/v1/completions", "/api/generate", "/tokenize"), PROMPT),
    "/v1/responses": {"input": "hi"},
}
GENERATING = [path for path in BODIES if path != "/tokenize"]


def run(main):
    trio.run(main, clock=MockClock(autojump_threshold=0))


def held_chain():
    return FakeChain(tuple(b"ab"), hold_at=1)


async def status_of(app, path, **more):
    body = json.dumps(BODIES[path] | more).encode()
    request = Request("POST", path, headers={"host": "localhost"}, body=body, client="127.0.0.1")
    try:
        return (await app.plan(request, None).answer(request, AsyncMock(started=False))).status
    except MeshdError as error:
        return error.status


@asynccontextmanager
async def burst(app, paths):
    """Send a request to each path at once, and yield the counts of the statuses so far."""
    statuses = Counter()

    async def send(path):
        statuses.update([await status_of(app, path)])

    async with trio.open_nursery() as nursery:
        for path in paths:
            nursery.start_soon(send, path)
        await wait_all_tasks_blocked()
        yield statuses


@pytest.mark.slow
def test_a_guests_burst_on_all_apis_is_answered():
    async def main():
        chain = held_chain()
        app = App(Rig(chain).node(), guards(["mesh-ask-1"]))
        server = HttpServer(app, await listen([LOOPBACK]))
        statuses = Counter()

        async def send(path):
            body = json.dumps(BODIES[path])
            head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nX-Api-Key: mesh-ask-1\r\nContent-Length: {len(body)}"
            statuses.update([(await ask(server, f"{head}\r\n\r\n{body}".encode()))[0]])

        # Both ends of every connection must fit in this process's 1,024 descriptors.
        paths = GENERATING * 45
        async with trio.open_nursery() as nursery:
            await nursery.start(server.run)
            async with trio.open_nursery() as clients:
                for path in paths:
                    clients.start_soon(send, path)
                while app.in_flight + statuses.total() < len(paths):
                    await trio.sleep(0.01)
                assert (await ask(server, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"))[0] == 200
                assert chain.running <= DEFAULT_SESSIONS
                chain.release.set()
            server.shutdown()
        assert statuses == {200: len(paths)}

    trio.run(main)


def test_a_full_queue_refuses_at_once(monkeypatch):
    async def main():
        chain = held_chain()
        async with burst(App(Rig(chain).node()), GENERATING * 12) as statuses:
            assert (statuses, chain.running) == ({429: 14}, DEFAULT_SESSIONS)
            chain.release.set()
        assert statuses == {200: 70, 429: 14}

    monkeypatch.setattr("meshd.api.dispatch.MAX_REQUESTS", 70)
    run(main)


def test_queued_requests_keep_their_deadline_and_do_not_delay_tokenizing():
    async def main():
        chain = held_chain()
        app = App(Rig(chain).node())
        async with burst(app, ["/chain"] * DEFAULT_SESSIONS):
            assert await status_of(app, "/tokenize") == 200
            assert await status_of(app, "/chain", deadline_ms=3000) == 504
            assert trio.current_time() == 3.0
            chain.release.set()

    run(main)


def test_requests_wait_before_they_are_forwarded():
    forwarded = []

    async def elsewhere(request, _writer, **_):
        forwarded.append(request)
        await trio.sleep(1)
        return json_response({})

    async def main():
        count = DEFAULT_SESSIONS + 512
        async with burst(App(Rig(text=None, pass_on=elsewhere).node()), ["/chain"] * count) as statuses:
            assert len(forwarded) == DEFAULT_SESSIONS
        assert statuses == {200: count}
        assert forwarded[-1].waited_s == 8.0

    run(main)


def test_a_request_beyond_an_explicit_limit_reaches_that_limit_without_waiting():
    async def main():
        chain = held_chain()
        async with burst(App(Rig(chain).node(), max_sessions=70), ["/chain"] * 71):
            assert chain.running == 71
            chain.release.set()

    run(main)


@settings(max_examples=50)
@given(st.lists(st.tuples(st.sampled_from(["", "a", "b"]), st.integers(1, 9), st.integers(0, 30)), max_size=30))
def test_tenants_start_in_order_share_the_slots_and_leak_none(requests):
    async def main():
        queue, present, running, last = RequestQueue(3), Counter(), Counter(), {}

        async def send(number, tenant, run_s, cancel_s):
            present[tenant] += 1
            with trio.move_on_after(cancel_s):
                async with queue.slot(tenant, None):
                    last.setdefault(tenant, []).append((trio.current_time(), number))
                    running[tenant] += 1
                    try:
                        await trio.sleep(run_s)
                    finally:
                        running[tenant] -= 1
            present[tenant] -= 1

        async with trio.open_nursery() as nursery:
            for number, request in enumerate(requests):
                nursery.start_soon(send, number, *request)
                await trio.sleep(0.5)
                await wait_all_tasks_blocked()
                assert set(+running) == set(+present)
                assert min(3, present.total()) <= running.total() <= 6
        assert all(sorted(starts) == sorted(starts, key=lambda start: start[1]) for starts in last.values())
        async with queue.slot("a", 0), queue.slot("a", 0), queue.slot("a", 0):
            pass

    run(main)


@pytest.mark.parametrize(("open_files", "at_least"), [(256, 128), (1024, DEFAULT_SESSIONS + 512), (10_240, 2048)])
def test_connections_leave_descriptors_for_other_uses(open_files, at_least):
    limits = HttpLimits().within(open_files)
    assert at_least <= limits.connections < limits.connections + limits.reserve <= open_files - 64
