"""Pairs this node's engine with a peer's for tensor parallelism (``--tensor-parallel``).

The daemons only set up the pairing, and their workers then communicate directly
(`inference/llama_engine/tensor_parallel`). A pairing is one-way, so two replicas form two pairings. It ends when either
engine stops, or when the partner is no longer a live, verified replica. A peer that refuses, or whose link is too slow,
is retried with exponential backoff.
"""

from __future__ import annotations

import math
import secrets
from collections import Counter
from typing import Annotated, Final

import trio
from msgspec import Meta

from meshd.config import Config
from meshd.directory import Directory, Member, Roster
from meshd.errors import MeshdError, NotReady, PeerError
from meshd.eventlog import EventLog
from meshd.hosting.wakeup import Wakeup
from meshd.inference.engine import BePartner, Borrow, Pairing, PairingKey, PartnerPort
from meshd.inference.served import ServedModel
from meshd.links.codec import Digest, Packed
from meshd.links.interface import Links, Message, Stream
from meshd.links.rpc import ask_peer
from meshd.vocabulary import LayerRange, NodeId

POLL_S: Final = 1.0  # The engine's pairing status is polled at this interval.
# A pairing request times out after this long. An engine can respond only between forward passes.
REQUEST_TIMEOUT_S: Final = 10.0
RETRY_S: Final = (2.0, 300.0)  # These are the initial and maximum delays of the exponential backoff.

_Engine = tuple[NodeId, int, int]  # A peer's engine is identified by node id, epoch and generation.


class PairRequest(Packed, frozen=True):
    """Asks a replica to share this node's matrix multiplications (tensor parallelism). The reply is `PartnerPort`."""

    KIND = "pair.request"

    digest: Digest
    arith: Annotated[str, Meta(max_length=64)]
    key: PairingKey


def partners(directory: Directory) -> list[tuple[Member, LayerRange]]:
    """Return the candidates for tensor parallelism, best first, each with the layers that both nodes hold.

    A candidate must compute bit-identical results, which means that it has the same `arith` hash.
    """
    own = directory.me.advert.offer if directory.me and directory.me.routable else None
    if own is None or own.layers is None:
        return []
    found = [
        (member, LayerRange(max(own.layers.start, held.start), min(own.layers.end, held.end)))
        for member in directory.holders(own.digest)
        if member.node_id != directory.self_id and member.is_alive and not member.health.yielding
        if member.gateway is None  # The engines need a direct connection.
        if member.advert.offer.arith == own.arith and (held := member.advert.offer.layers) and held.overlaps(own.layers)
    ]
    return sorted(found, key=lambda pair: (-len(pair[1]), pair[0].rtt_ms or math.inf))


def _engine_of(member: Member) -> _Engine:
    return member.node_id, member.advert.epoch, member.advert.offer.generation


