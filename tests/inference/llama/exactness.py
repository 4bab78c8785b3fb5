"""Puts the stages of any GGUF model through what a room does to them, and compares every logit with llama.cpp's own."""

from __future__ import annotations

from contextlib import closing
from itertools import pairwise
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from meshd.inference.llama_engine.calibration import calibrate
from meshd.inference.llama_engine.kv.cell_pool import CellPool
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.gguf.architectures import stride_of
from meshd.vocabulary import MB, LayerRange
from tests.models.tiny_gguf import whole_logits

PROMPT = 70
ANSWER = 12


def texts_of(length: int):
    """The ids of the session that is checked, and those of its company."""
    return np.random.default_rng(3).integers(3, 100, (2, length))


IDS, OTHERS = texts_of(PROMPT + ANSWER)


def assert_exact(source: Path, folder: Path, *, tolerance: float = 0.0) -> None:
    """``folder`` has the stored ``source``."""
    assert_stages_give(whole_logits(source, IDS.tolist(), prompt=PROMPT), folder, tolerance=tolerance)


def assert_divided_exactly(source: Path, folder: Path, *, prompt: int, tolerance: float, kernels=None) -> None:
    """Two and three stages give the bits of an undisturbed whole one, which is within ``tolerance`` of the library."""
    spec = read_manifest(folder).spec
    ids, _ = texts_of(prompt + ANSWER)
    with closing(LlamaStage(folder, spec.whole, threads=1, kv_bytes=256 * MB, kernels=kernels)) as stage:
        calibrate(stage)
        (truth,) = stage.step(
            spec.whole, [Item(stage.state(spec.whole), 0, len(ids), len(ids), prompt, ids)], logits=True
        )
    errors = np.abs(truth - whole_logits(source, ids.tolist(), prompt=prompt, n_ctx=1024)).max(axis=1)
    assert np.sum(errors > tolerance) <= len(ids) // 100, (
        errors
    )  # at a near tie, a last bit changes an indexer's choice
    cuts = spec.boundaries(stride_of(read_facts(folder).values))[1:-1]
    for chosen in ([cuts[len(cuts) // 2]], [cuts[0], cuts[-1]]):
        assert_stages_give(truth, folder, kernels=kernels, edges=[0, *chosen, spec.num_layers])


def assert_stages_give(truth, folder: Path, *, tolerance: float = 0.0, edges=(), **settings) -> None:
    """``truth`` is the logits of `texts_of` its length. The model is cut at ``edges``, or at up to three of its boundaries."""
    ids, others = texts_of(len(truth))
    prompt = len(truth) - ANSWER
    assert np.isfinite(truth).all()
    legal = read_manifest(folder).spec.boundaries(stride_of(read_facts(folder).values))
    edges = edges or sorted({*legal[:3], *legal[-2:]})
    options = {"threads": 1, "kv_bytes": 256 * MB, **settings}
    stages = [LlamaStage(folder, LayerRange(*ends), **options) for ends in pairwise(edges)]
    for stage in stages:
        calibrate(stage)

    def session():
        return [stage.state(stage.layers) for stage in stages]

    def step(end, *sessions):
        """The first session has ``ids``. Returns its logits up to ``end``, and where they begin."""
        starts = [min(state.have for state in states) for states in sessions]
        rows = [(others if number else ids)[start:end] for number, start in enumerate(starts)]
        for at, stage in enumerate(stages):
            given = zip(sessions, starts, rows, strict=True)
            items = [Item(states[at], start, len(part), len(part), prompt, part) for states, start, part in given]
            rows = stage.step(stage.layers, items, logits=True)
        return rows[0], starts[0]

    def check(what, end, *sessions):
        logits, start = step(end, *sessions)
        np.testing.assert_allclose(logits, truth[start:end], rtol=0, atol=tolerance, err_msg=what)

    ours, company = session(), session()
    step(64, company)
    check("the prompt", prompt, ours)
    check("beside another", prompt + 1, ours, company)
    check("in one batch", prompt + 2, ours, company)
    check("several rows", prompt + 6, ours, company)
    del company
    for stage, state in zip(stages, ours, strict=True):
        state.truncate(prompt)
        stage.rest()
    check("after a rejected draft", prompt + 7, ours)
    for number, disturb in enumerate((compact, enlarge), 8):
        for stage in stages:
            disturb(stage._segments.first.kv.pool)
        check("in a pool that was compacted or enlarged", prompt + number, ours)
    forked = session()
    for state, original in zip(forked, ours, strict=True):
        state.copy_from(original, 64)
    check("from a cached prefix", prompt + 10, forked)
    if all(stage.layout for stage in stages):
        check("from a copy", prompt + 12, list(map(copy_of, stages, ours)))
    for stage in stages:
        stage.close()


def compact(pool):
    if isinstance(pool, CellPool):
        pool.make_space(1)


def enlarge(pool):
    """Move a pool of cells, or the recurrent states beside a paged cache, into a larger context."""
    if isinstance(pool, CellPool):
        pool._resize(2 * pool.cells)
    else:
        pool.renew(2 * pool.context.cells)


def copy_of(stage, original, source=None):
    """``original`` is a session of ``source``, or of the stage itself."""
    source = source or stage
    state, rows = stage.state(stage.layers), source.read_rows(original, stage.layers, 0, original.have)
    snapshots = source.snapshots(original, original.have) if stage.checkpoints else [b""] * len(stage.layers)
    stage.write_rows(state, [replace(rows, snapshots=snapshots)], original.have)
    return state
