"""A beacon service on a real channel, without gossip around it."""

import functools
import inspect
import io
from dataclasses import replace
from unittest import mock

import trio

from meshd.config import load
from meshd.eventlog import EventLog
from meshd.gossip.beacons import bridge, service
from tests.gossip.world import ADVERT, node


class Station:
    def __init__(self, number, setting, folder, **log):
        self.advert = replace(ADVERT, node_id=node(number))
        self.heard, self.out = [], io.StringIO()
        state = folder / f"state{number}"
        state.mkdir(exist_ok=True)
        config = load(["--beacon", str(setting), "--state-dir", str(state)], {})
        self.service = service.beacon_service(config, None, EventLog(node(number), "n", **{"out": self.out, **log}))

    def start(self, nursery):
        nursery.start_soon(self.service.run, lambda: self.advert, lambda beacon, _: self.heard.append(beacon))
        return self

    async def hears(self, counter):
        await until(lambda: counter in [beacon.counter for beacon in self.heard])

    async def hears_more(self):
        count = len(self.heard)
        await until(lambda: len(self.heard) >= count + 3 and not self.service.fault)


async def until(condition):
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.005)


def quickly(test):
    """Run an async test with short intervals. It gets a nursery, which is cancelled at the end."""

    async def main(fixtures):
        async with trio.open_nursery() as nursery:
            await test(**fixtures, nursery=nursery)
            nursery.cancel_scope.cancel()

    @functools.wraps(test)
    def run(**fixtures):
        with (
            mock.patch.multiple(service, SEND_INTERVAL_S=0.02, RETRY_S=0.02),
            mock.patch.object(bridge, "POLL_S", 0.005),
        ):
            trio.run(main, fixtures)

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=[p for p in signature.parameters.values() if p.name != "nursery"])
    return run
