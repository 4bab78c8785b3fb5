"""Models with published layer patterns are sharded wherever llama.cpp's graph allows it, and no logit changes."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import DIVIDED_FORMAT, format_of, read_manifest
from tests.inference.llama.exactness import assert_divided_exactly, assert_exact
from tests.models.real_shapes import write_narrow
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

TOP_K = 32
PROMPT = 140


def narrow(name, folder, layers):
    source = write_narrow(name, folder / "narrow.gguf", layers, kind="F32", top_k=TOP_K)
    return source, stored(source, folder / "stored")


@pytest.fixture(scope="module")
def glm(tmp_path_factory):
    return narrow("glm-5.2", tmp_path_factory.mktemp("glm"), 11)


def test_layers_that_reuse_a_token_selection_stay_with_the_layer_that_makes_it(glm):
    source, folder = glm
    assert read_manifest(folder).survey.division.cuts == (1, 2, 6, 10)
    assert_divided_exactly(source, folder, prompt=PROMPT, tolerance=1e-6)


def test_implicit_indexer_layers_keep_the_digest_and_have_a_format_that_earlier_releases_reject(glm):
    _, folder = glm
    sharded = read_manifest(folder)
    whole = make_manifest(folder, "tiny", "gguf:tiny", survey=replace(sharded.survey, stride=0, division=None))
    assert sharded.divided
    assert sharded.spec.digest == whole.spec.digest
    assert format_of(sharded) > DIVIDED_FORMAT


def test_a_cache_that_sessions_cannot_share_is_detected(tmp_path):
    source, folder = narrow("kimi-k3.1", tmp_path, 5)
    assert read_manifest(folder).survey.own_caches
    assert_divided_exactly(source, folder, prompt=PROMPT, tolerance=0.0)


def test_step35_is_sharded_although_each_layer_renames_its_input(tmp_path):
    """llama.cpp's own test writes no model of this architecture."""
    source = tiny_gguf(tmp_path / "tiny.gguf", "step35", tied=False, factors=True)
    folder = stored(source, tmp_path / "stored")
    assert read_manifest(folder).survey.division.cuts == (1, 2, 3, 4, 5)
    assert_exact(source, folder)
