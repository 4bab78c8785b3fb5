"""An unfinished file is refused from every local source, and is named if an earlier version has stored it."""

import hashlib
import json
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from meshd.cli import run
from meshd.errors import ModelRefused
from meshd.hosting.stored.integrity import IntegrityService
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.gguf.reader import GgufTensor, open_gguf
from meshd.models.storage.store import LocalModel
from meshd.models.unfinished.holes import HoleSearch
from tests.chain.vision.tiny import tiny_projector
from tests.models.download.other_programs import give_ollama, home, store
from tests.models.gguf.parts import split
from tests.models.quantizable import checkpoint
from tests.models.tiny_gguf import tiny_gguf

__all__ = ["home", "store"]
HOLES = {"end": (0.6, 1.0), "last bytes": (0.998, 1.0), "piece": (0.5, 0.56), "beginning": (0.0, 0.1)}


def blank(path, start, end):
    """Make a share of a file zeros again."""
    size = path.stat().st_size
    return blank_bytes(path, int(start * size), int(end * size))


def blank_bytes(path, start, end):
    with path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(end - start))
    return path


@pytest.fixture
def file(tmp_path):
    return tiny_gguf(tmp_path / "m.gguf", layers=2)


@pytest.mark.parametrize("quantised", [True, False])
@pytest.mark.parametrize("hole", HOLES)
def test_an_unfinished_gguf_is_refused_and_the_stored_one_stays(file, store, hole, quantised):
    stored = pull(str(file), store, quantised=quantised)
    with pytest.raises(ModelRefused, match=r"m\.gguf is unfinished"):
        pull(str(blank(file, *HOLES[hole])), store, quantised=quantised)
    assert store.models() == [stored]


def test_the_unfinished_part_of_a_split_gguf_is_named(file, store, tmp_path):
    parts = split(file, tmp_path / "parts", 8)
    blank(parts[1], 0.7, 1.0)
    with pytest.raises(ModelRefused, match=f"{parts[1].name} is unfinished"):
        pull(str(parts[0]), store, quantised=True)


def test_a_hole_within_the_template_is_found(tmp_path, store):
    file = tiny_gguf(tmp_path / "m.gguf", layers=1, template="x" * 9000)
    start = file.read_bytes().index(b"xxxx") + 100
    with pytest.raises(ModelRefused, match="unfinished: part of its header"):
        pull(str(blank_bytes(file, start, start + 4096)), store, quantised=True)


def test_ollama_may_have_made_its_blob_of_an_unfinished_file(file, home, store):
    give_ollama(home / "ollama", "guide", blank(file, *HOLES["piece"]).read_bytes())
    with pytest.raises(ModelRefused, match="is unfinished"):
        pull("guide", store, quantised=True)


@pytest.mark.parametrize("quantize", [None, "Q8_0"])
@pytest.mark.parametrize("hole", HOLES)
def test_an_unfinished_checkpoint_is_refused(tmp_path, store, hole, quantize):
    folder = checkpoint(tmp_path / "m", width=128, files=2)
    part = blank(max(folder.glob("*.safetensors")), *HOLES[hole])
    with pytest.raises(ModelRefused, match=f"{part.name} is .*unfinished"):
        pull(str(folder), store, PullOptions(quantize=quantize))
    assert store.names() == []


def test_an_unfinished_tokenizer_is_refused(tmp_path, store):
    blank(checkpoint(tmp_path / "m") / "tokenizer.json", *HOLES["end"])
    with pytest.raises(ModelRefused, match=r"tokenizer\.json is unfinished"):
        pull(str(tmp_path / "m"), store)


def test_a_projector_is_copied_as_it_is_unless_it_is_unfinished(file, store):
    projector = tiny_projector(file.with_name("mmproj-F16.gguf"))
    stored = pull(str(file), store, quantised=True)
    assert (stored.path / "mmproj.gguf").read_bytes() == projector.read_bytes()
    blank(projector, *HOLES["end"])
    with pytest.raises(ModelRefused, match=r"mmproj-F16\.gguf is unfinished"):
        pull(str(file), store, quantised=True)
    assert store.models() == [stored]