class PairingService:
    """Pairs this node's engine with a peer's for tensor parallelism.

    Run it in a nursery. ``partner`` is the node that computes for this one now.
    """

    def __init__(self, roster: Roster, log: EventLog, links: Links, *, served: ServedModel, config: Config) -> None:
        self._roster, self._log, self._links, self._served, self._config = roster, log, links, served, config
        self.partner: NodeId | None = None
        self.counters: Counter[str] = Counter(shared_products=0)
        # This maps a peer's engine to its next retry time and its current backoff.
        self._refused: dict[_Engine, tuple[float, float]] = {}
        self._problem = ""
        self._room_changed = Wakeup()
        self._routes_changed = Wakeup()
        if config.tensor_parallel:
            roster.changed.subscribe(self._room_changed.set)
            self._routes_changed.follow_routes(roster)

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning that says why ``--tensor-parallel`` has no effect, while this node has layers."""
        if not self._config.tensor_parallel or self._served.engine is None or self.partner is not None:
            return ()
        if self._engine is None:
            return ("--tensor-parallel has no effect: it needs a GGUF model on the CPU",)
        why = self._problem or "no other node has some of these layers with the same arithmetic"
        return (f"--tensor-parallel has no partner: {why}",)

    @property
    def _engine(self) -> Pairing | None:
        engine = self._served.engine
        return engine if engine and engine.info.pairs and isinstance(engine, Pairing) else None

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Handle a peer's request for this node to become its tensor-parallel partner."""
        ask, engine, directory = PairRequest.read_untrusted(message), self._engine, self._roster.directory
        if engine is None or not self._config.tensor_parallel or self._config.mesh is None:
            raise NotReady("it runs without --tensor-parallel")
        offers = [member.advert.offer for member, _ in partners(directory) if member.node_id == peer]
        if not any((offer.digest, offer.arith) == (ask.digest, ask.arith) for offer in offers):
            raise NotReady("it does not know this node as a verified replica")
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            await stream.send((await engine.be_partner(BePartner(self._config.mesh.host, ask.key))).message())
            await stream.end()
            return
        stream.cancel()

    async def run(self) -> None:
        """Keep this node's engine paired with a peer's for tensor parallelism, until cancelled."""
        while self._config.tensor_parallel:
            found, now = partners(self._roster.directory), trio.current_time()
            self._refused = {key: self._refused[key] for m, _ in found if (key := _engine_of(m)) in self._refused}
            self._problem = self._problem if found else ""
            due = [pair for pair in found if self._refused.get(_engine_of(pair[0]), (now, 0.0))[0] <= now]
            if due and (engine := self._engine) is not None:
                await self._pair(engine, *due[0])
            else:
                pauses_s = [until - now for until, _ in self._refused.values() if until > now]
                await self._room_changed.wait(min(pauses_s, default=math.inf))

    async def _pair(self, engine: Pairing, member: Member, layers: LayerRange) -> None:
        """Pair the engine with a peer's until the pairing ends or fails, then back off from that peer."""
        name, key = self._roster.directory.label(member.node_id), _engine_of(member)
        try:
            with trio.fail_after(2 * REQUEST_TIMEOUT_S):
                borrowed = await engine.borrow(await self._introduce(member, layers))
            text = (
                f"{name} shares the matrix multiplications of layers {layers}; a round trip "
                f"takes {borrowed.round_trip_ms:.2f} ms"
            )
            self._log.emit("paired", text=text, peer=member.node_id, layers=layers.json())
            self.partner = member.node_id
            reason = await self._keep(engine, key)
        except (MeshdError, trio.TooSlowError) as error:
            reason = error.message if isinstance(error, MeshdError) else "it did not answer"
        engine.end_borrow()
        if self.partner is not None:
            self._log.emit("unpaired", text=f"{name}: {reason}", peer=member.node_id, reason=reason)
        pause_s = min(RETRY_S[1], max(RETRY_S[0], 2 * self._refused.get(key, (0.0, 0.0))[1]))
        self.partner, self._problem, self._refused[key] = (
            None,
            f"{name}: {reason}",
            (trio.current_time() + pause_s, pause_s),
        )

    async def _introduce(self, member: Member, layers: LayerRange) -> Borrow:
        offer, key, addresses = member.advert.offer, secrets.token_bytes(32), self._roster.addresses(member.node_id)
        answer = await ask_peer(self._links, member.node_id, PairRequest(offer.digest, offer.arith, key).message())
        if answer is None or not addresses:
            raise PeerError("it named no address")
        return Borrow(addresses[0].host, PartnerPort.read_untrusted(answer).port, key, layers)

    async def _keep(self, engine: Pairing, partner: _Engine) -> str:
        """Monitor the pairing until it ends, and return the reason why it ended."""
        counted = 0
        while self._engine is engine and any(_engine_of(m) == partner for m, _ in partners(self._roster.directory)):
            borrowed = await engine.borrowed()  # No timeout is needed, because the supervisor terminates a hung worker.
            self.counters["shared_products"] += borrowed.products - counted
            counted = borrowed.products
            if borrowed.fault:
                return borrowed.fault
            await self._routes_changed.wait(POLL_S)
        return "it is no longer a replica"
