"""The messages of KV cache replication, sent only to nodes that advertise the same KV layout.

A hop sends its standby a `CopyOffer` and then `Fragment` messages on the bulk connection. The standby replies to each
with an `Ack`.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.chain.transcript import Transcript
from meshd.inference.breakpoints import Marks
from meshd.links.codec import HexSessionId, Packed, Position
from meshd.vocabulary import LayerRange

# One message carries at most this many bytes of replicated KV cache.
MAX_FRAGMENT_BYTES: Final = 512 << 10


class CopyOffer(Packed, frozen=True):
    """Asks a standby to store a session's KV cache for ``layers``."""

    KIND = "copy.offer"

    session: HexSessionId
    layers: LayerRange
    transcript: Transcript


class Fragment(Packed, frozen=True):
    """A message that carries part of a chunk of exported KV cache to a standby.

    The chunk's last fragment also carries, in ``tokens``, the token ids that the standby has not received yet. If the
    chunk belongs to a snapshot of recurrent state, ``snapshot_at`` is the token position of that snapshot.
    """

    KIND = "copy.fragment"

    data: Annotated[bytes, Meta(max_length=MAX_FRAGMENT_BYTES)]
    tokens: Transcript | None = None
    snapshot_at: Position = 0


class Ack(Packed, frozen=True):
    """A standby's confirmation that it has stored the KV cache of the first ``have`` tokens.

    In a stream's first acknowledgement, ``lacking`` lists the prompt cache breakpoints for which the standby still
    needs a snapshot of the model's recurrent state. A standby that ``is_low_on_memory`` asks for small chunks.
    """

    KIND = "copy.ack"

    have: Position
    lacking: Marks = ()
    is_low_on_memory: bool = False