def test_an_unfinished_draft_head_is_left_out(tmp_path, store):
    file = tiny_gguf(tmp_path / "m.gguf", "qwen35", layers=4)
    blank(tiny_gguf(tmp_path / "mtp-m.gguf", "qwen35", layers=4, draft_head="alone"), *HOLES["end"])
    said = []
    assert pull(str(file), store, hooks=PullHooks(warn=said.append), quantised=True).manifest.draft_head is None
    assert "mtp-m.gguf is unfinished" in said[-1]


def test_real_zeros_are_taken_and_each_tensor_is_read_once(tmp_path, store):
    file = tiny_gguf(tmp_path / "m.gguf", "qwen3moe", layers=2)
    tensors = {tensor.name: tensor for tensor in open_gguf(file).tensors}
    table, experts = tensors["token_embd.weight"], tensors["blk.1.ffn_up_exps.weight"]
    blank_bytes(file, table.end - 60 * table.size_bytes // table.shape[0], table.end)
    blank_bytes(file, experts.start, experts.start + experts.size_bytes // experts.shape[0])
    with mock.patch.object(GgufTensor, "pieces", autospec=True, side_effect=GgufTensor.pieces) as pieces:
        pull(str(file), store, quantised=True)
    assert sorted(call.args[0].name for call in pieces.call_args_list) == sorted(tensors)


@pytest.fixture
def stored_unfinished(file, store):
    earlier_version = mock.patch("meshd.models.download.repeated_import.__version__", "0")
    with earlier_version, mock.patch.object(HoleSearch, "see"):  # as earlier versions took it
        return pull(str(blank(file, *HOLES["end"])), store, quantised=True)


def test_verify_names_the_unfinished_file_of_a_stored_model(stored_unfinished, tmp_path, capsys):
    assert run(["verify", "--json", "--state-dir", str(tmp_path / "state")]) == 1
    (model,) = json.loads(capsys.readouterr().out)["models"]
    assert model["state"] == "damaged"
    assert "m.gguf was unfinished when it was pulled" in model["reason"]


def test_a_node_loads_such_a_model_and_warns_at_every_load(stored_unfinished):
    served = SimpleNamespace(local=LocalModel.stored(stored_unfinished), spec=stored_unfinished.spec)
    for _ in range(2):  # the second check is the quick one
        integrity = IntegrityService(None, served, fetcher=None, offline=True, forget_qspec=None)
        trio.run(integrity.check_layers, stored_unfinished.spec.whole, lambda _share: None)
        assert ["m.gguf was unfinished" in warning for warning in integrity.warnings] == [True]


def verified(tmp_path, capsys):
    capsys.readouterr()
    run(["verify", "--json", "--state-dir", str(tmp_path / "state")])
    (model,) = json.loads(capsys.readouterr().out)["models"]
    return model


def test_verify_repairs_real_damage_of_such_a_model(stored_unfinished, tmp_path, capsys):
    tensor = stored_unfinished.open().checkpoint.tensors["token_embd.weight"]
    blank_bytes(stored_unfinished.path / tensor.file, tensor.start, tensor.start + 16)
    model = verified(tmp_path, capsys)
    assert model["repaired"] == [tensor.name]
    assert "--allow-zeros" in model["reason"]


def test_the_flag_that_the_refusal_names_clears_a_stored_model(stored_unfinished, file, store, tmp_path, capsys):
    with pytest.raises(ModelRefused, match="--allow-zeros"):
        pull(str(file), store, quantised=True)
    pull(str(file), store, PullOptions(allow_zeros=True), quantised=True)
    assert verified(tmp_path, capsys)["state"] == "sound"


@pytest.mark.parametrize("quantize", [None, "Q8_0"])
def test_the_zeros_of_a_checkpoint_may_be_allowed(tmp_path, store, quantize):
    folder = checkpoint(tmp_path / "m", width=128, files=2)
    blank(max(folder.glob("*.safetensors")), *HOLES["piece"])
    assert [pull(str(folder), store, PullOptions(quantize=quantize, allow_zeros=True))] == store.models()


def test_a_file_with_the_hubs_hash_is_finished(file, store, tmp_path, capsys):
    blob = tmp_path / "blobs" / hashlib.sha256(blank(file, *HOLES["piece"]).read_bytes()).hexdigest()
    blob.parent.mkdir()
    file.symlink_to(file.rename(blob))
    pull(str(file), store, quantised=True)
    assert verified(tmp_path, capsys)["state"] == "sound"
