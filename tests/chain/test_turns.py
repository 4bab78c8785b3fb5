"""Chats of several turns in rooms of real services, in virtual time: what is computed again, where, and after which faults."""

from dataclasses import replace
from random import Random

import pytest
import trio

from meshd.chain.routing.bandit import BanditPlanner
from meshd.inference.hash_engine import reference
from meshd.inference.schedule import Schedule
from meshd.inference.served import ServedModel
from meshd.vocabulary import Health, LayerRange
from tests.chain.replication.faults import spoil
from tests.chain.replication.rooms import BACK, ENTRY, FRONT, OTHER_ENTRY, WHOLE, computed, room_of, virtual
from tests.chain.room import LAYERS, Outcome, node_id, open_room, three_stages
from tests.chain.turns import TOKENS, pinned, said, turn
from tests.fakes.drafts import ScriptedDrafts

pytestmark = pytest.mark.slow


def half_right(request, rng):
    return ScriptedDrafts((*request.prompt, *reference(request.prompt, TOKENS, LAYERS)), rng, 0.8)


@pytest.mark.parametrize(("drafts", "recurrent"), [(False, False), (True, False), (False, True)])
@pytest.mark.parametrize("first", ["Hi", "Tell me more. " * 20])
@virtual
async def test_only_the_last_token_of_the_history_is_computed(first, drafts, recurrent):
    async with open_room() as room:
        room.recurrent = recurrent
        room.drafts = lambda request: half_right(request, Random(len(first))) if drafts else None
        await three_stages(room)
        history, _ = await said(room, turn((), first), 9)
        for _ in range(4):
            before, (history, report) = len(history), await said(room, turn(history), 9)
            assert before - 1 <= report.cached_tokens <= before
            assert {hop.cached_tokens for hop in report.route} == {report.cached_tokens}


@virtual
async def test_an_answer_serves_up_to_the_first_token_that_differs_and_only_its_tenant():
    async with room_of(FRONT, BACK) as room:
        history, _ = await said(room, turn(()))
        assert (await said(room, turn(history, tenant="other")))[1].cached_tokens == 0
        assert (await said(room, turn((*history[:-15], *b"\t-"))))[1].cached_tokens == len(history) - 15


@virtual
async def test_an_answer_that_its_client_left_serves_the_next_turn():
    async with room_of(FRONT, BACK) as room:
        request, out = turn(()), Outcome()
        with trio.CancelScope() as scope:
            await room.ask(ENTRY, request, outcome=out, on_token=lambda count: count == 20 and scope.cancel())
        await trio.sleep(0.5)
        assert (await said(room, turn((*request.prompt, *out.tokens))))[1].cached_tokens >= len(request.prompt) + 19


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_a_chat_goes_back_to_its_route_from_any_entry(seed):
    async with room_of(FRONT, BACK, FRONT, BACK, FRONT, BACK) as room:
        room.planner = BanditPlanner(seed=seed)
        for number in (10, 11):
            await room.add(number, None)
        history, _ = await said(room, turn((), pinned=pinned(3, 6)))
        for entry in (10, 11, 10):
            before, (history, report) = len(history), await said(room, turn(history), entry)
            assert report.cached_tokens == before - 1


@pytest.mark.parametrize("step_ms", [2.0, 40.0])
@virtual
async def test_a_chat_whose_state_cannot_be_copied_goes_back_to_it(monkeypatch, step_ms):
    monkeypatch.setattr(ServedModel, "layout_of", lambda *_: "")
    async with room_of(FRONT, BACK, FRONT) as room:
        await room.add(4, BACK, step_ms=step_ms)
        history, _ = await said(room, turn((), pinned=pinned(3, 4)))
        for entry in (ENTRY, OTHER_ENTRY, 3):
            before = len(history)
            history, report = await said(room, turn(history), entry)
            assert report.cached_tokens == before - 1


@virtual
async def test_a_chat_leaves_a_route_that_is_slower_than_reading_it_again():
    async with room_of(WHOLE) as room:
        await room.add(2, WHOLE, step_ms=400.0)
        history, _ = await said(room, turn((), pinned=pinned(2)))
        assert [hop.node_id for hop in (await said(room, turn(history)))[1].route] == [node_id(1)]


@pytest.mark.parametrize("step_ms", [1.0, 40.0, 400.0])
@virtual
async def test_the_standby_has_the_answer_when_a_stage_dies_between_two_turns(step_ms):
    async with room_of() as room:
        for number, layers in enumerate((FRONT, BACK, BACK), 1):
            await room.add(number, layers, step_ms=step_ms)
        history, _ = await said(room, turn((), pinned=pinned(1, 2)))
        history, _ = await said(room, turn(history, pinned=pinned(1, 2)))
        room.kill(2)
        room.forget(2)
        assert (await said(room, turn(history)))[1].cached_tokens == len(history) - 1


