"""The client and server of the ``draft.*`` streams, which run a draft model on another node.

The entry node sends `DraftInvite`, and the peer replies `Ready` once it has loaded the model. Each request then uses
one stream, which starts with `BeginLine`. The peer returns a `DraftToken` for each `ChangeLine` that has not been
superseded. The peer need not be trusted, because the stages verify every draft. Older releases refuse the stream.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Annotated, Final

import trio
from msgspec import Meta

from meshd.chain.drafts.drafter import BeginLine, DraftLatency, DraftToken, LocalDrafter
from meshd.errors import BadFrame, LinkLost, MeshdError
from meshd.links.codec import Amount, Packed, Position, TokenId
from meshd.links.interface import Links, Stream
from meshd.vocabulary import NodeId

# A drafting stream is closed after this long without a message. The timeout is long because the stream is idle during
# the target model's prefill.
IDLE_TIMEOUT_S: Final = 3600.0


class DraftInvite(Packed, frozen=True):
    """Asks a node to run a draft model. ``model`` is a digest, a test model's name, or "" for the node's current one."""

    KIND = "draft.invite"

    model: Annotated[str, Meta(max_length=64)]


class Ready(Packed, frozen=True):
    """The reply to `DraftInvite`: the draft model is loaded, and needs ``guess_s`` seconds per draft token."""

    KIND = "draft.ready"

    guess_s: Amount


class ChangeLine(Packed, frozen=True):
    """The message that carries a `DraftSequence.change` to a peer, and asks for the next draft token."""

    KIND = "draft.change"

    keep: Position
    ids: tuple[TokenId, ...]


class RemoteDrafter:
    """A proxy for the draft model on the peer ``node``.

    Any error closes the proxy, and the peer must then be asked to load the model again.
    """

    def __init__(self, links: Links, node: NodeId, time: DraftLatency, vocab_size: int) -> None:
        self.links, self.node, self.time, self.vocab_size = links, node, time, vocab_size
        self.closed = False

    def line(self, begin: BeginLine) -> RemoteSequence:
        return RemoteSequence(self, begin)


async def invite(links: Links, node: NodeId, model: str) -> Ready:
    """Ask ``node`` to load a draft model, and wait until it has. Raises MeshdError."""
    stream = await (await links.get(node)).open(DraftInvite(model).message())
    try:
        answer = await stream.receive()
    finally:
        stream.cancel()
    if answer is None:
        raise BadFrame("the request for draft tokens ended without a response")
    return Ready.read_untrusted(answer)


class RemoteSequence:
    """A `DraftSequence` that is extended by a draft model on a peer, over a network stream."""

    def __init__(self, drafter: RemoteDrafter, begin: BeginLine) -> None:
        self._drafter, self._begin = drafter, begin
        self._stream: Stream | None = None
        self._seq = 0

    async def change(self, keep: int, ids: Sequence[int]) -> None:
        if self._stream is None:
            self._stream = await (await self._drafter.links.get(self._drafter.node)).open(self._begin.message())
        self._seq += 1
        await self._stream.send(ChangeLine(keep, tuple(ids)).message())

    async def guess(self) -> DraftToken:
        # Background transfers keep a watched link's latency low. The first token waits for the prefill anyway.
        link = self._drafter.links.live(self._drafter.node)
        async with link.watch() if link and self._seq > 1 else nullcontext():
            return await self._receive()

    async def _receive(self) -> DraftToken:
        while self._stream is not None and (message := await self._stream.receive()) is not None:
            draft = DraftToken.read_untrusted(message)
            if draft.token >= self._drafter.vocab_size:
                raise BadFrame(f"the draft token {draft.token} is not in the vocabulary")
            if draft.seq == self._seq:
                return draft
        raise LinkLost("the node has stopped drafting tokens")

    def close(self, *, failed: bool = False) -> None:
        self._drafter.closed |= failed
        if self._stream is not None:
            self._stream.cancel()


async def serve_drafts(drafter: LocalDrafter, begin: BeginLine, stream: Stream, context: int) -> None:
    """Compute draft tokens for a peer until it ends the stream. ``context`` is the target model's context length."""
    line, running = drafter.line(begin), trio.CancelScope()
    put, changes = trio.open_memory_channel[ChangeLine](0)

    async def read() -> None:
        while (message := await stream.receive()) is not None:
            nursery.cancel_scope.deadline = trio.current_time() + IDLE_TIMEOUT_S
            running.cancel()
            await put.send(ChangeLine.read_untrusted(message))
        nursery.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + IDLE_TIMEOUT_S
            nursery.start_soon(read)
            async for change in changes:
                if change.keep > len(line.ids) or not 0 < change.keep + len(change.ids) <= context:
                    raise BadFrame(
                        f"a line of {len(line.ids)} ids cannot go on with {len(change.ids)} at {change.keep}"
                    )
                await line.change(change.keep, change.ids)
                with trio.CancelScope() as running:
                    draft = await line.guess()
                if not running.cancelled_caught:
                    await stream.send(draft.message())
    except* MeshdError as errors:
        stream.fail(errors.exceptions[0])
    else:
        stream.cancel()
    finally:
        line.close()
