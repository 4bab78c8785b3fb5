"""The turns of a chat in a room of real services."""

import trio

from meshd.chain.request import GenerationRequest
from meshd.inference.hash_engine import reference
from meshd.inference.text.text import HashText
from tests.chain.replication.rooms import ENTRY
from tests.chain.room import LAYERS, node_id

MARKS = HashText(None).template.turns
TOKENS = 40


def turn(history, question="Why?", **more):
    prompt = (*history, *(b"\n" if history else b""), *f"user: {question}\nassistant: ".encode())
    return GenerationRequest(prompt, TOKENS, answers=MARKS.answers(prompt), **more)


def pinned(*numbers):
    return tuple(map(node_id, numbers))


async def said(room, request, entry=ENTRY, **how):
    """The history after a right answer, and the answer's report."""
    out = await room.ask(entry, request, **how)
    assert out.tokens == reference(request.prompt, request.max_tokens, LAYERS)
    await trio.sleep(0.5)
    return (*request.prompt, *out.tokens), out.finished
