"""Sampling tokens from logits: the last thing the exit of a chain does.

Owns the arithmetic of `Sampling`. Knows nothing of sessions or batches: each row is drawn alone, so batching cannot change the
result.

Draws are keyed by (seed, absolute position): the noise of a token is a function of both and of its id, added to the scaled
logits, and the largest wins (Gumbel-max: exactly a draw from the softmax). So a replay draws the same token, and a replica whose
logits differ in the last bits almost always does too, which a draw by cumulative probability would not give. Every engine that
computes logits draws with this module, so the engines of one room draw alike.

Order: bias and mask, penalties, temperature, top_k, top_p, min_p. ``logprob`` values are of the model's own distribution,
before all that. Ties go to the lowest id everywhere. Errors: EngineFailed for logits that are not finite.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs

from meshd import system
from meshd.errors import BadTensor, EngineFailed, GrammarFailed
from meshd.inference.engine import Choice, Constraint, Run, Sampling
from meshd.inference.worker.decoding import noise
from meshd.inference.worker.decoding.masks import Masks, MaskVocabulary
from meshd.inference.worker.decoding.suppression import suppressed_ids, without
from meshd.inference.worker.stage import NoiseScan
from meshd.vocabulary import SessionId

Array = Any  # numpy has no types of its own here, see pyproject.toml

_WIDTHS = (1024, 16384)
"""Candidate counts tried for top_p before a full sort (12 ms for 49,152 logits)."""
_MOST_TAIL = 0.02  # the probability that top_p does not add up; at most this share of its draws must be redone
_ROUNDING = 1e-6  # far more than the order of its terms changes a sum of probabilities
_COLUMNS = 2048  # their maxima tell how large the largest logits are at least
_LUCKY = 2**-10  # the share of ids with the largest noise
_LUCKY_BITS = int((1.0 - _LUCKY) * 2**64)
_UNLUCKY_NOISE = 0.01 - math.log(-math.log(1.0 - _LUCKY))  # no other id has more; 0.01 is for rounding


class LogitSampler:
    """The `Sampler` of the model that is stored in ``folder``. ``scan`` is a faster `noise.reaching`."""

    def __init__(self, folder: Path, vocab_size: int, scan: NoiseScan | None = None) -> None:
        self._scan = scan or noise.reaching
        self._masks = Masks(vocab_size, lambda: _token_table(folder, vocab_size))
        self._suppressed = suppressed_ids(folder, vocab_size)

    def choices(self, run: Run, logits: Array, position: int, earlier: Sequence[Choice]) -> list[Choice]:
        logits = without(logits, self._suppressed)
        if run.constraint is None:
            history = (*run.history, *(choice.token for choice in earlier))
            return draw(logits, position + run.left_out, run.sampling or Sampling(), history, scan=self._scan)
        choices = list(earlier)
        for at, row in enumerate(logits, position):
            choices.append(draw_guided(row, at, run, choices, self._masks, scan=self._scan))
        return choices[len(earlier) :]

    def drop(self, session: SessionId) -> None:
        self._masks.drop(session)


def _token_table(folder: Path, vocab_size: int) -> MaskVocabulary:
    from meshd.inference.text.worker.encoder import Encoder  # noqa: PLC0415  # only an exit with a grammar needs it

    table = Encoder(folder).table(vocab_size)
    system.trim_heap()
    return table


def draw(
    logits: Array, position: int, sampling: Sampling, history: Sequence[int] = (), *, scan: NoiseScan = noise.reaching
) -> list[Choice]:
    """Choices for consecutive positions, the first row's token being the one for ``position``. ``logits`` is float32
    ``[n, vocab]``.

    ``history`` has the ids before it. Later rows see the tokens drawn for the earlier ones: of a draft window, rows
    count only as long as the draft equals what is drawn.
    """
    greedy = logits.argmax(-1)
    # NaN counts as the largest; -inf is how some models rule tokens out.
    if not np.isfinite(logits[np.arange(len(logits)), greedy]).all():
        raise EngineFailed("the model's logits are not finite")
    seen = Counter(sampling.counted(history))
    ids = list(history)
    choices = []
    for at, (row, argmax) in enumerate(zip(logits, greedy.tolist(), strict=True), position):
        token = argmax if _is_greedy(sampling) else _draw_one(row, at, sampling, seen, scan)
        seen[token] += 1
        ids.append(token)
        if 0 < sampling.penalty_window < len(ids):
            seen -= Counter([ids[-sampling.penalty_window - 1]])
        logprob, top = _logprobs(row, token, sampling.logprobs)
        choices.append(Choice(at, token, argmax, float(row[argmax]), logprob, top))
    return choices


def draw_guided(
    row: Array, position: int, run: Run, earlier: Sequence[Choice], masks: Masks, *, scan: NoiseScan = noise.reaching
) -> Choice:
    """The choice for one row of a run with a constraint. ``earlier`` are the choices of its rows before."""
    sampling, constraint = run.sampling or Sampling(), run.constraint or Constraint()
    (free,) = draw(row[None], position, Sampling())
    if len(earlier) < len(run.targets):
        token = run.targets[len(earlier)]
        if token >= len(row):
            raise BadTensor(f"a token id outside 0..{len(row) - 1}")
    else:
        drawn = [choice.token for choice in earlier[len(run.targets) :]]
        allowed, token = masks.allowed(run.session, constraint, run.history, drawn), free.argmax
        if constraint.bias or not allowed[token] or not _is_greedy(sampling):
            seen = Counter(sampling.counted((*run.prompt_tail, *run.history, *drawn)) if sampling.needs_history else ())
            token = _draw_one(_masked(row, allowed, constraint), position, sampling, seen, scan)
    logprob, top = _logprobs(row, token, sampling.logprobs)
    return structs.replace(free, token=token, logprob=None if logprob == -np.inf else logprob, top=top)


def _masked(row: Array, allowed: bytearray, constraint: Constraint) -> Array:
    scores = np.where(np.frombuffer(allowed, np.uint8) != 0, row, np.float32(-np.inf))
    for token, bias in constraint.bias:
        scores[token : token + 1] += bias  # a peer may name an id beyond the vocabulary
    if scores.max() == -np.inf:
        raise GrammarFailed("the model rules out every token that continues the response")
    return scores


def _is_greedy(sampling: Sampling) -> bool:
    return sampling.temperature == 0.0 and not sampling.needs_history


def _draw_one(row: Array, position: int, sampling: Sampling, seen: Counter[int], scan: NoiseScan) -> int:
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
    """Ids that may be drawn; None for all of them."""
    size, temperature = len(row), sampling.temperature
    top_k = min(sampling.top_k or size, size)
    if top_k < size or sampling.top_p < 1.0:
        ids = _nucleus(row, temperature, top_k, sampling.top_p)
    elif sampling.min_p > 0.0:  # roughly, so that few logits are widened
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
    # Keep a token if the mass before it is below top_p. Always keep the first.
    return ids[: 1 + int((reached[:-1] < top_p).sum())]


def _nucleus_winner(row: Array, sampling: Sampling, key: int) -> int | None:
    """Return the token that top_p and min_p draw, from the likely ids alone and without sorting them.

    The probability of the other ids is only bounded. Returns None in the rare case that the token depends on it.
    """
    most_tail = min((1.0 - sampling.top_p) / 2, _MOST_TAIL)  # the likeliest id weighs 1
    gap = math.log(len(row) / most_tail)
    ids = np.flatnonzero(row >= _below(row.max(), gap * sampling.temperature))
    logits = row[ids]
    scores = _scores(logits, sampling.temperature)
    largest = scores.max()
    if not abs(largest) < 1 / _ROUNDING:  # a tiny temperature magnifies the rounding
        return None
    weights = np.exp(scores - largest)
    total = weights.sum()
    # An id is in the nucleus if the weight of the ids before it is below a limit, which lies between these two.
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
    """Return the few token ids that can win a Gumbel-max draw over the whole vocabulary.

    They have either a lucky noise, or a logit that could beat the likeliest id without one.
    """
    best = row.argmax(keepdims=True)
    gap = max(_UNLUCKY_NOISE - float(noise.gumbel(key, best)[0]), 0.0)
    may_win = scan(key, len(row), _LUCKY_BITS)
    may_win |= row >= _below(row[best[0]], gap * temperature)
    return np.flatnonzero(may_win)


def _below(logit: Any, gap: float) -> Any:
    """``logit - gap`` in the logit's own type, rounded down."""
    with np.errstate(over="ignore"):
        return np.nextafter(logit.dtype.type(float(logit) - gap), -np.inf)


