"""Ollama's routes that change models: whole daemons with real stores, on the simulator's clock."""

import re
from unittest import mock

import pytest
import trio

from meshd.errors import CallerError, ModelNotFound
from meshd.models.storage.store import ModelStore
from tests.sim.models.rooms import room_of
from tests.sim.whole import disks, models
from tests.sim.whole.asking import administer, call
from tests.sim.whole.disks import AMPLE_MB, NAME

A, B, _ = models.SIZES
PIRATE = {"model": "pirate:latest", "from": f"{NAME}:latest", "system": "Arr.", "stream": False}


async def names(device, path="/api/tags"):
    return sorted(model["model"] for model in (await call(device, path))["models"])


async def prompt_of(device, model):
    body = {"model": model, "messages": [{"role": "user", "content": "Q"}]}
    return bytes((await call(device, "/tokenize", body))["tokens"]).decode()


@pytest.mark.slow
@disks.story
async def test_a_created_model_has_its_settings_at_every_node_and_hands_them_on(script):
    n1 = script.device(AMPLE_MB)
    n2 = script.device(AMPLE_MB)
    await script.run_model(n1)
    parameters = {"num_predict": 3, "stop": ["END"], "num_ctx": 9}
    created = await call(n2, "/api/create", PIRATE | {"parameters": parameters, "template": "{{ .Prompt }}"})
    assert [("TEMPLATE" in each, "num_ctx" in each) for each in created["warnings"]] == [(True, False), (False, True)]
    assert await names(n1) == ["pirate:latest", "poet:latest"]
    answer = await call(n1, "/api/generate", {"model": "pirate:latest", "prompt": "Q", "stream": False})
    assert (answer["prompt_eval_count"], answer["eval_count"]) == (len("system: Arr.\nuser: Q\nassistant: "), 3)
    assert await prompt_of(n1, NAME) == "user: Q\nassistant: "

    turns = [{"role": "user", "content": "u"}, {"role": "assistant", "content": "a\n"}]
    saved = {"model": "pirate", "from": "pirate", "messages": turns, "parameters": {"num_predict": -1, "top_k": 2}}
    assert await call(n1, "/api/create", saved | {"stream": False}) == {"status": "success"}
    assert (await call(n2, "/api/show", {"model": "pirate"}))["modelfile"].endswith(
        '\nSYSTEM Arr.\nPARAMETER top_k 2\nPARAMETER stop END\nMESSAGE user u\nMESSAGE assistant """a\n"""\n'
    )


@pytest.mark.slow
@disks.story
async def test_a_shown_modelfile_inherits_no_settings_and_names_ignore_case(script):
    n1 = script.device(AMPLE_MB)
    await script.run_model(n1)
    await call(n1, "/api/create", PIRATE | {"model": "Pirate", "parameters": {"top_k": 2}})
    shown = (await call(n1, "/api/show", {"model": "pirate"}))["modelfile"]
    (source,) = re.findall(r"^FROM (.*)", shown, re.MULTILINE)
    await call(n1, "/api/create", {"model": "pirate", "from": source, "stream": False})
    assert await prompt_of(n1, "pirate") == "user: Q\nassistant: "
    assert (await call(n1, "/api/show", {"model": "Pirate"}))["parameters"] == ""

    await call(n1, "/api/copy", {"Source": NAME, "Destination": "PIRATE:Latest"})
    assert await names(n1) == ["Pirate:latest", "poet:latest"]
    await call(n1, "/api/delete", {"Model": "pirate"}, method="DELETE")
    assert await names(n1) == ["poet:latest"]


@pytest.mark.slow
@disks.story
async def test_a_model_is_stopped_by_its_alias(script):
    n1 = script.device(AMPLE_MB)
    await script.run_model(n1)
    await call(n1, "/api/create", PIRATE | {"parameters": {"num_predict": 1}})
    for path in ("/api/generate", "/api/chat", "/admin/keep-alive"):
        await call(n1, "/api/generate", {"model": "pirate", "prompt": "Q", "stream": False})
        assert await names(n1, "/api/ps") == ["poet:latest"]
        for _ in range(2):
            await call(n1, path, {"model": "pirate", "keep_alive": 0})
            await trio.sleep(8)
            assert await names(n1, "/api/ps") == []


