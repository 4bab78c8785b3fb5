"""Anti-entropy: synchronises a small table across nodes by full push-pull exchanges (Demers et al., 1987).

A node exchanges tables with a peer when its own table has changed or the peer has restarted. An empty table is not
sent.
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

EXCHANGE_TIMEOUT_S: Final = 3.0
MAX_BACKOFF_S: Final = 10.0  # The retry backoff starts at one second and is capped at this value.


class Replicated(Protocol):
    """A table whose merge is commutative, associative and idempotent."""

    def version(self) -> int | None:
        """Return a counter that increases with each change to replicate, or None if there is nothing to send."""
        ...

    def message(self) -> Message: ...

    async def merge_untrusted(self, peer: NodeId, message: Message) -> Message | None:
        """Merge a peer's table. If the peer cannot decode `message`, return our table in a format that it can."""
        ...


@dataclass(slots=True)
class _Peer:
    """The sync state of one peer since its start: the table version that it has, and when to retry."""

    epoch: int
    version: int = -1
    retry_at: float = 0.0
    pause_s: float = 1.0
    older: bool = False  # The peer runs an older release that does not support this table.


class AntiEntropy:
    """Synchronises one replicated table with all peers.

    Call `catch_up` periodically, and `spread` to push a change immediately.
    """

    def __init__(self, roster: Roster, links: Links, table: Replicated, now: Callable[[], float]) -> None:
        self._roster, self._links, self._table, self._now = roster, links, table, now
        self._peers: dict[NodeId, _Peer] = {}

    async def catch_up(self) -> None:
        """Exchange tables with the peers that may be out of date, skipping those in retry backoff."""
        if due := [node for node in self._behind() if self._peers[node].retry_at <= self._now()]:
            await self._exchange_with(due)

    async def spread(self) -> list[str]:
        """Push the table to all peers now, and return the names of those that did not acknowledge it."""
        version, behind = self._table.version() or 0, {node: self._peers[node] for node in self._behind()}
        await self._exchange_with(list(behind))
        return [self._roster.directory.label(node) for node, peer in behind.items() if peer.version < version]

    def is_older(self, member: Member) -> bool:
        """Return whether a member rejected the exchange because its release does not support this table."""
        peer = self._peers.get(member.node_id)
        return peer is not None and peer.older and peer.epoch == member.advert.epoch

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Merge a peer's table and reply with the local one."""
        translated = await self._table.merge_untrusted(peer, message)
        with trio.move_on_after(EXCHANGE_TIMEOUT_S):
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
        with trio.move_on_after(EXCHANGE_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    nursery.start_soon(self._exchange, node, self._peers[node])

    async def _exchange(self, node: NodeId, peer: _Peer) -> None:
        peer.retry_at, peer.pause_s = self._now() + peer.pause_s, min(2 * peer.pause_s, MAX_BACKOFF_S)
        try:
            link = await self._links.get(node)
            version = self._table.version() or 0
            if translated := await self._push_pull(link, node, self._table.message()):
                await self._push_pull(link, node, translated)
        except MeshdError as error:  # The peer is unreachable, or its release does not support this table.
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
