"""A pass that is aborted, because its draft tokens were withdrawn or memory is running out, leaves no trace."""

import itertools
import socket
import sys
import time

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.steps import pack_ids
from meshd.inference.engine import Ran, Run, Sampling
from meshd.inference.llama_engine.__main__ import load
from meshd.inference.llama_engine.weights.from_disk import shedding
from meshd.inference.worker import process
from meshd.inference.worker.calls import framing, link
from meshd.inference.worker.calls.messages import SetCeiling, WorkerConfig
from meshd.models.download.pull import pull
from meshd.models.formats.manifest import read_manifest
from meshd.models.storage.store import ModelStore
from meshd.planning.live_memory import Ceiling
from meshd.vocabulary import LayerRange
from tests.household.models import write_chat_model
from tests.inference.worker.counting_stage import Bench
from tests.models.real_shapes import write_narrow
from tests.models.tiny_gguf import served_logits, stored, tiny_gguf

pytestmark = pytest.mark.gguf

WHOLE, PROMPT = LayerRange(0, 6), 20
IDS = np.random.default_rng(3).integers(3, 250, PROMPT + 3).tolist()


@pytest.mark.parametrize("architecture", ["llama", "qwen35"])
def test_a_withdrawn_guess_ends_in_the_middle_of_its_pass(tmp_path, monkeypatch, architecture):
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture)
    config = WorkerConfig(str(stored(source, tmp_path / "m")), WHOLE)
    stage, loaded = load(config, lambda _part: None)
    stage.runs_ahead = False
    daemon, worker = socket.socketpair()
    vitals, asked = link.Vitals(time.perf_counter), []
    calls = link.WorkerLink(worker, vitals.snapshot)
    (loop, _), withdrawn = process._loop(stage, loaded, calls, config, vitals), calls.withdrawn

    def withdraw_on_the_way(number):
        asked.append(number)
        if len(asked) == 50:
            daemon.sendall(framing.encode(number, 0.0, framing.WITHDRAW))
        return withdrawn(number)

    def compute(number, start, ids, guessed=0):
        run = Run("s", WHOLE, start, len(ids), 1, PROMPT, pack_ids(ids), sampling=Sampling(), guessed=guessed)
        daemon.sendall(framing.encode(number, time.perf_counter(), run.message()))
        loop.turn()

    monkeypatch.setattr(link, "_POLL_S", 0.0)
    monkeypatch.setattr(calls, "withdrawn", withdraw_on_the_way)
    with daemon, worker:
        compute(1, 0, IDS[:PROMPT])
        compute(2, PROMPT, IDS[PROMPT : PROMPT + 1])
        compute(3, PROMPT + 1, [IDS[PROMPT + 1] + 1], guessed=1)
        compute(4, PROMPT + 1, IDS[PROMPT + 1 :])
        answers = {frame.call: frame.message for frame in framing.CallDecoder().feed_untrusted(daemon.recv(1 << 16))}
    stage.close()
    assert (list(answers), set(asked), vitals.failed) == ([1, 2, 4], {3}, 0)
    assert len(asked) < 55
    assert Ran.read_untrusted(answers[4]).choices[0].logit == served_logits(source, IDS, prompt=PROMPT)[-1].max()


