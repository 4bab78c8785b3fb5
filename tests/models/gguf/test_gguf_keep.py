"""GGUF models in the store: quantised as they came, shared by layers, cut into files that llama.cpp loads."""

from __future__ import annotations

import contextlib
import json
import random
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest
import trio

from meshd.cli import run
from meshd.errors import ModelNotFound, ModelRefused
from meshd.inference.llama_engine.weights.slices import slice_of
from meshd.links.interface import Message
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.gguf.architectures import BlockLayout, cached_values, layout_of, part_metadata, stride_of
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.writer import write_gguf
from meshd.models.sharing.messages import ManifestRequest
from meshd.models.storage.backup import BACKUP_FILE
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import LayerRange, NodeId
from tests.models.sharing.neighbours import Neighbour, Room
from tests.models.tiny_gguf import TOKENS, tiny_gguf
from tests.models.verified import verify_shard


@pytest.fixture
def kept(tmp_path: Path) -> StoredModel:
    source = tiny_gguf(tmp_path / "tiny-Q4.gguf", kind="Q4_0", factors=True)
    return pull(str(source), ModelStore.under(tmp_path / "a"), quantised=True)


def test_a_gguf_stays_as_small_as_it_is(kept: StoredModel, tmp_path: Path) -> None:
    spec = kept.spec
    assert (spec.name, spec.dtype, spec.num_layers, spec.vocab_size) == ("tiny-Q4", "Q4_0", 6, len(TOKENS))
    assert (spec.tied, spec.eos_ids, spec.bos_id) == (True, (0, 2), 1)
    original = gguf.GGUFReader(tmp_path / "tiny-Q4.gguf")
    weights = sum(int(tensor.n_bytes) for tensor in original.tensors)
    assert sum(spec.layer_bytes) + spec.embed_bytes < weights < kept.disk_bytes < 1.2 * weights
    assert kept.name in [model.name for model in ModelStore.under(tmp_path / "a").models()]


def test_a_kept_gguf_has_no_other_dtypes_and_its_manifest_is_of_a_new_format(kept: StoredModel, tmp_path: Path) -> None:
    store = ModelStore.under(tmp_path / "a")
    assert store.find("tiny-Q4@int8") is None
    found = store.by_digest(kept.spec.digest)
    assert found is not None
    assert found.path == kept.path
    document = json.loads((kept.path / MANIFEST_FILE).read_text())
    assert document["format"] == 2
    (kept.path / BACKUP_FILE).unlink()
    (kept.path / MANIFEST_FILE).write_text(json.dumps(document | {"format": 1}))
    assert store.find("tiny-Q4") is None


def test_a_kept_gguf_can_be_removed(kept: StoredModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["rm", kept.name, "--state-dir", str(tmp_path / "a")]) == 0
    assert f"removed {kept.name}" in capsys.readouterr().out
    assert not kept.path.exists()


@pytest.mark.parametrize(("said", "told"), [(15, "Q4_K_M"), (1024, "Q8_0"), (99, "Q8_0"), (None, "Q8_0")])
def test_a_gguf_is_called_by_its_mixture_of_types(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], said: int | None, told: str
) -> None:
    source = tiny_gguf(tmp_path / "tiny.gguf", layers=2, file_type=said)
    pull(str(source), ModelStore.under(tmp_path), quantised=True)
    assert run(["models", "--json", "--state-dir", str(tmp_path)]) == 0
    (model,) = json.loads(capsys.readouterr().out)
    assert (model["format"], model["quantization"], model["dtype"]) == ("gguf", told, "Q8_0")
    for command in ("models", "list"):
        assert run([command, "--state-dir", str(tmp_path)]) == 0
        assert told in capsys.readouterr().out.split()
    assert model["boundaries"] == [0, 1, 2]


def test_a_slice_has_the_bytes_of_its_layers(kept: StoredModel, tmp_path: Path) -> None:
    path = write_slice(kept.path, LayerRange(2, 5), tmp_path / "slice")
    original = {tensor.name: tensor for tensor in gguf.GGUFReader(tmp_path / "tiny-Q4.gguf").tensors}
    reader = gguf.GGUFReader(path)
    found = {tensor.name: tensor for tensor in reader.tensors}
    for name, tensor in found.items():
        if name.startswith("blk."):
            _, layer, rest = name.split(".", 2)
            np.testing.assert_array_equal(tensor.data, original[f"blk.{int(layer) + 2}.{rest}"].data)
    np.testing.assert_array_equal(found["rope_freqs.weight"].data, original["rope_freqs.weight"].data)
    assert len([name for name in found if name.startswith("blk.")]) == 3 * 9
    assert reader.fields["llama.block_count"].contents() == 3


def test_the_slices_of_earlier_versions_are_removed_unless_they_are_in_use(kept: StoredModel) -> None:
    left = kept.path / "slice-0-3.gguf"
    left.write_bytes(b"GGUF")
    with slice_of(kept.path, LayerRange(3, 6)).written() as used:
        ModelStore(kept.path.parent).sweep()
        assert (left.exists(), used.exists()) == (False, True)
    assert not used.exists()


def write_slice(folder: Path, layers: LayerRange, path: Path) -> Path:
    piece = slice_of(folder, layers)
    write_gguf(path, piece.metadata, piece.parts, lambda _part: None)
    return path


