"""A remote procedure call over a link, with one request and at most one response."""

from __future__ import annotations

from meshd.links.interface import Links, Message
from meshd.vocabulary import NodeId


async def ask_peer(
    links: Links, node: NodeId, request: Message, *, bulk: bool = False, half_close: bool = False
) -> Message | None:
    """Send `request` on a new stream and return the response, or None if the peer sends none.

    The caller sets the deadline, and cancelling the call cancels the request. If `half_close` is set, the stream is
    half-closed right after the request. Raises LinkLost, WrongPeer or the peer's error.
    """
    stream = await (await links.get(node)).open(request, bulk=bulk)
    try:
        if half_close:
            await stream.end()
        return await stream.receive()
    finally:
        stream.cancel()
