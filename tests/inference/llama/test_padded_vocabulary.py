"""Inkling 2 has more rows in its embedding table and output head than it has tokens."""

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import ModelRefused
from meshd.models.formats.manifest import PADDED_FORMAT, format_of, read_manifest
from meshd.models.gguf.architectures import vocab_size_of
from meshd.models.gguf.reader import open_gguf
from tests.inference.llama.exactness import assert_exact
from tests.models.library_ggufs import library_ggufs
from tests.models.tiny_gguf import stored

pytestmark = pytest.mark.gguf


@pytest.mark.slow
def test_a_padded_model_gives_the_librarys_logits_and_none_for_its_padding(tmp_path):
    source = library_ggufs(tmp_path, "^inkling2$")["inkling2"][-1]
    folder = stored(source, tmp_path / "m")
    manifest = read_manifest(folder)
    tokens = open_gguf(source).metadata["tokenizer.ggml.tokens"]
    assert manifest.spec.vocab_size == len(tokens) < manifest.tensors["output.weight"].shape[0]
    assert format_of(manifest) == PADDED_FORMAT
    assert_exact(source, folder, tolerance=1e-4)


@pytest.mark.parametrize("size", [0, 131, "128", [128]])
def test_an_impossible_vocabulary_size_is_refused(size):
    with pytest.raises(ModelRefused, match="does not fit an embedding table of 130 rows"):
        vocab_size_of({"general.architecture": "inkling2", "inkling2.vocab_size_unpadded": size}, 130)