@pytest.mark.parametrize(("versions", "heir", "exact"), [((1, 1), 3, False), ((1, 2), 4, True)])
@virtual
async def test_a_recovery_onto_a_released_node_is_the_last_choice_and_not_exact(versions, heir, exact):
    async with room_of(FRONT, BACK, BACK, BACK) as room:
        for number, version in enumerate((2, 2, *versions), 1):
            room.nodes[number].capability_version, room.nodes[number].arith = version, "two kernels"
        room.publish()
        history, _ = await said(room, turn((), pinned=pinned(1, 2)))
        _, report = await said(room, turn(history, pinned=pinned(1, 2)), on_token=room.at(9, room.kill, 2))
        assert [(each.to_node, each.exact) for each in report.recoveries] == [(node_id(heir), exact)]


@virtual
async def test_a_route_with_a_released_node_reads_history_in_blocks():
    async with room_of(FRONT, BACK) as room:
        room.nodes[2].capability_version, runs = 1, []
        room.publish()
        room.nodes[1].service.steps.subscribe(lambda run, _ran: runs.append(run))
        history, _ = await said(room, turn((), "Tell me more. " * 5))
        assert (await said(room, turn(history)))[1].cached_tokens == 64
        assert not any(run.answers for run in runs)


@pytest.mark.parametrize("event", ["nothing", "a battery", "a question at once", "a question meanwhile"])
@virtual
async def test_idle_time_reads_the_history_as_the_next_turn_will_show_it(event):
    async with room_of(FRONT, BACK) as room:
        first, rows = turn(()), computed(room)
        await said(room, first)
        shown = turn((*first.prompt, *b"rewritten " * 200))
        end = shown.answers[-1][1]

        async def next_turn():
            return replace(shown, prompt=shown.prompt[: end + 1], max_tokens=1, pinned=pinned(1, 2))

        if event == "a battery":
            members = room.directory.members.values()
            room.directory = room.directory.replace(replace(one, health=Health(on_ac=False)) for one in members)
        rows.clear()
        room.nodes[ENTRY].service.prewarm(next_turn)
        await trio.sleep({"a question at once": 0.1, "a question meanwhile": 0.3}.get(event, 5.0))
        assert bool(rows) == (event in ("nothing", "a question meanwhile"))
        await said(room, turn((), "Something else."))
        cached = (await said(room, shown))[1].cached_tokens
        assert {"nothing": cached == end, "a question meanwhile": 128 <= cached < 1024}.get(event, cached < 64)


def watch_kernels(room, schedules, wrong):
    """The rehearsal model has one kind of kernel, so look at what real ones depend on: each run's schedule and cuts."""

    def check(run, _ran):
        schedule = schedules[run.prompt_len]
        cuts = run.start, run.start + run.n
        if run.start < run.prompt_len and run.schedule != schedule:
            wrong.append(run)
        # This engine may compute a prompt's last row alone, and its blocks have 32 rows.
        if any(cut not in (schedule.floor(cut, 32), run.prompt_len - 1) for cut in cuts[1:]):
            wrong.append(run)

    for node in room.nodes.values():
        node.service.steps.subscribe(check)


@pytest.mark.parametrize(
    ("seed", "recurrent"),
    [
        pytest.param(seed, recurrent, marks=pytest.mark.soak if seed >= quick else ())
        for recurrent, quick in ((False, 10), (True, 3))
        for seed in range(60)
    ],
)
@virtual
async def test_faults_at_any_turn_change_no_token(seed, recurrent):
    """Each seed has four faults: three of stages, and the death of the entry."""
    rng, schedules, wrong = Random(seed), {}, []
    cuts = [rng.randrange(1, LAYERS) for _ in range(3)]
    async with room_of(
        *(LayerRange(*ends) for cut in cuts for ends in ((0, cut), (cut, LAYERS))), WHOLE, recurrent=recurrent
    ) as room:
        room.drafts = lambda request: half_right(request, rng)
        watch_kernels(room, schedules, wrong)
        for number in range(1, 8):
            spoil(room.nodes[number].engine, rng, share=rng.choice([0.0, 0.1]))
        history, entry, faults = (), ENTRY, ["stage", "stage", "stage", "entry", "", ""]
        rng.shuffle(faults)

        async def strike(fault, scope):
            await trio.sleep(rng.uniform(0.0, 0.6))
            if fault == "entry":
                scope.cancel()
                room.kill(ENTRY)
            elif fault:
                alive = [number for number in range(1, 7) if room.nodes[number].alive]
                victim = rng.choice([number for number in alive if room.nodes[number].service.sessions] or alive)
                rng.choice([room.kill, lambda number: room.net.freeze(node_id(number))])(victim)
                room.nodes[victim].alive = False

        for fault in faults:
            request, out = turn(history, "?" * rng.choice([1, 30, 300])), Outcome()
            schedules[len(request.prompt)] = Schedule(len(request.prompt), request.answers)
            async with trio.open_nursery() as nursery:
                with trio.CancelScope() as scope:
                    nursery.start_soon(strike, fault, scope)
                    await room.ask(entry, request, outcome=out)
            entry = OTHER_ENTRY if fault == "entry" else entry
            if out.finished is None:
                await room.ask(entry, replace(request, forced=tuple(out.tokens)), outcome=out)
            assert out.tokens == reference(request.prompt, TOKENS, LAYERS)
            history = (*request.prompt, *out.tokens)
        assert not wrong
