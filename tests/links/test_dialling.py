"""A connection is made as soon as the network is back, and a closed port is told from a silence."""

import socket

import pytest
import trio
import trio.testing

from meshd.errors import LinkLost
from meshd.links.dialling import RETRY_INTERVAL_S, PortClosed, connect
from meshd.vocabulary import Endpoint


def test_a_closed_port_is_named():
    with socket.socket() as unheard:
        unheard.bind(("127.0.0.1", 0))
        with pytest.raises(PortClosed):
            trio.run(connect, Endpoint(*unheard.getsockname()))


def test_another_error_is_no_closed_port(monkeypatch):
    async def unreachable(_host, _port):
        raise OSError("all attempts failed") from OSError(113, "No route to host")

    monkeypatch.setattr(trio, "open_tcp_stream", unreachable)
    with pytest.raises(LinkLost) as caught:
        trio.run(connect, Endpoint("127.0.0.1", 1))
    assert not isinstance(caught.value, PortClosed)


def test_a_new_try_does_not_wait_for_the_lost_ones(monkeypatch):
    async def after_a_silence(_host, _port):
        if trio.current_time() < 2.1:
            await trio.sleep_forever()
        return "stream"

    async def main():
        return await connect(Endpoint("127.0.0.1", 1)), trio.current_time()

    monkeypatch.setattr(trio, "open_tcp_stream", after_a_silence)
    stream, took_s = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert stream == "stream"
    assert took_s <= 2.1 + RETRY_INTERVAL_S
