"""A spare of each of the largest models keeps few weights in memory. Only the full-size headers are read."""

from contextlib import closing
from dataclasses import replace

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.ggml import CpuBackend
from meshd.inference.llama_engine.library import start
from meshd.inference.llama_engine.weights.from_disk.usage import must_be_resident, streamable
from meshd.inference.llama_engine.weights.slices import GgufSlice, without_tokenizer
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part
from meshd.vocabulary import MB
from tests.models.library_ggufs import library_ggufs
from tests.models.real_shapes import FAMILIES, write_header

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

USUAL_FAMILIES = ("deepseek-v4-flash", "glm-4.7-flash")


def all_layers(path, layers):
    """Return a file's tensors as a slice. Those of the draft head, and the embedding table, are not stored."""
    header = open_gguf(path)
    unstored = ("token_embd.", *(f"blk.{layers + more}." for more in range(4)))
    parts = [
        Part(each.name, TYPES[each.kind], each.shape, None, None if each.name.startswith(unstored) else (path, 0))
        for each in header.tensors
    ]
    metadata = {key: (header.types[key], value) for key, value in header.metadata.items() if "tokenizer." not in key}
    return GgufSlice(path.parent, metadata | without_tokenizer(header.metadata["general.architecture"], parts), parts)


def resident_sizes(piece):
    start()
    with closing(CpuBackend(1)) as backend:
        streamed = streamable(piece, backend, own_kernels=True, reads_tokens=False)
    return {part.name: part.size_bytes for part in piece.parts if must_be_resident(part, streamed)}


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=() if name in USUAL_FAMILIES else pytest.mark.soak) for name in FAMILIES]
)
def test_less_than_a_megabyte_of_each_layer_stays_in_memory(tmp_path, family):
    layers = FAMILIES[family].layers
    path = write_header(family, tmp_path / "header.gguf")
    piece = all_layers(path, layers)
    path.unlink()
    resident = resident_sizes(piece)
    assert sum(resident.values()) < layers * MB, max(resident, key=resident.get)


def test_matrices_that_text_never_uses_stay_on_disk(tmp_path):
    (path,) = library_ggufs(tmp_path, "cogvlm")["cogvlm"]
    piece = all_layers(path, open_gguf(path).metadata["cogvlm.block_count"])
    unused = {part.name for part in piece.parts if ".vis_" in part.name}
    parts = [replace(part, kind=TYPES["Q8_0"]) if part.name in unused else part for part in piece.parts]
    assert unused
    assert unused.isdisjoint(resident_sizes(replace(piece, parts=parts)))
