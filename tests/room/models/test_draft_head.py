"""A room guesses with the model's own head, which the last stages get from a neighbour."""

from functools import partial
from itertools import product

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom
from meshd.models.formats.sidecars import DRAFT_HEAD
from tests.models.real_shapes import write_narrow
from tests.models.tiny_gguf import tiny_gguf
from tests.released.checkout import SECOND_RELEASE, SEVENTH_RELEASE, code_from, export
from tests.rooms import PATIENCE_S, pulled, serving, streamed, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

FLAGS = ["--threads", "1", "--capacity-mb", "200"]
ASK = {"prompt": None, "tokens": np.random.default_rng(1).integers(3, 250, 30).tolist(), "temperature": 1.0, "seed": 5}
NO_REPEATS = {"presence_penalty": 2.0, "frequency_penalty": 2.0, "repetition_penalty": 2.0}
SURVEYED = ("glm-4.7-flash", "glm-5.2", "mimo-v2.5", "qwen3.8-flash-next", "nemotron-3.5-lightning")


def store_of(folder, architecture):
    """The head of this model is mostly right, and at this temperature its text does not repeat."""
    how = {"layers": 8, "tied": False, "calm": 0.3, "endless": True}
    tiny_gguf(folder / "mtp-tiny.gguf", architecture, draft_head="alone", **how)
    return pulled(tiny_gguf(folder / "tiny.gguf", architecture, **how))


@pytest.mark.parametrize("architecture", ["qwen35", pytest.param("glm4moe", marks=pytest.mark.soak)])
def test_the_tokens_are_those_without_guesses_whole_in_stages_and_across_a_kill(tmp_path, architecture):
    with LocalRoom("tiny", store=store_of(tmp_path, architecture), common=FLAGS) as room:
        for name, layers in (("whole", "0..8"), ("first", "0..4"), ("last", "4..8")):
            room.add(name, "--layers", layers)
            room.store = None
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S)
        serving(room, "first", (0, 4, 2), (4, 8, 2))
        with room.client("first") as client:
            plain = streamed(client, **ASK, max_tokens=400, drafts=False)
            whole = streamed(client, **ASK, max_tokens=60, route=["whole"])
            stages = streamed(client, **ASK, max_tokens=60, route=["first", "last"])
            how = {"route": ["first", "last"], "strike": lambda _names: room.kill("last"), "after": 20}
            killed = streamed(client, **ASK, max_tokens=400, **how)
        assert not list(room.nodes["first"].home.rglob(DRAFT_HEAD.file))
    assert whole.tokens == stages.tokens == plain.tokens[:60]
    assert killed.tokens == plain.tokens
    assert killed.final["recoveries"]
    assert plain.final["drafts"]["source"] == "none"
    for seen in (whole, stages, killed):
        assert seen.final["drafts"]["source"] == "head"
        assert seen.final["drafts"]["accepted"] > 0


@pytest.mark.soak
@pytest.mark.parametrize(
    ("flags", "why"), [(["--offline"], "this node lacks it"), (["--capacity-mb", "4"], "it takes")]
)
def test_a_node_that_lacks_the_head_or_its_memory_answers_and_warns(tmp_path, flags, why):
    store = store_of(tmp_path, "qwen35")
    if "--offline" in flags:
        next(store.rglob(DRAFT_HEAD.file)).write_bytes(b"rot")
    with LocalRoom("tiny", store=store, common=FLAGS[:2]) as room:
        room.add("n1", "--layers", "0..8", *flags)
        room.wait(nodes=1, replicas=1, timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            assert streamed(client, **ASK, max_tokens=20).final["drafts"]["source"] != "head"
            until(lambda: why in " ".join(client.get("/status")["warnings"]), "the node says why")


@pytest.mark.soak
def test_a_released_node_fetches_such_a_model_and_serves_it_beside_the_head(tmp_path):
    (tmp_path / "released").mkdir()
    with LocalRoom("tiny", store=store_of(tmp_path, "qwen35"), common=FLAGS) as room:
        room.add("ours", "--layers", "4..8")
        room.store = None
        with code_from(export(SECOND_RELEASE, tmp_path / "released")):
            room.add("old", "--layers", "0..4")
        room.wait(nodes=2, replicas=1, timeout_s=PATIENCE_S)
        with room.client("old") as old, room.client("ours") as ours:
            plain = streamed(ours, **ASK, drafts=False)
            assert streamed(old, **ASK).tokens == streamed(ours, **ASK).tokens == plain.tokens


@pytest.mark.parametrize(
    ("family", "temperature"),
    [
        ("glm-5.3-flash", 1.0),
        pytest.param("glm-5.3-flash", 0.0, marks=pytest.mark.soak),
        *(pytest.param(*case, marks=pytest.mark.soak) for case in product(SURVEYED, (0.0, 1.0))),
    ],
)
def test_a_released_node_ignores_a_surveyed_head_and_takes_over_from_its_node(tmp_path, family, temperature):
    store = pulled(write_narrow(family, tmp_path / "tiny.gguf", 8, head=True))
    (tmp_path / "released").mkdir()
    with LocalRoom("tiny", store=store, common=FLAGS) as room:
        room.add("first", "--layers", "0..2")
        room.store = None
        room.add("last", "--layers", "2..8")
        with code_from(export(SEVENTH_RELEASE, tmp_path / "released")):
            room.add("old", "--layers", "2..8")
        room.wait(nodes=3, replicas=1, timeout_s=PATIENCE_S)
        serving(room, "first", (0, 2, 1), (2, 8, 2))
        with room.client("first") as client:
            ask = partial(streamed, client, **ASK | {"temperature": temperature}, max_tokens=300)
            plain = ask(route=["first", "last"], drafts=False)
            # If any token repeated, prompt lookup could propose more tokens than a random head.
            short = ask(route=["first", "last"], tokens=list(range(150, 180)), max_tokens=16, **NO_REPEATS)
            drafted, on_old = ask(route=["first", "last"]), ask(route=["first", "old"])
            killed = ask(route=["first", "last"], strike=lambda _names: room.kill("last"), after=5)
        assert not list(room.nodes["old"].home.rglob(DRAFT_HEAD.file))
        assert not list(room.nodes["last"].home.rglob("layer-00000.safetensors"))
    assert drafted.tokens == on_old.tokens == killed.tokens == plain.tokens
    assert len(set(short.tokens)) == 16
    assert short.final["drafts"]["source"] == "head"
    assert on_old.final["drafts"]["source"] != "head"
    assert killed.final["recoveries"]
