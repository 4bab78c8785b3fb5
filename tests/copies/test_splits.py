"""A chat that two replicas share."""

from functools import partial

from meshd.routing.bandit import BanditPlanner
from meshd.vocabulary import Offer
from tests.chain.test_turns import said, turn
from tests.copies.test_rooms import WHOLE, room_of, virtual


@virtual
async def test_later_turns_stay_on_two_nodes_and_find_their_state(monkeypatch):
    monkeypatch.setattr("tests.chain.room.Offer", partial(Offer, split_tokens=100_000))
    async with room_of() as room:
        room.planner = BanditPlanner(seed=1)
        for number in (1, 2):
            await room.add(number, WHOLE, step_ms=200.0)
        await room.add(10, None)
        history, _ = await said(room, turn((), "Tell me more. " * 110), 10)
        for _ in range(3):
            before = len(history)
            history, report = await said(room, turn(history, "Why?"), 10)
            assert len({hop.node_id for hop in report.route}) == 2
            assert report.cached_tokens >= before - 8
