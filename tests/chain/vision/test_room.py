"""A room that sees: one device pulls model and projector, and the others get both from it."""

import base64
import json

import gguf
import httpx
import pytest
from PIL import Image

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import first_hive
from tests.chain.vision.tiny import KINDS, bomb, library_answer, noise, part, saved, tiny_projector
from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.tiny_gguf import tiny_gguf
from tests.room.failures.forwarding import entry, filled, passing_on
from tests.rooms import PATIENCE_S, meshd, streamed, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

NODES = {"entry": "4..8", "a": "0..4", "b": "0..4", "c": "4..8"}
TEXT = "What is this? " * 10  # so that the picture lies across the edge of a fill


@pytest.fixture(scope="module", params=["gemma3", pytest.param("qwen35", marks=pytest.mark.soak)])
def files(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("gguf")
    model = tiny_gguf(folder / "tiny.gguf", request.param, layers=8, kind="F32", tied=False, seed=4, template=CHATML)
    writable = gguf.GGUFReader(model, "r+")
    next(each for each in writable.tensors if each.name == "token_embd.weight").data[:] /= (
        30  # or it outweighs the context
    )
    writable.data.flush()
    return model, tiny_projector(folder / "mmproj-tiny-f16.gguf", KINDS[request.param])


@pytest.fixture(scope="module")
def store(files):
    state = files[0].parent / "state"
    pulled = meshd("pull", str(files[0]), "--state-dir", str(state))
    assert pulled.returncode == 0, pulled.stderr
    return state / "models"


@pytest.fixture(scope="module")
def room(store):
    with LocalRoom("tiny", store=store, common=["--threads", "1"]) as room:
        for name, layers in NODES.items():
            room.add(name, "--layers", layers, "--capacity-mb", "600")
            room.store = None
        room.wait(nodes=4, replicas=2, timeout_s=PATIENCE_S)
        yield room


def question(seed):
    return {"role": "user", "content": [{"type": "text", "text": TEXT}, part(saved(noise(seed)))]}


def encoded(room, names=("a", "b")):
    """How many pictures these nodes have encoded."""
    return sum(event["ev"] == "picture" for name in names for event in room.nodes[name].events())


def test_the_answer_is_that_of_llama_cpp_and_a_second_turn_encodes_nothing(room, files):
    with room.client("entry") as client:
        first = client.post("/chain", {"messages": [question(1)], "max_tokens": 8, "route": ["a", "c"]})
    text = f"<|im_start|>user\n{TEXT}<__media__><|im_end|>\n<|im_start|>assistant\n"
    assert first["tokens"] == library_answer(*files, text, [noise(1)], 8)[0]
    assert encoded(room) == 1
    later = [question(1), {"role": "assistant", "content": "Noise."}, {"role": "user", "content": "Why?"}]
    with room.client("c") as client:
        second = client.post("/chain", {"messages": later, "max_tokens": 8, "route": ["a", "c"]})
        other = client.post("/chain", {"messages": [question(2)], "max_tokens": 8, "route": ["a", "c"]})
    cached = [answer["usage"]["prompt_tokens_details"]["cached_tokens"] for answer in (second, other)]
    assert cached[0] >= 256 > len(TEXT) + 20 > cached[1]
    assert other["tokens"] != first["tokens"]
    assert encoded(room) == 2


def test_a_bad_file_is_refused_by_any_entry_and_the_model_shows_that_it_sees(room):
    for name in ("entry", "a"):
        body = {"model": "tiny", "prompt": "?", "images": [base64.b64encode(bomb()).decode()]}
        refused = httpx.post(f"{room.nodes[name].url}/api/generate", content=json.dumps(body), timeout=PATIENCE_S)
        assert refused.status_code == 400
        assert refused.json()["error"].startswith("images[0]: the image has 100000 x 100000 pixels")
    assert "vision" in httpx.post(f"{room.nodes['c'].url}/api/show", json={"model": "tiny"}).json()["capabilities"]


@pytest.mark.soak
def test_a_photo_of_48_megapixels_is_answered_by_way_of_another_node(room):
    photo = saved(Image.effect_noise((8000, 6000), 20), "JPEG", quality=80)
    assert len(photo) > 16 << 20
    body = {"model": "tiny", "prompt": "?", "images": [base64.b64encode(photo).decode()], "stream": False}
    answer = httpx.post(
        f"{room.nodes['entry'].url}/api/generate", json=body | {"options": {"num_predict": 2}}, timeout=PATIENCE_S
    )
    assert answer.status_code == 200, answer.text
    assert answer.json()["prompt_eval_count"] > 100


@pytest.mark.soak
def test_a_forwarded_answer_about_a_picture_goes_on_at_another_entry(store):
    with LocalRoom("tiny", store=store, common=["--threads", "1"]) as pair:
        passing_on(filled(pair, ["0..8"] * 2, "--capacity-mb", "600"))
        ask = {"prompt": None, "messages": [question(7)], "max_tokens": 150, "temperature": 1.0, "seed": 5}
        with pair.client("e0") as client:
            calm = streamed(client, **ask)
            seen = streamed(client, strike=lambda _: pair.kill(entry(pair)), hops=(0,), after=2, **ask)
    assert seen.struck
    assert (seen.tokens, seen.text) == (calm.tokens, calm.text)


def test_a_spare_of_the_first_layer_encodes_a_new_picture(store):
    with LocalRoom("tiny", store=store, common=["--threads", "1", "--spare-disk-mb", "500"]) as pair:
        for name, layers in (("a", "0..4"), ("b", "4..8")):
            pair.add(name, "--layers", layers, "--capacity-mb", "600")
            pair.store = None
        pair.wait(nodes=2, replicas=1, timeout_s=PATIENCE_S)
        ask = {"messages": [question(8)], "max_tokens": 8}
        with pair.client("a") as first, pair.client("b") as second:
            until(lambda: first_hive(second).slowdowns.get("a"), "b has a spare")
            calm = first.post("/chain", ask)
            assert encoded(pair, ["b"]) == 0
            pair.kill("a")
            assert second.post("/chain", ask)["tokens"] == calm["tokens"]
        assert encoded(pair, ["b"]) == 1


def test_deaths_change_no_token_and_encode_nothing(room):
    ask = {"prompt": None, "messages": [question(3)], "max_tokens": 300, "temperature": 1.0, "seed": 5}
    with room.client("entry") as client:
        calm = streamed(client, route=["a", "c"], **ask)
        before = encoded(room, ["b"])
        seen = streamed(client, route=["a", "c"], strike=lambda _: [room.kill("a"), room.kill("c")], after=2, **ask)
        assert seen.tokens == calm.tokens
        assert {lost["to"] for lost in seen.final["recoveries"]} == {"b", "entry"}
        assert encoded(room, ["b"]) == before
        for seed in (4, 5, 6):  # some of them would have gone to the dead node first
            assert client.post("/chain", {"messages": [question(seed)]})["tokens"]
