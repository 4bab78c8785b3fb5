"""Large files come in several ranges at once, and a pull opens few files."""

import io
import os
import random
import threading
from collections import Counter
from itertools import count
from pathlib import Path

import pytest

from meshd.errors import LocalError
from meshd.models.download.huggingface import hub_ranges
from meshd.models.download.huggingface.hub import DamagedDownload, HubRepository
from meshd.models.download.huggingface.hub_ranges import CONNECTIONS, PIECE_BYTES, gathered, in_parallel
from meshd.models.download.pull import PullHooks, pull
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.store import ModelStore
from tests.models.download.hub_server import Hub
from tests.models.tiny_gguf import tiny_gguf
from tests.models.verified import verify_shard

pytest.importorskip("huggingface_hub")

PATIENCE_S = 60
PART = 1 << 16
FILE = "some-Q8_0.gguf"
CONTENT = random.Random(1).randbytes(20 * PART - 5)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(hub_ranges, "PART_BYTES", PART)
    monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (1 << 15,))
    monkeypatch.setattr("meshd.models.download.huggingface.hub.PAUSE_S", 0.0)


@pytest.fixture
def hub(tmp_path):
    (tmp_path / "repository").mkdir()
    (tmp_path / "repository" / FILE).write_bytes(CONTENT)
    with Hub(tmp_path / "repository").running() as server:
        yield server


def streamed(hub, **more):
    repository = HubRepository("org/name", hub.folder / "unused", hub.endpoint, **more)
    return list(repository.stream_checked(repository.require(FILE)))


def test_ranges_are_under_way_together_but_only_so_far_ahead():
    def answer(start, end):
        together.wait(PATIENCE_S)
        yield CONTENT[start:end]

    def receive(start, end):
        assert end - len(taken) <= CONNECTIONS * PART
        return answer(start, end)

    together = threading.Barrier(CONNECTIONS)
    taken = bytearray()
    for piece in in_parallel(receive, 0, len(CONTENT)):
        taken += piece
    assert taken == CONTENT


def test_nothing_follows_a_range_that_ended_early():
    def receive(start, end):
        yield CONTENT[start : end - 1]

    pieces = in_parallel(receive, 0, len(CONTENT))
    assert next(pieces) == CONTENT[: PART - 1]
    with pytest.raises(EOFError):
        next(pieces)


def test_pieces_have_megabytes_unless_the_line_is_slow_or_breaks():
    def breaking():
        yield from [bytes(PIECE_BYTES // 128)] * 130
        raise ConnectionError

    pieces = gathered(breaking(), lambda: 0.0)
    assert [len(next(pieces)), len(next(pieces))] == [PIECE_BYTES, PIECE_BYTES // 64]
    with pytest.raises(ConnectionError):
        next(pieces)
    assert list(gathered([b"a", b"b"], count().__next__)) == [b"a", b"b"]


def test_each_byte_comes_once_and_the_storage_gets_no_token(hub, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    hub.storage = True
    assert b"".join(streamed(hub)) == CONTENT
    assert (len(set(hub.fetched(FILE))), hub.sent_bytes) == (20, len(CONTENT))
    assert set(hub.tokens) == {("org", "Bearer hf_made_up"), ("storage", None)}


@pytest.mark.parametrize("oddity", [{"ranges": False}, {"cut": PART // 2}])
def test_one_connection_goes_on_where_several_fail(hub, oddity):
    vars(hub).update(oddity)
    assert b"".join(streamed(hub)) == CONTENT
    assert sum(not (asked or "-").endswith("-") for asked in hub.fetched(FILE)) <= CONNECTIONS


def test_a_pull_says_once_that_it_goes_on_with_one_connection(hub, tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.models.download.huggingface.hub.RANGE_BYTES", PART)  # several are tried again and again
    tiny_gguf(hub.folder / FILE, layers=2)
    hub.cut = PART // 2
    told = []
    pull(
        "org/name:Q8_0",
        ModelStore.under(tmp_path),
        hooks=PullHooks(warn=told.append),
        endpoint=hub.endpoint,
        quantised=True,
    )
    assert sum("it goes on with one" in line for line in told) == 1


def test_a_rate_limit_is_sat_out_and_several_connections_return(hub, monkeypatch):
    monkeypatch.setattr("meshd.models.download.huggingface.hub.RANGE_BYTES", 5 * PART)
    hub.busy = [("Retry-After", "0")] * CONNECTIONS
    told = []
    assert b"".join(streamed(hub, warn=told.append)) == CONTENT
    assert "too many requests" in told[0]
    assert f"bytes={18 * PART}-{19 * PART - 1}" in hub.fetched(FILE)


def test_a_wrong_byte_in_one_range_is_found(hub):
    hub.flips = [(FILE, 7 * PART + 3)]
    with pytest.raises(DamagedDownload):
        streamed(hub)


def test_a_pull_goes_on_where_its_ranges_broke(hub, tmp_path):
    def break_halfway(stage, done_bytes, total_bytes):
        if stage == "download" and done_bytes > total_bytes // 2:
            hub.refuses = 403

    size_bytes = tiny_gguf(hub.folder / FILE, layers=8).stat().st_size
    store = ModelStore.under(tmp_path / "state")
    with pytest.raises(LocalError, match="pull again to resume"):
        pull("org/name:Q8_0", store, hooks=PullHooks(progress=break_halfway), endpoint=hub.endpoint, quantised=True)
    hub.refuses = 0
    model = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    assert verify_shard(model.path, model.spec.whole)
    assert hub.sent_bytes <= size_bytes + CONNECTIONS * PART


def test_a_layers_file_is_flushed_and_opened_only_three_times(hub, tmp_path, monkeypatch):
    """To be written, for the manifest, and for the backup. A virus scanner takes milliseconds for each close."""

    def counting(plain):
        return lambda path, *more, **how: opened.update([Path(str(path)).name]) or plain(path, *more, **how)

    tiny_gguf(hub.folder / FILE, layers=2)
    opened = Counter()
    flushed = set()
    monkeypatch.setattr(io, "open", counting(io.open))
    monkeypatch.setattr(os, "open", counting(os.open))
    monkeypatch.setattr(os, "fsync", lambda file: flushed.add((os.fstat(file).st_ino, os.fstat(file).st_size)))
    model = pull("org/name:Q8_0", ModelStore.under(tmp_path / "state"), endpoint=hub.endpoint, quantised=True)
    assert max(times for name, times in opened.items() if LAYER_FILE.fullmatch(name)) <= 3
    assert {(file.stat().st_ino, file.stat().st_size) for file in model.path.iterdir()} <= flushed
