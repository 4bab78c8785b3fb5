"""A room that has nodes of a version without pictures."""

from dataclasses import replace

import pytest

from meshd.chain.request import GenerationRequest
from meshd.chain.routing.bandit import BanditPlanner
from meshd.errors import StageUnavailable
from meshd.inference.images import PromptImages, Tile
from tests.chain.room import in_room, node_id

REQUEST = GenerationRequest(tuple(b"Look"), 40, pictures=PromptImages((Tile(0, 0, b""),)))


def test_neither_a_route_nor_a_recovery_leads_through_them():
    async def test(room):
        room.planner = BanditPlanner(seed=1)
        await room.add(10, None)
        for number in (1, 2, 3):
            room.nodes[number].capability_version = 2
        room.publish()
        for _ in range(8):
            route = (await room.ask(10, replace(REQUEST, max_tokens=2))).finished.route
            assert [hop.node_id for hop in route] == [node_id(number) for number in (4, 5, 6)]
        with pytest.raises(StageUnavailable):
            await room.ask(10, REQUEST, on_token=room.at(5, room.kill, 5))
        room.forget(5)
        with pytest.raises(StageUnavailable, match="its version lacks image input"):
            await room.ask(10, REQUEST)

    in_room(test)