def test_layers_come_from_a_neighbour_and_an_older_version_gets_none(kept: StoredModel, tmp_path: Path) -> None:
    neighbour = Neighbour(NodeId("a" * 32), ModelStore.under(tmp_path / "a"), kept.spec.digest)
    room = Room(neighbour, state=tmp_path / "b")
    here = LayerRange(3, 6)

    async def main() -> None:
        async with room.running() as fetcher:
            served = await fetcher.fetch_metadata(kept.spec.digest)
            assert served.spec.dtype == "Q4_0"
            stored = await fetcher.fetch(kept.spec.digest, here)
            verify_shard(stored.path, here)
            for folder in (kept.path, stored.path):
                write_slice(folder, here, tmp_path / folder.parent.parent.name / "slice")
            assert (tmp_path / "a/slice").read_bytes() == (tmp_path / "b/slice").read_bytes()
            assert stored.disk_bytes < 0.8 * kept.disk_bytes

            link = await room.links.get(neighbour.node_id)
            stream = await link.open(Message(ManifestRequest.KIND, {"digest": kept.spec.digest}))
            with pytest.raises(ModelNotFound):
                await stream.receive()

    trio.run(main)


def _metadata(architecture: str, count: int, **more: Any) -> dict[str, Any]:
    keys = {f"{architecture}.{key}": value for key, value in more.items()}
    return {"general.architecture": architecture, f"{architecture}.block_count": count, **keys}


def test_layers_whose_kind_follows_from_their_number_stay_together() -> None:
    assert stride_of(_metadata("smollm3", 36)) == 4
    assert stride_of(_metadata("exaone4", 64)) == 64
    assert stride_of(_metadata("gemma3", 62)) == stride_of(_metadata("llama", 3)) == 1


@pytest.mark.parametrize(
    ("name", "more"),
    [
        ("mamba", {}),
        ("gemma3n", {}),
        ("gemma4", {"attention.shared_kv_layers": 20}),
        ("gemma4", {"embedding_length_per_layer_input": 256}),
    ],
)
def test_what_the_table_does_not_cover_is_not_run_without_a_survey(name, more):
    with pytest.raises(ModelRefused, match=f"'{name}' needs a survey"):
        stride_of(_metadata(name, 30, **more))


def test_a_part_lists_its_own_windows() -> None:
    gemma = _metadata("gemma3", 12, **{"attention.sliding_window": 512, "attention.head_count_kv": list(range(12))})
    part = part_metadata(gemma, layout_of(gemma, LayerRange(4, 7)))
    assert part["gemma3.attention.sliding_window_pattern"] == [1, 0, 1]
    assert part["gemma3.attention.head_count_kv"] == [4, 5, 6]
    assert part["gemma3.block_count"] == 3
    assert layout_of(gemma, LayerRange(5, 6)) == BlockLayout((5, 0), range(1))  # the library wants a layer that has one
    assert layout_of(gemma, LayerRange(11, 12)) == BlockLayout((0, 11), range(1, 2))


def test_keys_and_values_are_counted_by_the_kind_of_each_layer():
    widths = {"attention.key_length": 512, "attention.value_length": 512}
    narrow = {f"{key}_swa": 256 for key in widths} | {"attention.sliding_window": 1024}
    gemma = _metadata("gemma4", 6, **widths, **narrow, **{"attention.head_count_kv": [8] * 5 + [2]})
    assert cached_values(gemma, range(6)) == 5 * 8 * 512 + 2 * 1024
    assert cached_values(_metadata("qwen35", 8, **widths, **{"attention.head_count_kv": 4}), range(8)) == 2 * 4 * 1024


def test_headers_are_read_as_the_gguf_package_reads_them(tmp_path: Path) -> None:
    source = tiny_gguf(tmp_path / "tiny.gguf", "gpt-oss", factors=True)
    found, wanted = open_gguf(source), gguf.GGUFReader(source)
    fields = {key: field for key, field in wanted.fields.items() if not key.startswith("GGUF.")}
    assert found.metadata == {key: field.contents() for key, field in fields.items()}
    assert found.types == {key: field.types[-1].name for key, field in fields.items()}
    assert found.header_bytes == wanted.data_offset
    for ours, theirs in zip(found.tensors, wanted.tensors, strict=True):
        assert (ours.name, ours.kind, ours.shape) == (theirs.name, theirs.tensor_type.name, tuple(theirs.shape[::-1]))
        assert b"".join(ours.pieces()) == theirs.data.tobytes()


def test_a_damaged_header_is_refused(tmp_path: Path) -> None:
    """Wherever it is cut off or changed: never another error, and never more than the file's own size in memory."""
    whole = tiny_gguf(tmp_path / "tiny.gguf", layers=1).read_bytes()
    alignment = b"general.alignment" + (4).to_bytes(4, "little") + (0).to_bytes(4, "little")
    header, path = open_gguf(tmp_path / "tiny.gguf").header_bytes, tmp_path / "broken.gguf"
    rng = random.Random(1)
    for _ in range(300):
        at = rng.randrange(header)
        broken = whole[:at] if rng.random() < 0.3 else whole[:at] + rng.randbytes(rng.choice((1, 8))) + whole[at + 8 :]
        path.write_bytes(broken)
        with contextlib.suppress(ModelRefused):
            open_gguf(path)
    key = (17).to_bytes(8, "little") + alignment
    path.write_bytes(b"GGUF" + (3).to_bytes(4, "little") + (0).to_bytes(8, "little") + (1).to_bytes(8, "little") + key)
    with pytest.raises(ModelRefused, match="its alignment"):
        open_gguf(path)