def _log_sum(scores: Array) -> float:
    """Return the log-sum-exp."""
    largest = float(scores.max())
    return largest + math.log(np.exp(scores - largest).sum())


def _largest(scores: Array, count: int) -> Array:
    """The ``count`` largest, largest first, the lowest id first among equals. `partition` alone leaves ties to chance."""
    if count < len(scores):
        least = _lower_bound(scores, count)
        ids = np.flatnonzero(scores >= least if least > -np.inf else scores > least)  # a mask leaves few to sort
    else:
        ids = np.arange(len(scores))
    return ids[np.argsort(-scores[ids], kind="stable")][:count]


def _lower_bound(scores: Array, count: int) -> Any:
    """Return a value that at least ``count`` scores reach, and usually few more."""
    if 2 * count <= _COLUMNS <= len(scores):
        scores = scores[len(scores) % _COLUMNS :].reshape(-1, _COLUMNS).max(axis=0)
    return np.partition(scores, -count)[-count]


def _logprobs(row: Array, token: int, wanted: int | None) -> tuple[float | None, tuple[tuple[int, float], ...]]:
    if wanted is None:
        return None, ()
    logprobs = row.astype(np.float64)
    logprobs -= _log_sum(logprobs)
    ids = _largest(logprobs, min(wanted, len(row))) if wanted else np.empty(0, dtype=np.int64)
    ids = ids[
        np.isfinite(logprobs[ids])
    ]  # a token that the model rules out is no alternative, and JSON has no infinity
    return float(logprobs[token]), tuple(zip(ids.tolist(), logprobs[ids].tolist(), strict=True))
