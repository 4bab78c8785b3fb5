"""The room's list in a room of whole daemons, on the simulator's clock. A layer takes 10 MB, and 75 MB hold six."""

import re
from unittest import mock

import pytest
import trio

from meshd.api.http.guards import Caller, Right
from meshd.cli.shared.common import lines
from meshd.errors import CallerError, ModelNotFound, ModelRefused
from meshd.hosting.stored.store_snapshot import describe
from meshd.models.hash_model import parse_hash_model
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import MB
from tests.sim.models.rooms import room_of, rows
from tests.sim.whole.asking import administer, call
from tests.sim.whole.models import SIZES, flag, story
from tests.sim.whole.room_list import hosted, listed

pytestmark = pytest.mark.slow

A, B, C = SIZES


@story
async def test_one_order_spreads_a_model_that_no_device_holds_and_it_outlives_them_all(script):
    n1, n2, n3 = devices = await room_of(script, 60, 60, 60)
    assert await administer(n2, "load", model=flag(A), room=True) == {"model": "hash:12"}
    await script.answered(n3, A)
    row = (await rows(n1))["hash:12"]
    assert (row["state"], row["replicas"], row["left_out"]) == ("ready", 1, [])
    late = script.add(160, models=())
    await script.until(lambda: script.room.replicas(A) == 2)
    for device in (*devices, late):
        await device.kill(power=True)
    for device in devices:
        script._start(device)
    await trio.sleep(0.5)
    await script.answered(n1, A)
    assert (await administer(n3, "unload", model="hash:12", room=True))["unreached"] == []
    script._start(late)  # it still has the model on its list
    await script.until(lambda: late.daemon and not any(map(hosted, script.room.up)))


@story
async def test_a_room_whose_last_model_was_removed_still_shows_its_memory(script):
    n1, n2 = await room_of(script, 90, 90)
    for _ in range(2):
        await administer(n1, "load", model=flag(A), room=True)
        await script.answered(n2, A)
        await administer(n1, "unload", model="hash:12", room=True)
        await trio.sleep(5.0)
        peers = await call(n1, "/mesh/peers")
        assert [(each["models"], each["capacity_mb"]) for each in (peers["self"], *peers["peers"])] == [([], 90)] * 2


@story
async def test_settings_and_orders_for_one_node_limit_who_takes_part(script):
    n1, n2 = await room_of(script, 300, 300)
    await administer(n1, "load", model=flag(2), room=False)
    await trio.sleep(3.0)
    assert hosted(n2) == set()
    own, both = script.add(300, models=(3,)), script.add(300, "--room-models", models=(3,))
    never, tiny = script.add(300, "--no-room-models", models=()), script.add(5, models=())
    await trio.sleep(4.0)
    await administer(n1, "load", model=flag(4), room=True)
    await trio.sleep(6.0)
    assert ["hash:4" in hosted(device) for device in (n1, n2, own, both, never)] == [True, True, False, True, False]
    reasons = {node["name"]: node["reason"] for node in (await call(n2, "/mesh/hive?model=hash:4"))["left_out"]}
    assert reasons.keys() == {own.name, never.name, tiny.name}
    assert "--room-models" in reasons[own.name]
    assert "5 MB hold no layer" in reasons[tiny.name]
    await administer(own, "load", model=flag(5), room=True)  # the device on which it is typed takes part
    await script.until(lambda: hosted(own) == {"hash:3", "hash:5"})


@story
async def test_a_model_that_was_stopped_on_its_only_device_returns_for_a_request(script):
    (n1,) = await room_of(script, 300)
    await administer(n1, "load", model=flag(A), room=True)
    await script.answered(n1, A)
    await administer(n1, "unload", model="hash:12")
    await trio.sleep(2.0)
    await n1.kill(power=True)
    script._start(n1)
    await trio.sleep(3.0)
    assert (hosted(n1), (await rows(n1))["hash:12"]["state"]) == (set(), "idle")
    assert [model["id"] for model in (await call(n1, "/v1/models"))["data"]] == ["hash:12"]
    assert (await call(n1, "/api/show", {"model": "hash:12"}))["model_info"]["mesh.context_length"]
    await script.answered(n1, A)


@story
async def test_a_model_that_is_stopped_on_one_device_keeps_the_context_that_the_room_held(script):
    n1, n2 = await room_of(script, 1, 1)
    await administer(n1, "load", model="hash:12,layer_mb=0.1", room=True)
    await trio.sleep(10.0)
    before = (await rows(n1))["hash:12"]
    assert (before["state"], before["context_length"] < 8000) == ("ready", True)
    await administer(n1, "unload", model="hash:12")
    for _ in range(10):
        assert {(await rows(each))["hash:12"]["context_length"] for each in (n1, n2)} == {before["context_length"]}
        await trio.sleep(0.3)


