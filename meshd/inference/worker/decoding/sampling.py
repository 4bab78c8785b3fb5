"""Samples tokens from logits, which is the last step in the exit stage.

Each row is sampled independently, so batching cannot change the result.

Sampling uses the Gumbel-max trick, which is exactly equivalent to sampling from the softmax. Noise that depends on the
seed, the absolute position and the token id is added to the scaled logits, and the largest sum wins. A replay therefore
samples the same token. A replica whose logits differ in the last bits almost always does too, which sampling by
cumulative probability would not achieve. Every engine that computes logits uses this module, so all engines in a room
sample alike.

The steps apply in this order: bias and mask, penalties, temperature, top_k, top_p, min_p. ``logprob`` values come from
the model's unmodified distribution. The lowest id wins every tie. Non-finite logits raise EngineFailed.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs

from meshd import system
from meshd.errors import BadTensor, EngineFailed, GrammarFailed
from meshd.inference.engine import Choice, Constraint, Run, Sampling
from meshd.inference.text.piece_table import PieceTable
from meshd.inference.worker.decoding import noise
from meshd.inference.worker.decoding.call_checker import CallChecker
from meshd.inference.worker.decoding.masks import Masks, MaskVocabulary
from meshd.inference.worker.decoding.suppression import suppressed_ids, without
from meshd.inference.worker.stage import NoiseScan
from meshd.vocabulary import SessionId

Array = Any  # numpy is not type-checked here (see pyproject.toml).

_WIDTHS = (1024, 16384)
"""top_p and lazy grammars first try these numbers of top candidates, because a full sort takes 12 ms for 49,152 logits."""
# The top_p fast path skips at most this much probability mass, so at most this fraction of samples needs the slow path.
_MAX_TAIL_MASS = 0.02
# A cumulative probability within this margin of top_p is too close to call, and falls back to the exact method. The
# margin far exceeds the rounding error of the sum.
_ROUNDING = 1e-6
_COLUMNS = 2048  # The logits are reshaped into this many columns, whose maxima give a lower bound for the top k.
# Gumbel-max sampling skips tokens whose logit is too low to win. The tokens with the largest noise, this fraction of
# the vocabulary, are never skipped.
_HIGH_NOISE_FRACTION = 2**-10
_HIGH_NOISE_MIN_HASH = int((1.0 - _HIGH_NOISE_FRACTION) * 2**64)
# Every other token's Gumbel noise is below this value, which includes a margin of 0.01 for rounding.
_MAX_ORDINARY_NOISE = 0.01 - math.log(-math.log(1.0 - _HIGH_NOISE_FRACTION))


class LogitSampler:
    """Samples tokens from the logits of the model in ``folder``.

    ``scan`` is an optional compiled replacement for `noise.reaching`.
    """

    def __init__(self, folder: Path, vocab_size: int, scan: NoiseScan | None = None) -> None:
        self._scan = scan or noise.reaching
        self._masks = Masks(vocab_size, lambda: _token_table(folder, vocab_size))
        self._calls = CallChecker(lambda: _piece_table(folder).piece)
        self._suppressed = suppressed_ids(folder, vocab_size)

    def choices(self, run: Run, logits: Array, position: int, earlier: Sequence[Choice]) -> list[Choice]:
        logits = without(logits, self._suppressed)
        if run.constraint is None:
            history = (*run.history, *(choice.token for choice in earlier))
            return draw(logits, position + run.left_out, run.sampling or Sampling(), history, scan=self._scan)
        choices = list(earlier)
        for at, row in enumerate(logits, position):
            choices.append(sample_constrained(row, at, run, choices, self._masks, calls=self._calls, scan=self._scan))
        return choices[len(earlier) :]

    def drop(self, session: SessionId) -> None:
        self._masks.drop(session)
        self._calls.drop(session)


def _token_table(folder: Path, vocab_size: int) -> MaskVocabulary:
    from meshd.inference.text.worker.encoder import Encoder  # noqa: PLC0415  # Only grammars need it.

    table = Encoder(folder).table(vocab_size)
    system.trim_heap()
    return table


def _piece_table(folder: Path) -> PieceTable:
    from meshd.inference.text.worker.encoder import Encoder  # noqa: PLC0415  # Only grammars need it.

    table = PieceTable(Encoder(folder).packed_tokens())
    system.trim_heap()
    return table


def draw(
    logits: Array, position: int, sampling: Sampling, history: Sequence[int] = (), *, scan: NoiseScan = noise.reaching
) -> list[Choice]:
    """Sample one token per row of ``logits`` (float32 ``[n, vocab]``), starting at ``position``.

    ``history`` holds the earlier ids. Penalties in later rows count the tokens sampled for earlier rows. This is
    correct for draft verification, where a row is used only if the draft matches all samples before it.
    """
    greedy = logits.argmax(-1)
    # Checking the largest logit is enough, because argmax picks a NaN. Other logits may be -inf, which some models use
    # to rule tokens out.
    if not np.isfinite(logits[np.arange(len(logits)), greedy]).all():
        raise EngineFailed("the model's logits are not finite")
    seen = Counter(sampling.counted(history))
    ids = list(history)
    choices = []
    for at, (row, argmax) in enumerate(zip(logits, greedy.tolist(), strict=True), position):
        token = argmax if _is_greedy(sampling) else _sample_one(row, at, sampling, seen, scan)
        seen[token] += 1
        ids.append(token)
        if 0 < sampling.penalty_window < len(ids):
            seen -= Counter([ids[-sampling.penalty_window - 1]])
        logprob, top = _logprobs(row, token, sampling.logprobs)
        choices.append(Choice(at, token, argmax, float(row[argmax]), logprob, top))
    return choices


def sample_constrained(
    row: Array,
    position: int,
    run: Run,
    earlier: Sequence[Choice],
    masks: Masks,
    *,
    calls: CallChecker | None = None,
    scan: NoiseScan = noise.reaching,
) -> Choice:
    """Sample one row of a constrained run. ``earlier`` holds the results of the run's preceding rows."""
    sampling, constraint = run.sampling or Sampling(), run.constraint or Constraint()
    (free,) = draw(row[None], position, Sampling())
    if len(earlier) < len(run.targets):
        token = run.targets[len(earlier)]
        if token >= len(row):
            raise BadTensor(f"a token id outside 0..{len(row) - 1}")
    else:
        drawn = [choice.token for choice in earlier[len(run.targets) :]]
        seen = Counter(sampling.counted((*run.prompt_tail, *run.history, *drawn)) if sampling.needs_history else ())
        scores, token = row, free.argmax
        if constraint.needs_mask:
            allowed = masks.allowed(run.session, constraint, run.history, drawn)
            if constraint.bias or constraint.lazy_grammar or not allowed[token] or not _is_greedy(sampling):
                scores = _masked(row, allowed, constraint)
        if scores is not row or not _is_greedy(sampling):
            token = _sample_one(scores, position, sampling, seen, scan)
        if calls and constraint.lazy_grammar:
            fitting = partial(calls.allowed, run.session, constraint, run.history + tuple(drawn))
            if not fitting([token]):
                token = _sample_one(_likeliest_fitting(scores, fitting), position, sampling, seen, scan)
    logprob, top = _logprobs(row, token, sampling.logprobs)
    return structs.replace(free, token=token, logprob=None if logprob == -np.inf else logprob, top=top)


