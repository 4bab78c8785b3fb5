"""A projector and two stages compute what llama.cpp computes with the whole model."""

from dataclasses import replace

import gguf
import numpy as np
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.steps import pack_ids
from meshd.errors import ModelRefused
from meshd.inference.images import Picture, place_images
from meshd.inference.llama_engine import stage as stage_module
from meshd.inference.llama_engine.projector import Projector
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.text.messages import Pixels
from meshd.inference.text.worker.encoder import Encoder
from meshd.inference.worker.rows import embedded_untrusted
from meshd.inference.worker.stage import Item
from meshd.models.formats.sidecars import PROJECTOR
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.writer import Part, write_gguf
from meshd.vocabulary import MB, LayerRange
from tests.chain.vision.tiny import KINDS, library_answer, noise, tiny_projector
from tests.models.tiny_gguf import HIDDEN, TOKENS, stored, tiny_gguf

pytestmark = pytest.mark.gguf

F32 = gguf.GGMLQuantizationType.F32
IMAGES = [noise(1), noise(2, (48, 88))]
TEXTS = ["Look:", " and", " What differs?"]


def pixels_of(image):
    return Pixels(*image.size, image.tobytes())


def prompt_of(folder):
    projector, encode = Projector(folder, 1), Encoder(folder).inner_ids
    made = [projector.project(pixels_of(image), rows=True) for image in IMAGES]
    pictures = [Picture("p", "", str(at), each.rows, each.layout) for at, each in enumerate(made)]
    ids = [*encode(TEXTS[0]), *pictures[0].ids, *encode(TEXTS[1]), *pictures[1].ids, *encode(TEXTS[2])]

    async def rows(picture):
        return picture.data

    return ids, trio.run(place_images, ids, pictures, rows)


def logits_of(folder, ids, pictures, answer, ranges=((0, 4), (4, 8))):
    stages = [LlamaStage(folder, LayerRange(*ends), threads=1, kv_bytes=32 * MB) for ends in ranges]
    every = [*ids, *answer[:-1]]
    rows = embedded_untrusted(pack_ids(every) + pictures.rows(0, len(ids)), len(every), stages[0])
    for stage in stages:
        item = Item(stage.state(stage.layers), 0, len(every), len(every), len(ids), rows, spans=pictures.spans)
        (rows,) = stage.step(stage.layers, [item], logits=True)
        stage.close()
    return rows[len(ids) - 1 :]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "own_graphs"), [("llama", True), ("gemma3", True), ("qwen35", True), ("qwen35", False)]
)
def test_the_logits_are_those_of_the_library(tmp_path, monkeypatch, architecture, own_graphs):
    monkeypatch.setattr(stage_module, "supports", lambda _feature: own_graphs)  # a GPU's way
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, layers=8, kind="F32")
    folder = stored(source, tmp_path / "m")
    projector = tiny_projector(folder / PROJECTOR.file, KINDS[architecture])
    answer, wanted = library_answer(source, projector, "<__media__>".join(TEXTS), IMAGES, 4)
    ids, pictures = prompt_of(folder)
    error = np.abs(logits_of(folder, ids, pictures, answer) - wanted).max()
    assert error < 0.01 * wanted.std()
    assert bool(pictures.spans) == (architecture != "llama")
    if pictures.spans:  # read like text, they give another answer
        assert np.abs(logits_of(folder, ids, replace(pictures, spans=()), answer) - wanted).max() > 10 * error


def with_per_layer_inputs(source, target, width=32):
    """As Gemma 4 E2B, whose layers each look the token up."""
    model, numbers = open_gguf(source), np.random.default_rng(2)
    keys = {key: (model.types[key], value) for key, value in model.metadata.items()}
    keys["gemma4.embedding_length_per_layer_input"] = "UINT32", width
    shapes = {"per_layer_token_embd": (len(TOKENS), 8 * width), "per_layer_model_proj": (8 * width, HIDDEN)}
    own = {"inp_gate": (width, HIDDEN), "proj": (HIDDEN, width), "post_norm": (HIDDEN,)}
    shapes |= {"per_layer_proj_norm": (width,)} | {f"blk.{at}.{name}": own[name] for at in range(8) for name in own}
    parts = [Part(each.name, F32, each.shape, each.pieces) for each in model.tensors]
    for name, shape in shapes.items():
        parts.append(Part(f"{name}.weight", F32, shape, [numbers.standard_normal(shape, np.float32) / 4].copy))
    write_gguf(target, keys, parts, lambda _part: None)
    return target


@pytest.mark.slow
def test_a_model_that_runs_only_whole_sees_as_the_library_does(tmp_path):
    plain = tiny_gguf(tmp_path / "plain.gguf", "gemma4", layers=8, kind="F32")
    source = with_per_layer_inputs(plain, tmp_path / "tiny.gguf")
    folder = stored(source, tmp_path / "m")
    answer, wanted = library_answer(
        source, tiny_projector(folder / PROJECTOR.file), "<__media__>".join(TEXTS), IMAGES, 4
    )
    assert np.abs(logits_of(folder, *prompt_of(folder), answer, [(0, 8)]) - wanted).max() < 0.01 * wanted.std()


@pytest.mark.parametrize(
    ("architecture", "projector", "why"),
    [
        ("llama", {"width": 64}, "mismatch between text model"),
        ("llama", {"kind": "idefics3"}, "lacks a special token"),
        ("qwen35", {"kind": "gemma3"}, "type 'gemma3'"),
    ],
)
def test_a_projector_that_does_not_fit_is_refused_with_the_cause(tmp_path, architecture, projector, why):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", architecture, layers=4), tmp_path / "m")
    tiny_projector(folder / PROJECTOR.file, **projector)
    with pytest.raises(ModelRefused, match=why):
        Projector(folder, 1).project(pixels_of(IMAGES[0]), rows=True)
