"""A model whose hidden state is several streams, and whose sessions cannot share a cache."""

from __future__ import annotations

import mmap
import sys
from contextlib import closing

import numpy as np
import psutil
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.calibration import calibrate  # after the check for the extra
from meshd.inference.llama_engine.graph.passage import Port
from meshd.inference.llama_engine.graph.program import _Rows
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights.loading import ModelWeights
from meshd.inference.llama_engine.weights.slices import GgufSlice
from meshd.inference.worker.stage import Item
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import format_of
from meshd.models.gguf.division import TABLE
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB
from tests.inference.llama.exactness import assert_divided_exactly, texts_of
from tests.models.tiny_deepseek4 import HASHED_LAYERS, HIDDEN, STREAMS, tiny_deepseek4

pytestmark = [pytest.mark.gguf, pytest.mark.slow]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return tiny_deepseek4(tmp_path_factory.mktemp("divided") / "tiny.gguf", "F32")


@pytest.fixture(scope="module")
def model(source):
    return pull(str(source), ModelStore.under(source.parent), quantised=True)


def test_all_streams_travel_and_so_does_the_id(source, model):
    assert (model.stride, model.spec.hidden_size, format_of(model.manifest)) == ((1, 2, 3), STREAMS * HIDDEN + 1, 4)
    assert model.manifest.survey.division.id_layers == tuple(range(HASHED_LAYERS))
    assert_divided_exactly(source, model.path, prompt=150, tolerance=1e-3)


def test_no_bit_changes_when_sessions_take_turns_guess_wrongly_and_outgrow_the_ring_and_the_pool(model):
    layers = model.spec.whole
    ids, others = texts_of(530)
    prompt = 200
    kernels = choose_kernels("auto", gpu="").kernels
    with closing(LlamaStage(model.path, layers, threads=1, kv_bytes=MB, kernels=kernels)) as stage:
        assert not any("replicat" in warning for warning in calibrate(stage).warnings)
        stage.resize_kv(64 * MB)

        def step(state, start, rows, **more):
            item = Item(state, start, len(rows), len(rows), prompt, rows, **more)
            return stage.step(layers, [item], logits=True)[0]

        ours = stage.state(layers)
        company = stage.state(layers)
        found = [step(ours, 0, ids[:prompt])]
        cells = stage.memory.segments.first.kv.pool.cells
        for start in range(prompt, len(ids), 11):
            found.append(step(ours, start, np.array([*ids[start : start + 2], 3, 3]), final=start + 1)[:2])
            found.append(step(ours, start + 2, ids[start + 2 : start + 11]))
            step(company, company.have, others[company.have : start])
        assert stage.memory.segments.first.kv.pool.cells > cells
        np.testing.assert_array_equal(np.concatenate(found), step(stage.state(layers), 0, ids))


@pytest.mark.skipif(sys.platform == "win32", reason="Windows counts untouched memory")
def test_a_survey_takes_no_memory_for_a_table_of_a_terabyte(tmp_path):
    hole = Part(f"{TABLE}.weight", TYPES["F32"], (1 << 30, 256), None)
    assert ModelWeights(GgufSlice(tmp_path, {}, [hole]))._bytes(hole)[-1] == 0


def test_a_stored_table_is_not_read_at_a_load(tmp_path):
    path = tmp_path / "table"
    table = Part(f"{TABLE}.weight", TYPES["F32"], (1 << 18, 256), list, (path, 8))
    weights = ModelWeights(GgufSlice(tmp_path, {}, [table]))
    with path.open("wb+") as file:
        file.truncate(8 + table.size_bytes)
        weights._files[path] = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    before = psutil.Process().memory_info().rss
    assert len(weights._bytes(table)) == 256 * MB
    assert psutil.Process().memory_info().rss < before + 32 * MB


def test_a_pass_that_is_aborted_between_two_exits_leaves_no_columns_to_the_next():
    rows = _Rows()
    for given in (1.0, 2.0):
        rows.begin(np.full((1, 2), given))
        rows.leave_at(Port("l_out-0", 0, 1), np.zeros(1))
    assert rows.take().tolist() == [[0.0, 2.0]]
