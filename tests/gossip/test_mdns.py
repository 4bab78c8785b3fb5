"""mDNS on loopback: found and gone; D13: a port or a name that is taken is a state, not an end."""

from __future__ import annotations

import errno
import gc
import io
import logging
import threading
from collections.abc import Callable
from functools import partial

import pytest
import trio
import zeroconf

from meshd.gossip import mdns
from meshd.gossip.addresses import Interface
from meshd.gossip.mdns import SERVICE, MdnsChannel
from meshd.vocabulary import Endpoint
from tests.gossip.world import ME, OTHER

PATIENCE_S = 20.0
HERE, THERE = Endpoint("127.0.0.1", 41001), Endpoint("127.0.0.1", 41002)


def find(node: str, own: Endpoint, found, gone=lambda _: None) -> MdnsChannel:
    channel = MdnsChannel(ME if node == "me" else OTHER, own)
    channel.announce((own,))
    channel.run = partial(channel.run, found, gone)
    return channel


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(PATIENCE_S):
        while not condition():
            await trio.sleep(0.05)


def test_two_nodes_hear_each_other_and_a_goodbye() -> None:
    async def main() -> None:
        heard: list[Endpoint] = []
        gone: list[Endpoint] = []
        me = find("me", HERE, heard.extend, gone.extend)
        other = find("other", THERE, lambda _: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(me.run)
            await until(lambda: me.state == "on, no peers heard")
            async with trio.open_nursery() as theirs:
                theirs.start_soon(other.run)
                await until(lambda: THERE in heard)
                assert me.state == "on, 1 heard"
                theirs.cancel_scope.cancel()
            await until(lambda: gone == [THERE])
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_d13_a_taken_port_is_a_state_and_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        real, refusals = zeroconf.Zeroconf, [1, 1]

        def busy(*args: object, **kwargs: object) -> object:
            if refusals:
                refusals.pop()
                raise OSError(errno.EADDRINUSE, "Address already in use")
            return real(*args, **kwargs)

        monkeypatch.setattr(zeroconf, "Zeroconf", busy)
        monkeypatch.setattr(mdns, "RETRY_S", 0.2)
        me = find("me", HERE, lambda _: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(me.run)
            await until(lambda: me.state.startswith("unavailable: [Errno 98] Address already in use"))
            await until(lambda: me.state == "on, no peers heard")
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_an_end_that_fails_is_logged_and_the_next_session_begins(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        real, failures = zeroconf.Zeroconf.close, [1, 1]

        def close(self: zeroconf.Zeroconf) -> None:
            real(self)
            if failures:
                failures.pop()
                raise OSError(errno.ENETUNREACH, "Network is unreachable")

        monkeypatch.setattr(zeroconf.Zeroconf, "close", close)
        me = find("me", HERE, lambda _: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(me.run)
            await until(lambda: me.state == "on, no peers heard")
            me.announce((HERE,))
            await until(lambda: len(failures) == 1)
            await until(lambda: me.state == "on, no peers heard")
            nursery.cancel_scope.cancel()
        assert not failures

    trio.run(main)
    assert caplog.text.count("mDNS did not close well: [Errno 101] Network is unreachable") == 2


def test_d13_a_taken_name_gets_a_number_and_is_found_by_its_id() -> None:
    async def main() -> None:
        heard: list[Endpoint] = []
        squatter = await trio.to_thread.run_sync(lambda: zeroconf.Zeroconf(interfaces=["127.0.0.1"]))
        info = zeroconf.ServiceInfo(
            SERVICE,
            f"{OTHER}.{SERVICE}",
            port=9,
            properties={"id": "somebody else"},
            server="squatter.local.",
            parsed_addresses=["127.0.0.1"],
        )
        await trio.to_thread.run_sync(squatter.register_service, info)
        me, other = find("me", HERE, heard.extend), find("other", THERE, lambda _: None)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(me.run)
                nursery.start_soon(other.run)
                await until(lambda: THERE in heard)
                await until(lambda: other.state.startswith("on"))  # it announces itself before it browses
                assert Endpoint("127.0.0.1", 9) not in heard
                nursery.cancel_scope.cancel()
        finally:
            await trio.to_thread.run_sync(squatter.close)

    trio.run(main)


async def no_thread_is_left() -> None:
    await until(
        lambda: not any("zeroconf" in thread.name or "_run_loop" in thread.name for thread in threading.enumerate())
    )
    gc.collect()  # an abandoned coroutine is reported now, not in the next test


def test_an_end_while_the_browser_asks(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sessions: list[mdns._Session] = []
        make = mdns._Session
        monkeypatch.setattr(mdns, "_Session", lambda *given: sessions.append(make(*given)) or sessions[-1])
        ghost = await trio.to_thread.run_sync(lambda: zeroconf.Zeroconf(interfaces=["127.0.0.1"]))
        hint = zeroconf.DNSOutgoing(0x8400)
        hint.add_answer_at_time(zeroconf.DNSPointer(SERVICE, 12, 1, 4500, f"ghost.{SERVICE}"), 0)
        assert ghost.loop is not None
        me = find("me", HERE, lambda _: None)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(me.run)
                await until(lambda: me.state == "on, no peers heard")
                while not sessions[0]._requests:
                    ghost.loop.call_soon_threadsafe(ghost.async_send, hint)
                    await trio.sleep(0.05)
                nursery.cancel_scope.cancel()
        finally:
            await trio.to_thread.run_sync(ghost.close)
        await no_thread_is_left()

    trio.run(main)


def test_an_end_while_it_opens(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        real, opens, ended = zeroconf.Zeroconf, threading.Event(), threading.Event()

        def slow(*args: object, **kwargs: object) -> object:
            opens.set()
            ended.wait(PATIENCE_S)
            return real(*args, **kwargs)

        monkeypatch.setattr(zeroconf, "Zeroconf", slow)
        monkeypatch.setattr(mdns, "_CLOSE_TIMEOUT_S", 0.1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(find("me", HERE, lambda _: None).run)
            await until(opens.is_set)
            nursery.cancel_scope.cancel()
        ended.set()
        await until(lambda: any("_run_loop" in thread.name for thread in threading.enumerate()))
        await no_thread_is_left()

    trio.run(main)


def test_a_survey_names_each_interface_and_what_it_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    present = [
        Interface("lo", ("127.0.0.1",)),
        Interface("gone0", ("192.0.2.77",)),
        Interface("down0", ("192.0.2.78",), up=False),
    ]
    monkeypatch.setattr(mdns, "interfaces", lambda: present)
    monkeypatch.setattr(mdns, "SURVEY_S", 0.1)
    assert trio.run(mdns.survey, HERE) == ["lo 127.0.0.1: 2 sent, 0 received"]
    down, gone = trio.run(mdns.survey, Endpoint("0.0.0.0", 8091))
    assert down == "down0 192.0.2.78: down"
    assert gone.startswith("gone0 192.0.2.77: 0 sent, 0 received (")


def test_a_fault_of_an_interface_is_one_line_of_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """As zeroconf logs an interface that went down: with a traceback."""

    async def main() -> None:
        me = find("me", HERE, lambda _: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(me.run)
            await until(lambda: me.state == "on, no peers heard")
            nursery.cancel_scope.cancel()

    trio.run(main)
    out = io.StringIO()
    handler = logging.StreamHandler(out)
    log = logging.getLogger("zeroconf")
    log.addHandler(handler)
    try:
        try:
            raise OSError(errno.ENETDOWN, "Network is down")
        except OSError as error:
            zeroconf._logger.QuietLogger.log_exception_once(error, "Error with socket of a test: %s", error)
    finally:
        log.removeHandler(handler)
    assert out.getvalue() == "Error with socket of a test: [Errno 100] Network is down\n"


def test_an_answer_fits_a_packet_with_many_addresses() -> None:
    """D09: eight addresses of both families, the longest name and the record of who it is."""
    told = [f"10.{i}.0.2" for i in range(4)] + [f"2001:db8:{i}::1234:5678:9abc:def0" for i in range(4)]
    assert len(told) == mdns._MAX_ADDRESSES
    info = zeroconf.ServiceInfo(
        SERVICE, f"{ME}.{SERVICE}", port=8091, properties={"id": ME}, server=f"meshd-{ME}.local.", parsed_addresses=told
    )
    out = zeroconf.DNSOutgoing(0x8400)
    for record in (info.dns_pointer(), info.dns_service(), info.dns_text(), *info.dns_addresses()):
        out.add_answer_at_time(record, 0)
    assert max(map(len, out.packets())) <= 1200
