"""What every kind of device has to show in a room."""

import threading
from concurrent.futures import ThreadPoolExecutor

from tests import rooms
from tests.devices.machines.devices import PATIENCE_S
from tests.devices.room import TOKENS

TOPICS = ("bees", "rivers", "bread", "Rome", "trains", "the moon", "chess", "violins", "deserts", "owls", "tea", "ice")


def bits(answer):
    """A logit shows any difference in the last bits of the layers before it, long before a token does."""
    return answer.final["logit"], answer.tokens


def twelve_answers(room, device, strike=None):
    """They run at once. ``strike`` is called when all have begun."""
    begun = threading.Barrier(len(TOPICS), action=strike, timeout=PATIENCE_S)

    def answer(topic):
        return room.answer(device, strike=begun.wait, prompt=f"Here is a long essay about {topic}. First of all,")

    with ThreadPoolExecutor(len(TOPICS)) as people:
        return list(people.map(answer, TOPICS))


def taken_over_exactly(got, wanted, name):
    assert [bits(answer) for answer in got] == [bits(answer) for answer in wanted]
    for answer in got:
        assert answer.final["route"][0]["name"] == name
        assert {takeover["exact"] for takeover in answer.final["recoveries"]} == {True}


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
    assert "the node is running" in device.meshd("restart")
    assert len(room.answer(device).tokens) == TOKENS
