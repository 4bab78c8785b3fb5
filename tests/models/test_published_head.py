"""A draft head that is published apart from its model reaches new and stored models, and every device of the room."""

from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.cli.models.run_model import Launch
from meshd.config import Config
from meshd.directory import Roster
from meshd.hosting.replica.load_stage import StageLoader, Weights
from meshd.hosting.replica.placement import Placement
from meshd.inference.worker.client import WorkerEngine
from meshd.models import catalog
from meshd.models.download.draft_head_sources import add_published_head
from meshd.models.formats.sidecars import DRAFT_HEAD
from meshd.models.sources.source import PullContext
from meshd.models.storage import backup
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.vocabulary import MB, LayerRange
from tests.cli.resources import resources
from tests.models.download.hub_server import Hub, flipped
from tests.models.draft_heads import has_head, pulled, write
from tests.models.sharing.neighbours import ME, Room, having

pytestmark = pytest.mark.slow

PLAIN, HEADS = "org/Tiny-1B-GGUF", "org/Tiny-1B-MTP-GGUF"
FILE = "Tiny-1B-Q8_0.gguf"
HEADER_BYTES = 32 << 10


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """The catalog's model without its head, and another repository whose file has it."""
    pytest.importorskip("huggingface_hub")
    row = replace(catalog.listed("qwen3.5"), repository=PLAIN, quantisation="Q8_0", head=HEADS)
    monkeypatch.setattr(catalog, "CATALOG", (row,))
    with Hub(tmp_path).running() as hub:
        for repository, head in ((PLAIN, ""), (HEADS, "within")):
            hub.others[repository] = folder = tmp_path / repository
            folder.mkdir(parents=True)
            write(folder / FILE, head)
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        yield hub


@pytest.fixture
def headless(hub, store):
    model, told = pulled(hub.others[PLAIN] / FILE, store)
    assert f"`meshd run` fetches it from {HEADS}" in told
    assert not hub.asked
    return model


def test_a_pull_takes_only_the_heads_bytes_and_the_last_layer_can_fetch_them_again(hub, store, monkeypatch):
    monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (64 << 10,))
    model, told = pulled("qwen3.5", store)
    assert has_head(model)
    assert not told
    spans = [span for method, path, span in hub.asked if method == "GET" and path.startswith(f"/{HEADS}/")]
    ends = [span.removeprefix("bytes=").split("-") for span in spans]
    size = (hub.others[HEADS] / FILE).stat().st_size
    assert sum(int(last or size) - int(first) for first, last in ends) < size / 2
    (model.path / DRAFT_HEAD.file).unlink()
    assert has_head(pulled(model.name, store, layers=LayerRange(3, 4))[0])


@pytest.fixture
def head_file(hub, monkeypatch):
    """An ``mtp-`` file of which the head is a small part, as in those that repeat the model's embedding and output."""
    monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (HEADER_BYTES,))
    monkeypatch.setattr("meshd.models.download.huggingface.hub.PAUSE_S", 0.0)
    write(hub.others[HEADS] / FILE)
    return write(hub.others[HEADS] / f"mtp-{FILE}", "within")


def with_published_head(model, store, report=lambda *_: None):
    warnings = []
    add_published_head(model, PullContext(store, report, warnings.append))
    return store.get(model.name), " ".join(warnings)


def test_only_the_head_is_downloaded_of_its_file_and_an_interrupted_download_resumes(hub, store, headless, head_file):
    def break_halfway(_stage, done_bytes, total_bytes):
        if done_bytes > total_bytes // 2:
            hub.refuses = 503

    hub.cut = HEADER_BYTES
    assert "503" in with_published_head(headless, store, break_halfway)[1]
    assert [download.name for download in store.downloads.all()] == [f"{HEADS}:draft-head"]
    hub.refuses = 0
    model, _ = with_published_head(headless, store)
    assert (
        model.manifest.draft_head == pulled(head_file, ModelStore(store.root.with_name("other")))[0].manifest.draft_head
    )
    headers_bytes = 4 * HEADER_BYTES  # Each of the two runs reads the headers of two files.
    assert hub.sent_bytes <= (model.path / DRAFT_HEAD.file).stat().st_size + headers_bytes < head_file.stat().st_size
    assert not any((store.root / "partial").iterdir())


