"""The sampler on this device."""

from __future__ import annotations

import errno
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from meshd.node.health import HealthSampler, sample
from meshd.node.status import ThisNode
from meshd.system import device
from meshd.vocabulary import Health


def test_a_sample_of_this_device_is_plausible() -> None:
    health = sample()
    assert 0 < health.ram_free_mb <= health.ram_total_mb
    assert health.load1 >= 0


def test_a_device_that_is_out_of_descriptors_is_sampled_once_it_has_some(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []
    memory = device.memory

    def full() -> device.Memory:
        looks.append(1)
        if len(looks) <= 2:
            raise OSError(errno.EMFILE, "Too many open files")
        return memory()

    monkeypatch.setattr(device, "memory", full)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(HealthSampler(lambda _: nursery.cancel_scope.cancel()).run)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(looks) == 3


def test_a_sample_is_completed_by_the_daemon_and_told() -> None:
    told: list[Health] = []

    async def main() -> None:
        def take(health: Health) -> None:
            told.append(health)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(HealthSampler(take).run, lambda h: Health(ram_total_mb=h.ram_total_mb, in_flight=7))

    trio.run(main)
    assert told[0].in_flight == 7
    assert told[0].ram_total_mb > 0


@pytest.mark.parametrize(("lag_s", "is_overloaded"), [(0.0, False), (5.0, True)])
def test_the_end_of_yielding_does_not_clear_an_overload(lag_s: float, is_overloaded: bool) -> None:
    health = Health(ram_total_mb=1000, ram_free_mb=500)
    node = Mock(_sampler=HealthSampler(Mock()))
    node._with_yield.return_value = health
    for _ in range(2):
        node._sampler._take(health, lag_s)
    ThisNode._on_yield(node)
    assert node._network.gossip.set_health.call_args.args[0].jammed is is_overloaded
