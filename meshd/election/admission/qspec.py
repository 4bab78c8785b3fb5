"""Golden-output tests for admission: probe cases, hidden state encoding and tolerances.

A golden prompt records its token ids, and the greedy id and logit margin at every position. A probe of layers ``[a,
b)`` prefills all but three positions and decodes the rest, in a slot that another session has just used. It compares
the last four rows (hidden states) at ``b`` with the recorded ones, in float32.

Rows are compared because the greedy id alone misses a skipped layer for 22 of the 30 layers of SmolLM2-135M. Decode
steps are included because a stage with a stale KV cache or wrong positions still gets a fresh prefill right. Ids are
compared only where the margin between the top two logits exceeds `MIN_LOGIT_MARGIN`, since correct bf16 arithmetic flips closer
ones. For a quantised model, the recorder zeroes the margins that quantisation noise could overcome. An outdated qspec
lacks that adjustment, so it requires only most ids to match.

The tolerance (``gate``) applies to the median error of all decoded rows, because correct rounding occasionally puts one
row far off. The cause is a large activation that rounds differently (6.5 % on one SmolLM2-135M prompt) or a near tie in
an MoE router. In addition, the lower median of each prompt and each position must stay within `OUTLIER_FACTOR` times the
tolerance. This catches faults that affect only some prompts or the prefill row.

Measured on SmolLM2-135M against fp32, for ranges of 1 to 30 layers, the error is 0.3-2.1 % for correct bf16 and 0.8-3.8
% for int8. It is 11 % or more if one layer is skipped, repeated or swapped, 6.3 % if positions shift after prefill, and
35 % for a stale slot. With 32 untrained GPT-OSS experts in 8 layers, a third of the correct rows exceed the tolerance,
so such a probe occasionally fails and is retried. The fp16 and fp32 tolerances are derived from their precision, not
measured. A quantised model has its own tolerance for each range (`inference/tolerance.py`).
"""

from __future__ import annotations

import math
import struct
import sys
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final, Protocol

from meshd.errors import BadTensor
from meshd.inference.engine import Sampling
from meshd.inference.hash_engine.arithmetic import ROW_BYTES, VOCABULARY, HashArithmetic
from meshd.inference.tolerance import COMPARED, OUTLIER_FACTOR, PROMPTS, STEPS, Noise, probe_errors
from meshd.models.dtypes import DTYPES, WIRE_BYTES
from meshd.vocabulary import LayerRange

# A greedy token is checked only if the top two reference logits differ by more than this.
MIN_LOGIT_MARGIN: Final = 1.0
EXACT: Final = "hash"  # This is the synthetic test model's dtype. Its outputs are hashes, which must match exactly.
# A correctness test (probe) takes this many forward passes on a device that does not batch the test prompts.
_PASSES_PER_PROBE: Final = 20
# The compute time allowed for a probe is capped at this value, however slow a node claims to be.
_MAX_COMPUTE_S: Final = 240.0


@dataclass(frozen=True, slots=True)
class GoldenPrompt:
    """A recorded prompt with its expected next tokens.

    ``argmax[p]`` is the greedy token id after position p, and ``margin[p]`` is the gap between the top two fp32 logits
    there.
    """

    ids: tuple[int, ...]
    argmax: tuple[int, ...]
    margin: tuple[float, ...]
    dated: bool = False


@dataclass(frozen=True, slots=True)
class ProbeStep:
    """One probe step, which runs positions ``[start, start + n)`` and returns the last ``emit`` hidden states."""

    start: int
    n: int
    emit: int


@dataclass(frozen=True, slots=True)
class PromptOutcome:
    """The actual and expected outputs of one probe prompt.

    ``got`` holds the four received hidden states, and ``want`` the recorded ones (fp32, or hashes for `EXACT`).
    ``greedy`` holds the token ids after those positions, if the probed range includes the last layer.
    """

    prompt: GoldenPrompt
    got: bytes
    want: bytes
    greedy: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Judgement:
    """A probe's result. ``reason`` is shown in the peer list; ``error`` is the median relative error of the decode steps."""

    passed: bool
    reason: str
    error: float = 0.0


