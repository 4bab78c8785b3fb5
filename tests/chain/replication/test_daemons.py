"""Copies between real daemons."""

import pytest

from meshd.cli.local_room import LocalRoom
from tests.rooms import PROMPT, expected, meshd, streamed, until

pytestmark = pytest.mark.daemon


def received(room, name):
    with room.client(name) as client:
        return client.get("/status")["counters"]["copy_received_bytes"]


def killed_once_copied(room, route, standby, **body):
    """An answer whose last stage dies when its standby has got something."""
    before = received(room, standby)

    def strike(_names):
        until(lambda: received(room, standby) > before, "the standby has a copy")
        room.kill(route[-1])

    with room.client(route[0]) as client:
        seen = streamed(client, route=route, strike=strike, hops=(0,), after=1, **body)
    assert max(one["copied_tokens"] for one in seen.final["recoveries"]) > 0
    return seen.tokens


def test_the_standby_takes_over_from_its_copy(four_halves):
    assert killed_once_copied(four_halves, ["n1", "n2"], "n4", max_tokens=200) == expected(PROMPT, 200)


def test_a_prompt_outlives_a_kill_on_the_disk_until_it_is_erased():
    body = {"prompt": None, "tokens": list(range(32, 112)) * 8, "max_tokens": 4}
    with LocalRoom("hash:4,step_ms=100", common=["--cache-disk-mb", "10"]) as room:
        home = room.add("n1").home

        def answer():
            room.wait(nodes=1)
            with room.client("n1") as client:
                seen = streamed(client, **body)
            return seen.tokens, seen.final["usage"]["prompt_tokens_details"]["cached_tokens"]

        tokens, cached = answer()
        until(lambda: list(home.rglob("*.span")), "the prompt is saved")
        room.kill("n1")
        until(lambda: not room.nodes["n1"].alive, "the node has ended")
        room.start("n1")
        again, loaded = answer()
        assert (again, cached, loaded >= 576) == (tokens, 0, True)
        assert meshd("cache", "--clear", "--state-dir", str(home)).stdout.startswith("erased 1 MB")
        assert not list(home.rglob("*.span"))
