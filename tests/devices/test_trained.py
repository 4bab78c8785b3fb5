"""``make test-trained``: what random weights hide. The first run fetches 11 GB, and keeps 5 GB of them.

Gemma 3 has 262,144 tokens and needs its begin token, GPT-2 is surveyed, and SmolLM3 thinks and calls tools.
"""

import functools
import json
import resource
import shutil
import threading
from collections import Counter

import anthropic
import jsonschema
import numpy as np
import ollama
import openai
import pytest

from benchmarks.speed.memory import module_of, own_mb
from meshd import system
from meshd.cli.local_room import LocalRoom
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.text.worker.encoder import Encoder
from meshd.models.formats.qspec import QspecFile
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB, LayerRange
from tests.devices.machines.cgroup import memory_limit
from tests.devices.supplies.trained_models import FILES, granite, write_two_layers_of_qwen36
from tests.election.admission.smollm2_probe import every_choice, expectation, probe
from tests.election.admission.stage_engine import StageEngine
from tests.models.tiny_gguf import whole_logits
from tests.released.checkout import THIRD_RELEASE, code_from, export
from tests.rooms import meshd, streamed, until

PATIENCE_S = 1800.0
COUNTING = "The days of the week are Monday, Tuesday,"
TOKENS = 12
WEATHER = {
    "name": "get_weather",
    "description": "The weather in a city.",
    "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
}