@story
async def test_a_list_longer_than_a_node_serves_gives_its_places_to_what_is_asked(script):
    n1, n2 = await room_of(script, 600, 600)
    for layers in range(1, 9):
        await administer(n1, "load", model=flag(layers), room=True)
    await script.until(lambda: hosted(n1) == hosted(n2) == {f"hash:{layers}" for layers in range(3, 9)})
    assert len((await call(n2, "/api/tags"))["models"]) == 8
    await script.answered(n2, 3)
    await script.answered(n2, 1)
    await script.until(lambda: hosted(n1) == hosted(n2) == {f"hash:{layers}" for layers in (1, 3, 5, 6, 7, 8)})


@story
async def test_a_room_that_is_too_small_says_by_how_much_and_who_is_left_out(script):
    n1, _ = await room_of(script, 60, 60)
    script.add(300, "--no-room-models", models=())
    await administer(n1, "load", model=flag(A), room=True)
    await trio.sleep(8.0)
    row = (await rows(n1))["hash:12"]
    assert row["state"] == "failed"
    assert all(
        words in row["reason"] for words in ("MB short", "meshd invite", "n3 does not serve it", "--room-models")
    )
    assert "MB short" in (await script.ask(n1, A)).message
    errors = [each for each in (await call(n1, "/mesh/room"))["findings"] if each["severity"] == "error"]
    assert [each["command"] for each in errors] == ["meshd stop hash:12 --room"]
    script.add(60, models=())
    await script.until(lambda: script.room.replicas(A))


async def is_named_until_it_returns(script, end):
    n1, n2 = await room_of(script, 90, 90)
    await administer(n1, "load", model=flag(A), room=True)
    await script.answered(n1, A)
    await end(n2)
    await trio.sleep(40.0)
    room = await call(n1, "/mesh/room")
    (row,), (error,) = room["room_models"], [each for each in room["findings"] if each["severity"] == "error"]
    for text in (row["reason"], error["text"], room["hive"]["gone"]["text"]):
        assert re.search(r"n2 \(\S+\) held layers \d+\.\.\d+ and has been gone for (3[5-9]|4\d) s", text)
    assert (error["command"], error["nodes"]) == ("meshd restart", ["n2"])
    assert "multicast" not in str(room["findings"])
    refused = await script.ask(n1, A)
    assert refused.error == "stage_unavailable"
    assert re.match(r"stage \S+ unavailable: no live replica\. n2 held layers .* `meshd restart`", refused.message)
    script._start(n2)
    await script.until(lambda: script.room.replicas(A))
    await trio.sleep(2.0)
    assert "gone" not in (await rows(n1))["hash:12"]


@story
async def test_a_device_that_died_with_layers_is_named_until_it_returns(script):
    await is_named_until_it_returns(script, lambda device: device.kill(power=True))


@story
async def test_a_device_that_left_with_layers_is_named_until_it_returns(script):
    await is_named_until_it_returns(script, lambda device: administer(device, "stop"))


@story
async def test_a_model_that_is_asked_for_on_two_nodes_is_pulled_by_one(script):
    pulling = []

    async def fetch(name, config, log, **_options):
        pulling.append(config.name)
        lines(log)("download", 400 * MB, 1000 * MB)
        await trio.sleep(10.0)
        raise ModelRefused("no source has it")

    n1, n2, n3 = await room_of(script, 60, 60, 60)
    with mock.patch("meshd.hosting.model.fetch", fetch):
        async with trio.open_nursery() as nursery:
            for device in (n1, n2):
                nursery.start_soon(lambda device=device: administer(device, "load", model="org/m", room=True))
        await trio.sleep(3.0)
        row = (await rows(n3))["org/m"]
        assert (len(pulling), row["state"], row["progress"]) == (1, "loading", 0.4)
        await trio.sleep(25.0)
        assert "no source has it" in (await rows(n3))["org/m"]["reason"]
        assert listed(n3) == set()
        with pytest.raises(ModelNotFound, match="no source has it"):
            await call(n3, "/api/pull", {"model": "org/other", "stream": False})
        assert "org/other" not in await rows(n3)
    for wrong in ("", "../x", "/etc/x.gguf", "hash:x", 7):
        with pytest.raises(CallerError):
            await call(n1, "/api/pull", {"model": wrong})
    for model, digest in (("m", "xyz"), ("hash:4", "0" * 32)):
        with pytest.raises(CallerError, match="digest"):
            await administer(n1, "load", model=model, digest=digest, room=True)


