"""An idle room rarely wakes and writes nothing, but still notices what other processes do to its stores."""

from collections import Counter
from unittest import mock

import pytest
import trio

from meshd.chain.routing.memory import SAVE_INTERVAL_S
from meshd.node.disk_watch import POLL_S
from tests.fakes import threads
from tests.sim.whole.models import story
from tests.sim.whole.wifi import WifiScript
from tests.sim.whole.world import NODE

pytestmark = pytest.mark.slow

WATCHED_S = SAVE_INTERVAL_S + 5


class Activity(trio.abc.Instrument):
    """Records the task that wakes a node at each instant, and the functions that the node runs in threads."""

    def __init__(self, node):
        self._node = node
        self.wakers = {}
        self.threaded = Counter()

    def before_task_step(self, task):
        if task.context.get(NODE) == self._node:
            self.wakers.setdefault(trio.current_time(), task.name)

    async def run_sync(self, function, *arguments, **options):
        if NODE.get() == self._node:
            self.threaded[function] += 1
        return await threads.inline(function, *arguments, **options)


def files_of(devices):
    return {path: path.stat().st_mtime_ns for device in devices for path in device.home.rglob("*")}


def test_an_idle_node_rarely_wakes_and_writes_nothing():
    async def scene(script):
        devices = await script.build((60, 60, 60), spares=True)
        device = next(each for each in devices if each.spares)
        await script.ask(device, "Hi", 40)
        await trio.sleep(WATCHED_S)

        before = files_of(devices)
        activity = Activity(device.name)
        trio.lowlevel.add_instrument(activity)
        with mock.patch.object(trio.to_thread, "run_sync", activity.run_sync):
            await trio.sleep(WATCHED_S)
        assert len(activity.wakers) / WATCHED_S <= 10, Counter(activity.wakers.values())
        assert activity.threaded.total() / WATCHED_S <= 2.2, activity.threaded
        assert files_of(devices) == before

        device.daemon.config.store.symlink_to(device.home / "unplugged")
        with trio.fail_after(2 * POLL_S + 0.2):
            while device.daemon.hosting.reader.fault is None:
                await trio.sleep(0.1)

    story(scene, WifiScript, spares=True)()
