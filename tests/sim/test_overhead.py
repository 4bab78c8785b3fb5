"""The daemons' work for each token of a slow model, counted in task steps.

On a slow device, every step starts with cold CPU caches, so their number largely determines a daemon's CPU time.
"""

from collections import Counter
from unittest import mock

import pytest
import trio

from meshd.chain.replication.settings import CopySettings
from tests.sim.whole.models import story
from tests.sim.whole.world import NODE

pytestmark = pytest.mark.slow

LAYERS = 12
TOKENS = 48
MODEL = f"hash:{LAYERS},layer_mb=10,step_ms=320"
DRAFT = "hash:right=60,step_ms=30"
# The synthetic engine's task is left out, because a real engine is a separate process.
REQUEST_PATH = ("meshd.chain.", "meshd.links.", "meshd.daemon.Daemon._serve_stream")


class StepCounter(trio.abc.Instrument):
    def __init__(self):
        self.steps = Counter()

    def before_task_step(self, task):
        if task.context.get(NODE, "") and task.name.startswith(REQUEST_PATH):
            self.steps[task.name] += 1


@pytest.mark.parametrize(
    ("stages", "replicas", "draft", "most_steps"),
    [(1, 1, "off", 1.5), (1, 2, "off", 24), (4, 1, DRAFT, 80)],
    ids=["alone", "replicated", "speculative"],
)
def test_a_token_takes_few_task_steps(stages, replicas, draft, most_steps):
    counter = StepCounter()

    # The simulator otherwise replicates more often than a real node does.
    @mock.patch("meshd.hosting.lifecycle.host.CopySettings", CopySettings)
    async def play(script):
        size = LAYERS // stages
        devices = [
            script.add(300, "--model", MODEL, "--draft", draft, "--layers", f"{start}..{start + size}", models=())
            for start in range(0, LAYERS, size)
            for _ in range(replicas)
        ]
        await script.until(lambda: script.room.replicas(LAYERS) == replicas)
        await trio.sleep(10.0)  # The nodes admit each other and prepare their spares.
        await script.answered(devices[0], LAYERS, tokens=16)
        trio.lowlevel.add_instrument(counter)
        await script.answered(devices[0], LAYERS, tokens=TOKENS)
        trio.lowlevel.remove_instrument(counter)

    story(play, spares=True)()
    assert 0 < counter.steps.total() / TOKENS <= most_steps, str(counter.steps)
