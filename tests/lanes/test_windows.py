"""A Windows laptop that has nothing but Python follows an invite."""

import pytest

from tests.lanes import checks
from tests.lanes.room import room_of
from tests.lanes.windows import Windows


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    with room_of([Windows()], tmp_path_factory.mktemp("lane")) as room:
        room.join()
        yield room


def test_its_layers_are_proven_and_answer(room):
    checks.answers(room, *room.devices)


def test_it_stops_and_starts_again(room):
    checks.stops_and_starts_again(room, *room.devices)
