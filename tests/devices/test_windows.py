"""A Windows laptop that has nothing but Python follows an invite."""

import pytest

from tests.devices import checks
from tests.devices.machines.windows import Windows
from tests.devices.room import room_of


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    with room_of([Windows()], tmp_path_factory.mktemp("room")) as room:
        room.join()
        yield room


def test_its_layers_are_proven_and_answer(room):
    checks.answers(room, *room.devices)


def test_it_stops_and_starts_again(room):
    checks.stops_and_starts_again(room, *room.devices)
