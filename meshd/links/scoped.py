"""Links scoped to one model: the first message of each stream names the model, so the peer can dispatch it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final

from meshd.links.codec import convert_untrusted
from meshd.links.interface import Link, Links, Message, Stream
from meshd.vocabulary import Endpoint, NodeId

# This header key holds the model digest. It cannot collide with a message field, and decoders ignore unknown keys.
_KEY: Final = "@"


def scope_untrusted(first: Message) -> str:
    """Return the model digest in a stream's first message, or "" if there is none. Raises BadFrame."""
    return convert_untrusted(first.head.get(_KEY, ""), str)


@dataclass(frozen=True, slots=True)
class ScopedLinks:
    """A `Links` wrapper that tags the first message of each stream with a model digest.

    `scope` returns the digest to send to a peer, or "" if the peer has no other model.
    """

    links: Links
    scope: Callable[[NodeId], str]

    async def get(self, node_id: NodeId, *, deadline_s: float = 3.0) -> Link:
        return self._scoped(await self.links.get(node_id, deadline_s=deadline_s))

    def live(self, node_id: NodeId) -> Link | None:
        link = self.links.live(node_id)
        return None if link is None else self._scoped(link)

    async def dial(self, endpoint: Endpoint, *, deadline_s: float = 3.0) -> Link:
        return self._scoped(await self.links.dial(endpoint, deadline_s=deadline_s))

    def inbound(self) -> AsyncIterator[tuple[NodeId, Message, Stream]]:
        return self.links.inbound()

    def _scoped(self, link: Link) -> Link:
        return _ScopedLink(link, digest) if (digest := self.scope(link.peer)) else link


@dataclass(frozen=True, slots=True)
class _ScopedLink:
    link: Link
    digest: str

    @property
    def peer(self) -> NodeId:
        return self.link.peer

    @property
    def last_heard(self) -> float:
        return self.link.last_heard

    @property
    def rtt_ms(self) -> float | None:
        return self.link.rtt_ms

    def watch(self) -> AbstractAsyncContextManager[None]:
        return self.link.watch()

    async def open(self, first: Message, *, bulk: bool = False) -> Stream:
        return await self.link.open(Message(first.kind, {**first.head, _KEY: self.digest}, first.body), bulk=bulk)

    async def closed(self) -> str:
        return await self.link.closed()
