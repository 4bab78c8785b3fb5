"""Two real daemons with half of a GGUF each, and the other half as a spare. The tests follow each other in one room."""

from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom  # after the check for the extra
from meshd.cli.shared.reports import first_hive
from meshd.client import RequestFailed
from meshd.models.files import usable_bytes
from meshd.models.storage.spare_files import spare_bytes
from meshd.models.storage.store import ModelStore
from tests.models.storage.leftovers import fill, small_disk
from tests.models.storage.stores import flip_in
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import PATIENCE_S, children, meshd, noise, pulled, streamed, tried, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

QUESTION = {"prompt": None, "tokens": list(range(10, 210)), "max_tokens": 200, "drafts": False}
FLAGS = "--threads", "1", "--capacity-mb", "300", "--spare-disk-mb", "auto"
DAMAGED = "blk.3.ffn_up.weight"


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Only ``back`` has the model. ``front`` fetches it onto a small disk."""
    folder = tmp_path_factory.mktemp("spares")
    with small_disk(folder / "disk", 100) as disk, LocalRoom("tiny", folder / "models", common=FLAGS) as room:
        source = tiny_gguf(folder / "tiny.gguf", layers=4, endless=True)
        pulled(source, folder)
        source.unlink()
        room.add("back", "--layers", "2..4")
        room.store = disk
        room.add("front", "--layers", "0..2")
        yield room
        assert not [name for name in room.nodes if "Traceback" in noise(room, name)]


@pytest.fixture(scope="module")
def front(pair):
    with pair.client("front", timeout_s=PATIENCE_S) as client:
        yield client


@pytest.fixture(scope="module")
def right(pair, front):
    pair.wait(timeout_s=PATIENCE_S)
    return streamed(front, **QUESTION).tokens


@pytest.fixture
def room(pair, front, right):
    mend(pair)
    with pair.client("back") as back:
        until(lambda: all(first_hive(each).slowdowns.get("back") for each in (front, back)), "front has its spare")
    until(lambda: len(computing(pair, "front")) == 1, "the spare sleeps, and has none of its weights in memory")
    before = copied_bytes(front)
    until(lambda: streamed(front, **QUESTION | {"max_tokens": 40}) and copied_bytes(front) > before, "it takes copies")
    return pair


def copied_bytes(client):
    return client.get("/status")["counters"].get("copy_received_bytes", 0)


def mend(room):
    room.thaw("back")
    room.start("back")
    room.wait(timeout_s=PATIENCE_S)


def on_disk(answer):
    return [hop["layers"] for hop in answer.final["route"] if hop["from_disk"]]


def refusal(client):
    with pytest.raises(RequestFailed) as failure:
        client.post("/chain", QUESTION)
    return failure.value.http_status, failure.value.error["code"]


@pytest.mark.parametrize("fault", [LocalRoom.kill, LocalRoom.freeze])
def test_answers_go_on_from_the_disk_until_the_holder_is_back(room, front, right, fault):
    struck = streamed(front, strike=lambda _: fault(room, "back"), hops=(1,), after=40, **QUESTION)
    (recovery,) = struck.final["recoveries"]
    assert (struck.tokens, recovery["from_disk"], recovery["exact"]) == (right, True, True)
    assert recovery["replayed_tokens"] <= 128
    new = streamed(front, **QUESTION | {"max_tokens": 8})
    assert (new.tokens, on_disk(new)) == (right[:8], [[2, 4]])
    mend(room)
    after = streamed(front, **QUESTION | {"max_tokens": 8})
    assert (after.tokens, on_disk(after)) == (right[:8], [])


def test_a_spare_with_a_flipped_bit_gives_no_token_and_is_repaired(room, front, right):
    flip_in(ModelStore(room.store).get("tiny"), DAMAGED)
    room.freeze("back")
    until(lambda: first_hive(front).gone, "back is dead")
    assert refusal(front) == (503, "stage_unavailable")
    until(lambda: DAMAGED in str(front.get("/status")["warnings"]), "front names the tensor")
    mend(room)
    until(lambda: first_hive(front).slowdowns["back"], "the spare is repaired")
    room.freeze("back")
    assert streamed(front, **QUESTION | {"max_tokens": 8}).tokens == right[:8]


def computing(room, name):
    """A node's processes that have loaded llama.cpp."""
    workers = children(room.nodes[name].process.pid)
    return [pid for pid in workers if "libllama" in Path(f"/proc/{pid}/maps").read_text()]


def test_the_last_copy_outlasts_a_restart_and_a_pull_and_gives_way_once_it_is_promised(room, front, right, tmp_path):
    store = ModelStore(room.store)
    weights = set(room.store.glob("m-*/layer-*.safetensors"))
    other = tiny_gguf(tmp_path / "other.gguf", layers=1)
    room.kill("back")
    room.kill("front")
    filler = room.store / "photos"
    filler.write_bytes(
        bytes(usable_bytes(room.store) - other.stat().st_size + spare_bytes(store.get("tiny").path) // 2)
    )
    pull = partial(meshd, "pull", str(other), "--state-dir", str(room.nodes["front"].home))
    refused = [pull()]
    room.start("front")
    question = QUESTION | {"max_tokens": 8}
    assert until(partial(tried, partial(front.post, "/chain", question)), "front answers alone")["tokens"] == right[:8]
    refused.append(pull())
    assert [(each.returncode, "`meshd rm tiny`" in each.stderr) for each in refused] == [(1, True)] * 2
    assert all(path.exists() for path in weights)
    mend(room)
    done = pull()
    assert (done.returncode, "back has promised to keep them" in done.stderr) == (0, True), done.stderr
    filler.unlink()


def test_a_disk_that_fills_gives_its_spare_up(room, front, right):
    fill(room.store)
    until(lambda: not list(room.store.glob("*/layer-00003.*")), "the spare's files are deleted")
    assert list(room.store.glob("*/layer-00001.*"))
    assert first_hive(front).slowdowns["back"] is None
    assert streamed(front, **QUESTION | {"max_tokens": 8}).tokens == right[:8]
    room.kill("back")
    assert refusal(front) == (503, "stage_unavailable")