def _likeliest_fitting(scores: Array, fitting: Callable[[list[int]], Sequence[int]]) -> Array:
    """Return ``scores`` masked to the likeliest tokens that a lazy grammar allows, or unchanged if it allows none.

    The tokens are checked one by one, so unlikely ones are tried only if no likely one fits.
    """
    for width in (*_WIDTHS, len(scores)):
        top = _largest(scores, width)
        if ids := list(fitting(top[np.isfinite(scores[top])].tolist())):
            masked = np.full_like(scores, -np.inf)
            masked[ids] = scores[ids]
            return masked
    return scores


def _masked(row: Array, allowed: bytearray, constraint: Constraint) -> Array:
    scores = np.where(np.frombuffer(allowed, np.uint8) != 0, row, np.float32(-np.inf))
    for token, bias in constraint.bias:
        # Indexing with a slice ignores a token id outside the vocabulary, which a peer may send.
        scores[token : token + 1] += bias
    if scores.max() == -np.inf:
        raise GrammarFailed("the model rules out every token that continues the response")
    return scores


def _is_greedy(sampling: Sampling) -> bool:
    return sampling.temperature == 0.0 and not sampling.needs_history


def _sample_one(row: Array, position: int, sampling: Sampling, seen: Counter[int], scan: NoiseScan) -> int:
    if sampling.needs_history and seen:
        row = row.astype(np.float64)
        _penalise(row, sampling, seen)
    if sampling.temperature == 0.0:
        return int(row.argmax())
    key = noise.key_of(sampling.seed, position)
    has_wide_nucleus = sampling.top_p < 1.0 and not 0 < sampling.top_k < len(row)
    if has_wide_nucleus and (token := _nucleus_winner(row, sampling, key)) is not None:
        return token
    ids = _candidates(row, sampling)
    ids = _contenders(row, sampling.temperature, key, scan) if ids is None else np.sort(ids)
    return int(ids[(_scores(row[ids], sampling.temperature) + noise.gumbel(key, ids)).argmax()])


