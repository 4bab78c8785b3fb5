"""A Pi takes twelve answers over from an x86 node, with each KV type. ``MESHD_TEST_GGUF`` names another model's file."""

import os
import sys

import pytest

from meshd.models.storage.store import ModelStore
from meshd.vocabulary import KV_TYPES, MB
from tests.devices.checks import taken_over_exactly, twelve_answers
from tests.devices.machines.devices import Device
from tests.devices.machines.pi import Pi
from tests.devices.room import DEVICES_FIRST, SETTINGS, room_of
from tests.devices.supplies.cache import run


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """The arguments of `room_of` by which the devices get the model's first layers."""
    file = os.environ.get("MESHD_TEST_GGUF")
    if not file:
        return {"split": DEVICES_FIRST}
    state = tmp_path_factory.mktemp("pulled")
    run(sys.executable, "-m", "meshd", "pull", file, "--name", "given", "--state-dir", state)
    store = ModelStore.under(state)
    stored = store.get("given")
    spec = stored.spec
    cut = next(layer for layer in spec.boundaries(stored.stride) if layer >= 2)
    return {
        "model": stored.name,
        "store": store.root,
        "split": (f"{cut}..{spec.num_layers}", f"0..{cut}"),
        "capacity_mb": SETTINGS["capacity_mb"] + 2 * spec.weight_bytes(spec.whole) // MB,
    }


@pytest.mark.parametrize("kv_type", KV_TYPES)
def test_no_token_changes(model, kv_type, tmp_path_factory):
    x86 = Device("x86")
    pi = Pi(5)
    with room_of([x86, pi], tmp_path_factory.mktemp("room"), kv_type=kv_type, **model) as room:
        room.join()
        for device in room.devices:
            room.proven(device)
            with room.client(device) as client:
                assert client.get("/status")["engine_info"]["kv_type"] == kv_type
        wanted = twelve_answers(room, x86)
        got = twelve_answers(room, x86, strike=x86.power_off)
    taken_over_exactly(got, wanted, pi.name)
