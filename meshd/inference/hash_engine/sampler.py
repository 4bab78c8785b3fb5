"""The `Sampler` of the synthetic test model. It samples from the last hidden state, because the model has no logits."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import compress

from msgspec import structs

from meshd.inference.engine import Choice, Constraint, Run, Sampling
from meshd.inference.hash_engine.arithmetic import VOCABULARY, HashArithmetic
from meshd.inference.hash_engine.ranks import FIRST_ID, RANKS, logprob
from meshd.inference.worker.decoding.call_checker import CallChecker
from meshd.inference.worker.decoding.masks import Masks, byte_table
from meshd.vocabulary import SessionId


class HashSampler:
    """Samples tokens by hashing. A run can override the result with fixed tokens to score, or with a constraint."""

    def __init__(self, model: HashArithmetic) -> None:
        self._model = model
        self._masks = Masks(VOCABULARY, byte_table)
        self._calls = CallChecker(lambda: lambda token: bytes([token % VOCABULARY]))

    def choices(self, run: Run, logits: Sequence[bytes], position: int, earlier: Sequence[Choice]) -> list[Choice]:
        choices = list(earlier)
        for at, row in enumerate(logits, position):
            drawn = [choice.token for choice in choices[len(run.targets) :]]
            choice = self._model.choice(row, at, run.sampling or Sampling(), (*run.prompt_tail, *run.history, *drawn))
            if len(choices) < len(run.targets):
                choice = _with_token(choice, run.targets[len(choices)])
            elif run.constraint is not None:
                allowed = self._masks.allowed(run.session, run.constraint, run.history, drawn)
                ids = list(compress(range(VOCABULARY), allowed))
                token = _nearest_allowed(choice.token, ids, run.constraint)
                fitting = partial(self._calls.allowed, run.session, run.constraint, (*run.history, *drawn))
                if run.constraint.lazy_grammar and not fitting([token]):
                    token = _nearest_allowed(choice.token, fitting(ids) or ids, run.constraint)
                choice = _with_token(choice, token)
            choices.append(choice)
        return choices[len(earlier) :]

    def drop(self, session: SessionId) -> None:
        self._masks.drop(session)
        self._calls.drop(session)


def _nearest_allowed(drawn: int, allowed: Sequence[int], constraint: Constraint) -> int:
    """Return the best token id that the constraint allows, ranked by distance from the unconstrained sample.

    Under a grammar, closing quotes, closing brackets and EOS rank higher, so that responses terminate.
    """
    bias, closers = dict(constraint.bias), (*b'"]}', *constraint.eos_ids) if constraint.grammar else ()

    def score(token: int) -> float:
        printable = FIRST_ID <= token < FIRST_ID + RANKS
        rank = (token - drawn) % RANKS + (0 if printable or token in closers else RANKS)
        return logprob(rank) / (1.5 if token in closers else 1.0) + bias.get(token, 0.0)

    return max(allowed, key=score)


def _with_token(choice: Choice, token: int) -> Choice:
    scored = None if choice.logprob is None else logprob((token - choice.argmax) % RANKS)
    return structs.replace(choice, token=token, logprob=scored)
