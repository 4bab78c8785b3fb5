"""A worker sheds weights if memory runs out while it moves KV cells, and its output keeps the same bits."""

import sys

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.engine import Sampling
from meshd.inference.llama_engine.__main__ import load
from meshd.inference.llama_engine.kv.cell_pool import CellPool
from meshd.inference.llama_engine.weights.from_disk import shedding
from meshd.inference.worker.calls.messages import SetCeiling, WorkerConfig
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.planning.live_memory import Ceiling
from tests.household.models import write_chat_model
from tests.inference.worker.counting_stage import Bench
from tests.models.tiny_gguf import stored

pytestmark = [
    pytest.mark.gguf,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="Windows sheds no weights"),
]

IDS = np.random.default_rng(3).integers(3, 90, 640).tolist()
# Each step is a number of tokens, and whether they belong to the prompt.
PREFILL = [(128, True)] * 5
DECODE = [(8, True)] + [(8, False)] * 79
LARGER_BATCH = [(64, True), (512, True), (8, False)]


@pytest.fixture(params=["sparse", "compressed"])
def config(request, tmp_path, monkeypatch):
    monkeypatch.setattr(shedding, "SHEDDING_BUFFER_BYTES", 0)
    folder = stored(write_chat_model(tmp_path / "chat.gguf", request.param, layers=4, experts=8), tmp_path / "m")
    spec = read_manifest(folder).spec
    return WorkerConfig(str(folder), spec.whole, kv_budget_bytes=kv_bytes_for(spec, spec.whole, 1300))


def respond(bench, steps):
    """Run the steps in one session, and return the choices with their log probabilities."""
    start, prompt_len, choices = 0, 0, []
    for tokens, is_prompt in steps:
        prompt_len += tokens * is_prompt
        rows = IDS[start : start + tokens]
        call = bench.run(
            "a", start, rows, layers=bench.stage.layers, prompt_len=prompt_len, sampling=Sampling(logprobs=1)
        )
        while call not in bench.desk.replies | bench.desk.errors:
            bench.turns()
        choices += bench.ran(call).choices
        start += tokens
    return choices


def new_bench(config):
    stage, _ = load(config, lambda _part: None)
    return Bench(stage=stage, kv_budget_bytes=config.kv_budget_bytes)


def undisturbed(config, steps):
    bench = new_bench(config)
    choices = respond(bench, steps)
    assert not bench.stage.shed_bytes
    bench.stage.close()
    return choices


@pytest.mark.parametrize("steps", [PREFILL, DECODE], ids=["prefill", "decode"])
def test_weights_are_shed_before_a_larger_pool_is_allocated(config, steps):
    bench = new_bench(config)
    stage, has_shed = bench.stage, []
    between_moves = stage.between_moves

    def run_out_of_memory():
        if stage.unallocated_bytes:
            bench.ask(SetCeiling(Ceiling(0, 0)).message())
        between_moves()

    stage.between_moves = run_out_of_memory
    stage.after_resize = lambda _resize: has_shed.append(stage.shed_bytes > 0)
    choices = respond(bench, steps)
    stage.close()
    assert set(has_shed) == {True}
    assert choices == undisturbed(config, steps)


def test_weights_are_shed_while_a_larger_batch_gets_its_context(config, monkeypatch):
    truth = undisturbed(config, LARGER_BATCH)
    bench = new_bench(config)
    renew, has_shed = CellPool.renew, []

    def renew_without_memory(pool, rows):
        bench.ask(SetCeiling(Ceiling(0, 0)).message())
        renew(pool, rows)
        has_shed.append(bench.stage.shed_bytes > 0)

    monkeypatch.setattr(CellPool, "renew", renew_without_memory)
    choices = respond(bench, LARGER_BATCH)
    bench.stage.close()
    assert has_shed == [True]
    assert choices == truth
