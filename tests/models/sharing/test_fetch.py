"""Models from neighbours, over links in memory: only what is needed, from several at once, whoever dies or lies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from meshd.errors import BadFrame, LinkLost, ModelNotFound, ModelRefused, StoreFull
from meshd.models.download.pull import PullHooks, pull
from meshd.models.formats.manifest import as_dtype
from meshd.models.hash_model import HashModel
from meshd.models.sharing import fetch, file_transfer, server, transfer
from meshd.models.storage import backup, repair_log
from meshd.models.storage.backup import BACKUP_FILE
from meshd.models.storage.checksums import Sha256WithChecksum
from meshd.models.storage.layer_files import held_layers
from meshd.models.storage.shard import IncomingShard
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.vocabulary import LayerRange, NodeId
from tests.election.admission.qspec_file import write_qspec
from tests.inference.qspec.dated import make_dated
from tests.models.checkpoints import CONFIG, flip, llama_plans, write_model
from tests.models.sharing.neighbours import WHOLE, Neighbour, Room, having
from tests.models.verified import verify_shard


@pytest.fixture
def original(tmp_path: Path) -> StoredModel:
    folder = write_model(tmp_path / "m", llama_plans(tied=True), {**CONFIG, "tie_word_embeddings": True}, files=3)
    return pull(
        str(folder), ModelStore.under(tmp_path / "a"), hooks=PullHooks(record=lambda f: _write(f / "qspec.safetensors"))
    )


def _write(path: Path) -> None:
    path.write_bytes(b"recorded")


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checkpoints of these tests have a few hundred bytes."""
    monkeypatch.setattr(server, "PIECE_BYTES", 50)
    monkeypatch.setattr(server, "LARGE_PIECE_BYTES", 50)
    monkeypatch.setattr(transfer, "BATCH_BYTES", 200)
    monkeypatch.setattr(transfer, "_PAUSE_S", 0.01)


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    trio.run(scenario)


@pytest.mark.parametrize("layers", [LayerRange(0, 2), LayerRange(1, 3), LayerRange(2, 4), WHOLE])
def test_only_what_a_range_needs_is_moved(original: StoredModel, tmp_path: Path, layers: LayerRange) -> None:
    room = Room(*(having(original, letter, tmp_path) for letter in "abc"), state=tmp_path / "me")
    told: list[float] = []

    async def scenario() -> None:
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, layers, told.append)
            assert model.open().held() == (layers,)
            assert verify_shard(model.path, layers)
            assert model.qspec.read_bytes() == b"recorded"
            small = sum((model.path / name).stat().st_size for name in _small(model))
            assert fetcher.received_bytes == original.spec.weight_bytes(layers) + small
            assert told == sorted(told)
            assert told[-1] == 1.0
            assert fetcher.barred == {}

    run(scenario)


def _small(model: StoredModel) -> list[str]:
    return [
        p.name
        for p in model.path.iterdir()
        if p.name in {"config.json", "tokenizer.json", "tokenizer_config.json", "qspec.safetensors"}
    ]


def test_an_entry_takes_the_small_files_and_layers_later(original: StoredModel, tmp_path: Path) -> None:
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            served = await fetcher.fetch_metadata(original.spec.digest)
            assert served.spec == original.spec
            found = room.store.find(original.name)
            assert found is not None
            assert found.open().held() == ()
            assert found.qspec.is_file()
            model = await fetcher.fetch(original.spec.digest, LayerRange(0, 2))
            assert model.open().held() == (LayerRange(0, 2),)
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert model.open().held() == (WHOLE,)
            assert model.path == served.folder

    run(scenario)


