"""Sparse attention selects the same tokens in any KV pool, even if the indexer's scores tie."""

from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from unittest.mock import patch

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.graph.top_k import select_top_k
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import read_manifest
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB
from tests.inference.llama.kv.replicas import IDS, PROMPT, Route
from tests.models.real_shapes import write_narrow
from tests.models.real_shapes.weights import random_tensor

pytestmark = pytest.mark.gguf


def store_with_ties(name, home, layers=4):
    """Store a narrow model whose indexer heads are not in opposite pairs, so that many scores are zero."""

    def unpaired(config, *tensor):
        return random_tensor(replace(config, index_heads=0), *tensor)

    with patch("tests.models.real_shapes.files.random_tensor", unpaired):
        source = write_narrow(name, home / "narrow.gguf", layers=layers, top_k=64)
    return pull(str(source), ModelStore.under(home), quantised=True).path


@pytest.fixture(scope="module", params=["glm-5.2", pytest.param("deepseek-v4-flash", marks=pytest.mark.soak)])
def folder(request, tmp_path_factory):
    return store_with_ties(request.param, tmp_path_factory.mktemp("ties"))


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["auto", "library"])
def test_another_session_and_a_restore_change_no_logit(folder, choice):
    layers = read_manifest(folder).spec.whole
    kernels = choose_kernels(choice, gpu="").kernels

    def logits(*, is_disturbed):
        with closing(LlamaStage(folder, layers, threads=1, kv_bytes=256 * MB, kernels=kernels)) as stage:
            own, other, standby = (Route([stage]) for _ in range(3))
            rows = []
            for start, end in pairwise([*range(0, PROMPT, 64), *range(PROMPT, PROMPT + 4)]):
                if is_disturbed:
                    other.step(start, IDS[start:end] + 1)
                if is_disturbed and start == 192:
                    own.replicate(standby, start)
                    standby.restore(start)
                    own = standby
                rows.append(own.step(start, IDS[start:end]))
            return np.concatenate(rows)

    np.testing.assert_array_equal(logits(is_disturbed=True), logits(is_disturbed=False))


@pytest.mark.parametrize(("length", "count"), [(1, 1), (256, 256), (100_000, 2048)])
def test_the_selection_matches_a_stable_sort(length, count):
    scores = np.random.default_rng(0).choice(np.float32([-np.inf, -2, -0.5, 0, 1.5]), (1, 1, 2, length))
    selected = np.empty((1, 1, 2, count), np.int32)
    select_top_k(scores, selected)
    np.testing.assert_array_equal(selected, np.argsort(-scores, kind="stable")[..., :count])
