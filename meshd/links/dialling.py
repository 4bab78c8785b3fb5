"""Opens TCP connections with fast retries, for networks that have brief outages."""

from __future__ import annotations

from typing import Final

import trio

from meshd.errors import LinkLost
from meshd.vocabulary import Endpoint

RETRY_INTERVAL_S: Final = 0.4  # TCP itself retransmits a lost SYN only after 1 s, then 2 s, then 4 s.


class PortClosed(LinkLost):
    """The connection was refused: the host is reachable, but nothing listens on the port."""


async def connect(endpoint: Endpoint) -> trio.SocketStream:
    """Open a TCP connection, starting another parallel attempt every `RETRY_INTERVAL_S` seconds until one finishes.

    The caller sets the deadline. Raises LinkLost or PortClosed.
    """
    opened: list[trio.SocketStream] = []
    errors: list[OSError] = []

    async def try_once() -> None:
        try:
            opened.append(await trio.open_tcp_stream(endpoint.host, endpoint.port))
        except OSError as error:
            errors.append(error)
        nursery.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as nursery:
            while not (opened or errors):
                nursery.start_soon(try_once)
                await trio.sleep(RETRY_INTERVAL_S)
        if opened:
            return opened.pop(0)
    finally:
        for surplus in opened:
            await trio.aclose_forcefully(surplus)
    error = errors[0]
    lost = PortClosed if _is_refusal(error) else LinkLost
    raise lost(str(error.strerror or error)) from error


def _is_refusal(error: BaseException | None) -> bool:
    """Return whether the connection was refused. trio stores the per-address errors in its exception's `__cause__`."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_refusal, error.exceptions))
    return isinstance(error, ConnectionRefusedError) or (error is not None and _is_refusal(error.__cause__))