def test_a_head_whose_file_changes_between_two_ranges_is_not_stored(hub, store, headless, head_file):
    def change_halfway(_stage, done_bytes, total_bytes):
        if done_bytes > total_bytes // 2:
            head_file.write_bytes(changed)

    changed = flipped(head_file.read_bytes(), -4)
    model, warnings = with_published_head(headless, store, change_halfway)
    assert model.manifest.draft_head is None
    assert f"{head_file.name} changed" in warnings


def test_a_mirror_without_range_requests_sends_the_whole_file_of_a_head(hub, store, headless, head_file):
    hub.ranges = False
    model, warnings = with_published_head(headless, store)
    assert has_head(model)
    assert "is downloaded whole" in warnings


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda hub: hub.others.pop(HEADS), "has no model"),
        (lambda hub: write(hub.others[HEADS] / FILE), "draft head is left out"),
        (lambda hub: write(hub.others[HEADS] / FILE, "within", "qwen3next"), "belongs to another model"),
    ],
)
def test_a_head_that_cannot_be_had_is_a_warning_and_a_later_pull_adds_it(hub, store, spoil, why):
    folder = hub.others[HEADS]
    spoil(hub)
    plain, told = pulled("qwen3.5", store)
    assert plain.manifest.draft_head is None
    assert why in told
    hub.others[HEADS] = folder
    write(folder / FILE, "within")
    model, _ = pulled("qwen3.5", store)
    assert has_head(model)
    assert replace(model.manifest, draft_head=None) == plain.manifest


@pytest.mark.parametrize(
    ("variables", "fetched"), [({}, True), ({"MESHD_DRAFT": "off"}, False), ({"MESHD_OFFLINE": "1"}, False)]
)
def test_run_adds_it_once_to_a_stored_model_which_keeps_its_digest(
    hub, store, headless, monkeypatch, *, variables, fetched
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(Launch, "resources", lambda _: resources({"llama"}, 1000))
    with ExitStack() as stack:
        launch = Launch(stack, store.root.parent, [], [])
        launch._obtain(headless.name)
        assert bool(hub.asked) == fetched
        hub.asked.clear()
        launch._obtain(headless.name)
    assert not hub.asked
    assert not backup.restore(headless.path)
    model = store.get(headless.name)
    assert replace(model.manifest, draft_head=None) == headless.manifest
    assert (model.manifest.draft_head is not None and has_head(model)) == fetched


def test_a_last_stage_warns_until_a_neighbour_has_it_and_then_takes_it(headless, tmp_path, monkeypatch):
    neighbour = having(headless, "a", tmp_path)
    room = Room(neighbour, state=tmp_path / "state")
    local = LocalModel.stored(headless)
    monkeypatch.setattr(WorkerEngine, "spawn", spawn := AsyncMock())

    async def options_of_load(layers):
        async with room.running() as fetcher, trio.open_nursery() as nursery:
            parts = {
                "integrity": AsyncMock(),
                "roster": Roster(ME),
                "kv_bytes": AsyncMock(return_value=MB),
                "kv": Mock(),
            }
            loader = StageLoader(Config(), local, Placement(1000), nursery, weights=Weights(fetcher, None), **parts)
            await loader(layers, 1, lambda *_: None)
        return spawn.call_args.kwargs["options"]

    assert not trio.run(options_of_load, LayerRange(0, 2)).warnings
    without = trio.run(options_of_load, LayerRange(2, 4))
    assert not without.draft_head_leaves
    assert f"`meshd run {headless.name}`" in without.warnings[0]

    add_published_head(neighbour.store.get(headless.name), PullContext(neighbour.store))
    with_head = trio.run(options_of_load, LayerRange(2, 4))
    assert with_head.draft_head_leaves
    assert not with_head.warnings
    assert not backup.restore(headless.path)
    assert has_head(room.store.get(headless.name))
