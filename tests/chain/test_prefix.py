"""Prompts that were computed before, through whole chains: fewer rows, the same answers, nobody else's."""

from __future__ import annotations

import math

import pytest
import trio

from meshd.chain.request import GenerationRequest
from meshd.chain.routing.bandit import BanditPlanner
from meshd.errors import DeadlineExceeded
from meshd.inference.engine import Opening
from meshd.inference.hash_engine import reference
from meshd.inference.hash_engine.engine import HashEngine
from meshd.vocabulary import LayerRange
from tests.chain.room import LAYERS, Outcome, Room, node_id, open_room, run, three_stages

PROMPT = tuple(i % 251 for i in range(512))
CHAT = tuple(7 * i % 250 for i in range(1000))


async def ask(room: Room, prompt: tuple[int, ...], n: int = 8, *, tenant: str = "a", entry: int = 9) -> Outcome:
    """The answer, which is always the right one."""
    out = await room.ask(entry, GenerationRequest(prompt, n, tenant=tenant))
    assert out.tokens == reference(prompt, n, LAYERS)
    assert out.finished is not None
    assert all(hop.cached_tokens in (0, out.finished.cached_tokens) for hop in out.finished.route)
    await room.quiet()
    return out


def cached(out: Outcome) -> int:
    assert out.finished is not None
    return out.finished.cached_tokens


def rows_sent(room: Room, kinds: tuple[str, ...] = ("chain.step", "chain.fill")) -> int:
    """Bytes of rows that went over links so far."""
    return sum(len(message.body) for _, _, message in room.net.log if message.kind in kinds)


def test_the_same_prompt_again_is_neither_sent_nor_computed() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            assert cached(await ask(room, PROMPT, 1)) == 0
            cold = rows_sent(room)
            out = await ask(room, PROMPT, 1)
            assert cached(out) == 511, "the last token is computed: it draws the answer's first one"
            assert rows_sent(room) - cold < cold / 100
            assert out.finished is not None
            assert [hop.cached_tokens for hop in out.finished.route] == [511] * 3

    run(main)


def test_a_second_turn_computes_only_what_is_new() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            first = await ask(room, CHAT, 64)
            turn = (*CHAT, *first.tokens, *b"And then?")
            out = await ask(room, turn, 16)
            assert cached(out) == len(CHAT) // 32 * 32, (
                "positions of the answer are not reused: they had other roundings"
            )
            assert cached(await ask(room, turn, 16)) == len(turn) - 1, "the very same prompt is kept to its end"

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("leaves", ["by its deadline", "by its client"])
def test_what_was_computed_of_an_unfinished_prompt_is_kept(leaves: str) -> None:
    """Eight chunks of 10 s: no try has the time for all of them, but each goes on where the last one stopped."""

    async def main() -> None:
        async with open_room() as room:
            await three_stages(room, step_ms=30_000.0)
            request = GenerationRequest(CHAT, 1, tenant="a", deadline_s=65.0 if leaves == "by its deadline" else None)
            tries, out = 0, Outcome()
            while not out.tokens:
                tries += 1
                assert tries < 5
                with trio.move_on_after(65.0 if leaves == "by its client" else math.inf):
                    try:
                        out = await room.ask(9, request)
                    except DeadlineExceeded:
                        await room.quiet()
            assert out.tokens == reference(CHAT, 1, LAYERS)
            assert tries > 1
            assert cached(out) > 0

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_another_try_goes_where_the_last_one_computed(seed: int) -> None:
    """Three equal replicas: by the planner's choice alone each try would begin anew at another one.

    A try leaves three chunks, because the one that is being computed at its deadline is kept too.
    """

    async def main() -> None:
        async with open_room() as room:
            room.planner = BanditPlanner(seed=seed)
            for number in (1, 2, 3):
                await room.add(number, LayerRange(0, LAYERS), step_ms=10_000.0)
            await room.add(9, None)
            for _ in range(2):
                with pytest.raises(DeadlineExceeded):
                    await room.ask(9, GenerationRequest(CHAT, 1, tenant="a", deadline_s=25.0))
                await room.quiet()
            out = await room.ask(9, GenerationRequest(CHAT, 1, tenant="a", deadline_s=25.0))
            assert cached(out) == 6 * 128

    run(main)


@pytest.mark.slow
def test_a_busy_engine_is_waited_for_as_long_as_its_answer_may_save(monkeypatch: pytest.MonkeyPatch) -> None:
    """An engine answers between two chunks. On a slow device that takes longer than it takes others to compute a prompt."""
    ask_engine = HashEngine.open

    async def busy(self: HashEngine, opening: Opening) -> int:
        await trio.sleep(5.0)
        return await ask_engine(self, opening)

    async def main() -> None:
        async with open_room() as room:
            await three_stages(room, step_ms=10_000.0)
            await ask(room, PROMPT)
            monkeypatch.setattr(HashEngine, "open", busy)
            assert cached(await ask(room, PROMPT)) == 511

    run(main)


