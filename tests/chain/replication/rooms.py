"""Rooms that keep copies, in virtual time."""

import contextlib
import functools
from dataclasses import replace
from random import Random

import trio
import trio.testing

from meshd.chain.replication.settings import CopySettings
from meshd.chain.request import GenerationRequest
from meshd.inference.hash_engine import reference
from meshd.vocabulary import LayerRange
from tests.chain.room import LAYERS, node_id, open_room

FRONT, BACK, WHOLE = LayerRange(0, 6), LayerRange(6, 12), LayerRange(0, 12)
PROMPT = tuple(Random(1).randbytes(700))
TOKENS, FEW = 120, 12
RIGHT = reference(PROMPT, TOKENS, LAYERS)
ENTRY, OTHER_ENTRY = 8, 9


def virtual(test):
    @functools.wraps(test)
    def run(**arguments):
        trio.run(functools.partial(test, **arguments), clock=trio.testing.MockClock(autojump_threshold=0))

    return run


@contextlib.asynccontextmanager
async def room_of(*ranges, recurrent=False, state_bytes=0, **settings):
    async with open_room() as room:
        room.copying, room.recurrent = CopySettings(**settings), recurrent
        room.state_bytes = state_bytes
        for number, layers in [*enumerate(ranges, 1), (ENTRY, None), (OTHER_ENTRY, None)]:
            await room.add(number, layers, step_ms=40.0)
        yield room


def over(*numbers, **more):
    return replace(GenerationRequest(PROMPT, TOKENS, pinned=tuple(map(node_id, numbers))), **more)


def computed(room):
    """A list that gets the rows of every step from now on."""
    rows = []
    for node in room.nodes.values():
        node.service.steps.subscribe(lambda run, _ran: rows.append(run.n))
    return rows


async def struck(room, request, strikes):
    """The recoveries of a right answer during which ``strikes[count]`` is called after that many tokens."""
    out = await room.ask(ENTRY, request, on_token=lambda count: strikes.get(count, list)())
    assert out.tokens == RIGHT
    return out.finished.recoveries


SECOND_TURN = (*PROMPT, *RIGHT[:30], 1, 2, 3)
