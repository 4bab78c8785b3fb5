"""Spot checks: a second replica recomputes part of a real prefill, and a replica outvoted by two others is quarantined.

Requests and hops are sampled at random. The prompt's first rows run through the route up to the chosen hop, without a session.
Another replica then repeats that hop. If the two disagree, a third decides. Without a third, both are probed against the qspec. A
check never delays or changes the answer. Position 0 is not compared: its large activations would mask all other rows.

This finds devices that break while serving. A malicious node with the mesh key can still answer checks correctly.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final

import trio

from meshd.directory import Directory, Member
from meshd.election.admission.messages import ROWS_CAP, SpotAnswer, SpotRows
from meshd.election.admission.qspec import agree, odd_one_out, probe_compute_s
from meshd.errors import BadFrame, MeshdError
from meshd.inference.engine import Engine
from meshd.links.interface import Links
from meshd.links.rpc import ask_peer
from meshd.models.dtypes import WIRE_BYTES, wire_dtype
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

_log = logging.getLogger(__name__)

# This fraction of requests is selected for a spot check.
SAMPLE_RATE: Final = 0.01
RESPONSE_TIMEOUT_S: Final = 10.0
# The hidden states of one spot check contain at most this many values in total.
_MAX_TENSOR_VALUES: Final = ROWS_CAP * 16_384
MAX_QUEUED_CHECKS: Final = 2


def spot_rows(hidden_size: int) -> int:
    """Return how many prompt tokens a spot check recomputes.

    Models with a very large hidden size use fewer, because their hidden states would take too long to send over Wi-Fi
    and would stall the daemon.
    """
    return min(ROWS_CAP, max(_MAX_TENSOR_VALUES // hidden_size, 2))


class SpotChecker:
    """Recomputes a sample of real prefills on other replicas, and compares the hidden states.

    It calls ``quarantine`` for an outvoted node, and ``doubt`` to re-probe a node after an inconclusive result.
    ``gate`` returns the model's error tolerance for a layer range. Run it in a nursery.
    """

    def __init__(
        self,
        self_id: NodeId,
        links: Links,
        *,
        engine: Callable[[], Engine | None],
        directory: Callable[[], Directory],
        quarantine: Callable[[NodeId, str], None],
        doubt: Callable[[NodeId], Awaitable[None]],
        gate: Callable[[LayerRange], float],
        rng: Random,
    ) -> None:
        self._self_id = self_id
        self._links = links
        self._engine = engine
        self._directory = directory
        self._quarantine = quarantine
        self._doubt = doubt
        self._gate = gate
        self._rng = rng
        self._put, self._take = trio.open_memory_channel[tuple[Sequence[int], Route]](MAX_QUEUED_CHECKS)
        self.counters = {"spot_checks": 0, "spot_disagreements": 0}

    def consider(self, ids: Sequence[int], route: Route) -> None:
        """Queue a spot check of this prompt with probability `SAMPLE_RATE`. If the queue is full, the check is skipped."""
        if len(ids) > 1 and not any(hop.from_disk for hop in route) and self._rng.random() < SAMPLE_RATE:
            try:
                self._put.send_nowait((tuple(ids[:ROWS_CAP]), route))
            except trio.WouldBlock:
                return

    async def run(self) -> None:
        """Run checks until cancelled."""
        async for ids, route in self._take:
            try:
                await self._check(ids, route)
            except MeshdError:
                continue  # Skip this check. Unreachable nodes are dealt with by the failure detector and by routing.
            except Exception:  # noqa: BLE001  # A failed check must not crash the node.
                _log.exception("a spot check failed")

    async def _check(self, ids: Sequence[int], route: Route) -> None:
        chosen = [(place, others) for place, hop in enumerate(route) if (others := self._others(hop))]
        if not chosen:
            return
        place, others = self._rng.choice(chosen)
        hop = route[place]
        rows = struct.pack(f"<{len(ids)}i", *ids)
        for before in route[:place]:
            rows = await self._through(before.node_id, before, rows, len(ids))
        self.counters["spot_checks"] += 1
        suspects = [hop.node_id, *(m.node_id for m in self._rng.sample(others, min(2, len(others))))]
        first = await self._through(suspects[0], hop, rows, len(ids))
        second = await self._through(suspects[1], hop, rows, len(ids))
        if self._agree(hop, [first, second], len(ids)) is None:
            return
        self.counters["spot_disagreements"] += 1
        if len(suspects) > 2:
            third = await self._through(suspects[2], hop, rows, len(ids))
            odd = self._agree(hop, [first, second, third], len(ids))
            if odd is not None:
                self._quarantine(
                    suspects[odd], f"its outputs for layers {hop.layers} differ from those of two other replicas"
                )
                return
        for node in suspects[:2]:
            if node != self._self_id:
                await self._doubt(node)

    def _others(self, hop: Hop) -> list[Member]:
        """Return the other replicas of a hop's layers."""
        directory = self._directory()
        member = directory.get(hop.node_id)
        if member is None:
            return []
        return [m for m in directory.replicas(hop.layers, member.advert.offer.digest) if m.node_id != hop.node_id]

    def _agree(self, hop: Hop, rows: list[bytes], n: int) -> int | None:
        """Compare the hidden states in ``rows`` from two or three replicas.

        For two replicas, returns 1 if they differ. For three, returns the index of the one that differs from the other
        two. Otherwise returns None.
        """
        member = self._directory().get(hop.node_id)
        engine = self._engine()
        if member is None:
            return None
        dtype = member.advert.offer.dtype or (engine.info.dtype if engine else "")
        wire = wire_dtype(dtype)
        row_bytes = len(rows[0]) // n
        width = row_bytes // WIRE_BYTES.get(wire, 1)
        tails = [part[row_bytes:] for part in rows]
        gate = self._gate(hop.layers)
        if len(tails) == 2:
            return None if agree(tails[0], tails[1], n - 1, width, dtype=dtype, wire_dtype=wire, gate=gate) else 1
        return odd_one_out(tails, n - 1, hidden_size=width, dtype=dtype, wire_dtype=wire, gate=gate)

    async def _through(self, node: NodeId, hop: Hop, rows: bytes, n: int) -> bytes:
        """Run ``rows`` through the layers of ``hop`` on ``node``. Raises MeshdError if it is unavailable."""
        member = self._directory().get(node)
        limit_s = RESPONSE_TIMEOUT_S + (
            probe_compute_s(hop.layers, member.advert.capability.layer_ms_64) if member else 0.0
        )
        with trio.move_on_after(limit_s):
            if node == self._self_id:
                engine = self._engine()
                if engine is None:
                    raise MeshdError("this node holds no layers now")
                return await engine.forward(hop.layers, rows, n)
            return await self._ask(node, hop, rows, n)
        raise MeshdError(f"no answer to a spot check within {limit_s:.0f} s")

    async def _ask(self, node: NodeId, hop: Hop, rows: bytes, n: int) -> bytes:
        member = self._directory().get(node)
        if member is None:
            raise MeshdError("the replica is gone")
        request = SpotRows(member.advert.offer.digest, member.advert.offer.generation, hop.layers, n, rows)
        message = await ask_peer(self._links, node, request.message(), half_close=True)
        if message is None:
            raise BadFrame("a spot check ended without an answer")
        answer = SpotAnswer.read_untrusted(message)
        if (answer.digest, answer.generation, answer.n) != (request.digest, request.generation, n):
            raise BadFrame("the response came from a different engine than the one checked")
        return answer.rows
