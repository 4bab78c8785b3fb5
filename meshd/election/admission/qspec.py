"""Golden-output tests for admission: probe cases, row encoding and tolerances. Pure.

A golden prompt has its ids, greedy ids and margins at every position. A probe of layers ``[a, b)`` feeds it as a prefill of all
but three positions and three cached steps, in a slot that another session has just used, and compares the last four rows at ``b``
with the recorded ones. Rows are compared in float32 after decoding.

Why rows and not the greedy id: the id alone passes a stage that skips a layer for 22 of 30 layers of SmolLM2-135M. Why cached
steps: a stage that keeps a stale cache or counts positions wrongly gets a fresh prefill right. Ids are compared only where the
recorded margin between the best two logits is above `MARGIN`: honest bf16 flips closer ones. The recorder of a quantised model
sets those margins to zero that its noise could bridge. A dated qspec has had no such care, so there only most ids must be right.

Why medians over rows: correct rounding occasionally puts one row far off. The cause is a large activation that rounds differently
(6.5 % on a prompt of SmolLM2-135M) or a near tie in an MoE router. A gate on the worst row would refuse honest stages. The median
of all cached rows is compared. No prompt or position may be far beyond the gate either (`WORST`, by its lower median). This
catches faults limited to some prompts or to the prefill row.

Measured on SmolLM2-135M against fp32, ranges of 1 to 30 layers: honest bf16 0.3-2.1 % and int8 0.8-3.8 %; any one layer left out,
doubled or swapped 11 % or more, positions that shift after the prefill 6.3 %, a stale slot 35 %. With 32 untrained experts of
GPT-OSS in 8 layers a third of the honest rows is off by more than the gate: such a probe fails now and then and is retried. The
gates for fp16 and fp32 follow from their precision and are not measured. A quantised model has a gate of its own for each range:
see `inference/tolerance.py`.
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
from meshd.inference.tolerance import COMPARED, PROMPTS, STEPS, WORST, Noise, probe_errors
from meshd.models.dtypes import DTYPES, WIRE_BYTES
from meshd.vocabulary import LayerRange

MARGIN: Final = 1.0
EXACT: Final = "hash"  # the rehearsal engine's dtype: rows are digests and equal or wrong
_FORWARDS: Final = 20  # passes per probe on a device that runs the prompts one by one
_LONGEST_S: Final = 240.0  # upper bound, whatever speed a node claims


@dataclass(frozen=True, slots=True)
class GoldenPrompt:
    """A recorded prompt with the ids that must follow it.

    ``argmax[p]`` is the greedy id after position p, ``margin[p]`` the distance of the best two fp32 logits there.
    """

    ids: tuple[int, ...]
    argmax: tuple[int, ...]
    margin: tuple[float, ...]
    dated: bool = False


@dataclass(frozen=True, slots=True)
class ProbeStep:
    """One step of a probe: rows ``[start, start + n)`` go in, the last ``emit`` come back."""

    start: int
    n: int
    emit: int


@dataclass(frozen=True, slots=True)
class PromptOutcome:
    """One prompt's outcome. ``got``: the four rows as they came, ``want``: as recorded (fp32; digests for `EXACT`).

    ``greedy``: the ids after the four positions, where the probed range ends the model.
    """

    prompt: GoldenPrompt
    got: bytes
    want: bytes
    greedy: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Judgement:
    """A probe's result. ``reason`` is for the peer list; ``error`` is the median relative error of the cached rows."""

    passed: bool
    reason: str
    error: float = 0.0


def probe_steps(length: int) -> list[ProbeStep]:
    """Return the steps for a prompt of ``length`` ids (at least `COMPARED`)."""
    prefill = length - STEPS
    return [ProbeStep(0, prefill, 1), *(ProbeStep(at, 1, 1) for at in range(prefill, length))]


def sitting_s(layers: LayerRange, layer_ms_64: float) -> float:
    """Return the compute time allowed for a probe of ``layers``. A small board with wide layers needs a minute."""
    return min(_LONGEST_S, max(0.0, _FORWARDS * len(layers) * layer_ms_64 / 1000.0))


def choose_prompts(prompts: Sequence[GoldenPrompt], rng: Random, count: int = PROMPTS) -> list[int]:
    """Return random prompt indexes for one probe, so that a stage cannot pass by memorising answers."""
    usable = [i for i, prompt in enumerate(prompts) if len(prompt.ids) >= COMPARED]
    return rng.sample(usable, min(count, len(usable)))


