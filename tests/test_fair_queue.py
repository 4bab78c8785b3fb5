"""Who is next in a queue that keys share."""

import trio
import trio.testing

from meshd.errors import Busy
from meshd.fair_queue import FairQueue


def order(*arrivals):
    """The tenants in the order of their turns, and the refused. An arrival is a time, a tenant, and its pieces in a row."""
    worked, refused = [], []

    async def request(queue, at, tenant, pieces):
        await trio.sleep(at)
        try:
            for _ in range(pieces):
                async with queue.turn(tenant):
                    worked.append(tenant)
                    await trio.sleep(100)
                await trio.sleep(1)
        except Busy:
            refused.append(tenant)

    async def main():
        queue = FairQueue(8, "pieces", owner="O")
        async with trio.open_nursery() as nursery:
            for arrival in arrivals:
                nursery.start_soon(request, queue, *arrival)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return "".join(worked), "".join(refused)


def test_the_owner_waits_for_one_piece_of_a_flood_even_with_several_pieces():
    flood = [(0, tenant, 1) for tenant in "abcdefghijkl"]
    worked, refused = order(*flood, (1, "O", 3))
    assert (worked.index("OOO"), len(worked), len(refused)) == (1, 11, 4)


def test_guests_take_turns_and_leave_room_for_each_other():
    assert order(*[(0, "a", 1)] * 6, (1, "b", 1), (2, "b", 1)) == ("ababaa", "aa")
