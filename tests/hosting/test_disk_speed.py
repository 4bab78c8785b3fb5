"""A disk that was busy when it was measured gets further chances."""

from dataclasses import replace
from unittest import mock

import trio
from trio.testing import MockClock

from meshd.hosting.spares import disk_speed
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import MB
from tests.planning.specs import hash_spec


def test_a_slow_disk_is_measured_ever_more_rarely_and_a_fast_one_no_more(tmp_path):
    model = LocalModel(replace(hash_spec(10, 100), dtype="Q8_0"), tmp_path, None)
    clock = MockClock()

    async def speeds():
        seen = []
        for seconds in (0, 0, 29, 2, 31, 31, 9000):
            clock.jump(seconds)
            seen.append(await disk_speed.disk_bytes_per_s(model) / MB)
        return seen

    with mock.patch.object(disk_speed, "read_speed", side_effect=[0, 20 * MB, 10 * MB, 400 * MB]):
        assert trio.run(speeds, clock=clock) == [0, 20, 20, 20, 20, 400, 400]
