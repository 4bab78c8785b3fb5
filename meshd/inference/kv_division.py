"""How one model's KV memory on a node is divided between the engine of its layers and those that run from the disk. Pure.

Each engine gets two numbers. Its sessions may take ``kv_bytes``, which sets its context. Whatever it only keeps because memory is
free (cached prompts, copies, weights from the disk) must fit into ``room_bytes``, together with the sessions.

While the engines from the disk only stand by, the node's own keeps its whole context. They keep copies in what its sessions
leave, and its cached prompts give way to these. Once one of them serves, both get room for equally many tokens.

The node's own engine gives way only by and by. Copies may count on that, as they grow slowly. But weights and pools fill their
room at a stroke, so they leave out the ``occupied_bytes`` that this engine still has of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

LEAST_GROWTH: Final = 1.125  # a pool keeps so much more than its sessions need, however short memory is
WORKING_ROWS: Final = 40  # hidden states that a row's intermediate results weigh in a pass; 35 were measured
RESERVED_ROWS: Final = 128  # weights from the disk leave room for such a pass; moving a pool takes as much
_GROWTH: Final = 1.5  # of a pool that is enlarged
_STEPS: Final = 64  # rooms change by so small a part of the memory at least


@dataclass(frozen=True, slots=True)
class KvUse:
    """An engine's memory. ``cost`` is what a conversation takes in it, in any unit. Its sessions were granted ``used_bytes``,
    and with all that it keeps it occupies ``held_bytes``. One from the disk is ``needed`` while it does not stand by.
    Its ``state_bytes`` are for recurrent layers, and are taken as soon as it wakes."""

    cost: int
    used_bytes: int = 0
    held_bytes: int = 0
    needed: bool = False
    state_bytes: int = 0

    @property
    def serves(self) -> bool:
        return self.needed or self.used_bytes > 0


@dataclass(frozen=True, slots=True)
class CopyReserve:
    """What an engine's caches leave free for the copies that other engines will keep of its running sessions.

    The engine works it out itself, because its pool grows at a stroke when a prompt arrives, before anybody else knows of that.
    """

    fixed_bytes: int = 0
    ratio: float = 0.0  # to the bytes of its sessions

    def beside(self, sessions_bytes: int) -> int:
        return self.fixed_bytes + int(self.ratio * sessions_bytes) if sessions_bytes else 0


NO_RESERVE: Final = CopyReserve()


@dataclass(frozen=True, slots=True)
class KvGrant:
    """Without ``room_bytes``, ``kv_bytes`` is the only limit."""

    kv_bytes: int
    room_bytes: int | None = None
    occupied_bytes: int = 0
    reserve: CopyReserve = NO_RESERVE


def divide_kv(
    kv_bytes: int, own: KvUse, from_disk: Sequence[KvUse], working_bytes: int, *, copies: bool
) -> tuple[KvGrant, list[KvGrant]]:
    """The grants of ``own`` and of each engine ``from_disk``. One of those takes ``working_bytes`` more while it is awake.

    ``copies``: whether the node keeps any.
    """
    serving = [use for use in from_disk if use.serves]
    shared_bytes = max(kv_bytes - working_bytes * max(1, len(serving)), kv_bytes // 2)
    serving_cost = own.cost + sum(use.cost for use in serving)
    total_cost = sum(use.cost for use in from_disk)
    step_bytes = max(1, kv_bytes // _STEPS)

    def share_of(use: KvUse) -> int:
        return shared_bytes * use.cost // (serving_cost if use.serves else serving_cost + use.cost)

    def margin_of(uses: Sequence[KvUse]) -> int:
        return step_bytes * len(uses) + max((use.state_bytes for use in uses), default=0)

    if serving:
        own_bytes = shared_bytes * own.cost // serving_cost
        # Weights fill whatever they are given, but not before a session has been restored from its copy.
        growth = _GROWTH if any(use.used_bytes for use in serving) else 1
        claim_bytes = min(own_bytes, int(growth * own.held_bytes))
        own_grant = KvGrant(own_bytes)
    else:
        claim_bytes = min(own.held_bytes, int(LEAST_GROWTH * own.used_bytes))
        keeping = [use for use in from_disk if use.held_bytes]
        lent_bytes = sum(use.held_bytes for use in keeping) + margin_of(keeping)
        lent_bytes += -lent_bytes % step_bytes
        room_bytes = max(claim_bytes - claim_bytes % step_bytes, shared_bytes - lent_bytes)
        reserve = NO_RESERVE
        if copies:
            reserve = CopyReserve(kv_bytes - shared_bytes + margin_of(from_disk), total_cost / max(1, own.cost))
        own_grant = KvGrant(kv_bytes, room_bytes if lent_bytes else None, reserve=reserve)

    surplus_bytes = max(0, shared_bytes - claim_bytes - sum(map(share_of, serving)))
    surplus_bytes -= surplus_bytes % step_bytes
    rooms = [share_of(use) * use.serves + surplus_bytes * use.cost // total_cost for use in from_disk]
    occupied_bytes = max(0, own.held_bytes + sum(rooms) - shared_bytes)
    occupied_bytes += -occupied_bytes % step_bytes
    return own_grant, [
        KvGrant(share_of(use), room, min(room, occupied_bytes)) for use, room in zip(from_disk, rooms, strict=True)
    ]
