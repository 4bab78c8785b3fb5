"""One room of every kind of device. Each holds the same two layers, so any can take over from any other."""

from itertools import combinations

import pytest

from tests.devices.checks import bits, taken_over_exactly, twelve_answers
from tests.devices.machines.devices import Device
from tests.devices.machines.pi import Pi
from tests.devices.machines.windows import Windows
from tests.devices.room import DEVICES_FIRST, TOKENS, room_of
from tests.devices.supplies.vulkan import vulkan_environment

PROCESSORS = ("x86", "pi4", "pi5", "windows")


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    devices = [Device("x86"), Pi(4), Pi(5), Windows(), Device("vulkan", vulkan_environment(), device="vulkan")]
    with room_of(devices, tmp_path_factory.mktemp("room"), DEVICES_FIRST) as room:
        room.join()
        yield room


@pytest.fixture(scope="module")
def arith(room):
    announced = {device.name: room.proven(device)["arith"] for device in room.devices}
    print(f"\narith: {announced}")
    return announced


@pytest.fixture(scope="module")
def undisturbed(room):
    """The answer with each device's layers, asked at that device."""
    return {device.name: room.answer(device, at=device) for device in room.devices}


def test_each_takes_requests_and_computes_its_layers(room, undisturbed):
    assert room.proven(room.devices[-1])["device"] != "cpu"
    for device in room.devices:
        answer = undisturbed[device.name]
        assert [stage["name"] for stage in answer.final["route"]] == room.route(device)
        assert len(answer.tokens) == TOKENS


def test_devices_that_announce_one_arith_compute_the_same_bits(arith, undisturbed):
    print({name: bits(answer)[0] for name, answer in undisturbed.items()})
    for one, other in combinations(arith, 2):
        if arith[one] == arith[other]:
            assert bits(undisturbed[one]) == bits(undisturbed[other]), (one, other)


def bring_back(room, device):
    device.power_on()
    device.meshd("restart")
    room.proven(device)


@pytest.mark.parametrize("name", PROCESSORS[1:])
def test_twelve_answers_of_an_x86_node_end_with_the_same_bits_on_another_processor(room, name):
    x86, *others = room.devices
    bystanders = [device for device in others if device.name != name]
    for device in bystanders:
        room.drain(device)
    wanted = twelve_answers(room, x86)
    got = twelve_answers(room, x86, strike=x86.power_off)
    bring_back(room, x86)
    for device in bystanders:
        room.drain(device, draining=False)
    taken_over_exactly(got, wanted, name)


def test_each_is_killed_once_and_the_answer_goes_on(room, arith, undisturbed):
    x86 = room.devices[0]
    for device in room.devices:
        answer = room.answer(device, strike=device.power_off)
        takeovers = answer.final["recoveries"]
        print(device.name, takeovers)
        assert len(answer.tokens) == TOKENS
        assert takeovers[0]["from"] == device.name
        if all(takeover["exact"] for takeover in takeovers):
            assert answer.tokens == undisturbed[device.name].tokens
        successor = answer.final["route"][0]["name"]
        assert all(takeover["exact"] for takeover in takeovers) == (arith[successor] == arith[device.name])
        if device is x86:  # so that the last one has a successor too
            bring_back(room, x86)


def test_all_processors_announce_one_arith(arith):
    assert len({arith[name] for name in PROCESSORS}) == 1
    assert arith["vulkan"] != arith["x86"]
