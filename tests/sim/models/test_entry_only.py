"""A node with ``--capacity-mb 0`` only takes requests, and nobody calls that a fault."""

import pytest
import trio

from tests.sim.whole.asking import administer, call
from tests.sim.whole.models import story


@pytest.mark.slow
@pytest.mark.parametrize("models", [["hash:4,layer_mb=0"], ["hash:4,layer_mb=0", "hash:5,layer_mb=0"], ["hash:4"]])
def test_it_claims_no_layer_and_gets_no_advice(models):
    async def play(script):
        desk = script.add(600, models=())
        phone = script.add(0, models=())
        await trio.sleep(4.0)
        for model in models:
            await administer(desk, "load", model=model, room=True)
        await script.answered(phone, 4)
        for _ in range(40):
            await trio.sleep(0.5)
            assert not any(host.serving.replica.assigned for host in phone.daemon.hosts)
        assert "--capacity-mb 0" in (await call(phone, "/status"))["reason"]
        (left_out,) = (await call(desk, "/mesh/hive?model=hash:4"))["left_out"]
        assert "--capacity-mb 0" in left_out["reason"]
        assert not [each for each in (await call(desk, "/mesh/room"))["findings"] if phone.name in each["nodes"]]

    story(play)()