def _scores(logits: Array, temperature: float) -> Array:
    return np.divide(logits, temperature, dtype=np.float64)


def _penalise(scores: Array, sampling: Sampling, seen: Counter[int]) -> None:
    inside = [(token, count) for token, count in seen.items() if token < len(scores)]
    ids = np.array([token for token, _ in inside], dtype=np.int64)
    counts = np.array([count for _, count in inside], dtype=np.float64)
    old = scores[ids]
    new = np.where(old > 0, old / sampling.repetition_penalty, old * sampling.repetition_penalty)
    scores[ids] = new - (sampling.presence_penalty + sampling.frequency_penalty * counts)


def _candidates(row: Array, sampling: Sampling) -> Array | None:
    """Return the ids that pass top_k, top_p and min_p, or None if no filter is active."""
    size, temperature = len(row), sampling.temperature
    top_k = min(sampling.top_k or size, size)
    if top_k < size or sampling.top_p < 1.0:
        ids = _nucleus(row, temperature, top_k, sampling.top_p)
    elif sampling.min_p > 0.0:  # Filter roughly first, so that few logits are converted to float64.
        ids = np.flatnonzero(row >= _below(row.max(), temperature * (0.01 - math.log(sampling.min_p))))
    else:
        return None
    if sampling.min_p > 0.0:
        scores = _scores(row[ids], temperature)
        ids = ids[scores >= scores.max() + math.log(sampling.min_p)]
    return ids


def _nucleus(row: Array, temperature: float, top_k: int, top_p: float) -> Array:
    """Nucleus sampling: return the shortest prefix of the top_k ids that reaches top_p."""
    if top_p >= 1.0:
        return _largest(row, top_k)
    if top_k < len(row):
        top = _largest(row, top_k)
        return top[_nucleus(row[top], temperature, len(top), top_p)]
    total = _log_sum(_scores(row, temperature))
    for width in (*(width for width in _WIDTHS if width < top_k), top_k):
        ids = _largest(row, width)
        reached = np.exp(_scores(row[ids], temperature) - total).cumsum()
        if reached[-1] >= top_p:
            break
    # Keep a token if the total probability of the more likely tokens is below top_p. Always keep the first.
    return ids[: 1 + int((reached[:-1] < top_p).sum())]