def test_another_tenant_is_cold() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            await ask(room, PROMPT, tenant="a")
            assert cached(await ask(room, PROMPT, tenant="b")) == 0
            assert cached(await ask(room, PROMPT, tenant="a")) == 511
            assert cached(await ask(room, PROMPT, tenant="")) == 0
            assert cached(await ask(room, PROMPT, tenant="a", entry=1)) == 511, "whichever entry it comes through"

    run(main)


def test_a_short_prompt_asks_nobody() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            for _ in range(2):
                assert cached(await ask(room, PROMPT[:63])) == 0
            assert not any(message.kind == "chain.open" for _, _, message in room.net.log)
            await ask(room, PROMPT[:65])
            asks = [to for _, to, message in room.net.log if message.kind == "chain.open"]
            assert sorted(asks) == [node_id(1), node_id(2), node_id(3)], "one message a hop"

    run(main)


@pytest.mark.slow
def test_the_chain_begins_where_all_hops_agree() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            await ask(room, PROMPT)
            room.kill(2)
            await room.restart(2)
            assert cached(await ask(room, PROMPT)) == 0, "a node that has restarted holds nothing"
            assert cached(await ask(room, PROMPT)) == 511

    run(main)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [1, 2, 3])
def test_a_death_after_a_warm_start_is_recovered_from(victim: int) -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            await ask(room, PROMPT, 40)
            out = await room.ask(9, GenerationRequest(PROMPT, 40, tenant="a"), on_token=room.at(10, room.kill, victim))
            assert out.tokens == reference(PROMPT, 40, LAYERS)
            assert out.finished is not None
            (recovery,) = out.finished.recoveries
            assert recovery.replayed_tokens >= len(PROMPT), "the newcomer is filled from logs that were copied too"
            hops = {hop.node_id: hop.cached_tokens for hop in out.finished.route}
            assert hops[recovery.to_node] == 0
            assert sorted(hops.values()) == [0, 511, 511]

    run(main)


@pytest.mark.parametrize("victim", [1, 2, 3])
def test_a_hop_that_does_not_answer_delays_and_no_more(victim: int) -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            await ask(room, PROMPT, 4)
            room.net.freeze(node_id(victim))
            out = await room.ask(9, GenerationRequest(PROMPT, 4, tenant="a"))
            assert out.tokens == reference(PROMPT, 4, LAYERS)
            room.net.thaw(node_id(victim))
            await room.quiet()

    run(main)


def test_a_dead_hop_is_found_out_by_asking() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            for victim in (1, 2, 3):
                room.kill(victim)
                out = await room.ask(9, GenerationRequest(PROMPT, 4, tenant="a"))
                assert out.tokens == reference(PROMPT, 4, LAYERS)

    run(main)


def test_a_client_that_leaves_while_hops_are_asked_leaves_nothing() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            await ask(room, PROMPT, 4)
            with trio.move_on_after(0.0006):
                await room.ask(9, GenerationRequest(PROMPT, 4, tenant="a"))
            await room.quiet()

    run(main)


def test_sessions_come_before_what_is_kept() -> None:
    """Memory for one session and a half: what is kept goes, nobody is refused."""

    async def main() -> None:
        async with open_room() as room:
            kv_bytes = 64 * LAYERS * 1200
            await room.add(1, LayerRange(0, LAYERS), kv_bytes=kv_bytes)
            for i in range(4):
                other = tuple((i + 1) * j % 251 for j in range(700))
                assert cached(await ask(room, other, entry=1)) == 0
            engine = room.nodes[1].engine
            assert isinstance(engine, HashEngine)
            assert engine.health().kv_used_bytes == 0

    run(main)


def test_off_is_off() -> None:
    async def main() -> None:
        async with open_room() as room:
            room.prefix_bytes = 0
            await three_stages(room)
            for _ in range(2):
                assert cached(await ask(room, PROMPT)) == 0

    run(main)


def test_stateless_requests_keep_nothing() -> None:
    async def main() -> None:
        async with open_room() as room:
            await three_stages(room)
            for _ in range(2):
                out = await room.ask(9, GenerationRequest(PROMPT, 3, sticky=False))
                assert out.tokens == reference(PROMPT, 3, LAYERS)
                assert cached(out) == 0
            assert not any(message.kind == "chain.open" for _, _, message in room.net.log)

    run(main)


@pytest.mark.parametrize(("step_ms", "reused"), [(500.0, 32), (2.0, 0)])
def test_a_short_chat_is_looked_up_where_reading_it_is_slow(step_ms: float, reused: int) -> None:
    async def main() -> None:
        async with open_room() as room:
            await room.add(1, LayerRange(0, LAYERS), step_ms=step_ms)
            for question in (1, 2):
                prompt = (*PROMPT[:40], question)
                out = await room.ask(1, GenerationRequest(prompt, 4, answers=()))
                assert out.tokens == reference(prompt, 4, LAYERS)
                await room.quiet()
            assert cached(out) == reused

    run(main)
