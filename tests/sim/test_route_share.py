"""Whole daemons exchange route statistics only if both sides ask for it."""

from unittest import mock

import pytest
import trio

from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.peer_stats import RouteSample
from meshd.chain.routing.service import RouteShareService
from tests.sim.whole.asking import Wish
from tests.sim.whole.room import LAYERS, ask
from tests.sim.whole.script import Plan, Script, run


class Newcomers(Script):
    def _start(self, *settings):
        device = self.room.add(*settings)
        device.disk.failing = device.disk.slowest_s = 0.0
        device.start(self._nursery)
        return device

    async def _mode(self, device, tokens=1):
        attempt = await ask(self.room, Wish(1, "hello", tokens, LAYERS, deadline_s=5.0), device)
        return attempt.wish.final["routing"]["mode"]

    async def _play(self):
        lane = self._start("lane", 400)
        first, second = (self._start(name, 0, "--route-share") for name in ("e1", "e2"))
        await trio.sleep(10)
        await self._mode(lane, tokens=12)
        await trio.sleep(10)
        assert await self._mode(first, tokens=12) == "cold"  # the lane keeps its statistics to itself
        await trio.sleep(10)
        assert await self._mode(second) == "exploit"
        sharing, private = self._start("e3", 0, "--route-share"), self._start("e4", 0)
        await trio.sleep(1)
        assert (await self._mode(sharing), await self._mode(private)) == ("exploit", "cold")
        assert [call.args[1] for call in RouteShareService._ask.call_args_list].count(lane.node_id) == 3


class Quarantine(Newcomers):
    async def _play(self):
        self._start("lane", 400)
        wrong, entry = self._start("wrong", 400, "--route-share", "--no-admit"), self._start("e1", 0, "--route-share")
        wrong.disk.wrong = True
        with trio.fail_after(1):
            while not (entry.daemon and wrong.node_id in (reports := entry.daemon.planner.peer_stats._reports)):
                await trio.sleep(0.001)
        await trio.sleep(20)
        assert wrong.node_id not in reports


@pytest.mark.slow
def test_the_report_of_a_quarantined_node_is_dropped():
    with mock.patch.object(BanditPlanner, "report", return_value=[RouteSample(bytes(8), 1.0, 1.0, 0.0)]):
        assert not run(1, Plan("live"), Quarantine).broken


@pytest.mark.slow
def test_a_new_entry_begins_warm_and_a_refusing_peer_is_asked_once():
    with mock.patch.object(RouteShareService, "_ask", autospec=True, side_effect=RouteShareService._ask):
        assert not run(1, Plan("live"), Newcomers).broken
