"""The files with the shapes of the largest models are what the tests that use them assume."""

from __future__ import annotations

from dataclasses import replace
from math import prod

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from tests.models.real_shapes import FAMILIES, write_narrow
from tests.models.real_shapes.layouts import layout_of
from tests.models.tiny_gguf import whole_logits

pytestmark = pytest.mark.gguf

# These counts include the n-gram tables.
PUBLISHED_BILLIONS = {
    "deepseek-v4-flash": 284,
    "deepseek-v4.1-flash": 552 + 196,
    "glm-4.7-flash": 30,
    "glm-5.2": 744,
    "glm-5.3-flash": 320,
    "kimi-k3": 2800,
    "kimi-k3.1": 2800,
    "mimo-v2.5": 310,
    "minimax-m2.7": 230,
    "minimax-m3": 428,
    "mistral-large4": 1050,
    "qwen3.5-397b": 397,
    "qwen3.8-flash-next": 125 + 51,
}


@pytest.mark.parametrize("name", FAMILIES)
def test_the_tensors_add_up_to_the_published_parameter_count(name):
    shapes = layout_of(replace(FAMILIES[name], draft_layers=0)).tensors.values()
    assert sum(map(prod, shapes)) / 1e9 == pytest.approx(PUBLISHED_BILLIONS[name], rel=0.025)


@pytest.mark.slow
@pytest.mark.parametrize("name", FAMILIES)
def test_the_tokens_of_a_narrow_model_depend_on_context_beyond_its_sliding_window(name, tmp_path):
    path = write_narrow(name, tmp_path / "narrow.gguf", 4, top_k=64, head=True)
    first, second = np.random.default_rng(1).integers(3, 97, (2, 448))
    second[192:] = first[192:]
    logits = np.array([whole_logits(path, ids.tolist(), prompt=448, n_ctx=512)[-64:] for ids in (first, second)])
    assert np.isfinite(logits).all()
    assert np.sum(logits[0].argmax(axis=1) != logits[1].argmax(axis=1)) >= 4
