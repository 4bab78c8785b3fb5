"""A run of guesses that is withdrawn while llama.cpp computes it: the pass ends there, and leaves no trace."""

import socket
import time

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.steps import pack_ids
from meshd.inference.engine import Ran, Run, Sampling
from meshd.inference.llama_engine.__main__ import load
from meshd.inference.worker import process
from meshd.inference.worker.calls import framing, link
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.vocabulary import LayerRange
from tests.inference.worker.counting_stage import Bench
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