def _nucleus_winner(row: Array, sampling: Sampling, key: int) -> int | None:
    """Sample with top_p and min_p, using only the likely ids and without sorting them.

    The probability of the other ids is only bounded. Returns None in the rare case that the result depends on its exact
    value.
    """
    # Weights are scaled so that the likeliest id has weight 1.
    most_tail = min((1.0 - sampling.top_p) / 2, _MAX_TAIL_MASS)
    gap = math.log(len(row) / most_tail)
    ids = np.flatnonzero(row >= _below(row.max(), gap * sampling.temperature))
    logits = row[ids]
    scores = _scores(logits, sampling.temperature)
    largest = scores.max()
    # Fall back to the exact method if a tiny temperature has made the scores so large that rounding errors matter.
    if not abs(largest) < 1 / _ROUNDING:
        return None
    weights = np.exp(scores - largest)
    total = weights.sum()
    # A token is in the nucleus if the total weight of the more likely tokens is below a limit. The exact limit is
    # unknown, and these are its lower and upper bounds.
    least_limit = (sampling.top_p - _ROUNDING) * total
    most_limit = (sampling.top_p + _ROUNDING) * (total + most_tail)
    if total < most_limit:
        return None
    noisy = scores + noise.gumbel(key, ids)
    if sampling.min_p > 0.0:
        noisy[scores < largest + math.log(sampling.min_p)] = -np.inf
    while True:
        winner = noisy.argmax()
        is_before = logits > logits[winner]
        is_before[:winner] |= logits[:winner] == logits[winner]
        before = weights[is_before].sum()
        if before < most_limit:
            return int(ids[winner]) if before < least_limit else None
        noisy[~is_before] = -np.inf


def _contenders(row: Array, temperature: float, key: int, scan: NoiseScan) -> Array:
    """Return the few token ids that can win Gumbel-max sampling over the whole vocabulary.

    Each has either very large noise, or a logit that is high enough to beat the likeliest id with ordinary noise.
    """
    best = row.argmax(keepdims=True)
    gap = max(_MAX_ORDINARY_NOISE - float(noise.gumbel(key, best)[0]), 0.0)
    may_win = scan(key, len(row), _HIGH_NOISE_MIN_HASH)
    may_win |= row >= _below(row[best[0]], gap * temperature)
    return np.flatnonzero(may_win)


def _below(logit: Any, gap: float) -> Any:
    """Return ``logit - gap`` in the dtype of ``logit``, rounded down."""
    with np.errstate(over="ignore"):
        return np.nextafter(logit.dtype.type(float(logit) - gap), -np.inf)


def _log_sum(scores: Array) -> float:
    """Return the log-sum-exp."""
    largest = float(scores.max())
    return largest + math.log(np.exp(scores - largest).sum())


def _largest(scores: Array, count: int) -> Array:
    """Return the ids of the ``count`` largest scores in descending order.

    The lowest id wins a tie, which `partition` alone does not guarantee.
    """
    if count < len(scores):
        least = _lower_bound(scores, count)
        # Exclude the tokens whose score is -inf, so that a heavily masked vocabulary does not have to be sorted in
        # full.
        ids = np.flatnonzero(scores >= least if least > -np.inf else scores > least)
    else:
        ids = np.arange(len(scores))
    return ids[np.argsort(-scores[ids], kind="stable")][:count]


def _lower_bound(scores: Array, count: int) -> Any:
    """Return a cheap lower bound for the ``count`` largest scores. Usually only a few other scores exceed it."""
    if 2 * count <= _COLUMNS <= len(scores):
        scores = scores[len(scores) % _COLUMNS :].reshape(-1, _COLUMNS).max(axis=0)
    return np.partition(scores, -count)[-count]


def _logprobs(row: Array, token: int, wanted: int | None) -> tuple[float | None, tuple[tuple[int, float], ...]]:
    if wanted is None:
        return None, ()
    logprobs = row.astype(np.float64)
    logprobs -= _log_sum(logprobs)
    ids = _largest(logprobs, min(wanted, len(row))) if wanted else np.empty(0, dtype=np.int64)
    # Tokens with a logit of -inf are omitted, because they are impossible and JSON has no infinity.
    ids = ids[np.isfinite(logprobs[ids])]
    return float(logprobs[token]), tuple(zip(ids.tolist(), logprobs[ids].tolist(), strict=True))