@pytest.mark.parametrize("architecture", ["llama", "qwen35"])
def test_withdrawn_draft_tokens_do_not_abort_the_other_runs_of_their_batch(tmp_path, capsys, architecture):
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture)
    config = WorkerConfig(str(stored(source, tmp_path / "m")), WHOLE)
    stage, _ = load(config, lambda _part: None)
    stage.answer_rows = 1  # Each run of the batch gets a pass of its own.
    bench = Bench(stage=stage, kv_budget_bytes=config.kv_budget_bytes)
    for session in "ab":
        bench.run(session, 0, IDS[:PROMPT], layers=WHOLE)
        bench.turns()
    wanted = bench.run("a", PROMPT, IDS[-1:], layers=WHOLE, prompt_len=PROMPT)
    withdrawn = bench.run("b", PROMPT, IDS[-1:], layers=WHOLE, prompt_len=PROMPT, guessed=1)
    bench.desk.withdrawn = lambda number: number == withdrawn
    bench.turns()
    stage.close()
    assert "Traceback" not in capsys.readouterr().err
    assert bench.ran(wanted).batch == 2


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows sheds no weights")
@pytest.mark.parametrize("cache", ["dense", "window", "latent", "sparse", "hybrid", "compressed"])
def test_a_prefill_gives_way_when_memory_runs_out_and_keeps_its_bits(tmp_path, monkeypatch, capsys, cache):
    monkeypatch.setattr(shedding, "SHEDDING_BUFFER_BYTES", 0)
    folder = stored(write_chat_model(tmp_path / "chat.gguf", cache, layers=4, experts=8), tmp_path / "m")
    whole = read_manifest(folder).spec.whole
    config = WorkerConfig(str(folder), whole)
    stage, _ = load(config, lambda _part: None)
    bench = Bench(stage=stage, kv_budget_bytes=config.kv_budget_bytes)
    ids = np.random.default_rng(3).integers(3, 90, 384).tolist()
    should_abort, polls, shed = stage.should_abort, itertools.count(), set()

    def prefill(session, start, end):
        return bench.run(session, start, ids[start:end], layers=whole, prompt_len=384, sampling=Sampling(logprobs=1))

    def finish(call):
        while call not in bench.desk.replies | bench.desk.errors:
            bench.turns()
        return bench.ran(call).choices

    def run_out_of_memory():
        if next(polls) == 20:
            bench.ask(SetCeiling(Ceiling(0, 0)).message())
        shed.add(stage.shed_bytes > 0)
        return should_abort()

    finish(prefill("a", 0, 256))
    truth = finish(prefill("a", 256, 384))
    finish(prefill("b", 0, 256))
    stage.should_abort = run_out_of_memory
    call = prefill("b", 256, 384)
    bench.turns()
    assert shed == {False, stage.packs}
    assert stage.shed_bytes
    assert finish(call) == truth
    stage.close()
    log = capsys.readouterr().err
    assert "Traceback" not in log
    assert log.count("a prefill pass is repeated") == stage.packs


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows sheds no weights")
def test_a_repeated_prefill_keeps_its_bits_when_the_draft_head_gives_way_too(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(shedding, "SHEDDING_BUFFER_BYTES", 0)
    source = write_narrow("glm-5.2", tmp_path / "chat.gguf", 4, head=True)
    model = pull(str(source), ModelStore.under(tmp_path / "state"), quantised=True)
    config = WorkerConfig(str(model.path), model.spec.whole, draft_head_leaves=256)
    stage, _ = load(config, lambda _part: None)
    bench = Bench(stage=stage, kv_budget_bytes=config.kv_budget_bytes, draft_head_leaves=256)
    bench.loop.memory.resize(config.kv_budget_bytes)
    ids = np.random.default_rng(3).integers(3, 90, 128).tolist()
    should_abort, polls = stage.should_abort, itertools.count()

    def prefill(session):
        call = bench.run(session, 0, ids, layers=model.spec.whole, sampling=Sampling(logprobs=1), drafts=1)
        while call not in bench.desk.replies | bench.desk.errors:
            bench.turns()
        return bench.ran(call)

    def run_out_of_memory():
        if next(polls) == 20:
            bench.ask(SetCeiling(Ceiling(0, 0)).message())
        return should_abort()

    before = prefill("a")
    stage.should_abort = run_out_of_memory
    after = prefill("b")
    stage.close()
    assert before.drafts
    assert (after.choices, after.drafts) == (before.choices, ())
    assert "a prefill pass is repeated" in capsys.readouterr().err