def pull(source, state, name):
    done = meshd("pull", str(source), "--name", name, "--state-dir", str(state), timeout_s=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    return ModelStore.under(state).get(name)


@pytest.fixture(scope="module")
def pulled(tmp_path_factory):
    state = tmp_path_factory.mktemp("trained")
    yield functools.cache(lambda name: pull(FILES[name](), state, name))
    shutil.rmtree(state)


def halves(model):
    edges = model.spec.boundaries(model.stride)
    middle = edges[(len(edges) - 1) // 2]
    return LayerRange(0, middle), LayerRange(middle, edges[-1])


def room_of(model):
    return LocalRoom(model.name, store=model.path.parent, common=["--threads", "1"])


@pytest.mark.parametrize("name", FILES)
def test_every_choice_of_probes_passes_and_broken_shards_fail(pulled, name):
    model = pulled(name)
    folder = model.path
    expected, spec = expectation(folder, folder)
    stage = LlamaStage(folder, spec.whole, threads=1, kv_bytes=512 * MB, kernels=choose_kernels("auto", "").kernels)
    for layers in (spec.whole, *halves(model)):
        judgements = every_choice(StageEngine(stage, spec, layers), expected)
        print(f"{name} {layers}: at most {max(each.error for each in judgements):.1%} of {expected.gate(layers):.1%}")
        assert Counter(each.reason for each in judgements) == {"": 495}
    passed = []
    for number, fault in enumerate(("skip", "double", "swap", "repeat", "stale")):
        layers = halves(model)[number % 2]
        engine = StageEngine(stage, spec, layers, fault=fault, at=layers.start + len(layers) // 2)
        judgement = probe(engine, expected, number)
        print(f"{name} {layers}, {fault}: {judgement.error:.1%}")
        passed += [fault] * judgement.passed
    stage.close()
    assert passed == []


@pytest.mark.parametrize("name", FILES)
def test_two_stages_and_a_kill_change_no_token_and_the_library_agrees(pulled, name):
    model = pulled(name)
    ids = Encoder(model.path).encode(COUNTING)
    with room_of(model) as room:
        for node, layers in zip(("n1", "n2", "n3"), (*halves(model), model.spec.whole), strict=True):
            room.add(node, "--layers", str(layers), "--capacity-mb", "4500")
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S, at=["n1"])
        with room.client("n1", timeout_s=PATIENCE_S) as client:
            ask = functools.partial(streamed, client, prompt=None, tokens=ids, max_tokens=TOKENS)
            whole = ask(route=["n3"])
            struck = ask(route=["n1", "n2"], strike=lambda _names: room.kill("n2"), after=2)
        assert not [event for node in room.nodes.values() for event in node.events() if event["ev"] == "quarantine"]
    assert "Wednesday" in whole.text
    assert struck.tokens == whole.tokens
    assert [(lost["to"], lost["exact"]) for lost in struck.final["recoveries"]] == [("n3", True)]
    logits = whole_logits(FILES[name](), ids + whole.tokens[:-1], prompt=len(ids))[len(ids) - 1 :]
    behind = logits.max(axis=1) - logits[np.arange(len(logits)), whole.tokens]
    assert behind.max() < 0.5, "rounding may decide only a near tie"


def test_a_faulty_qspec_of_a_released_version_is_replaced_and_that_version_uses_the_new_one(tmp_path):
    (tmp_path / "code").mkdir()
    released = export(THIRD_RELEASE, tmp_path / "code")
    source = FILES["gemma3"]()
    with code_from(released):
        model = pull(source, tmp_path, "gemma3")
    assert QspecFile(model.qspec, model.spec).dated
    with room_of(model) as room:
        room.add("ours", "--layers", str(model.spec.whole), "--capacity-mb", "600")
        until(lambda: not QspecFile(model.qspec, model.spec).dated, "a new qspec", PATIENCE_S)
        room.store = None
        with code_from(released):
            room.add("released", "--layers", str(model.spec.whole), "--capacity-mb", "600")
        room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S)
        assert (
            ModelStore.under(room.nodes["released"].home).get("gemma3").qspec.read_bytes() == model.qspec.read_bytes()
        )


def test_gemma_answers_by_a_schema_in_a_gigabyte(pulled):
    """The peak is the private memory of all processes, with the few keys and values. meshd's kernels keep the weights there."""
    model = pulled("gemma3")
    schema = {"type": "object", "properties": {"city": {"enum": ["Paris", "Rome"]}}, "required": ["city"]}
    peaks = Counter()
    done = threading.Event()

    def watch(pid):
        while not done.wait(0.02):
            sizes = {module_of(each): own_mb(each) for each in (pid, *system.descendants(pid))}
            if sum(sizes.values()) > peaks.total():
                peaks.clear()
                peaks.update(sizes)

    with memory_limit(1 << 30) as inside, room_of(model) as room:
        with inside():
            node = room.add("n1")
        watcher = threading.Thread(target=watch, args=(node.process.pid,))
        watcher.start()
        try:
            room.wait(timeout_s=PATIENCE_S)
            with room.client(timeout_s=PATIENCE_S) as client:
                form = {"type": "json_schema", "json_schema": {"name": "city", "schema": schema}}
                question = {"messages": [{"role": "user", "content": "The capital of France?"}], "max_tokens": 30}
                answer = client.post("/v1/chat/completions", {**question, "response_format": form})
                capacity_mb = client.get("/mesh/peers")["self"]["capacity_mb"]
                assert client.get("/status")["engine_info"]["kernels"] != "library"
        finally:
            done.set()
            watcher.join()
    beyond_mb = peaks.total() - model.spec.weight_bytes(model.spec.whole) // MB
    print(f"capacity {capacity_mb} MB, {beyond_mb} MB beyond the weights; at the peak {dict(peaks)}")
    assert json.loads(answer["choices"][0]["message"]["content"])["city"] in ("Paris", "Rome")
    assert beyond_mb <= 450
    assert capacity_mb + beyond_mb <= 1024


def test_a_large_model_with_experts_is_written_once(tmp_path):
    source = write_two_layers_of_qwen36(tmp_path / "qwen.gguf")
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with memory_limit(4 << 30) as inside, inside():
        model = pull(source, tmp_path, "qwen")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    ratio = 512 * (after.ru_oublock - before.ru_oublock) / source.stat().st_size
    print(f"wrote {ratio:.2f} times its size, in {sum(after[:2]) - sum(before[:2]):.0f} s of processor time")
    assert QspecFile(model.qspec, model.spec).noise
    shutil.rmtree(tmp_path)
    assert ratio <= 1.2


SEARCH = {
    "type": "object",
    "properties": {"regex": {"type": "string"}, "limit": {"type": "integer"}, "kind": {"enum": ["py", "js"]}},
    "required": ["regex", "limit"],
    "additionalProperties": False,
}
SEARCHES = [
    r"Search for the regex \d+\.\d+, with limit 3.",
    'Search the Python files for "main", with limit "5".',
    r"Search for os\.path in Rust files.",
    "Search for TODO and for FIXME, two hits each.",
    r"Search for \bfoo\(, without a limit.",
]


def chosen_calls(url, count):
    """Return ``count`` or more finished calls that the model chooses to make."""
    tools = [{"type": "function", "function": {"name": "search", "description": "Search files.", "parameters": SEARCH}}]
    calls = []
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", timeout=PATIENCE_S) as client:
        for seed, question in enumerate(SEARCHES * 20):
            messages = [{"role": "user", "content": question}]
            made = client.chat.completions.create(
                model="granite", messages=messages, tools=tools, n=5, seed=5 * seed, temperature=0.8, max_tokens=80
            )
            finished = [each.message for each in made.choices if each.finish_reason == "tool_calls"]
            calls += [call.function for message in finished for call in message.tool_calls]
            print(len(calls), "calls;", [each.finish_reason for each in made.choices])
            if len(calls) >= count:
                return calls
    raise AssertionError(f"the model made only {len(calls)} calls")


def test_a_hundred_calls_that_granite_chooses_fit_their_schema(tmp_path):
    with room_of(pull(granite(), tmp_path, "granite")) as room:
        node = room.add("n1", "--capacity-mb", "2500")
        room.wait(timeout_s=PATIENCE_S)
        for call in chosen_calls(node.url, 100):
            assert call.name == "search"
            jsonschema.validate(json.loads(call.arguments), SEARCH)


@pytest.fixture(scope="module")
def smollm3(pulled):
    model = pulled("smollm3")
    with room_of(model) as room:
        node = room.add("n1", "--layers", str(model.spec.whole), "--capacity-mb", "4500")
        room.wait(timeout_s=PATIENCE_S)
        yield node.url


@pytest.mark.parametrize("thinks", [True, False])
def test_smollm3_thinks_or_not_as_each_official_client_asks(smollm3, thinks):
    system_text = "Be brief."  # in place of the template's long one
    question = [{"role": "user", "content": "What is 2 + 2?"}]
    messages = [{"role": "system", "content": system_text}, *question]
    with openai.OpenAI(base_url=f"{smollm3}/v1", api_key="none", timeout=PATIENCE_S) as client:
        effort = "high" if thinks else "none"
        made = client.chat.completions.create(
            model="smollm3", messages=messages, max_tokens=8, temperature=0, reasoning_effort=effort
        )
    message = made.choices[0].message
    assert (bool(message.model_extra.get("reasoning_content")), bool(message.content)) == (thinks, not thinks)
    with ollama.Client(smollm3, timeout=PATIENCE_S) as client:
        message = client.chat("smollm3", messages, think=thinks, options={"num_predict": 8, "temperature": 0}).message
    assert (bool(message.thinking), bool(message.content)) == (thinks, not thinks)
    with anthropic.Anthropic(base_url=smollm3, api_key="none", timeout=PATIENCE_S) as client:
        thinking = {"type": "enabled", "budget_tokens": 1024} if thinks else {"type": "disabled"}
        made = client.messages.create(
            model="smollm3", system=system_text, messages=question, max_tokens=8, thinking=thinking
        )
    assert made.content[0].type == ("thinking" if thinks else "text")


def test_smollm3_calls_a_tool_and_uses_its_result(smollm3):
    messages = [{"role": "user", "content": "What is the weather in Oslo?"}]
    with openai.OpenAI(base_url=f"{smollm3}/v1", api_key="none", timeout=PATIENCE_S) as client:
        ask = functools.partial(
            client.chat.completions.create,
            model="smollm3",
            tools=[{"type": "function", "function": WEATHER}],
            max_tokens=40,
            temperature=0,
            reasoning_effort="none",
        )
        message = ask(messages=messages).choices[0].message
        (call,) = message.tool_calls
        assert (call.function.name, json.loads(call.function.arguments)) == ("get_weather", {"city": "Oslo"})
        result = {"role": "tool", "tool_call_id": call.id, "content": "17 degrees and foggy"}
        assert "17" in ask(messages=[*messages, message, result]).choices[0].message.content
