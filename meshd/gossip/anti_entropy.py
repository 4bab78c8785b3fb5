"""Anti-entropy: keeps a small table alike on all nodes, by push-pull exchanges of the whole table (Demers et al., 1987).

A node exchanges tables with a peer when its own has changed or the peer has restarted. An empty table sends nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

import trio

from meshd.directory import Member, Roster
from meshd.errors import BadFrame, MeshdError
from meshd.links.fault import UnknownStreamKind
from meshd.links.interface import Link, Links, Message, Stream
from meshd.vocabulary import NodeId, NodeStatus

EXCHANGE_S: Final = 3.0
RETRY_S: Final = 10.0  # the longest pause; the first is a second


class Replicated(Protocol):
    """A table whose merge is commutative, associative and idempotent."""

    def version(self) -> int | None:
        """A number that grows with each change that peers should get. None while there is nothing to tell."""
        ...

    def message(self) -> Message: ...

    async def merge_untrusted(self, peer: NodeId, message: Message) -> Message | None:
        """Take in a peer's table. If that peer cannot read `message`, return the table in a form that it can."""
        ...


@dataclass(slots=True)
class _Peer:
    """The sync state of one peer since its start: the table version that it has, and when to retry."""

    epoch: int
    version: int = -1
    retry_at: float = 0.0
    pause_s: float = 1.0
    older: bool = False  # it does not know this kind of table


class AntiEntropy:
    """Keeps one replicated table in step with all peers.

    Call `catch_up` regularly. `spread` makes a change take effect at once.
    """

    def __init__(self, roster: Roster, links: Links, table: Replicated, now: Callable[[], float]) -> None:
        self._roster, self._links, self._table, self._now = roster, links, table, now
        self._peers: dict[NodeId, _Peer] = {}

    async def catch_up(self) -> None:
        """Exchange tables with the peers that may be out of date, unless they have just failed to answer."""
        await self._exchange_with([node for node in self._behind() if self._peers[node].retry_at <= self._now()])

    async def spread(self) -> list[str]:
        """Send the table to all peers now. Return the names of those that did not take it."""
        version, behind = self._table.version() or 0, {node: self._peers[node] for node in self._behind()}
        await self._exchange_with(list(behind))
        return [self._roster.directory.label(node) for node, peer in behind.items() if peer.version < version]

    def is_older(self, member: Member) -> bool:
        """Whether a member has refused the table as a kind of stream that its version does not know."""
        peer = self._peers.get(member.node_id)
        return peer is not None and peer.older and peer.epoch == member.advert.epoch

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Take in a peer's table, and answer with ours."""
        translated = await self._table.merge_untrusted(peer, message)
        with trio.move_on_after(EXCHANGE_S):
            await stream.send(translated or self._table.message())
            await stream.end()
            return
        stream.cancel()

    def _behind(self) -> list[NodeId]:
        """Return the peers whose table may be out of date, and forget the peers that are gone."""
        if (version := self._table.version()) is None:
            return []
        gone = (NodeStatus.DEAD, NodeStatus.LEFT)
        epochs = {each.node_id: each.advert.epoch for each in self._roster.directory.peers if each.state not in gone}
        known = {node: peer for node, peer in self._peers.items() if epochs.get(node) == peer.epoch}
        self._peers = {node: known.get(node) or _Peer(epoch) for node, epoch in epochs.items()}
        return [node for node, peer in self._peers.items() if peer.version != version]

    async def _exchange_with(self, nodes: list[NodeId]) -> None:
        with trio.move_on_after(EXCHANGE_S):
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    nursery.start_soon(self._exchange, node, self._peers[node])

    async def _exchange(self, node: NodeId, peer: _Peer) -> None:
        peer.retry_at, peer.pause_s = self._now() + peer.pause_s, min(2 * peer.pause_s, RETRY_S)
        try:
            link = await self._links.get(node)
            version = self._table.version() or 0
            if translated := await self._push_pull(link, node, self._table.message()):
                await self._push_pull(link, node, translated)
        except MeshdError as error:  # the peer is away, or of a release without this table
            peer.older = isinstance(error, UnknownStreamKind)
        else:
            peer.version, peer.retry_at, peer.pause_s = max(version, peer.version), 0.0, 1.0

    async def _push_pull(self, link: Link, node: NodeId, message: Message) -> Message | None:
        stream = await link.open(message)
        try:
            if (answer := await stream.receive()) is None:
                raise BadFrame("the peer answered without its table")
            return await self._table.merge_untrusted(node, answer)
        finally:
            stream.cancel()
