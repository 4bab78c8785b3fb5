"""The placeholder host of a node without a model. It keeps a view of the room and responds to peers' streams."""

from __future__ import annotations

from typing import Final

from meshd.chain.embeddings.service import EmbeddingService
from meshd.chain.routing.planner import Planner
from meshd.chain.service import ChainService
from meshd.config import Config
from meshd.directory import Roster
from meshd.election.admission.book import VerdictBook
from meshd.errors import BadFrame, NotReady
from meshd.eventlog import EventLog
from meshd.inference.served import ServedModel
from meshd.links.interface import Links, Message, Stream
from meshd.vocabulary import NodeId

_NEED_A_MODEL: Final = ("copy", "draft", "election", "pair", "probe", "vision")  # These stream kinds require a model.
# A node without a model still reports these counters, so that ``/status`` always has the same fields.
HOST_COUNTERS: Final = (
    *("probes_passed", "probes_failed", "probes_missed", "probes_answered", "quarantined"),
    *("spot_checks", "spot_disagreements", "shared_products"),
    *("copy_sent_bytes", "copy_received_bytes", "copy_pieces_rejected", "fetched_tokens", "kv_resizes"),
)


class Observer:
    """A placeholder for the host on a node without a model.

    If an entry node still routes through this node, the observer replies that it holds no layers. The caller must run
    ``chain``.
    """

    def __init__(self, room_roster: Roster, log: EventLog, links: Links, *, config: Config, planner: Planner) -> None:
        self._room_roster = room_roster
        self.served = ServedModel()  # An observer has no model, so this object is never filled in.
        self.roster = Roster(room_roster.self_id, VerdictBook(room_roster.self_id, enabled=config.admit).verdict)
        self.chain = ChainService(self.roster, log, links, served=self.served, planner=planner)
        self.embeddings = EmbeddingService(self.roster, log, links, served=self.served)

    def update_view(self) -> None:
        """Refresh the observer's view of the room, which shows each member's first model."""
        self.roster.follow(self._room_roster, "")

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        kind = message.kind.partition(".")[0]
        if kind == "chain":
            await self.chain.handle(peer, message, stream)
        elif kind == "embed":
            await self.embeddings.serve(peer, message, stream)
        elif kind in _NEED_A_MODEL:
            raise NotReady("this node serves no model")
        else:
            raise BadFrame(f"unknown stream kind {message.kind[:40]!r}")