@disks.story
async def test_a_creation_that_is_refused_changes_nothing(script):
    n1 = script.device(AMPLE_MB)
    await script.run_model(n1)
    for wrong, words in (
        ({"from": "./model.gguf"}, "not found.*meshd pull"),
        ({"from": None, "files": {"model.gguf": "sha256:0"}}, "meshd pull"),
        ({"from": None}, "from is missing"),
        ({"adapters": {"lora.gguf": "sha256:0"}}, "LoRA"),
        ({"quantize": "q4_K_M"}, "--quantize"),
        ({"system": "x" * 100_001}, "100,000 characters"),
        ({"messages": [{"role": "pirate"}]}, "role"),
        ({"parameters": [1]}, "parameters must be an object"),
        ({"model": ""}, "model must be a name"),
    ):
        with pytest.raises((CallerError, ModelNotFound), match=words):
            await call(n1, "/api/create", PIRATE | wrong)
    assert ModelStore.under(n1.home).names() == [NAME]


@models.story
async def test_the_rehearsal_model_cannot_keep_settings(script):
    n1 = script.add(300, models=(A,))
    await script.until(lambda: script.room.replicas(A))
    with pytest.raises(CallerError, match="has no files"):
        await call(n1, "/api/create", PIRATE | {"from": f"hash:{A}"})


@pytest.mark.slow
@disks.story
async def test_a_model_is_listed_and_deleted_with_the_host_that_it_was_pulled_with(script):
    n1 = script.device(AMPLE_MB)
    n2 = script.device(AMPLE_MB)
    await script.run_model(n1)
    await call(n1, "/api/copy", {"source": NAME, "destination": "acme/Whale-GGUF:Q8_0"})
    await call(n1, "/api/delete", {"model": f"{NAME}:latest"}, method="DELETE")
    for typed, listed in (
        ("hf.co/acme/Whale-GGUF:Q8_0",) * 2,
        ("hf.co/acme/Whale-GGUF", "hf.co/acme/Whale-GGUF:latest"),
    ):
        with mock.patch("meshd.hosting.model.fetch"):  # the hub has no newer one
            await call(n1, "/api/pull", {"model": typed, "stream": False})
        await trio.sleep(2)
        assert await names(n2) == ["acme/Whale-GGUF:Q8_0", listed]
        assert await prompt_of(n2, listed)
    assert [model["id"] for model in (await call(n2, "/v1/models"))["data"]] == ["acme/Whale-GGUF:Q8_0"]
    script._is_ordered = True
    await call(n2, "/api/delete", {"model": listed}, method="DELETE")
    await trio.sleep(2)
    assert await names(n2) == []


async def stopped(script, device, layers):
    assert (await call(device, "/api/generate", {"model": f"hash:{layers}", "keep_alive": 0}))[
        "done_reason"
    ] == "unload"
    await script.until(lambda: not script.room.replicas(layers), 8)


@pytest.mark.slow
@models.story
async def test_the_only_model_is_stopped_until_its_next_request(script):
    n1, n2 = await room_of(script, 75, 75)
    await administer(n1, "load", model=models.flag(A), room=True)
    await script.answered(n1, A, keep_alive=0)
    await trio.sleep(8)
    assert await names(n2, "/api/ps") == [f"hash:{A}"]
    await stopped(script, n2, A)
    await trio.sleep(5)
    assert await names(n1, "/api/ps") == []
    assert not any(peer["layers"] for peer in (await call(n1, "/mesh/peers"))["peers"])
    await script.answered(n1, A)
    await trio.sleep(10)
    assert script.room.replicas(A)


@models.story
async def test_a_model_is_stopped_through_a_node_that_does_not_serve_it(script):
    n1 = script.add(300, models=(A,))
    script.add(300, models=(B,))
    await script.until(lambda: script.room.replicas(A) and script.room.replicas(B))
    await script.answered(n1, B)
    await stopped(script, n1, B)
    assert script.room.replicas(A)
