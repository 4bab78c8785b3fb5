"""An index of the KV state on this node, by session and by token sequence. This module does no I/O.

The engine holds the data and may evict it at any time, so an entry is only a hint until a restore succeeds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from typing import Final

from meshd.chain.replication.placement import KvLocation, cover
from meshd.chain.transcript import Transcript
from meshd.directory import Directory
from meshd.inference.engine import FAILOVER_GRACE_S
from meshd.vocabulary import LayerRange, NodeId, SessionId

# The catalogue keeps records for at most this many sessions whose replication has finished, and that do not run here.
MAX_ENDED_SESSIONS: Final = 64


@dataclass(slots=True)
class CopyRecord:
    """A record of one session's KV state on this node: the number of positions in each layer range.

    ``sources`` maps each node that computed the state to its ``arith`` (numerics fingerprint).
    """

    session: SessionId
    transcript: Transcript = field(default_factory=Transcript)
    parts: dict[LayerRange, int] = field(default_factory=dict)
    sources: dict[NodeId, str] = field(default_factory=dict)
    writers: int = 0
    until: float = math.inf
    closed_at: float = -math.inf  # The last replication stream closed at this time.

    def have(self, layers: LayerRange) -> int:
        """Return the number of token positions that are cached for every layer in ``layers``."""
        parts = cover([KvLocation(NodeId(""), part, have) for part, have in self.parts.items()], layers)
        return min((place.have for _, place in parts), default=0)

    def foreign(self, arith: str) -> NodeId | None:
        """Return a node that computed some of this KV state with different floating-point arithmetic, or None.

        ``arith`` is the hash of the arithmetic to compare with.
        """
        return next((node for node, theirs in self.sources.items() if theirs != arith), self.transcript.foreign)

    def usable(self, wanted: Transcript, arith: str) -> int:
        """Return how many cached positions a session with the transcript ``wanted`` could reuse.

        Only a resumed response may reuse state that was computed with different numerics.
        """
        return 0 if self.foreign(arith) and not wanted.answered else self.transcript.shared(wanted)


class Catalog(dict[SessionId, CopyRecord]):
    """The index of the KV state that this node keeps: a `CopyRecord` for each session, oldest first."""

    def renew(self, now: float, is_awaited: Callable[[CopyRecord], bool]) -> list[SessionId]:
        """Restart the retention of the ended records that a request waits to restore, and return their sessions.

        Each is renewed after half of `FAILOVER_GRACE_S`, so that an engine never counts its KV cache as dispensable.
        """
        ended = (one for one in self.values() if not one.writers and now >= one.closed_at + FAILOVER_GRACE_S / 2)
        renewed = list(filter(is_awaited, ended))
        for one in renewed:
            one.closed_at, one.until = now, max(one.until, now + FAILOVER_GRACE_S)
        return [one.session for one in renewed]

    def expire(self, now: float, directory: Directory, running: Container[SessionId] = ()) -> list[SessionId]:
        """Remove and return the sessions that have expired, exceed the limit, or came from a rejected node.

        The sessions that are ``running`` on this node may be waiting for memory, and keep their records. Beyond the
        limit, the oldest go first, and then the shortest of those that a failover may still need.
        """

        def value(one: CopyRecord) -> tuple[int, float]:
            may_fail_over = now < one.closed_at + FAILOVER_GRACE_S
            return max(one.parts.values(), default=0) if may_fail_over else -1, one.closed_at

        ended = [one for one in self.values() if not (one.writers or one.session in running)]
        surplus = [one.session for one in sorted(ended, key=value)[:-MAX_ENDED_SESSIONS]]
        expired = [one.session for one in ended if now >= one.until]
        rejected = {node for node, member in directory.members.items() if member.admitted is False}
        distrusted = [one.session for one in self.values() if not rejected.isdisjoint(one.sources)]
        gone = list(dict.fromkeys([*surplus, *expired, *distrusted]))
        for session in gone:
            del self[session]
        return gone


def matches(
    holdings: Iterable[CopyRecord], wanted: Transcript, layers: LayerRange, arith: str
) -> list[tuple[int, CopyRecord]]:
    """Return the cache records that share a token prefix with ``wanted``, longest match first.

    Each record is paired with the number of token positions that can be reused in ``layers``.
    """
    found = [(min(usable, one.have(layers)), one) for one in holdings if (usable := one.usable(wanted, arith))]
    return sorted(found, key=lambda pair: -pair[0])
