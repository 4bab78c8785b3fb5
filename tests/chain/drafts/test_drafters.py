"""Where a draft model runs, what passes between it and an entry, and what it reads of a long text."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from meshd.chain.drafts.draft_peers import REFUSAL_BACKOFF_S, DraftPeers, rank_draft_nodes
from meshd.chain.drafts.drafter import ATTENTION_SINK_TOKENS, BeginLine, DraftToken, LocalDrafter, left_out
from meshd.chain.drafts.model_drafts import DraftModel
from meshd.chain.drafts.remote_drafter import ChangeLine, DraftInvite, Ready, serve_drafts
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import pack_ids
from meshd.errors import BadFrame, NotReady
from meshd.inference.engine import Sampling
from meshd.inference.hash_engine import reference
from meshd.inference.hash_engine.engine import HashEngine
from meshd.vocabulary import Health, Hop, LayerRange
from tests.chain.replication.rooms import BACK, FRONT, WHOLE, virtual
from tests.chain.room import LAYERS, node_id, open_room, spec

PROMPT = tuple(b"The capital of France is")
REQUEST = GenerationRequest(PROMPT, 60, pinned=(node_id(1), node_id(2)))
WANT = reference(PROMPT, 60, LAYERS)
ROUTE = (Hop(node_id(1), FRONT), Hop(node_id(2), BACK))


def perfect(context=8192):
    return LocalDrafter(HashEngine(replace(spec(), context=context), WHOLE, step_ms=8.0), 256)


@asynccontextmanager
async def room_with(willing, own=None):
    """Node 1 is the entry and the first stage, and 3 and 4 idle. The ``willing`` nodes guess."""
    async with open_room() as room, trio.open_nursery() as nursery:
        room.invited, room.drafters = [], {node_id(number): perfect() for number in willing}

        def source(request, wake, route):
            peers.seek(route, own, "", own_is_coming=False)
            return known.begin(request, wake, peers.ready(route, own))

        async def serve(node, source, first, stream):
            if not first.kind.startswith("draft."):
                return await others(node, source, first, stream)
            room.invited += [int(node.id, 16)] * (first.kind == DraftInvite.KIND)
            if node.id not in room.drafters:
                return stream.fail(NotReady("no"))
            if first.kind == DraftInvite.KIND:
                return await stream.send(Ready(0.008).message())
            return await serve_drafts(room.drafters[node.id], BeginLine.read_untrusted(first), stream, 8192)

        others, room._serve, room.source = room._serve, serve, source
        for number, layers in enumerate((FRONT, BACK, FRONT, BACK), 1):
            await room.add(number, layers, step_ms=40.0)
        known, peers = DraftModel(nursery), DraftPeers(room.nodes[1].roster, room.nodes[1].links, spec(), nursery)
        yield room
        nursery.cancel_scope.cancel()


@virtual
async def test_an_idle_node_guesses_for_a_busy_entry_from_the_second_answer_on():
    own = perfect()
    async with room_with([4], own) as room:
        assert (await room.ask(1, REQUEST)).tokens == WANT
        assert own.has_drafted
        own.has_drafted = False
        out = await room.ask(1, REQUEST)
        assert (out.tokens, room.invited, own.has_drafted) == (WANT, [3, 4], False)
        assert out.finished.timings.accepted_tokens > 40
        await trio.sleep(1)
        assert room.drafters[node_id(4)].engine.health().sessions == 0


@virtual
async def test_nodes_that_refuse_are_left_alone_for_a_while():
    async with room_with([]) as room:
        for pause_s in (0, REFUSAL_BACKOFF_S, 0):
            assert (await room.ask(1, replace(REQUEST, max_tokens=8))).tokens == WANT[:8]
            await trio.sleep(pause_s)
        assert room.invited == [3, 4, 2] * 2


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["dies", "freezes", "lies"])
@virtual
async def test_the_entry_guesses_again_itself_when_that_node_fails(fault):
    own = perfect()
    async with room_with([3], own) as room:
        await room.ask(1, REQUEST)
        own.has_drafted, far = False, room.drafters[node_id(3)]

        def strike(count):
            if count == 10 and fault == "dies":
                room.kill(3)
            elif count == 10 and fault == "freezes":
                far.engine.submit = lambda _run, _settle: lambda: None
            elif count == 10:
                far.vocab_size, far.token_of = 10**6, lambda _choice: 256

        tokens = 400 if fault == "freezes" else 60
        out = await room.ask(1, replace(REQUEST, max_tokens=tokens), on_token=strike)
        assert (out.tokens, out.finished.recoveries) == (reference(PROMPT, tokens, LAYERS), ())
        assert own.has_drafted
        assert out.worst_stall_s < 0.3


@pytest.mark.parametrize(
    "change", [ChangeLine(5, (1,)), ChangeLine(0, ()), ChangeLine(0, (1,) * 9000), DraftToken(1, 1, 0.0)]
)
@virtual
async def test_a_line_that_makes_no_sense_is_refused(change):
    async with room_with([3]) as room:
        stream = await (await room.nodes[1].links.get(node_id(3))).open(BeginLine("", 1, Sampling()).message())
        await stream.send(change.message())
        with pytest.raises(BadFrame):
            await stream.receive()


@virtual
async def test_places_are_ranked_by_what_a_token_would_take():
    async with room_with([]) as room:

        def ranked(entry, route=ROUTE, *, own_s=0.008, **changes):
            members = dict(room.directory.members)
            members[node_id(3)] = replace(members[node_id(3)], **changes)
            directory = replace(room.directory, self_id=node_id(entry), members=members)
            return [int(node, 16) for node in rank_draft_nodes(directory, spec(), route, {node_id(entry): own_s})]

        assert ranked(1) == [3, 4, 2, 1]  # the first stage is the worst
        assert ranked(1, rtt_ms=40.0) == [4, 2, 1, 3]
        assert ranked(1, health=Health(queue_depth=2))[:2] == [4, 2]
        for spared in (
            {"admitted": False},
            {"far_ms": 1.0},
            {"health": Health(yielding=True)},
            {"health": Health(on_ac=False)},
        ):
            assert ranked(1, **spared) == [4, 2, 1]
        assert ranked(4)[0] == 4  # its own core is free
        assert ranked(1, (Hop(node_id(1), LayerRange(0, LAYERS)),))[0] == 1  # one stage waits for the guesses anyway


@given(st.integers(1, 100_000), st.integers(64, 8192))
def test_of_a_long_text_it_reads_at_least_a_third_of_its_context_and_never_more(length, context):
    assert min(length, context // 3) <= length - left_out(length, context) <= context


@virtual
async def test_a_drafter_follows_a_text_beyond_its_context_and_draws_for_the_true_positions():
    drafter, runs, text = perfect(context=300), [], [i % 251 for i in range(1200)]
    submit = drafter.engine.submit
    drafter.engine.submit = lambda run, settle: runs.append(run) or submit(run, settle)
    line = drafter.line(BeginLine("", 850, Sampling()))
    for keep, end in ((0, 850), *((at, at + 1) for at in range(850, 950))):
        await line.change(keep, text[keep:end])
        await line.guess()
        assert runs[-1].left_out + runs[-1].start + runs[-1].n == end
    assert runs[0].rows == pack_ids(text[:ATTENTION_SINK_TOKENS] + text[600 + ATTENTION_SINK_TOKENS : 850])
    assert [run.n for run in runs if run.n > 1] == [250, 101]
    assert drafter.engine.health().sessions == 1
