"""Drawing from logits under a constraint, with real tokenizers."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from meshd.errors import GrammarFailed
from meshd.inference.engine import Choice, Constraint, Run, Sampling
from meshd.inference.text.grammar import Subgrammar, response_grammar
from meshd.inference.text.tool_formats import HERMES
from meshd.inference.text.worker.tokenizer import TextModel
from meshd.inference.worker.decoding.masks import Masks, byte_table, compile_grammar
from meshd.inference.worker.decoding.sampling import draw, sample_constrained
from meshd.vocabulary import LayerRange
from tests.fakes.chain import SESSION
from tests.inference.text.tokenizers_on_disk import byte_level

LOGITS = np.random.default_rng(1).normal(size=(20, 2000)).astype(np.float32)  # wider than the vocabulary
SAMPLINGS = [
    Sampling(),
    Sampling(1.0, logprobs=2),
    Sampling(0.7, top_p=0.9, top_k=40, min_p=0.1, frequency_penalty=1.0),
]


def window(
    logits: np.ndarray, masks: Masks, sampling: Sampling, constraint: Constraint, before: tuple[int, ...] = ()
) -> list[Choice]:
    run, found = Run(SESSION, LayerRange(0, 1), 0, 1, 1, 1, b"", 0, sampling, before, constraint), []
    for position in range(len(before), len(logits)):
        found.append(sample_constrained(logits[position], position, run, found, masks))
    return found


@pytest.mark.parametrize("sampling", SAMPLINGS)
def test_another_exit_continues_from_the_ids_alone(tmp_path: Path, sampling: Sampling) -> None:
    model, pattern = TextModel(byte_level(tmp_path)), "[a-z ]{6}é[0-9]{3}"
    grammar = compile_grammar(response_grammar(HERMES, {}, Subgrammar("regex", pattern, "x")))
    constraint, masks = Constraint(grammar, eos_ids=(1999,)), Masks(2000, lambda: model.table(2000))
    whole = window(LOGITS, masks, sampling, constraint)
    ids = tuple(choice.token for choice in whole)
    assert re.fullmatch(pattern, model.decode(ids[: ids.index(1999)]))
    for known in range(ids.index(1999), 0, -1):
        assert window(LOGITS, masks, sampling, constraint, ids[:known]) == whole[known:]


@pytest.mark.parametrize("sampling", SAMPLINGS)
def test_bias_and_min_tokens_change_only_their_tokens(sampling: Sampling) -> None:
    constraint = Constraint(bias=((7, 100.0), (10**6, 1.0)), min_tokens=5, eos_ids=(7,))
    found = window(LOGITS, Masks(2000, byte_table), sampling, constraint)
    assert found[:5] == draw(LOGITS[:5], 0, sampling)
    assert found[5].token == 7


def test_a_grammar_that_would_stall_the_engine_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = iter([0.0, 0.9])  # what this grammar takes at ten times the length
    monkeypatch.setattr("time.thread_time", lambda: next(clock))
    with pytest.raises(GrammarFailed, match=r"x cannot be enforced: .* stall other requests for 0\.9 s"):
        compile_grammar(response_grammar(HERMES, {}, Subgrammar("regex", "a?b?" * 500, "x")))
