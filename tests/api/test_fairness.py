"""One caller cannot stop the others: shares of places and connections, the end of a key, and what a guest may not set."""

import json
from contextlib import ExitStack
from dataclasses import replace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from meshd.api.app import MAX_EVENT_STREAMS
from meshd.api.http.budget import OWNER, Budget
from meshd.api.http.message import json_response
from meshd.errors import Busy
from tests.api.http.echo_server import SMALL, Echo, ask, connect, get, run
from tests.api.keys import GUEST, OTHER, OWN, guards
from tests.api.rig import Rig, client
from tests.fakes.chain import FakeChain


@given(st.lists(st.tuples(st.sampled_from("abcdefgh"), st.integers(1, 40)), max_size=60))
def test_no_guest_gets_more_than_half_and_the_owners_reserve_stays_free(wishes):
    budget, held = Budget(64, "places"), dict.fromkeys("abcdefgh", 0)
    with ExitStack() as shares:
        for tenant, amount in wishes:
            try:
                held[tenant] += shares.enter_context(budget.share(tenant, amount)).taken
            except Busy:
                assert held[tenant] + amount > (56 - budget.used - amount)
        assert max(held.values()) <= 28
        shares.enter_context(budget.share(OWNER, 8))
    assert budget.used == 0


def test_a_guest_leaves_event_streams_for_the_next_guest_and_the_owner():
    with client(Rig(), guards=guards(["mesh-ask-1", "mesh-ask-2"])) as http, ExitStack() as streams:

        def listen(key):
            return streams.enter_context(http.stream("GET", "/events", headers=key)).status_code

        assert [listen(GUEST) for _ in range(MAX_EVENT_STREAMS // 2)][-1] == 429
        assert (listen(OTHER), listen(OWN)) == (200, 200)


@pytest.mark.parametrize("path", ["/events", "/v1/completions", "/api/generate"])
@pytest.mark.parametrize("passed_on", [False, True])
def test_work_and_streams_end_with_their_key(path, passed_on, monkeypatch):
    monkeypatch.setattr("meshd.api.http.connection._KEY_RECHECK_INTERVAL_S", 0.01)
    invites, ended = ["mesh-ask-1"], []

    async def elsewhere(_request, writer, **_):
        try:
            await writer.start(200, (("Content-Type", "text/event-stream"),))
            await trio.sleep_forever()
        finally:
            ended.append(True)

    rig = Rig(text=None, pass_on=elsewhere) if passed_on else Rig(FakeChain(tuple(b"abc"), hold_at=1))
    method, body = ("GET", None) if path == "/events" else ("POST", {"prompt": "hi", "stream": True})
    with client(rig, guards=guards(invites)) as http, http.stream(method, path, json=body, headers=GUEST) as answer:
        assert answer.status_code == 200
        invites.clear()
        assert b"revoked" in answer.read()
    assert bool(ended) == (passed_on and path != "/events")


def test_only_an_admins_keep_alive_counts_or_is_passed_on():
    passed = []

    async def elsewhere(request, _writer, **_):
        passed.append(json.loads(request.body)["keep_alive"])
        return json_response({})

    with client(Rig(text=None, pass_on=elsewhere), guards=guards(["mesh-ask-1"])) as http:
        pins = [http.post("/chain", json={"prompt": "hi", "keep_alive": -1}, headers=key) for key in (GUEST, OWN)]
        unloads = [http.post("/api/generate", json={"keep_alive": 0}, headers=key) for key in (GUEST, OWN)]
    assert passed == [None, -1]
    assert [answer.json()["done_reason"] for answer in unloads] == ["load", "unload"]
    assert [answer.headers.get("x-mesh-ignored") for answer in pins + unloads] == ["keep_alive", None] * 2


@pytest.fixture
def tenants(monkeypatch):
    """`Echo` takes the tenant from the query."""
    plan = Echo.plan
    monkeypatch.setattr(Echo, "plan", lambda *asked: replace(plan(*asked), tenant=asked[1].query.get("as", OWNER)))


@pytest.mark.usefixtures("tenants")
def test_downloads_that_nobody_reads_yield_their_places():
    async def test(server, app):
        unread = [await connect(server) for _ in range(4)]
        for stream, name in zip(unread, ("a", "b", "c", OWNER), strict=True):
            app.entered = trio.Event()
            await stream.send_all(get(f"/stream?as={name}"))
            await app.entered.wait()
        while (await ask(server, get("/")))[
            0
        ] != 200:  # until the buffers are full; the write timeout is beyond the test's
            await trio.sleep(0.05)
        await app.cancelled.wait()
        for stream in unread:
            await stream.aclose()

    run(test, replace(SMALL, connections=4))


def test_a_download_that_is_evicted_between_two_writes_ends():
    async def test(server, app):
        answer = app.answer

        async def evicted_first(request, writer):
            (connection,) = server._connections
            connection.drop()
            return await answer(request, writer)

        app.answer = evicted_first
        async with await connect(server) as unread:
            await unread.send_all(get("/stream"))
            with trio.fail_after(10):
                await app.cancelled.wait()

    run(test)


@pytest.mark.usefixtures("tenants")
def test_a_guest_gets_its_share_of_connections():
    async def test(server, app):
        async with await connect(server) as one, await connect(server) as two:
            for stream in (one, two):
                app.entered = trio.Event()
                await stream.send_all(get("/wait?as=a"))
                await app.entered.wait()
            targets = ("/?as=a", "/healthz?as=a", "/?as=b", "/")
            assert [(await ask(server, get(target)))[0] for target in targets] == [429, 200, 200, 200]

    run(test, replace(SMALL, connections=4))


@pytest.mark.usefixtures("tenants")
def test_a_guest_cannot_use_the_queues_connections_for_other_requests():
    async def test(server, app):
        async with await connect(server) as one:
            await one.send_all(get("/wait?as=a"))
            await app.entered.wait()
            assert (await ask(server, get("/?as=a")))[0] == 429

    run(test, replace(SMALL, unqueued=4))
