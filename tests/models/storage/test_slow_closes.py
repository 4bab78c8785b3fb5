"""A virus scanner takes milliseconds whenever a written file is closed, so smaller pieces must not mean more of that."""

from pathlib import Path

import pytest
import trio

from meshd import system
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.pull import PullHooks, pull
from meshd.models.sharing import server
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import CONFIG, llama_plans, write_model
from tests.models.download.hub_server import Hub
from tests.models.sharing.neighbours import WHOLE, Room, having
from tests.models.tiny_gguf import tiny_gguf


@pytest.fixture
def opened(monkeypatch):
    """The files of tensors that were opened for writing."""
    found = []

    def note(path):
        if str(path).endswith(".safetensors"):
            found.append(path)

    def by_path(path, mode="r", *more, plain=Path.open, **named):
        if mode not in ("r", "rb"):
            note(path)
        return plain(path, mode, *more, **named)

    def by_opener(path, flags, plain=system.open_movable):
        note(path)
        return plain(path, flags)

    monkeypatch.setattr(Path, "open", by_path)
    monkeypatch.setattr(system, "open_movable", by_opener)
    return found


def test_from_the_hub(tmp_path, monkeypatch, opened):
    def opens_with(piece_bytes, stream=HubRepository.stream):
        def in_pieces(*arguments):
            whole = b"".join(stream(*arguments))
            return (whole[at : at + piece_bytes] for at in range(0, len(whole), piece_bytes))

        monkeypatch.setattr(HubRepository, "stream", in_pieces)
        monkeypatch.setattr("meshd.models.download.huggingface.hub_scatter._PIECE_BYTES", piece_bytes)
        opened.clear()
        pull("org/name:Q8_0", ModelStore.under(tmp_path / str(piece_bytes)), endpoint=hub.endpoint, quantised=True)
        return len(opened)

    pytest.importorskip("huggingface_hub")
    (tmp_path / "hub").mkdir()
    tiny_gguf(tmp_path / "hub/some-Q8_0.gguf", kind="Q8_0")
    with Hub(tmp_path / "hub").running() as hub:
        assert opens_with(1000) == opens_with(1 << 20) > 0


def test_from_a_neighbour(tmp_path, monkeypatch, opened):
    def record(folder):
        (folder / "qspec.safetensors").write_bytes(bytes(500))

    async def opens_with(piece_bytes):
        monkeypatch.setattr(server, "PIECE_BYTES", piece_bytes)
        async with Room(having(model, "a", tmp_path), state=tmp_path / str(piece_bytes)).running() as fetcher:
            opened.clear()
            await fetcher.fetch(model.spec.digest, WHOLE)
        return len(opened)

    source = write_model(tmp_path / "m", llama_plans(), CONFIG)
    model = pull(str(source), ModelStore.under(tmp_path / "a"), hooks=PullHooks(record=record))
    assert trio.run(opens_with, 50) == trio.run(opens_with, 1 << 16) > 0
