"""A download whose layers lie on other devices, without daemons. `tests/room/models/test_large_model.py` has the whole room."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import BadFrame, LocalError, ModelRefused, StateError, StoreFull
from meshd.models.download.pull import PullHooks, PullRoom, pull
from meshd.models.formats.manifest import GGUF_FORMAT, NEWEST_FORMAT
from meshd.models.spread import messages
from meshd.models.spread.download import KeeperAway, KeeperFailed
from meshd.models.spread.share import KeptShare
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import MB, LayerRange
from tests.models.download.hub_server import Hub
from tests.models.gguf.parts import split
from tests.models.tiny_gguf import tiny_gguf
from tests.models.verified import verify_shard

pytest.importorskip("huggingface_hub")

NAME = "org/name:Q8_0"
VERSION = "0" * 16
HALVES = LayerRange(0, 3), LayerRange(3, 6)


class Keepers:
    """The stores of three devices. The first two that are here get a half each, and their recording is a stand-in."""

    def __init__(self, folder: Path) -> None:
        self.stores = {name: ModelStore.under(folder / name) for name in "abc"}
        self.away: set[str] = set()
        self.newest_formats = dict.fromkeys(self.stores, NEWEST_FORMAT)
        self.listed: list[str] = []
        self.before_turn = lambda _node: None
        self.read_back: set[str] = set()

    def nodes(self):
        return {name: name for name in self.stores}

    def divide(self, _model, keepers):
        here = {keeper.node_id for keeper in keepers}
        return list(zip(["a", min(here - {"a"})], HALVES, strict=True)) if len(here) > 1 else []

    def ask(self, node, request, _answer):
        if node in self.away:
            raise KeeperAway("it is not in the room")
        request = messages.request_untrusted(msgspec.msgpack.encode(request))
        if isinstance(request, messages.ListModel):
            return self.listed.append(request.digest)
        try:
            return self._follow(node, KeptShare(self.stores[node], request.name, request.version), request)
        except StateError as error:
            raise KeeperFailed(error.message) from error

    def _follow(self, node, share, request):
        match request:
            case messages.AskShare():
                return messages.ShareState(1000, "", 1000 * MB, share.sizes(), self.newest_formats[node])
            case messages.ReadPiece():
                if request.file.startswith("layer"):
                    self.read_back.add(request.file)
                return messages.SharePiece(share.read(request.file, request.at, request.size_bytes))
            case messages.RecordShare():
                self.before_turn(node)
                folder = share.check(request.layers, lambda *_: None)
                for name in ("qspec.safetensors", *(f".qspec.safetensors.{end}" for end in ("new", "new.notes", 3))):
                    (folder / name).write_text("recorded")
                return messages.TurnState(1.0, done=True)
            case messages.WritePiece():
                share.write(request.file, request.at, request.data)
            case messages.InstallShare():
                share.install(request.digest, request.ranges)
            case messages.DiscardShare():
                share.discard()
        return messages.Acknowledged()

    def pull(self, hub: Hub, progress=lambda *_: None, name: str = NAME) -> StoredModel:
        return pull(
            name,
            self.stores["a"],
            hooks=PullHooks(progress=progress),
            room=PullRoom(keepers=self),
            endpoint=hub.endpoint,
            quantised=True,
        )

    def held(self, digest: str) -> dict[str, tuple[LayerRange, ...]]:
        models = {name: model for name, store in self.stores.items() if (model := store.by_digest(digest))}
        assert all(verify_shard(model.path, layers) for model in models.values() for layers in model.open().held())
        return {name: model.open().held() for name, model in models.items()}

    def unfinished(self) -> set[str]:
        return {name for name, store in self.stores.items() if store.downloads.all()}


@pytest.fixture
def keepers(tmp_path: Path) -> Keepers:
    return Keepers(tmp_path)


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """It has a split file, which is too large for any store."""
    source = tiny_gguf(tmp_path / "some-Q8_0.gguf")
    (tmp_path / "hub").mkdir()
    split(source, tmp_path / "hub" / "Q8_0", 20)

    def require_space(_store: ModelStore, needed_bytes: int) -> None:
        if needed_bytes > source.stat().st_size * 0.6:
            raise StoreFull("the disk is full")

    with Hub(tmp_path / "hub").running() as hub:
        hub.digest = pull(str(source), ModelStore.under(tmp_path / "whole"), quantised=True).spec.digest
        hub.size_bytes = sum(file.stat().st_size for file in hub.folder.rglob("*.gguf"))
        monkeypatch.setattr(ModelStore, "require_space", require_space)
        monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (1 << 14,))
        monkeypatch.setattr("meshd.models.spread.download.PIECE_BYTES", 1 << 17)
        monkeypatch.setattr("meshd.models.spread.download.KEEPER_TIMEOUT_S", 0.0)
        yield hub


@pytest.mark.slow
def test_it_is_the_model_of_a_whole_pull_and_each_byte_comes_once(hub: Hub, keepers: Keepers) -> None:
    assert keepers.pull(hub).spec.digest == hub.digest
    assert keepers.held(hub.digest) == {"a": HALVES[:1], "b": HALVES[1:]}
    assert (keepers.listed, keepers.unfinished(), hub.sent_bytes) == ([hub.digest], set(), hub.size_bytes)


@pytest.mark.slow
def test_a_node_that_cannot_read_the_manifest_gets_no_layers(hub: Hub, keepers: Keepers) -> None:
    keepers.newest_formats.update(b=GGUF_FORMAT - 1, c=GGUF_FORMAT - 1)
    with pytest.raises(StoreFull, match="b stores none: its meshd is too old"):
        keepers.pull(hub)
    keepers.newest_formats.update(c=GGUF_FORMAT)
    keepers.pull(hub)
    assert keepers.held(hub.digest) == {"a": HALVES[:1], "c": HALVES[1:]}


@pytest.mark.slow
def test_a_keeper_that_dies_is_replaced_and_only_its_share_comes_again(hub: Hub, keepers: Keepers) -> None:
    keepers.before_turn = lambda _node: keepers.away.add("b")
    keepers.pull(hub)
    assert keepers.held(hub.digest) == {"a": HALVES[:1], "c": HALVES[1:]}
    assert hub.sent_bytes < 1.55 * hub.size_bytes


@pytest.mark.slow
def test_a_pull_that_lacks_disks_says_why_and_goes_on_later(hub: Hub, keepers: Keepers) -> None:
    keepers.before_turn = lambda _node: keepers.away.update("bc")
    with pytest.raises(StoreFull, match=r"disks have too little \(a \d+ MB\).*b stores none: it is not in the room"):
        keepers.pull(hub)
    assert keepers.stores["a"].names() == []
    keepers.before_turn = lambda _node: None
    keepers.away.clear()
    hub.sent_bytes = 0
    keepers.pull(hub)
    assert hub.sent_bytes == 3 << 14  # the headers
    assert keepers.read_back == set()
    assert keepers.held(hub.digest) == {"a": HALVES[:1], "b": HALVES[1:]}


def interrupt_after_the_download(hub: Hub, keepers: Keepers) -> None:
    keepers.before_turn = lambda _node: keepers.away.update("bc")
    with pytest.raises(StoreFull):
        keepers.pull(hub)
    keepers.before_turn = lambda _node: None
    keepers.away.clear()


@pytest.mark.slow
def test_a_part_whose_note_is_damaged_is_read_back(hub: Hub, keepers: Keepers) -> None:
    interrupt_after_the_download(hub, keepers)
    note = min(keepers.stores["a"].root.rglob("*.gguf.notes"))
    note.write_bytes(note.read_bytes().replace(b'weight":"', b'weight":"0', 1))
    assert keepers.pull(hub).spec.digest == hub.digest
    assert 0 < len(keepers.read_back) < 6


def test_a_header_that_comes_otherwise_than_it_was_proven_is_noticed(hub: Hub, keepers: Keepers) -> None:
    interrupt_after_the_download(hub, keepers)
    hub.flips = [(max(file.name for file in hub.folder.rglob("*.gguf")), (1 << 14) - 1)]
    with pytest.raises(LocalError, match="arrived corrupted"):
        keepers.pull(hub)


@pytest.mark.slow
def test_a_file_that_a_keepers_disk_has_damaged_comes_again(hub: Hub, keepers: Keepers) -> None:
    def damage(_node: str) -> None:
        (path,) = keepers.stores["b"].root.rglob("layer-00004.safetensors")
        path.write_bytes(path.read_bytes()[:-4] + b"worn")
        keepers.before_turn = lambda _node: None

    keepers.before_turn = damage
    keepers.pull(hub)
    assert keepers.held(hub.digest) == {"a": HALVES[:1], "b": HALVES[1:]}


def test_a_file_without_the_hubs_hash_leaves_every_disk(hub: Hub, keepers: Keepers) -> None:
    hub.rot = max(file.name for file in hub.folder.rglob("*.gguf"))
    with pytest.raises(LocalError, match="lacks the hash"):
        keepers.pull(hub)
    assert (keepers.unfinished(), keepers.held(hub.digest)) == (set(), {})


@pytest.mark.slow
def test_a_whole_copy_under_another_name_keeps_its_layers(hub: Hub, keepers: Keepers, tmp_path: Path) -> None:
    keepers.stores["a"] = ModelStore.under(tmp_path / "whole")
    keepers.pull(hub)
    assert keepers.held(hub.digest)["a"] == (LayerRange(0, 6),)


@pytest.mark.slow
def test_a_second_pull_leaves_the_rest_to_the_room(hub: Hub, keepers: Keepers, monkeypatch: pytest.MonkeyPatch) -> None:
    model = keepers.pull(hub)

    def require_space(_store: ModelStore, needed_bytes: int) -> None:
        if needed_bytes:
            raise StoreFull("the disk is full")

    monkeypatch.setattr(ModelStore, "require_space", require_space)
    assert keepers.pull(hub) == model
    keepers.stores = {"a": keepers.stores["a"]}
    with pytest.raises(StoreFull):
        keepers.pull(hub)


@pytest.mark.slow
def test_an_update_takes_the_name_only_when_the_keepers_have_it(hub: Hub, keepers: Keepers, tmp_path: Path) -> None:
    former = keepers.pull(hub).spec.digest
    shutil.rmtree(hub.folder / "Q8_0")
    split(tiny_gguf(tmp_path / "some-Q8_0.gguf", seed=2), hub.folder / "Q8_0", 20)
    hub.revisions["main"] = "f" * 40
    meant = []
    install = KeptShare.install

    def note_and_install(share, digest, ranges):
        meant.append(keepers.stores["a"].digests()[NAME])
        install(share, digest, ranges)

    with mock.patch.object(KeptShare, "install", note_and_install):
        newer = keepers.pull(hub, name=f"{NAME}@main").spec.digest
    assert meant == [former, former]
    assert keepers.stores["a"].digests() == {NAME: newer, f"{NAME}-{former[:8]}": former}
    assert keepers.held(former) == keepers.held(newer) == {"a": HALVES[:1], "b": HALVES[1:]}


def test_a_keeper_takes_no_piece_behind_a_gap_and_no_other_model(keepers: Keepers) -> None:
    share = KeptShare(keepers.stores["a"], NAME, VERSION)
    for _ in range(2):
        share.write("tail.safetensors", 0, b"1234")
    with pytest.raises(StateError, match="has 4 of the 8 bytes"):
        share.write("tail.safetensors", 8, b"5678")
    with pytest.raises(ModelRefused):
        share.install("d" * 32, HALVES)
    assert share.sizes() == {"tail.safetensors": 4}


@pytest.mark.parametrize("file", ["../registry.json", "/etc/passwd", "notes.txt", "tail.safetensors\n", ""])
def test_a_request_names_only_files_of_a_model(file: str) -> None:
    with pytest.raises(BadFrame):
        messages.request_untrusted(msgspec.msgpack.encode(messages.ReadPiece(NAME, VERSION, file, 0, 1)))


@given(st.integers(0, 200), st.binary(max_size=8))
def test_a_damaged_request_is_read_or_refused(at: int, noise: bytes) -> None:
    sound = msgspec.msgpack.encode(messages.InstallShare(NAME, VERSION, "d" * 32, HALVES))
    try:
        request = messages.request_untrusted(sound[:at] + noise + sound[at + len(noise) :])
    except BadFrame:
        return
    assert isinstance(request, messages.KeeperRequest)
