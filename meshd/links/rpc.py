"""A remote procedure call over a link: one request, and at most one answer."""

from __future__ import annotations

from meshd.links.interface import Links, Message
from meshd.vocabulary import NodeId


async def ask_peer(
    links: Links, node: NodeId, request: Message, *, bulk: bool = False, half_close: bool = False
) -> Message | None:
    """Send ``request`` on a stream of its own, and return the answer; None if the peer ends the stream without one.

    The caller sets the deadline, and cancelling withdraws the request. ``half_close`` ends our side of the stream at once.
    Raises LinkLost, WrongPeer, or the peer's error.
    """
    stream = await (await links.get(node)).open(request, bulk=bulk)
    try:
        if half_close:
            await stream.end()
        return await stream.receive()
    finally:
        stream.cancel()