def test_neighbours_with_parts_complete_each_other(original: StoredModel, tmp_path: Path) -> None:
    halves = [having(original, letter, tmp_path) for letter in "ab"]
    partial = []
    for neighbour, layers in zip(halves, (LayerRange(0, 2), LayerRange(2, 4)), strict=True):
        part = Room(neighbour, state=tmp_path / f"half{layers.start}")

        async def take(part: Room = part, layers: LayerRange = layers) -> None:
            async with part.running() as fetcher:
                await fetcher.fetch(original.spec.digest, layers)

        trio.run(take)
        partial.append(Neighbour(neighbour.node_id, part.store, original.spec.digest))
    room = Room(*partial, state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert verify_shard(model.path, WHOLE)
            assert all(n.pieces for n in partial)

    run(scenario)


def test_a_neighbour_that_dies_costs_only_what_it_had_not_sent(original: StoredModel, tmp_path: Path) -> None:
    dying = having(original, "a", tmp_path, dies_after_pieces=7)
    room = Room(dying, having(original, "b", tmp_path), state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert verify_shard(model.path, WHOLE)
            assert dying.pieces > 7
            small = sum((model.path / name).stat().st_size for name in _small(model))
            assert fetcher.received_bytes == original.spec.weight_bytes(WHOLE) + small, "nothing came twice"
            assert fetcher.barred == {}

    run(scenario)


def test_the_only_neighbour_dies_and_the_next_one_goes_on(original: StoredModel, tmp_path: Path) -> None:
    dying = having(original, "a", tmp_path, dies_after_pieces=14)  # the embedding has eleven
    first = Room(dying, state=tmp_path / "me")

    async def breaks() -> None:
        async with first.running() as fetcher:
            with pytest.raises(LinkLost, match="did not arrive"):
                await fetcher.fetch(original.spec.digest, WHOLE)
            assert first.store.models() == []

    run(breaks)
    second = Room(having(original, "b", tmp_path), state=tmp_path / "me")

    async def goes_on() -> None:
        async with second.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert verify_shard(model.path, WHOLE)
            small = sum((model.path / name).stat().st_size for name in _small(model))
            assert fetcher.received_bytes < original.spec.weight_bytes(WHOLE) + small, "what had come stayed"

    run(goes_on)


def test_a_neighbour_whose_bytes_are_wrong_is_named_and_not_used(original: StoredModel, tmp_path: Path) -> None:
    liar = having(original, "a", tmp_path, flip=True)
    room = Room(liar, having(original, "b", tmp_path), state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert verify_shard(model.path, WHOLE)
            assert list(fetcher.barred) == [liar.node_id]
            assert [name for name, _ in room.events] == ["liar"]
            assert "na sent corrupt data" in room.events[0][1]["text"]

    run(scenario)


def test_a_liar_that_was_started_anew_is_asked_again(original: StoredModel, tmp_path: Path) -> None:
    liar = having(original, "a", tmp_path, flip=True)
    room = Room(liar, state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            with pytest.raises(LinkLost, match="corrupted"):
                await fetcher.fetch(original.spec.digest, WHOLE)
            liar.flip = False
            with pytest.raises(ModelNotFound):
                await fetcher.fetch(original.spec.digest, WHOLE)
            liar.epoch = 2
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert verify_shard(model.path, WHOLE)

    run(scenario)


def test_a_file_that_was_changed_here_makes_no_neighbour_a_liar(original: StoredModel, tmp_path: Path) -> None:
    room = Room(*(having(original, letter, tmp_path) for letter in "ab"), state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, LayerRange(0, 2))
            (model.path / BACKUP_FILE).unlink()
            (model.path / "config.json").write_text("{}")
            with pytest.raises(ModelRefused, match=r"changed here \(config\.json is not.*meshd rm m'"):
                await fetcher.fetch(original.spec.digest, WHOLE)
            assert fetcher.barred == {}
            assert room.events == []
            assert await fetcher.repair_small_files(original.spec.digest, model.path) == ["config.json"]
            assert verify_shard((await fetcher.fetch(original.spec.digest, WHOLE)).path, WHOLE)

    run(scenario)


def test_a_neighbour_finds_its_own_damage_and_is_asked_again_after_a_repair(original, tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.models.sharing.fetch.PEER_BAN_S", 0.0)
    giver, name = having(original, "a", tmp_path), "model.layers.1.self_attn.q_proj.weight"
    theirs, tensor = giver.store.get("m").path, original.open().checkpoint.tensors[name]
    flip(theirs / tensor.file, tensor.start)
    flip(theirs / "tokenizer.json", 3)
    room = Room(giver, state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            for reason in ("arrived corrupted", "damaged on the peer's disk"):
                with pytest.raises(LinkLost, match=reason):
                    await fetcher.fetch(original.spec.digest, WHOLE)
            logged = [(entry.outcome, entry.names) for entry in repair_log.read(theirs)]
            assert logged == [("repaired", ("tokenizer.json",)), ("damaged", (name,))]
            flip(theirs / tensor.file, tensor.start)
            assert verify_shard((await fetcher.fetch(original.spec.digest, WHOLE)).path, WHOLE)

    run(scenario)


def test_two_copies_that_are_damaged_in_one_file_repair_each_other(original, tmp_path):
    first, second = list(original.open().checkpoint.tensors.values())[:2]
    giver = having(original, "a", tmp_path)
    flip(giver.store.get("m").path / first.file, first.start)
    flip(original.path / second.file, second.start)
    room = Room(giver, state=tmp_path / "a")

    async def scenario() -> None:
        async with room.running() as fetcher:
            await fetcher.repair(original.spec.digest, original.path, [second.name])

    run(scenario)
    assert verify_shard(original.path, WHOLE)


def test_a_busy_neighbour_is_not_the_last_one(original: StoredModel, tmp_path: Path) -> None:
    room = Room(having(original, "a", tmp_path, busy=True), having(original, "b", tmp_path), state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert verify_shard(model.path, WHOLE)
            assert fetcher.barred == {}

    run(scenario)


def test_a_qspec_that_finds_no_room_is_an_error_of_ours(
    original: StoredModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import errno

    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")

    opened = Path.open

    def full(path: Path, mode: str = "r", *more: Any, **named: Any) -> Any:
        if mode == "wb":
            raise OSError(errno.ENOSPC, "no space")
        return opened(path, mode, *more, **named)

    async def scenario() -> None:
        async with room.running() as fetcher:
            await fetcher.fetch(original.spec.digest, LayerRange(0, 2))
            with monkeypatch.context() as patch:
                patch.setattr(Path, "open", full)
                with pytest.raises(StoreFull, match="full"):
                    await fetcher.qspec(original.spec.digest)

    run(scenario)


def give_qspec(model: StoredModel, content: bytes) -> None:
    with backup.changing(model.path):
        model.qspec.write_bytes(content)


def fetch_metadata(room: Room, model: StoredModel) -> StoredModel:
    async def scenario() -> None:
        async with room.running() as fetcher:
            await fetcher.fetch_metadata(model.spec.digest)

    run(scenario)
    return room.store.get(model.name)


def test_a_qspec_above_the_cap_of_released_nodes_comes_and_is_never_in_memory(original, tmp_path, monkeypatch):
    content = bytes(range(250)) * 400
    give_qspec(original, content)
    monkeypatch.setattr(server, "PIECE_BYTES", 10_000)
    monkeypatch.setattr(server, "COMPANION_CAP_BYTES", len(content) - 1)
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    in_memory = []
    read_bytes = Path.read_bytes
    read = file_transfer.FileTransfer.read
    monkeypatch.setattr(Path, "read_bytes", lambda path: in_memory.append(path.name) or read_bytes(path))
    monkeypatch.setattr(file_transfer.FileTransfer, "read", lambda self: in_memory.append(self._name) or read(self))

    async def scenario() -> None:
        async with room.running() as fetcher:
            await fetcher.fetch_metadata(original.spec.digest)
            await fetcher.fetch(original.spec.digest, WHOLE)

    run(scenario)
    assert original.qspec.name not in in_memory
    assert room.store.get(original.name).qspec.read_bytes() == content


def test_a_qspec_that_is_too_large_for_its_model_is_refused(original, tmp_path, monkeypatch):
    monkeypatch.setattr(fetch, "largest_qspec_bytes", lambda _spec: 7)
    with pytest.RaisesGroup(pytest.RaisesExc(BadFrame, match="has 8 bytes")):
        fetch_metadata(Room(having(original, "a", tmp_path), state=tmp_path / "me"), original)


def test_a_qspec_goes_on_where_its_link_has_broken(original, tmp_path, monkeypatch):
    content = bytes(range(250)) * 2
    give_qspec(original, content)
    receive = file_transfer.FileTransfer._receive

    async def one_piece(self, take):
        began = self._at

        async def breaking(data):
            if self._name == original.qspec.name and self._at > began:
                raise LinkLost("the link broke")
            await take(data)

        await receive(self, breaking)

    monkeypatch.setattr(file_transfer, "_PAUSE_S", 0.0)
    monkeypatch.setattr(file_transfer.FileTransfer, "_receive", one_piece)
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    assert fetch_metadata(room, original).qspec.read_bytes() == content


def test_a_damaged_qspec_is_discarded_by_its_sender_and_comes_from_the_next(original, tmp_path):
    room = Room(*(having(original, letter, tmp_path) for letter in "ab"), state=tmp_path / "me")
    worn = room.neighbours[0].store.get(original.name)
    worn.qspec.write_bytes(b"recorxed")
    with backup.changing(worn.path):  # this must not take the damage for a change
        pass
    assert fetch_metadata(room, original).qspec.read_bytes() == b"recorded"
    assert not worn.qspec.exists()


def test_neither_an_offer_nor_more_layers_wait_for_a_hash_of_the_qspec(original, tmp_path, monkeypatch):
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    hashed = []
    file_sha256 = backup.file_sha256

    async def scenario() -> None:
        async with room.running() as fetcher:
            await fetcher.fetch_metadata(original.spec.digest)
            monkeypatch.setattr(backup, "file_sha256", lambda path: hashed.append(path.name) or file_sha256(path))
            await fetcher.fetch(original.spec.digest, WHOLE)

    run(scenario)
    assert "config.json" in hashed
    assert original.qspec.name not in hashed


@pytest.mark.slow
def test_a_dated_qspec_is_replaced_only_by_a_current_one(original, tmp_path):
    write_qspec(original)
    current = original.qspec.read_bytes()
    make_dated(original.qspec)
    dated = original.qspec.read_bytes()
    (tmp_path / "qspec").write_bytes(dated)
    original.qspec.unlink()
    ModelStore(original.path.parent).add_qspec(original, tmp_path / "qspec")
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    theirs = ModelStore.under(tmp_path / "na")

    async def scenario():
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, LayerRange(0, 2))
            received = fetcher.received_bytes
            with pytest.raises(ModelNotFound):
                await fetcher.qspec(original.spec.digest)
            assert (fetcher.received_bytes, model.qspec.read_bytes()) == (received, dated)
            (tmp_path / "qspec").write_bytes(current)
            theirs.add_qspec(theirs.get(original.name), tmp_path / "qspec")
            await fetcher.qspec(original.spec.digest)
            assert model.qspec.read_bytes() == current
            await fetcher.qspec(original.spec.digest)
            assert fetcher.received_bytes == received + len(current)

    run(scenario)


def test_only_liars_is_an_error_and_nothing_is_installed(original: StoredModel, tmp_path: Path) -> None:
    room = Room(having(original, "a", tmp_path, flip=True), state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            with pytest.raises(LinkLost, match="corrupted"):
                await fetcher.fetch(original.spec.digest, WHOLE)
            assert room.store.models() == []
            with pytest.raises(ModelNotFound):
                await fetcher.fetch(original.spec.digest, WHOLE)

    run(scenario)


def test_a_full_disk_is_said_and_the_transfer_goes_on_later(
    original: StoredModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import errno

    from meshd.models.storage.shard import IncomingShard

    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    keep, calls = IncomingShard._made, 0

    def full(self: IncomingShard, file: str) -> Any:
        nonlocal calls
        calls += 1
        if 5 <= calls < 7:
            raise OSError(errno.ENOSPC, "no space")
        return keep(self, file)

    monkeypatch.setattr(IncomingShard, "_made", full)

    async def scenario() -> None:
        async with room.running() as fetcher:
            with pytest.raises(StoreFull, match="full"):
                await fetcher.fetch(original.spec.digest, WHOLE)
            assert room.store.models() == []
            calls_so_far = calls
            monkeypatch.setattr(IncomingShard, "_made", keep)
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert calls_so_far >= 5
            assert verify_shard(model.path, WHOLE)

    run(scenario)


def test_no_room_is_said_before_anything_is_fetched(
    original: StoredModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    monkeypatch.setattr("shutil.disk_usage", lambda _: type("Usage", (), {"free": 10})())

    async def scenario() -> None:
        async with room.running() as fetcher:
            with pytest.raises(StoreFull, match="short"):
                await fetcher.fetch(original.spec.digest, WHOLE)
            assert room.neighbours[0].pieces == 0

    run(scenario)


def test_a_variant_is_fetched_as_its_files(original: StoredModel, tmp_path: Path) -> None:
    """int8 is computed from the same files: their digest is the base model's."""
    variant = as_dtype(original.spec, "int8").digest
    neighbour = having(original, "a", tmp_path)
    neighbour.digest = variant
    room = Room(neighbour, state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            served = await fetcher.fetch_metadata(variant)
            assert served.spec.digest == variant
            model = await fetcher.fetch(variant, LayerRange(1, 3))
            assert model.spec.digest == variant
            assert model.open().held() == (LayerRange(1, 3),)

    run(scenario)


def test_a_rehearsal_model_is_met_by_its_digest(tmp_path: Path) -> None:
    model = HashModel(7, seed=3)
    neighbour = Neighbour(NodeId("a" * 32), ModelStore.under(tmp_path / "a"), model.digest, (model,))
    room = Room(neighbour, state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            served = await fetcher.fetch_metadata(model.digest)
            assert served.rehearsal is not None
            assert (served.rehearsal.num_layers, served.rehearsal.seed) == (7, 3)

    run(scenario)


def test_a_model_of_the_same_name_is_not_replaced(original: StoredModel, tmp_path: Path) -> None:
    other = write_model(tmp_path / "other" / "m", llama_plans(), CONFIG)
    mine = pull(str(other), ModelStore.under(tmp_path / "me"))
    assert mine.name == original.name
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert model.name == f"{original.name}-{original.spec.digest[:8]}"
            kept = room.store.find(mine.name)
            assert kept is not None
            assert kept.spec.digest == mine.spec.digest

    run(scenario)


@pytest.mark.parametrize("serves", [True, False])
def test_the_device_that_pulled_a_model_is_found_behind_many_that_lack_its_layers(
    original: StoredModel, tmp_path: Path, serves: bool
) -> None:
    source = having(original, "e", tmp_path)
    source.digest = original.spec.digest if serves else "another"
    entry = Room(source, state=tmp_path / "entry")
    entries = [Neighbour(NodeId(digit * 32), entry.store, original.spec.digest) for digit in "0123456789"]
    room = Room(*entries, source, state=tmp_path / "me")

    async def scenario() -> None:
        async with entry.running() as fetcher:
            await fetcher.fetch_metadata(original.spec.digest)
        async with room.running() as fetcher:
            assert (await fetcher.fetch(original.spec.digest, LayerRange(1, 3))).open().held() == (LayerRange(1, 3),)

    run(scenario)


def test_nobody_has_it(original: StoredModel, tmp_path: Path) -> None:
    empty = Neighbour(NodeId("a" * 32), ModelStore.under(tmp_path / "x"), original.spec.digest)
    room = Room(empty, state=tmp_path / "me")

    async def scenario() -> None:
        async with room.running() as fetcher:
            with pytest.raises(ModelNotFound):
                await fetcher.fetch_metadata(original.spec.digest)

    run(scenario)


def test_layers_can_be_loaded_in_order_while_later_ones_come(original, tmp_path, monkeypatch):
    monkeypatch.setattr(fetch, "PART_BYTES", 1)
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    give_tensor = server.ShareServer._send_tensor

    async def after_the_layers_before(self, shelf, name, *more):
        before = LayerRange(0, int(name.split(".")[2])) if ".layers." in name and ".0." not in name else None
        while before and held_layers(room.store.get("m").path) != (before,):
            await trio.sleep(0.005)
        await give_tensor(self, shelf, name, *more)

    monkeypatch.setattr(server.ShareServer, "_send_tensor", after_the_layers_before)
    monkeypatch.setattr(transfer, "BATCH_BYTES", 1)

    async def scenario():
        async with room.running() as fetcher:
            await fetcher.fetch_metadata(original.spec.digest)
            assert verify_shard((await fetcher.fetch(original.spec.digest, WHOLE)).path, WHOLE)

    run(scenario)
    assert list((room.store.root / "partial").iterdir()) == []


def test_a_tensor_gets_one_sha256_on_its_way_and_none_at_its_load(original, tmp_path, monkeypatch):
    giver = having(original, "a", tmp_path)
    theirs = giver.store.get("m")
    assert not TensorChecks(theirs.path).damaged_among(theirs.open().tensors_of(WHOLE))
    room = Room(giver, state=tmp_path / "me")
    hashed = []
    update = Sha256WithChecksum.update
    monkeypatch.setattr(Sha256WithChecksum, "update", lambda self, data: (hashed.append(len(data)), update(self, data)))

    async def scenario():
        async with room.running() as fetcher:
            await fetcher.fetch(original.spec.digest, LayerRange(0, 1))
            model = await fetcher.fetch(original.spec.digest, WHOLE)
            assert not TensorChecks(model.path).damaged_among(model.open().tensors_of(WHOLE))

    run(scenario)
    assert sum(hashed) == original.spec.weight_bytes(WHOLE)


@pytest.mark.parametrize("part_bytes", [1, 1 << 30])
def test_a_bit_that_flips_in_an_unfinished_file_is_fetched_again(original, tmp_path, monkeypatch, part_bytes):
    monkeypatch.setattr(fetch, "PART_BYTES", part_bytes)
    room = Room(having(original, "a", tmp_path), state=tmp_path / "me")
    victims = ["model.layers.1.self_attn.q_proj.weight"]
    write = IncomingShard.write

    def rotting(self, name, offset, data):
        is_whole = write(self, name, offset, data)
        if is_whole and name in victims:
            tensor = self._tensors[victims.pop()]
            flip(self._folder / tensor.file, tensor.start)
        return is_whole

    monkeypatch.setattr(IncomingShard, "write", rotting)

    async def scenario():
        async with room.running() as fetcher:
            await fetcher.fetch_metadata(original.spec.digest)
            assert verify_shard((await fetcher.fetch(original.spec.digest, WHOLE)).path, WHOLE)

    run(scenario)
    assert (victims, room.events) == ([], [])
