"""What is told where ``--join`` finds nobody."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio
import trio.testing

from meshd.errors import LinkLost
from meshd.links.handshake import ClosedWithoutKey
from meshd.node.join_check import JoinCheck
from meshd.vocabulary import Endpoint


def refuse(reason: str, kind: type[LinkLost] = LinkLost) -> Callable[[Endpoint], Awaitable[object]]:
    """A way to make links on which none can be made."""

    async def dial(_: Endpoint) -> None:
        raise kind(reason)

    return dial


@pytest.mark.parametrize(("heard_after_s", "told"), [(1e9, 1), (4.0, 0), (0.0, 0)])
def test_silence_of_all_seeds_is_reported_once(heard_after_s: float, told: int) -> None:
    said: list[str] = []

    async def main() -> None:
        began = trio.current_time()
        late = 0.0
        check = JoinCheck(
            [Endpoint("127.0.0.1", 9)],
            lambda: trio.current_time() - began + late >= heard_after_s,
            said.append,
            refuse("refused"),
        )
        await check.run()
        assert list(check.warnings) == said
        late = 1e9
        assert check.warnings == ()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.05))
    assert len(said) == told
    assert all("127.0.0.1:9 (--join)" in text and "refused. " in text and "meshd key show" in text for text in said)


def test_a_reason_that_names_its_cure_is_told_alone() -> None:
    said: list[str] = []
    dial = refuse("it has a mesh key: take it with `meshd key add LINE`", ClosedWithoutKey)
    check = JoinCheck([Endpoint("127.0.0.1", 9)], lambda: False, said.append, dial)
    trio.run(check.run, clock=trio.testing.MockClock(autojump_threshold=0.05))
    assert said[0].endswith("still trying: it has a mesh key: take it with `meshd key add LINE`")


@pytest.mark.parametrize(("heard_after_s", "told"), [(1e9, 1), (10.0, 0)])
def test_a_node_that_finds_no_other_logs_what_it_tried(heard_after_s: float, told: int) -> None:
    said: list[str] = []

    async def main() -> None:
        began = trio.current_time()
        late = 0.0

        async def survey() -> list[str]:
            return ["eth0 10.0.0.2: 2 sent, 0 received", "wlan0 10.0.1.2: 1 sent, 0 received (Network is down)"]

        def heard() -> bool:
            return trio.current_time() - began + late >= heard_after_s

        check = JoinCheck([], heard, said.append, refuse("asked"), survey)
        assert check.looking
        await check.run()
        assert not check.looking
        assert list(check.warnings) == said
        late = 1e9
        assert check.warnings == ()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.05))
    assert len(said) == told
    for text in said:
        assert "eth0 10.0.0.2: 2 sent, 0 received; wlan0 10.0.1.2: 1 sent, 0 received (Network is down)" in text
        assert "meshd start --join HOST:8091" in text


def test_a_node_without_seeds_waits_for_nobody() -> None:
    async def main() -> float:
        await JoinCheck([], lambda: False, pytest.fail, refuse("asked")).run()
        return trio.current_time()

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == 0.0