@story
async def test_a_listed_model_that_this_version_cannot_load_is_reported_and_harms_nothing(script):
    n1, n2 = await room_of(script, 300, 300)
    with mock.patch("meshd.hosting.lifecycle.service.checked_name", side_effect=CallerError("fp4 is not a dtype")):
        await administer(n1, "load", model=flag(2), room=True)
        await trio.sleep(3.0)
    assert "n1 does not serve it: fp4 is not a dtype" in (await rows(n2))["hash:2"]["reason"]
    await administer(n2, "load", model=flag(2), room=True)
    await script.answered(n1, 2)


@story
async def test_a_restart_of_one_of_two_halves_costs_the_other_no_load(script):
    n1, n2 = await room_of(script, 90, 90)  # each could hold one layer more than its half
    await administer(n1, "load", model=flag(A), room=True)
    await script.answered(n2, A)
    for gone, stays, away_s in ((n1, n2, 2.0), (n2, n1, 20.0)):
        await trio.sleep(20.0)
        before = len(script.room.trace)
        await gone.kill()
        await trio.sleep(away_s)
        script._start(gone)
        await trio.sleep(15.0)
        await script.answered(stays, A)
        takes = [line for line in list(script.room.trace)[before:] if "takes layers" in line]
        assert len(takes) == 1
        assert gone.name in takes[0]


@story
async def test_the_model_that_was_run_last_is_the_default_everywhere_and_gets_the_memory(script):
    async def defaults():
        await trio.sleep(3.0)
        return {(await call(each, "/chain", {"prompt": "a", "max_tokens": 1}))["model"] for each in script.room.up}

    n1, n2, _ = await room_of(script, 80, 80, 80)
    for layers in (5, 6):
        await administer(n1, "load", model=flag(layers), room=True)
        await script.answered(n2, layers)
        await trio.sleep(10.0)
    await script.until(lambda: (script.room.replicas(5), script.room.replicas(6)) == (1, 2))
    await script.answered(n1, 5)  # a request makes no default
    await administer(n1, "load", model=flag(30), room=True)  # nor does a model that is too large
    await trio.sleep(5.0)
    assert await defaults() == {"hash:6"}
    await n2.kill(power=True)
    script._start(n2)
    await trio.sleep(10.0)
    assert await defaults() == {"hash:6"}
    await administer(n2, "load", model=flag(5), room=True)
    assert await defaults() == {"hash:5"}
    await administer(n2, "load", model=flag(1), room=False)
    assert await defaults() == {"hash:5", "hash:1"}


@story
async def test_a_guest_loads_what_is_listed_and_adds_nothing_to_the_list(script):
    n1, n2 = await room_of(script, 300, 300)
    await call(n1, "/api/pull", {"model": flag(2), "stream": False})
    pulled = (describe(LocalModel(parse_hash_model("hash:3").spec), "hash:3"),)
    question = {"model": "hash:3", "prompt": "a", "max_tokens": 1}
    chat = {"model": "hash:3", "messages": [{"role": "user", "content": "a"}], "max_tokens": 1, "stream": False}
    bodies = {
        **dict.fromkeys(("/tokenize", "/chain", "/v1/completions"), question),
        **dict.fromkeys(("/v1/chat/completions", "/v1/messages", "/v1/messages/count_tokens", "/api/chat"), chat),
        "/api/generate": {"model": "hash:3", "keep_alive": "5m"},
        "/v1/embeddings": {"model": "hash:3", "input": "a"},
    }
    with mock.patch.object(n2.daemon.hosting, "pulled", return_value=pulled):
        await trio.sleep(2.0)
        with mock.patch.object(type(n1.daemon.app.guards.access), "caller", return_value=Caller(Right.INFER, "guest")):
            assert [model["id"] for model in (await call(n1, "/v1/models"))["data"]] == ["hash:2"]
            for path, body in bodies.items():
                try:
                    refusal = await call(n1, path, body)  # some dialects make the error's answer themselves
                except ModelNotFound as error:
                    refusal = error.message
                assert "meshd run hash:3" in str(refusal), path
            await script.answered(n1, 2)
        assert listed(n2) == {"hash:2"}
        await call(n1, "/tokenize", question)
        assert listed(n2) == {"hash:2", "hash:3"}
