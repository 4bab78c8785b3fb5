"""Dialling: opens a TCP connection over a network that drops out, and backs off from nodes that cannot be reached."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import trio

from meshd.errors import LinkLost
from meshd.vocabulary import Endpoint, NodeId

# --- connecting -------------------------------------------------------------------------------------------------------

AGAIN_S: Final = 0.4  # TCP itself repeats a lost SYN only after 1 s, then 2 s, then 4 s


class PortClosed(LinkLost):
    """The device has answered that nothing listens at that port."""


async def connect(endpoint: Endpoint) -> trio.SocketStream:
    """Return a connection, trying anew beside the unanswered tries every `AGAIN_S`. Raises LinkLost, PortClosed.

    The caller sets the deadline.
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
                await trio.sleep(AGAIN_S)
        if opened:
            return opened.pop(0)
    finally:
        for surplus in opened:
            await trio.aclose_forcefully(surplus)
    error = errors[0]
    lost = PortClosed if _is_refusal(error) else LinkLost
    raise lost(f"{endpoint}: {error.strerror or error}") from error


def _is_refusal(error: BaseException | None) -> bool:
    """Whether a connection was refused. trio gives the error of each address as the cause of its own."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_refusal, error.exceptions))
    return isinstance(error, ConnectionRefusedError) or (error is not None and _is_refusal(error.__cause__))


# --- backoff ----------------------------------------------------------------------------------------------------------
# Exponential backoff per node. An inbound link, a datagram or a new address resets it: it must not outlive the outage.

FIRST_S: Final = 0.25
LONGEST_S: Final = 8.0
MAX_NODES: Final = 4096


@dataclass(frozen=True, slots=True)
class Failure:
    """A node's backoff: dialling these addresses failed ``times`` in a row; not again before ``until``."""

    addresses: tuple[Endpoint, ...]
    times: int
    until: float
    reason: str


class Backoff:
    """Exponential backoff of failed dials, per node; the oldest records are forgotten above `MAX_NODES`."""

    def __init__(self) -> None:
        self._failures: dict[NodeId, Failure] = {}

    def blocks(self, node_id: NodeId, addresses: Sequence[Endpoint], now: float) -> Failure | None:
        """The failure that forbids dialling these addresses now, if there is one."""
        failure = self._failures.get(node_id)
        if failure is None or now >= failure.until or failure.addresses != tuple(addresses):
            return None
        return failure

    def failed(self, node_id: NodeId, addresses: Sequence[Endpoint], reason: str, now: float) -> None:
        """Record a failed dial, and double the wait before the next."""
        last = self._failures.pop(node_id, None)
        times = last.times + 1 if last is not None and last.addresses == tuple(addresses) else 1
        wait_s = min(FIRST_S * 2 ** min(times - 1, 16), LONGEST_S)
        self._failures[node_id] = Failure(tuple(addresses), times, now + wait_s, reason)
        if len(self._failures) > MAX_NODES:
            del self._failures[next(iter(self._failures))]

    def heard(self, node_id: NodeId) -> None:
        """Reset the node's backoff."""
        self._failures.pop(node_id, None)
