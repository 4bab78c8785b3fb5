"""A Raspberry Pi 4 and a Pi 5 that have nothing but Python follow an invite."""

import json

import pytest

from tests.devices import checks
from tests.devices.machines.pi import Pi
from tests.devices.room import room_of


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    with room_of([Pi(4), Pi(5)], tmp_path_factory.mktemp("room")) as room:
        room.join()
        yield room


@pytest.fixture(params=[0, 1], ids=["pi4", "pi5"])
def pi(request, room):
    """One Pi, while the other is drained. Else that one would take over whenever the emulator is slow."""
    other = room.devices[1 - request.param]
    room.proven(other)
    room.drain(other)
    yield room.devices[request.param]
    room.drain(other, draining=False)


def test_its_layers_are_proven_and_answer(room, pi):
    checks.answers(room, pi)


def test_it_has_its_own_kernels_and_the_inviters_arith(room, pi):
    status = json.loads(pi.meshd("status", "--json"))
    assert status["engine_info"]["kernels"] == {"pi4": "neon", "pi5": "neon-dot"}[pi.name]
    assert room.proven(pi)["arith"] == room.proven(room.inviter)["arith"]


def test_it_stops_and_starts_again(room, pi):
    checks.stops_and_starts_again(room, pi)
