"""Correct shards of llama.cpp's tiny models pass their probes, whichever layers they hold."""

from contextlib import closing
from itertools import combinations

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.models.formats.manifest import read_facts
from meshd.models.gguf.architectures import stride_of
from meshd.vocabulary import MB, LayerRange
from tests.docs.architectures import documented
from tests.election.admission.smollm2_probe import expectation, probe
from tests.election.admission.stage_engine import StageEngine
from tests.models.library_ggufs import library_ggufs
from tests.models.tiny_gguf import stored

pytestmark = pytest.mark.gguf

FIXED_DEPTH = ("maion-coder", "metis16")  # llama.cpp's test cannot write these with six layers.


@pytest.fixture(autouse=True)
def _one_thread(monkeypatch):
    monkeypatch.setattr("meshd.system.device.cores", lambda **_: 1)


def rejections(source, ranges=()):
    """Load each of the ``ranges``, or every valid one, as a shard. Return the reasons of those that fail a probe."""
    folder = stored(source, source.with_suffix(""))
    expected, spec = expectation(folder, folder)
    kernels = choose_kernels("auto", "").kernels
    boundaries = spec.boundaries(stride_of(read_facts(folder).values))
    found = {}
    for seed, ends in enumerate(ranges or combinations(boundaries, 2)):
        layers = LayerRange(*ends)
        with closing(LlamaStage(folder, layers, threads=1, kv_bytes=32 * MB, kernels=kernels)) as stage:
            assert not [name for name in stage.inexact if "unknown" in name]
            if reason := probe(StageEngine(stage, spec, layers), expected, seed).reason:
                found[ends] = reason
    return found


@pytest.mark.slow
def test_a_shard_updates_a_cache_that_its_graph_has_renamed(tmp_path):
    """Kimi Linear renames its convolution state. Without the update, prefill is right and only decode is wrong."""
    source = library_ggufs(tmp_path, "^kimi-linear$", layers=6)["kimi-linear"][-1]
    assert rejections(source, [(0, 3), (1, 2)]) == {}


@pytest.mark.soak
@pytest.mark.parametrize("name", [name for name, verdict in documented().items() if verdict != "refused"])
def test_every_range_of_an_architecture_passes(tmp_path, name):
    for source in library_ggufs(tmp_path, f"^{name}$", layers=0 if name in FIXED_DEPTH else 6)[name]:
        assert rejections(source) == {}