def probe_steps(length: int) -> list[ProbeStep]:
    """Return the prefill and decode steps for a test prompt of ``length`` tokens, which must be at least `COMPARED`."""
    prefill = length - STEPS
    return [ProbeStep(0, prefill, 1), *(ProbeStep(at, 1, 1) for at in range(prefill, length))]


def probe_compute_s(layers: LayerRange, layer_ms_64: float) -> float:
    """Return the seconds of compute time allowed for testing ``layers``. A single-board computer may need a minute."""
    return min(_MAX_COMPUTE_S, max(0.0, _PASSES_PER_PROBE * len(layers) * layer_ms_64 / 1000.0))


def choose_prompts(prompts: Sequence[GoldenPrompt], rng: Random, count: int = PROMPTS) -> list[int]:
    """Choose random test prompts and return their indexes, so that a node cannot pass by memorising outputs."""
    usable = [i for i, prompt in enumerate(prompts) if len(prompt.ids) >= COMPARED]
    return rng.sample(usable, min(count, len(usable)))


def judge(
    answers: Sequence[PromptOutcome], *, hidden_size: int, dtype: str, wire_dtype: str, gate: float | None = None
) -> Judgement:
    """Decide whether a node's outputs for the test prompts match the reference outputs.

    ``gate`` is the relative error tolerance, which defaults to that of ``dtype``. The hidden states are encoded in
    ``wire_dtype``. Raises BadTensor if they have the wrong size.
    """
    if not answers:
        return Judgement(False, "the qspec has no prompt long enough")
    wrong_id = _wrong_id(answers)
    if dtype == EXACT:
        equal = all(answer.got == answer.want for answer in answers)
        return Judgement(
            equal and not wrong_id,
            "" if equal and not wrong_id else wrong_id or "its outputs differ from the reference outputs",
        )
    table: list[list[float]] = []  # The relative errors are indexed by prompt, then by position.
    for answer in answers:
        got = decode_untrusted(answer.got, COMPARED, hidden_size, wire_dtype)
        if not all_finite(got):
            return Judgement(False, "rows that are not finite", float("inf"))
        table.append(relative_errors(got, decode_untrusted(answer.want, COMPARED, hidden_size, "fp32"), COMPARED))
    gate = gate or DTYPES.get(dtype, DTYPES["bf16"]).tolerance
    middle, worst = probe_errors(table)
    for error, limit in ((middle, gate), (worst, gate * OUTLIER_FACTOR)):
        if error > limit:
            return Judgement(False, f"rows are off by {error:.1%}, {dtype} allows {round(100 * limit, 1):g}%", middle)
    return Judgement(not wrong_id, wrong_id, middle)


