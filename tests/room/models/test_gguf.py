"""A room that serves a GGUF model, quantised as it is: pulled on one device, shared by layers, computed by llama.cpp."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom  # after the check for the extra
from meshd.models.gguf.architectures import ARCHITECTURES
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.environment import ROOT
from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.download.hub_server import Hub
from tests.models.download.small_files import met
from tests.models.tiny_gguf import TOKENS as VOCABULARY
from tests.models.tiny_gguf import served_logits, tiny_gguf
from tests.rooms import PATIENCE_S, idle, meshd, pulled, streamed, until, whole, without

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

TOKENS = 40
TOKENS_BY_TEXT = {text: token for token, text in enumerate(VOCABULARY)}


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_gguf(tmp_path_factory.mktemp("gguf") / "tiny.gguf", seed=4, template=CHATML)


@pytest.fixture(scope="module")
def room(source: Path) -> Iterator[LocalRoom]:
    """n1 has the model in its store, n2 and n3 get what they need from their neighbours."""
    pulled = meshd("pull", str(source), "--state-dir", str(source.parent / "state"))
    assert pulled.returncode == 0, pulled.stderr
    assert "Q8_0" in meshd("models", "--state-dir", str(source.parent / "state")).stdout
    with LocalRoom("tiny", store=source.parent / "state" / "models", common=["--threads", "1"]) as room:
        for name, layers in (("n1", "0..3"), ("n2", "3..6"), ("n3", "0..6")):
            room.add(name, "--layers", layers, "--capacity-mb", "200")
            room.store = None
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S)
        yield room


def assert_undisturbed(source: Path, ids: list[int], tokens: list[int], count: int) -> None:
    """Assert that ``tokens`` are the ``count`` tokens that one stage with the whole model generates after ``ids``."""
    logits = served_logits(source, ids + tokens[:-1], prompt=len(ids))
    assert tokens == logits[len(ids) - 1 :].argmax(-1).tolist()
    assert len(tokens) == count


def test_each_of_many_is_answered_as_if_alone(room: LocalRoom, source: Path) -> None:
    """Side by side; then again, which begins with what is kept of the prompts."""
    numbers = np.random.default_rng(2)
    shared = numbers.integers(3, 250, 64).tolist()
    prompts = [shared[: 16 * n] + numbers.integers(3, 250, 10 + 7 * n).tolist() for n in range(6)]

    def ask(ids: list[int]) -> Any:
        with room.client("n1") as client:
            return client.post("/chain", {"tokens": ids, "max_tokens": 12, "route": ["n1", "n2"]})

    with ThreadPoolExecutor(len(prompts)) as people:
        first, again = list(people.map(ask, prompts)), list(people.map(ask, prompts))
    for ids, answer, repeated in zip(prompts, first, again, strict=True):
        assert_undisturbed(source, ids, answer["tokens"], 12)
        assert repeated["tokens"] == answer["tokens"]
    assert sum(answer["usage"]["prompt_tokens_details"]["cached_tokens"] for answer in again) > 0


def test_a_stage_dies_and_not_one_token_changes(room: LocalRoom, source: Path) -> None:
    ids = np.random.default_rng(1).integers(3, 250, 90).tolist()
    with room.client("n1") as client:
        seen = streamed(
            client,
            prompt=None,
            tokens=ids,
            max_tokens=400,  # a few dozen could be over before the kill
            route=["n1", "n2"],
            strike=lambda _names: room.kill("n2"),
            after=10,
        )
    assert_undisturbed(source, ids, seen.tokens, 400)
    (lost,) = seen.final["recoveries"]
    assert (lost["from"], lost["to"], lost["exact"]) == ("n2", "n3", True)
    whole(room, replicas=2)


def test_a_chat_is_read_once_and_a_death_in_a_later_turn_changes_nothing(room: LocalRoom) -> None:
    def framed(question):
        letters = [[TOKENS_BY_TEXT[letter] for letter in text] for text in (f"userĊ{question}", "Ċ", "assistantĊ")]
        return [1, *letters[0], 2, *letters[1], 1, *letters[2]]

    def ask(**body):
        return streamed(client, prompt=None, tokens=ids, max_tokens=TOKENS, **body)

    ids, history = framed("Hi"), 0
    with room.client("n1") as client:
        for question in ("Why?", "How?", "Who?"):
            seen = ask(route=["n1", "n2"])
            assert seen.final["usage"]["prompt_tokens_details"]["cached_tokens"] >= history - 1
            ids += [token for token in seen.tokens if token != 2]
            history, ids = len(ids), [*ids, 2, TOKENS_BY_TEXT["Ċ"], *framed(question)]
        alone = ask(route=["n3"], kv="stateless")
        seen = ask(route=["n1", "n2"], strike=lambda _names: room.kill("n2"), after=2)
    assert (seen.tokens, seen.final["logit"]) == (alone.tokens, alone.final["logit"])
    whole(room, replicas=2)


def test_an_openai_client_is_answered(room: LocalRoom) -> None:
    messages = [{"role": "user", "content": "the"}]
    with room.client("n2") as client:
        answer = client.post(
            "/v1/chat/completions", {"model": "tiny", "messages": messages, "max_tokens": 4, "temperature": 0}
        )
        peers = client.get("/mesh/peers")["peers"]
    assert answer["usage"]["completion_tokens"] == 4
    assert {(peer["dtype"], peer["engine"], peer["device"]) for peer in peers} == {("Q8_0", "llama", "cpu")}
    assert all(peer["admitted"] for peer in peers)


def test_layers_that_no_neighbour_has_come_from_the_hub(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """n1 has half of the model, n2 nothing: it takes manifest and qspec from n1, and from the hub its own half."""
    repository, state = tmp_path / "repository", tmp_path / "state"
    repository.mkdir()
    shutil.copy(source, repository / "some-Q8_0.gguf")
    with Hub(repository).running() as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        whole_one = tmp_path / "whole"
        assert meshd("pull", "hf.co/org/name", "--state-dir", str(whole_one)).returncode == 0
        met(ModelStore.under(whole_one).get("org/name"), state)
        pulled = meshd("pull", "org/name:Q8_0", "--layers", "0..3", "--state-dir", str(state))
        assert pulled.returncode == 0, pulled.stderr
        with LocalRoom("org/name:Q8_0", store=state / "models", common=["--threads", "1"]) as room:
            room.add("n1", "--layers", "0..3", "--capacity-mb", "200")
            room.store = None
            room.add("n2", "--layers", "3..6", "--capacity-mb", "200")
            room.wait(nodes=2, replicas=1, timeout_s=PATIENCE_S)
            with room.client("n2") as client:
                answer = client.post("/chain", {"tokens": [9, 8, 7], "max_tokens": 8})
                model = client.get("/mesh/model")
            held = ModelStore.under(room.nodes["n2"].home).get("org/name")
            assert held.open().held() == (LayerRange(3, 6),)
            assert held.qspec.is_file()
    assert_undisturbed(source, [9, 8, 7], answer["tokens"], 8)
    assert (model["model"], model["format"], model["quantization"]) == ("org/name:Q8_0", "gguf", "Q8_0")


def test_devices_without_one_of_the_engines(source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """n1 has no torch, n2 all of it, n3 no llama.cpp: it holds no layers, answers and says what it lacks."""
    with LocalRoom(
        "tiny", store=pulled(source, tmp_path / "state"), common=["--threads", "1", "--capacity-mb", "200"]
    ) as room:
        for name, lacks, layers in (
            ("n1", ("torch", "transformers"), ["--layers", "0..3"]),
            ("n2", (), ["--layers", "3..6"]),
            ("n3", ("llama_cpp",), []),
        ):
            monkeypatch.setenv("PYTHONPATH", without(tmp_path / name, *lacks))
            room.add(name, *layers)
            room.store = None
        room.wait(nodes=3, timeout_s=PATIENCE_S)
        with room.client("n3") as client:
            answer = client.post("/chain", {"tokens": [9, 8, 7], "max_tokens": 8})
            talk = client.post(
                "/v1/chat/completions",
                {"messages": [{"role": "user", "content": "the"}], "max_tokens": 4, "temperature": 0},
            )
            status = client.get("/status")
    assert_undisturbed(source, [9, 8, 7], answer["tokens"], 8)
    assert [hop["name"] for hop in answer["route"]] == ["n1", "n2"]
    assert talk["usage"]["completion_tokens"] == 4
    assert status["state"] == "observer"
    assert "pip install '.[gguf]'" in status["reason"]


@pytest.mark.parametrize(
    "architecture",
    [name if name in ("qwen35", "smollm3") else pytest.param(name, marks=pytest.mark.soak) for name in ARCHITECTURES],
)
def test_each_architecture_survives_a_kill(tmp_path, architecture):
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, layers=8, tied=architecture not in ("olmo2", "gpt-oss"))
    stride, ids = ARCHITECTURES[architecture].stride, [5, 6, 7, 8, 9] * 18
    cut = max(stride, 3)
    with LocalRoom("tiny", store=pulled(source), common=["--threads", "1", "--capacity-mb", "200"]) as room:
        for name, layers in (("n1", f"0..{cut}"), ("n2", f"{cut}..8"), ("n3", "0..8")):
            room.add(name, "--layers", layers)
            room.store = None
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            assert client.get("/mesh/model")["boundaries"] == list(range(0, 9, stride))
            how = {"prompt": None, "tokens": ids, "max_tokens": 400, "route": ["n1", "n2"]}
            seen = streamed(client, **how, strike=lambda _names: room.kill("n2"), after=2)
    logits = served_logits(source, ids + seen.tokens[:-1], prompt=len(ids))
    assert seen.tokens == logits[len(ids) - 1 :].argmax(-1).tolist()
    assert [(lost["to"], lost["exact"]) for lost in seen.final["recoveries"]] == [("n3", True)]


def test_a_node_leaves_out_the_recurrent_layers_that_a_later_one_computes(tmp_path):
    source, ids = tiny_gguf(tmp_path / "tiny.gguf", "qwen35"), list(range(10, 150))
    store = pulled(source)
    with LocalRoom("tiny", store=store, common=["--threads", "1", "--capacity-mb", "200"]) as room:
        room.add("n1", "--layers", "0..6")
        room.wait(nodes=1, timeout_s=PATIENCE_S)
        room.store = None
        room.add("n2", "--layers", "0..2")
        with room.client("n1") as client:
            until(lambda: [0, 2, 2] in client.get("/mesh/hive")["stages"], "n2 is admitted")
            question = {"tokens": ids, "max_tokens": 8, "route": ["n2", "n1"]}
            before = client.post("/chain", question)["tokens"]
            until(lambda: not list(idle(room)), "n1 is idle")
            assert client.post("/chain", question)["tokens"] == before
        assert_undisturbed(source, ids, before, 8)
        assert not list(store.rglob("slice-*"))


def test_replicas_share_products_and_the_partners_end_changes_no_token(tmp_path):
    """n3 is the replica with most layers in common, and has not set the flag."""
    source, ids = tiny_gguf(tmp_path / "tiny.gguf", seed=4, template=CHATML), list(range(10, 80))
    with LocalRoom("tiny", store=pulled(source), common=["--threads", "1", "--capacity-mb", "200"]) as room:
        room.add("n1", "--layers", "0..6", "--tensor-parallel")
        room.add("n2", "--layers", "1..6", "--tensor-parallel")
        room.add("n3", "--layers", "0..6")
        room.wait(nodes=3, timeout_s=PATIENCE_S)
        how = {"prompt": None, "tokens": ids, "max_tokens": TOKENS, "route": ["n1"]}
        with room.client("n1") as client:
            right = streamed(client, **how).tokens
            assert_undisturbed(source, ids, right, TOKENS)

            def shares():
                assert streamed(client, **how).tokens == right
                status = client.get("/status")
                return status["partner"] == "n2" and status["counters"]["shared_products"] > shared

            for strike in (room.freeze, room.kill):
                shared = client.get("/status")["counters"]["shared_products"]
                until(shares, "n2 computes for n1")
                seen = streamed(client, **how, strike=lambda _names, strike=strike: strike("n2"), after=2)
                assert (seen.tokens, seen.final["recoveries"]) == (right, [])
                room.thaw("n2")
            until(lambda: "has no partner" in str(client.get("/status")["warnings"]), "n1 says that it is alone")


@pytest.mark.gpu
def test_a_room_of_processors_and_a_gpu(tmp_path, monkeypatch, gpu_build):
    """n1 has no torch, n2 has it, n3 computes on the GPU. It ends a route, or is all of it."""
    source, ids = tiny_gguf(tmp_path / "tiny.gguf", seed=4, template=CHATML), list(range(10, 80))
    with LocalRoom("tiny", store=pulled(source), common=["--threads", "1"]) as room:
        room.add("n2", "--layers", "3..6", "--device", "cpu")
        monkeypatch.setenv(
            "PYTHONPATH", os.pathsep.join([without(tmp_path / "n1", "torch", "transformers"), str(ROOT)])
        )
        room.add("n1", "--layers", "0..3", "--device", "cpu")
        room.add("n3", "--layers", "0..6", "--device", "gpu")
        room.wait(nodes=3, replicas=2, timeout_s=5 * PATIENCE_S)  # a software GPU compiles its kernels for minutes
        with room.client("n3") as client:
            status, peers = client.get("/status"), client.get("/mesh/peers")
            questions = [
                {"tokens": ids, "max_tokens": 4, "route": route} for route in (["n1", "n2"], ["n1", "n3"], ["n3"])
            ]
            answers = [client.post("/chain", question) for question in questions]
    assert (status["device"], status["deterministic"]) == (gpu_build.backend, False)
    assert any("depends on the batch" in warning for warning in status["warnings"])
    assert all(peer["admitted"] and peer["arith"] != peers["self"]["arith"] for peer in peers["peers"])
    assert_undisturbed(source, ids, answers[0]["tokens"], 4)
    assert [answer["logit"] for answer in answers] == pytest.approx([answers[0]["logit"]] * 3, rel=0.05)
