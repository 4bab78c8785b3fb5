"""Models with published layer patterns are sharded wherever llama.cpp's graph allows it, and no logit changes."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.hosting.model import footprint_of
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import DIVIDED_FORMAT, format_of, read_manifest
from meshd.models.gguf.keep import lay_out
from meshd.models.gguf.layer_copy import LayerCopy
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.survey import survey_gguf
from meshd.models.storage.store import LocalModel, StoredModel
from meshd.planning import forecast
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from tests.inference.llama.exactness import assert_divided_exactly, assert_exact
from tests.models.real_shapes import write_header, write_narrow
from tests.models.tiny_gguf import stored, tiny_gguf
from tests.models.tiny_sparse import tiny_sparse

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

TOP_K = 32
PROMPT = 140
# The tolerance applies only to the comparison with llama.cpp. Sharded and unsharded stages must agree bit for bit.
ROUNDING = 1e-4


def narrow(name, folder, layers):
    source = write_narrow(name, folder / "narrow.gguf", layers, kind="F32", top_k=TOP_K)
    return source, stored(source, folder / "stored")


@pytest.fixture(scope="module")
def glm(tmp_path_factory):
    return narrow("glm-5.2", tmp_path_factory.mktemp("glm"), 11)


def test_layers_that_reuse_a_token_selection_stay_with_the_layer_that_makes_it(glm):
    source, folder = glm
    assert read_manifest(folder).survey.division.cuts == (1, 2, 6, 10)
    assert_divided_exactly(source, folder, prompt=PROMPT, tolerance=ROUNDING)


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


@pytest.mark.soak
@pytest.mark.parametrize(("architecture", "cuts"), [("hy_v4", (1, 2, 6)), ("dots3note", (1, 2, 3, 4, 5, 6, 7))])
def test_other_sparse_architectures_are_sharded(tmp_path, architecture, cuts):
    source = tiny_sparse(tmp_path / "tiny.gguf", architecture, TOP_K)
    folder = stored(source, tmp_path / "stored")
    assert read_manifest(folder).survey.division.cuts == cuts
    assert_divided_exactly(source, folder, prompt=PROMPT, tolerance=ROUNDING)


@pytest.mark.soak
def test_the_full_glm_fits_on_six_nodes_of_128_gb(tmp_path):
    header = open_gguf(write_header("glm-5.2", tmp_path / "header.gguf"))
    folder = tmp_path / "stored"
    folder.mkdir()
    tensors = LayerCopy(lay_out(header, folder), folder).tensors
    hashes = dict.fromkeys(tensors, "unknown")
    manifest = make_manifest(folder, "glm", "", None, hashes, survey=survey_gguf(header, folder), elsewhere=tensors)
    model = LocalModel.stored(StoredModel("glm", folder, manifest.spec, manifest))
    assert model.stride == (1, *range(2, 78, 4))
    plan = forecast.plan(Room.of_sizes([128_000] * 6, ElectionSettings()), footprint_of(model))
    assert plan.covered