def _wrong_id(answers: Sequence[PromptOutcome]) -> str:
    """Describe the first greedy token that differs from the reference, ignoring near ties between logits.

    Return "" if there is none, or if numerical noise could explain the differences.
    """
    decisive = [
        (got, answer.prompt.argmax[at], at)
        for answer in answers
        for at, got in enumerate(answer.greedy, len(answer.prompt.ids) - COMPARED)
        if answer.prompt.margin[at] > MIN_LOGIT_MARGIN
    ]
    wrong = [f"id {got} instead of {wanted} at position {at}" for got, wanted, at in decisive if got != wanted]
    allowed = max(1, len(decisive) // 2) if answers[0].prompt.dated else 0
    return wrong[0] if len(wrong) > allowed else ""


def odd_one_out(
    rows: Sequence[bytes], n: int, *, hidden_size: int, dtype: str, wire_dtype: str, gate: float = 0.0
) -> int | None:
    """Return the index of the replica whose hidden states disagree with the other two, or None if that is unclear."""
    pairs = ((0, 1, 2), (0, 2, 1), (1, 2, 0))
    left_out = [
        other
        for a, b, other in pairs
        if agree(rows[a], rows[b], n, hidden_size, dtype=dtype, wire_dtype=wire_dtype, gate=gate)
    ]
    return left_out[0] if len(left_out) == 1 else None


def agree(a: bytes, b: bytes, n: int, hidden_size: int, *, dtype: str, wire_dtype: str, gate: float = 0.0) -> bool:
    """Return whether two replicas' hidden states are equal within rounding error.

    The tolerance is based on the larger of ``gate`` and the default for ``dtype``.
    """
    if a == b or dtype == EXACT:
        return a == b
    left, right = (decode_untrusted(rows, n, hidden_size, wire_dtype) for rows in (a, b))
    # The limit is doubled because the two replicas may each be off by the tolerance, in opposite directions.
    return relative_error(left, right) <= 2 * max(gate, DTYPES.get(dtype, DTYPES["bf16"]).tolerance)


# Rows (hidden states) are converted without numpy, because the daemon does not load it and a probe is small.
#
# The qspec stores ``fp32``, and stages send ``bf16`` or ``fp16``, all little-endian and row-major. Whole buffers go
# through C loops (`array`, `struct`, one long integer), so four prompts of sixteen rows of 4,096 values take
# milliseconds. BadTensor is raised for a size mismatch or a value that the dtype cannot represent.


def decode_untrusted(body: bytes, n: int, hidden_size: int, dtype: str) -> array[float]:
    """Decode a peer's hidden states into ``n * hidden_size`` floats, which may be NaN or infinite (see `all_finite`)."""
    values = n * hidden_size
    size = WIRE_BYTES.get(dtype)
    if size is None:
        raise BadTensor(f"residuals of dtype {dtype!r} cannot be compared")
    if len(body) != values * size:
        raise BadTensor(f"{len(body)} bytes are not {n} rows of {hidden_size} {dtype} values")
    if dtype == "fp16":
        return array("f", struct.unpack(f"<{values}e", body))
    if dtype == "bf16":
        wide = bytearray(4 * values)
        wide[2::4], wide[3::4] = body[0::2], body[1::2]
        body = bytes(wide)
    return _floats(body)


def encode(values: bytes, dtype: str) -> bytes:
    """Convert fp32 hidden states to ``dtype``, rounding to the nearest value."""
    if len(values) % 4 or dtype not in WIRE_BYTES:
        raise BadTensor(f"{len(values)} bytes of fp32 cannot become {dtype}")
    if dtype == "bf16":
        return _to_bf16(values)
    if dtype == "fp16":
        floats = _floats(values)
        try:
            return struct.pack(f"<{len(floats)}e", *floats)
        except (OverflowError, ValueError):
            raise BadTensor("a residual that fp16 cannot hold") from None
    return values


def all_finite(values: array[float]) -> bool:
    """Whether the values contain no infinity and no NaN."""
    return all(map(math.isfinite, values))


def relative_error(got: array[float], want: array[float]) -> float:
    """Return |got - want| / |want|; infinite if ``want`` is zero, the lengths differ, or a value is not finite."""
    norm = math.hypot(*want)
    error = math.dist(got, want) if len(got) == len(want) else math.inf
    return error / norm if norm > 0.0 and math.isfinite(error) and math.isfinite(norm) else math.inf


def relative_errors(got: array[float], want: array[float], n: int) -> list[float]:
    """Split both arrays into ``n`` hidden states, and return the relative error of each."""
    width = len(want) // n
    return [relative_error(got[at : at + width], want[at : at + width]) for at in range(0, n * width, width)]


def _to_bf16(values: bytes) -> bytes:
    """Convert fp32 values to bf16, rounding to the nearest value.

    The buffer is treated as one long integer, so that a single addition adds half a bf16 unit to every value. For
    finite values, the carry never reaches the next value.
    """
    halves = int.from_bytes(b"\x00\x80\x00\x00" * (len(values) // 4), "little")
    rounded = (int.from_bytes(values, "little") + halves).to_bytes(len(values) + 1, "little")[: len(values)]
    short = bytearray(len(values) // 2)
    short[0::2], short[1::2] = rounded[2::4], rounded[3::4]
    return bytes(short)


def _floats(body: bytes) -> array[float]:
    floats = array("f")
    floats.frombytes(body)
    if sys.byteorder == "big":
        floats.byteswap()
    return floats


# Each `Case` comes from a recorded qspec, or is computed for the synthetic test model. Input rows are in the stage's
# dtype. The caller supplies the qspec's content. These calls block for milliseconds, so run them in a thread.

# The synthetic test model reports this gap between its top two logits. It has no near ties, so the value is large
# enough for its greedy tokens always to be checked.
_HASH_MARGIN: Final = 8.0


@dataclass(frozen=True, slots=True)
class Case:
    """A test case for one prompt and layer range: the input ``rows`` and the last four expected outputs (``want``)."""

    prompt: GoldenPrompt
    rows: bytes
    want: bytes
    gate: float | None = None  # This is the error tolerance. None selects the dtype's default.


class Expected(Protocol):
    """Reference outputs for the stages of one model."""

    @property
    def hidden_size(self) -> int: ...

    @property
    def num_layers(self) -> int: ...

    def cases(self, layers: LayerRange, dtype: str, rng: Random, count: int = PROMPTS) -> list[Case]:
        """Return random test cases, of which the first is a warm-up.

        Raises BadTensor if the dtype cannot be tested, or ModelRefused if the file of reference outputs cannot be read.
        """
        ...


RecordedRows = Callable[[int, int, int, int], bytes]
"""A function of (prompt index, layer, start, end) that returns recorded fp32 hidden states.

They are the inputs to that layer for the prompt's positions ``[start, end)``.
"""


class RecordedModel:
    """A model's reference outputs, as recorded in its qspec file."""

    def __init__(
        self,
        golden: Sequence[GoldenPrompt],
        rows: RecordedRows,
        *,
        hidden_size: int,
        num_layers: int,
        noise: Noise | None = None,
    ) -> None:
        self._noise = noise
        self._golden = golden
        self._rows = rows
        self.hidden_size = hidden_size
        self.num_layers = num_layers

    def cases(self, layers: LayerRange, dtype: str, rng: Random, count: int = PROMPTS) -> list[Case]:
        if dtype not in DTYPES or dtype == EXACT:
            raise BadTensor(f"a stage of dtype {dtype!r} cannot be probed")
        return [self._case(i, layers, DTYPES[dtype].wire) for i in choose_prompts(self._golden, rng, count + 1)]

    def gate(self, layers: LayerRange) -> float | None:
        """Return the error tolerance for ``layers``, or None to use the dtype's default."""
        return self._noise.gate(layers) if self._noise else None

    def _case(self, index: int, layers: LayerRange, wire: str) -> Case:
        prompt = self._golden[index]
        n = len(prompt.ids)
        want = self._rows(index, layers.end, n - COMPARED, n)
        gate = self.gate(layers)
        if layers.start == 0:
            return Case(prompt, struct.pack(f"<{n}i", *prompt.ids), want, gate)
        return Case(prompt, encode(self._rows(index, layers.start, 0, n), wire), want, gate)


class SyntheticReference:
    """The reference outputs of the synthetic test model, computed from its layer count and seed."""

    def __init__(self, num_layers: int, seed: int) -> None:
        self._model = HashArithmetic(num_layers, seed)
        self.hidden_size = ROW_BYTES
        self.num_layers = num_layers

    def cases(self, layers: LayerRange, dtype: str, rng: Random, count: int = PROMPTS) -> list[Case]:
        if dtype != EXACT:
            raise BadTensor(f"the synthetic test model has no dtype {dtype!r}")
        return [self._case(layers, rng) for _ in range(count + 1)]

    def _case(self, layers: LayerRange, rng: Random) -> Case:
        n = rng.randint(9, 16)
        ids = tuple(rng.randrange(VOCABULARY) for _ in range(n))
        packed = struct.pack(f"<{n}i", *ids)
        rows = packed if layers.start == 0 else self._through(LayerRange(0, layers.start), packed, n)
        out = self._through(layers, rows, n)
        last = out[-COMPARED * ROW_BYTES :]
        argmax = (0,) * n
        if layers.end == self.num_layers:
            argmax = tuple(
                self._model.choice(out[p * ROW_BYTES : (p + 1) * ROW_BYTES], p + 1, Sampling()).argmax for p in range(n)
            )
        return Case(GoldenPrompt(ids, argmax, (_HASH_MARGIN,) * n), rows, last)

    def _through(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        state = self._model.fresh(layers)
        self._model.extend(state, layers, self._model.rows_in(layers, rows, n))
        return b"".join(state.log)