def judge(
    answers: Sequence[PromptOutcome], *, hidden_size: int, dtype: str, wire_dtype: str, gate: float | None = None
) -> Judgement:
    """Judge whether a probe's answers match the recorded outputs.

    ``gate`` is the tolerance, by default that of ``dtype``. Rows arrive in ``wire_dtype``.

    Raises BadTensor for rows of the wrong size.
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
    table: list[list[float]] = []  # by prompt, then by row
    for answer in answers:
        got = decode_untrusted(answer.got, COMPARED, hidden_size, wire_dtype)
        if not all_finite(got):
            return Judgement(False, "rows that are not finite", float("inf"))
        table.append(relative_errors(got, decode_untrusted(answer.want, COMPARED, hidden_size, "fp32"), COMPARED))
    gate = gate or DTYPES.get(dtype, DTYPES["bf16"]).tolerance
    middle, worst = probe_errors(table)
    for error, limit in ((middle, gate), (worst, gate * WORST)):
        if error > limit:
            return Judgement(False, f"rows are off by {error:.1%}, {dtype} allows {round(100 * limit, 1):g}%", middle)
    return Judgement(not wrong_id, wrong_id, middle)


def _wrong_id(answers: Sequence[PromptOutcome]) -> str:
    """Describe the first wrong greedy id with a decisive margin; "" if there is none, or noise may explain them."""
    decisive = [
        (got, answer.prompt.argmax[at], at)
        for answer in answers
        for at, got in enumerate(answer.greedy, len(answer.prompt.ids) - COMPARED)
        if answer.prompt.margin[at] > MARGIN
    ]
    wrong = [f"id {got} instead of {wanted} at position {at}" for got, wanted, at in decisive if got != wanted]
    allowed = max(1, len(decisive) // 2) if answers[0].prompt.dated else 0
    return wrong[0] if len(wrong) > allowed else ""


def odd_one_out(
    rows: Sequence[bytes], n: int, *, hidden_size: int, dtype: str, wire_dtype: str, gate: float = 0.0
) -> int | None:
    """Return the index of the replica whose rows of a prefill disagree with the other two; None if undecidable."""
    pairs = ((0, 1, 2), (0, 2, 1), (1, 2, 0))
    left_out = [
        other
        for a, b, other in pairs
        if agree(rows[a], rows[b], n, hidden_size, dtype=dtype, wire_dtype=wire_dtype, gate=gate)
    ]
    return left_out[0] if len(left_out) == 1 else None


def agree(a: bytes, b: bytes, n: int, hidden_size: int, *, dtype: str, wire_dtype: str, gate: float = 0.0) -> bool:
    """Whether two replicas' hidden states are equal within rounding error.

    ``gate`` counts if it is wider than the tolerance of ``dtype``.
    """
    if a == b or dtype == EXACT:
        return a == b
    left, right = (decode_untrusted(rows, n, hidden_size, wire_dtype) for rows in (a, b))
    # Both may be off by the tolerance, in opposite directions.
    return relative_error(left, right) <= 2 * max(gate, DTYPES.get(dtype, DTYPES["bf16"]).tolerance)


# --- rows -------------------------------------------------------------------------------------------------------------
# Rows are converted without numpy: the daemon has none, and a probe is small.
#
# ``fp32`` is what the qspec holds; ``bf16`` and ``fp16`` are what stages send. Little-endian, row-major. Whole buffers go through
# C loops (`array`, `struct`, one long integer), never one value at a time in Python: four prompts of sixteen rows of 4,096 values
# take milliseconds. Errors: BadTensor for sizes that do not match, values that the dtype cannot hold.


def decode_untrusted(body: bytes, n: int, hidden_size: int, dtype: str) -> array[float]:
    """Decode a peer's rows into ``n * hidden_size`` floats. They may be anything a float can be; see `all_finite`."""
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
    """Encode fp32 rows in a stage's dtype, rounded to nearest."""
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
    """`relative_error` of each of ``n`` rows."""
    width = len(want) // n
    return [relative_error(got[at : at + width], want[at : at + width]) for at in range(0, n * width, width)]


def _to_bf16(values: bytes) -> bytes:
    """Round to bf16 by adding half a unit to all values at once, as one long integer. A carry never leaves a finite value."""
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


# --- what a stage is compared with ------------------------------------------------------------------------------------
# Each `Case` comes from a recorded qspec, or is computed for the rehearsal model. Input rows are in the stage's dtype. The caller
# supplies the qspec's content. These calls block for milliseconds: run them in a thread.

_HASH_MARGIN: Final = 8.0  # a digest's head leaves no doubt


@dataclass(frozen=True, slots=True)
class Case:
    """One prompt for one range: ``rows`` go in, ``want`` are the last four rows that must come out."""

    prompt: GoldenPrompt
    rows: bytes
    want: bytes
    gate: float | None = None  # tolerance; None: the dtype's


class Expected(Protocol):
    """Reference outputs for the stages of one model."""

    @property
    def hidden_size(self) -> int: ...

    @property
    def num_layers(self) -> int: ...

    def cases(self, layers: LayerRange, dtype: str, rng: Random, count: int = PROMPTS) -> list[Case]:
        """Return random cases; the first is a warm-up. Raises BadTensor for a dtype that cannot be probed, ModelRefused for a
        qspec that cannot be read."""
        ...


RecordedRows = Callable[[int, int, int, int], bytes]
"""(prompt, boundary, start, end) -> fp32 rows of positions ``[start, end)`` of that prompt entering layer ``boundary``."""


class RecordedModel:
    """A model's reference outputs, as its qspec has recorded them."""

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
        """The tolerance for ``layers``; None: the dtype's."""
        return self._noise.gate(layers) if self._noise else None

    def _case(self, index: int, layers: LayerRange, wire: str) -> Case:
        prompt = self._golden[index]
        n = len(prompt.ids)
        want = self._rows(index, layers.end, n - COMPARED, n)
        gate = self.gate(layers)
        if layers.start == 0:
            return Case(prompt, struct.pack(f"<{n}i", *prompt.ids), want, gate)
        return Case(prompt, encode(self._rows(index, layers.start, 0, n), wire), want, gate)


class RehearsalModel:
    """The rehearsal model's reference outputs, computed from (L, seed)."""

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
