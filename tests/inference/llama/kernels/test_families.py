"""Every chat family in the catalog runs entirely on meshd's kernels, with results that depend only on the tokens.

A stage without `inexact` operators raises if any later graph needs one (test_coverage.py). `make test-families`
continues the long conversations on an emulated ARM CPU.
"""

import re

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.graph import lockstep
from meshd.models.catalog import CATALOG
from tests.inference.llama.kernels.long_chats import LONG_PROMPT, Chat, loaded, token_ids
from tests.models.chat_families import CHAT_FAMILIES, REAL_SHAPES, write_family
from tests.models.tiny_gguf import stored, whole_logits

pytestmark = pytest.mark.gguf

SHORT_PROMPT = 374
RESPONSE = 16
# Logits are compared from this many tokens before the end of the prompt.
TAIL = 54


def test_every_chat_model_in_the_catalog_has_a_family():
    names = [row.name for row in CATALOG if {"embedding", "rerank"}.isdisjoint(row.capabilities)]
    assert [name for name in names if not any(re.fullmatch(each, name) for each in CHAT_FAMILIES.values())] == []


def alone(stage, prompt):
    """Return the logits of a chat that is prefilled block by block, and decoded token by token."""
    chat = Chat(stage, prompt)
    for end in range(64, prompt, 64):
        chat.prefill(end)
    return np.concatenate([chat.step(n) for n in (TAIL, *[1] * RESPONSE)])


def in_batches(stage, prompt):
    """Return the same logits from large prefill batches, passes with other chats, and partly rejected draft tokens."""
    chat = Chat(stage, prompt)
    others = [Chat(stage, length, seed=length) for length in (7, 70)]
    others[0].prefill(7)
    chat.prefill(prompt - TAIL)
    others[1].prefill(70)
    logits = [chat.step(n, *others) for n in (TAIL - 5, 5, 1, 1, 1, 1)]
    logits += [chat.verify(accepted) for accepted in (3, 0, 1, 2)]
    return np.concatenate([*logits, chat.step(1, *others), chat.step(1)])


def assert_invariant(folder, builds, prompt, threads):
    """Check that batching, the thread count and the kernel set change no bit, and return the logits."""
    with loaded(folder, builds[0]) as stage:
        assert stage.inexact == []
        truth = alone(stage, prompt)
        arith = stage.arith
    assert np.isfinite(truth).all()
    with loaded(folder, builds[-1], threads) as stage, pytest.MonkeyPatch.context() as patch:
        patch.setattr(lockstep, "MIN_BATCHED_BYTES", 0)
        assert stage.arith == arith
        np.testing.assert_array_equal(in_batches(stage, prompt), truth)
    return truth


def assert_near_llama_cpp(logits, source, prompt):
    """Check logits from float weights, with which no activation is rounded to 8 bits."""
    ids = token_ids(prompt)[: prompt + RESPONSE].tolist()
    expected = whole_logits(source, ids, prompt=prompt, n_ctx=prompt + 256)[-len(logits) :]
    errors = np.abs(logits - expected).max(1) / expected.std()
    # At a near tie, the last bit decides which expert or cached token is selected.
    assert np.quantile(errors, 0.9) < 0.01


@pytest.mark.slow
@pytest.mark.parametrize("name", [*REAL_SHAPES, "gemma3n"])
def test_a_short_chat_is_invariant_and_near_llama_cpp(builds, tmp_path, name):
    """test_models.py has the architectures of smaller models."""
    source = write_family(name, tmp_path, kind="F32", short=True)
    logits = assert_invariant(stored(source, tmp_path / "m"), builds, SHORT_PROMPT, threads=1)
    assert_near_llama_cpp(logits, source, SHORT_PROMPT)


@pytest.mark.soak
@pytest.mark.parametrize("name", CHAT_FAMILIES)
def test_a_long_chat_is_invariant_with_16_threads(builds, tmp_path, name):
    assert_invariant(stored(write_family(name, tmp_path), tmp_path / "m"), builds, LONG_PROMPT, threads=16)


@pytest.mark.soak
@pytest.mark.parametrize("name", CHAT_FAMILIES)
def test_a_long_chat_is_near_llama_cpp(builds, tmp_path, name):
    source = write_family(name, tmp_path, kind="F32")
    with loaded(stored(source, tmp_path / "m"), builds[0]) as stage:
        assert_near_llama_cpp(alone(stage, LONG_PROMPT), source, LONG_PROMPT)
