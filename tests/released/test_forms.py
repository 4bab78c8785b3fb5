"""The architectures that the third release runs only whole, beside nodes that divide them."""

import shutil
from functools import partial

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom  # after the check for the extra
from meshd.models.gguf.division import OWN_CACHES
from meshd.models.storage.store import ModelStore
from tests.models.library_ggufs import DIVIDED, library_ggufs
from tests.released.checkout import THIRD_RELEASE, code_from, export
from tests.room.models.steps import CHANGED, IDS
from tests.rooms import meshd, noise, serving, tried, until

pytestmark = [pytest.mark.gguf, pytest.mark.soak, pytest.mark.daemon]

FLAGS = ["--threads", "1", "--kernels", "library", "--capacity-mb", "900"]
RELEASED_FLAGS = ["--threads", "1", "--capacity-mb", "900"]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return export(THIRD_RELEASE, tmp_path_factory.mktemp("released"))


@pytest.fixture
def forms(name, released, tmp_path):
    """One file as the release stores it, and as this version does."""
    layers = 2 if name == "ernie4_5-moe" else 6  # with more, both versions cut it at every second layer
    source = library_ggufs(tmp_path, name, layers=layers, changed=CHANGED)[name][-1]

    def pulled(state):
        done = meshd("pull", str(source), "--state-dir", str(state))
        assert done.returncode == 0, done.stderr
        return ModelStore.under(state).models()[0]

    with code_from(released):
        whole = pulled(tmp_path / "whole")
    return whole, pulled(tmp_path / "divided")


def answer_at(room, node, model):
    question = {"model": model.name, "tokens": IDS, "max_tokens": 9}
    with room.client(node) as client:
        answer = until(partial(tried, partial(client.post, "/chain", question)), f"{node} answers")
    return answer["digest"], answer["tokens"]


@pytest.mark.parametrize("name", sorted(set(DIVIDED) - set(OWN_CACHES)))
def test_a_file_gets_the_digest_that_the_release_gives_it(forms):
    whole, divided = forms
    assert (whole.stride, divided.spec.digest) == (whole.spec.num_layers, whole.spec.digest)
    assert divided.manifest.divided
    assert divided.spec.boundaries(divided.stride)[1:-1]


@pytest.mark.parametrize("name", ["kimi-k3"])  # its rows have another width too
def test_every_node_of_a_room_with_both_forms_answers_and_none_is_accused(forms, released, tmp_path):
    whole, divided = forms
    with LocalRoom(whole.name, store=divided.path.parent) as room:
        room.add("front", *FLAGS, "--layers", "0..3")
        room.store = None
        room.add("back", *FLAGS, "--layers", "3..6")
        serving(room, "front", (0, 3, 1), (3, 6, 1))
        wanted = answer_at(room, "front", whole)

        room.store = shutil.copytree(whole.path.parent, tmp_path / "upgraded")
        room.add("small", "--capacity-mb", "1")
        serving(room, "small", (0, 3, 1), (3, 6, 1))
        assert ModelStore(room.store).get(whole.name).manifest.divided

        with code_from(released):
            room.store = room.model = None
            room.add("empty", "--capacity-mb", "0")
            assert answer_at(room, "empty", whole) == wanted
            room.store = whole.path.parent
            room.add("old", *RELEASED_FLAGS, "--model", whole.name)
        serving(room, "old", (0, 6, 1))
        for node in room.nodes:
            assert answer_at(room, node, whole) == wanted
            assert [
                word for word in ("Traceback", "quarantine", "wrong bytes", "corrupt data") if word in noise(room, node)
            ] == []
        with room.client("old") as client:
            assert {peer["name"] for peer in client.get("/mesh/peers")["peers"] if peer["layers"]} <= {"old"}
        with room.client("front") as client:
            assert any("sharded here and whole on" in each for each in client.get("/status")["warnings"])
