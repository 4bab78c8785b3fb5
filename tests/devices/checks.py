"""What every kind of device has to show in a room."""

from tests import rooms
from tests.devices.machines.devices import PATIENCE_S
from tests.devices.room import TOKENS


def answers(room, device):
    """It has proven its layers to the inviting node, computes them, and takes requests itself."""
    assert room.proven(device)["engine"] == "llama"
    asked_elsewhere = room.answer(device)
    asked_there = room.answer(device, at=device)
    assert [stage["name"] for stage in asked_there.final["route"]] == room.route(device)
    assert len(asked_there.tokens) == TOKENS
    assert (asked_there.tokens, asked_there.text) == (asked_elsewhere.tokens, asked_elsewhere.text)
    assert "Paris" in device.meshd("ask", "What is the capital of France?", "--temperature", "0", "--max-tokens", "16")


def stops_and_starts_again(room, device):
    assert "stopped this device's node" in device.meshd("stop")
    rooms.until(lambda: room.peer(device)["state"] == "left", "the room has heard its goodbye", PATIENCE_S)
    assert "no node runs" in device.meshd("stop")
    assert "the node runs" in device.meshd("restart")
    assert len(room.answer(device).tokens) == TOKENS
