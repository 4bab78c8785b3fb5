"""Makes torch arithmetic batch-invariant, tests it at start-up, and decides whether sessions can be batched.

For bf16 on the CPU, attention follows the rules in `attention`. A linear layer never gets a single row if that would
select a different kernel, and never gets more rows than its kernel sums in a fixed order. A row's result is then
bit-identical whether it is computed alone, batched, re-chunked or replayed. The rules for GPUs are in `gpu_stage`.

As measured on AMX and AVX-512, plain linears keep their summation order up to 32 rows, and prepacked ones up to 128 (32
for long sums). int8 linears always keep it, as do plain ones on AVX2. Above the limit, about one result in a thousand
differs in its last bit.

Random inputs rarely reveal this, so linears and attention are tested with sums that cancel: u*v - u*v leaves only
rounding error, which depends on every step of the summation. `trial` then runs the real layers alone, batched and
replayed.

`name` hashes everything that determines the results: the dtype, kernel path, torch version, instruction set, GPU, and
the output of a fixed computation. Nodes with the same hash produce the same responses.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Final, Protocol

import torch
from torch import nn
from torch.nn import functional

from meshd.errors import ModelRefused
from meshd.inference.torch_engine import attention, devices, linears, model
from meshd.inference.torch_engine.attention import NAME
from meshd.inference.torch_engine.devices import HOST
from meshd.inference.torch_engine.kv import PackedState, SessionState
from meshd.inference.torch_engine.model import Passes, Skeleton
from meshd.inference.worker.stage import Item
from meshd.vocabulary import LayerRange

# Batches are padded to at least this many rows, because a single row may select a different matmul kernel.
MIN_ROWS: Final = 2
PLAIN_ROWS: Final = 32  # Matmuls outside a linear module, as in MoE routers, run in blocks of this many rows.
# Each entry holds a candidate block size, and the batch sizes that must give bit-identical results for it to be used.
_TEST_SIZES_BY_BLOCK: Final = ((2, (2,)), (8, (3, 5, 8)), (32, (17, 31, 32)), (64, (33, 48, 64)), (128, (65, 100, 128)))
_SAMPLE_WEIGHTS: Final = 1 << 24  # A test matrix is truncated to this many weights.
# A test matrix has at most this many distinct random rows, which are repeated to fill it.
_SAMPLE_OUTPUTS: Final = 256
# The determinism test runs a session with these numbers of prefill and decode tokens.
_TEST_PREFILL_ROWS: Final = 70
_TEST_DECODE_ROWS: Final = 4
# The test's prompt and decode rows are split into steps of these sizes.
_TEST_STEP_SIZES: Final = (1, 33, 31, 5, 1, 2, 1)
# The determinism test batches its session with a second session of this many tokens.
_BATCH_MATE_ROWS: Final = 90
# Increment this whenever meshd's own operators (experts, attention sinks) change their rounding.
_ROUNDING_VERSION: Final = 2


def at_least_two(rows: int) -> int:
    """Return the batch size after padding, for kernels that are batch-invariant only with two or more rows."""
    return max(MIN_ROWS, rows)


def bucketed_batch_size(rows: int) -> int:
    """Return the padded row count, rounded up to one of a few bucket sizes.

    oneDNN generates code for each row count, at a measured 7 ms and 0.6 MB per weight shape, and the count changes
    whenever a session starts or ends.
    """
    grain = 4 if rows <= 16 else 16 if rows <= 128 else 32
    return MIN_ROWS if rows <= MIN_ROWS else -(-rows // grain) * grain


class Steps(Protocol):
    """The methods of a stage that the start-up test of determinism calls."""

    def state(self, layers: LayerRange | None = None) -> SessionState: ...
    def step(self, layers: LayerRange, items: Sequence[Item]) -> list[torch.Tensor]: ...
    def lm_head(self, rows: torch.Tensor) -> torch.Tensor: ...


def steady(model: nn.Module) -> list[str]:
    """Make every linear layer run in blocks that are small enough to be batch-invariant.

    Returns a description of the block size for each weight shape.
    """
    blocks: dict[tuple[str, int, int, bool], int] = {}
    for owner, name, child in list(linears.linears(model)):
        shape = (type(child).__name__, int(child.out_features), int(child.in_features), child.bias is not None)
        if shape not in blocks:
            blocks[shape] = max_invariant_rows(child)
        limited = linears.BlockedLinear(child) if type(child) is nn.Linear else child
        limited.rows = blocks[shape]
        setattr(owner, name, limited)
    for router in linears.routers(model):
        router.forward = partial(_routed, router.forward)
    return [f"{kind} {out}x{into}: {rows}" for (kind, out, into, _), rows in blocks.items()]


def _routed(run: Callable[..., Any], hidden: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    if args or kwargs or hidden.shape[:-1].numel() <= PLAIN_ROWS:
        return run(hidden, *args, **kwargs)
    return linears.in_blocks(run, hidden.reshape(-1, hidden.shape[-1]), PLAIN_ROWS)


def is_single_row_invariant(model: nn.Module) -> bool:
    """Whether every linear layer gives bit-identical results at batch sizes 1 and 2."""
    kinds = {(type(child), child.out_features, child.in_features): child for _, _, child in linears.linears(model)}
    for child in kinds.values():
        run, x = _cancelling(child)
        if not torch.equal(torch.cat([run(row) for row in x[:8].split(1)]), _in_pairs(run, x)):
            return False
    return True


def max_invariant_rows(linear: nn.Module) -> int:
    """Return the largest batch size at which this kind of linear layer gives the same bits as at batch size 2."""
    run, x = _cancelling(linear)
    head = _in_pairs(run, x)
    good = MIN_ROWS
    for block, sizes in _TEST_SIZES_BY_BLOCK:
        for n in sizes:
            got = run(x[:n])
            same = torch.equal(got[:8], head[:n]) and torch.equal(got[-MIN_ROWS:], run(x[n - MIN_ROWS : n]))
            if not same:
                return good
        good = block
    return good


def _in_pairs(run: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return torch.cat([run(pair) for pair in x[:8].split(MIN_ROWS)])


def _cancelling(linear: nn.Module) -> tuple[nn.Module, torch.Tensor]:
    """Return a test layer of the same kind and shape as ``linear``, and 128 input rows for it.

    The terms of every output cancel, so the outputs consist of rounding error only.
    """
    into = int(linear.in_features)
    out = max(1, min(int(linear.out_features), _SAMPLE_WEIGHTS // into))
    source = torch.Generator().manual_seed(11)
    # The test matrix keeps the real size, which determines the kernel. It repeats a few random rows, because generating
    # random numbers is slow.
    half = torch.randn(min(out, _SAMPLE_OUTPUTS), into // 2, generator=source).to(torch.bfloat16)
    model = nn.Linear(1, 1, bias=False)
    model.out_features, model.in_features = out, into
    weight = torch.zeros(out, into, dtype=torch.bfloat16)
    for part in weight.split(_SAMPLE_OUTPUTS):
        part[:, : 2 * (into // 2)] = torch.cat([half, half], 1)[: len(part)]
    model.weight = nn.Parameter(weight, requires_grad=False)
    if linear.bias is not None:
        model.bias = nn.Parameter(torch.zeros(out, dtype=torch.bfloat16), requires_grad=False)
    run = linear.like(model) if isinstance(linear, linears.RowBlocks) else model
    rows = torch.randn(128, into // 2, generator=source)
    x = torch.zeros(128, into, dtype=torch.bfloat16)
    x[:, : 2 * (into // 2)] = torch.cat([rows, -rows], 1)
    return run, x


def is_attention_invariant(
    heads: int, groups: int, width: int, dtype: torch.dtype = torch.bfloat16, device: torch.device = HOST
) -> bool:
    """Whether attention is batch-invariant, as tested with values that cancel so that only rounding error remains."""
    source = torch.Generator().manual_seed(13)
    length, first, scale = 192, 70, width**-0.5
    state = PackedState(LayerRange(0, 1), logs=False)
    keys = torch.randn(groups, length // 2, width, generator=source).to(device, dtype).repeat_interleave(2, 1)
    values = torch.randn(groups, length // 2, width, generator=source).to(device, dtype).repeat_interleave(2, 1)
    values[:, 1::2] *= -1
    state.put(0, 0, keys, values)
    query = torch.randn(length - first, heads, width, generator=source).to(device, dtype)
    for prompt_len in (0, length):
        pieces = [
            (first, length),
            (first, first + 1),
            (first + 1, first + 5),
            (first + 5, length - 1),
            (length - 1, length),
        ]
        made = [
            attention.attend(state, a, query[a - first : b - first], prompt_len=prompt_len, scale=scale)
            for a, b in pieces
        ]
        if not torch.equal(made[0], torch.cat(made[1:])):
            return False
    other = PackedState(LayerRange(0, 1), logs=False)
    other.put(0, 0, keys.flip(1), values.flip(1))
    alone, beside = (
        attention.attend(state, first, query[:1], prompt_len=0, scale=scale, beside=batch_mate)
        for batch_mate in (None, other)
    )
    return torch.equal(alone, beside)


def trial(stage: Steps, skeleton: Skeleton, device: torch.device = HOST) -> str | None:
    """Test determinism by running one session alone, re-chunked in a batch, and replayed in one step.

    Returns a description of the mismatch, or None if all runs are bit-identical.
    """
    config = skeleton.config
    heads, groups = (
        config.num_attention_heads,
        getattr(config, "num_key_value_heads", None) or config.num_attention_heads,
    )
    width = getattr(config, "head_dim", None) or config.hidden_size // heads
    if not is_attention_invariant(heads, groups, width, skeleton.torch_dtype, device):
        return "attention results depend on the batch"
    layers = sample_range(skeleton)
    total = skeleton.at_most(_TEST_PREFILL_ROWS + _TEST_DECODE_ROWS)
    prompt = _prompt_of(total)
    rows = sample_rows(skeleton, total)
    batch_mate = sample_rows(skeleton, skeleton.at_most(_BATCH_MATE_ROWS), 8)
    alone, alone_state = _walk(stage, layers, rows, [prompt] + [1] * (total - prompt))
    mixed, mixed_state = _walk(stage, layers, rows, _within(total, _TEST_STEP_SIZES), batch_mate)
    replayed, replayed_state = _walk(stage, layers, rows, [total])
    for what, got, state in (("in a batch", mixed, mixed_state), ("replayed", replayed, replayed_state)):
        if not torch.equal(alone, got):
            return f"rows computed {what} differ from those computed alone"
        if not _same_kv(alone_state, state, total):
            return f"keys and values computed {what} differ from those computed alone"
    if skeleton.last:
        hidden = alone[:24] if layers.end < skeleton.num_layers else sample_rows(skeleton, 24)
        if hidden.is_floating_point():
            few = torch.cat([stage.lm_head(hidden[i : i + 1]) for i in range(3)])
            if not torch.equal(few, stage.lm_head(hidden)[:3]):
                return "logits of one row differ from those of many"
    return None


def _within(total: int, sizes: Sequence[int]) -> list[int]:
    """Truncate a list of step sizes so that their sum is at most ``total``."""
    ends = [min(end, total) for end in accumulate(sizes)]
    return [end - start for start, end in pairwise([0, *ends]) if end > start]


def _prompt_of(total: int) -> int:
    return max(1, total - _TEST_DECODE_ROWS)


def _walk(
    stage: Steps, layers: LayerRange, rows: torch.Tensor, sizes: Sequence[int], batch_mate: torch.Tensor | None = None
) -> tuple[torch.Tensor, SessionState]:
    """Run one session through ``layers`` in steps of ``sizes``, and return its outputs and state.

    If ``batch_mate`` is given, those rows run as a second session in the same batches.
    """
    state, other = stage.state(layers), stage.state(layers)
    parts, start, beside = [], 0, 0
    for size in sizes:
        items = [Item(state, start, size, size, _prompt_of(len(rows)), rows[start : start + size])]
        if batch_mate is not None:
            n = min(len(batch_mate) - beside, 1 + start // 2)
            other_item = Item(other, beside, n, n, len(batch_mate) // 2, batch_mate[beside : beside + n])
            items = [other_item, *items] if n else items
            beside += n
        parts.append(stage.step(layers, items)[-1])
        start += size
    return torch.cat(parts), state


def _same_kv(one: SessionState, two: SessionState, tokens: int) -> bool:
    if not (isinstance(one, PackedState) and isinstance(two, PackedState)):
        return False
    pairs = zip(one.buffers, two.buffers, strict=True)
    return all(a is not None and b is not None and torch.equal(a[:, :, :tokens], b[:, :, :tokens]) for a, b in pairs)


def name(skeleton: Skeleton, device: torch.device, *, path: str, packs: bool, deterministic: bool) -> str:
    """Return the arithmetic fingerprint. Deterministic nodes that share one produce bit-identical results."""
    digest = hashlib.sha256()
    machine = (torch.__version__, torch.backends.cpu.get_cpu_capability(), *devices.identity(device))
    facts = (_ROUNDING_VERSION, skeleton.dtype, path, packs, deterministic, *machine)
    digest.update(repr(facts).encode())
    for bits in _sample_bits(skeleton, path, device):
        digest.update(bits.cpu().contiguous().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()[:12]


def _sample_bits(skeleton: Skeleton, path: str, device: torch.device) -> Iterator[torch.Tensor]:
    """Yield the results of a fixed computation with this model's sizes and kernels, to distinguish instruction sets."""
    source = torch.Generator().manual_seed(5)
    width = skeleton.hidden_size
    dtype = skeleton.torch_dtype
    linear = nn.Linear(width, min(4 * width, 4096), bias=False)
    linear.weight = nn.Parameter(torch.randn(linear.weight.shape, generator=source).to(dtype), requires_grad=False)
    devices.move(linear, device)
    run = (linears.prepack(linear) if "prepacked" in path else None) or linear
    for rows in (2, 32):
        x = torch.randn(rows, width, generator=source).to(device, dtype)
        yield run(x)
        yield functional.silu(x)
        yield functional.rms_norm(x, (width,))
        if "widened" in path and not linears.prepacks():
            yield functional.linear(x.float(), linear.weight.float())
    query = torch.randn(2, 4, 3, 64, generator=source).to(device, dtype)
    keys = torch.randn(2, 4, 128, 64, generator=source).to(device, dtype)
    mask = torch.arange(128).view(1, 1, 1, -1).to(device) <= 100
    yield functional.scaled_dot_product_attention(query, keys, keys.flip(-2), attn_mask=mask)


# --- deciding whether sessions can be batched -------------------------------------------------------------------------
# `PACKABLE` lists the architectures whose batched (packed) results have been verified against transformers. At
# start-up, a chunked run with a KV cache is also compared with a single pass without one. Otherwise an unsupported kind
# of attention or cache would silently give wrong results.

PACKABLE: Final = frozenset({
    "llama", "mistral", "qwen2", "qwen3", "qwen2_moe", "qwen3_moe", "mixtral", "gemma", "gemma2", "gemma3_text", "phi", "phi3",
    "olmo2", "olmoe", "granite", "granitemoe", "cohere", "cohere2", "smollm3", "glm4", "gpt_oss", "stablelm", "starcoder2",
    "exaone4", "nemotron", "gpt2", "gpt_neox", "opt", "apertus", "arcee", "cwm", "ernie4_5", "ernie4_5_moe", "exaone",
    "flex_olmo", "glm", "glm4_moe", "gpt_bigcode", "granite_swa", "granitemoe_swa", "granitemoeshared", "helium",
    "hunyuan_v1_dense", "hunyuan_v1_moe", "hyperclovax", "internlm3", "minimax_m2", "ministral", "ministral3", "olmo", "olmo3",
    "persimmon", "seed_oss", "vaultgemma",
})  # fmt: skip
# These RoPE types depend on the sequence length, so they rule out batching: one session would change another session's
# frequencies. Dynamic RoPE is safe, because it changes only at the model's position limit, where every session ends.
_LENGTH_BOUND_ROPE: Final = frozenset({model.KIND})
# This is the relative error that the start-up tests allow for each dtype. Normal bf16 rounding error is below 0.01.
_TOLERANCE: Final = {torch.float32: 1e-3, torch.float16: 0.02, torch.bfloat16: 0.05}
_INT8_TOLERANCE: Final = 0.2  # int8 needs a wider tolerance, because it is compared against bf16 weights.
# This fraction of tokens may exceed the tolerance in reduced precision, where rounding can route a few tokens to
# different MoE experts. A wrong attention mask would affect most tokens.
_MAX_OUTLIER_FRACTION: Final = 0.1
# An architecture's code may raise any of these when it is sharded or given an unsupported cache.
_MODEL_CODE_ERRORS: Final = (RuntimeError, LookupError, TypeError, AttributeError, ValueError, AssertionError)
# The start-up test of chunked computation uses this many tokens.
_TRIAL_ROWS: Final = 40
# `sample_output` runs this many tokens through the layers.
_SAMPLE_ROWS: Final = 8
_DECODE_ROWS_DIVISOR: Final = 5  # One in this many test rows runs as decode, and the rest as prefill.
# Sliding windows are shrunk to this many tokens during the start-up test, so that the test exercises them.
_TRIAL_WINDOW: Final = 12
# Test inputs are scaled down so that the layers' contribution dominates the residual. That contribution does not
# shrink, because layers normalise their input.
_TRIAL_SCALE: Final = 1 / 8


def why_cannot_batch(config: Any) -> str | None:
    """Return the reason why this architecture cannot batch sessions, or None if it can."""
    if config.model_type not in PACKABLE:
        return f"{config.model_type} runs one session at a time: batching is not verified for it"
    if _rope_types(config) & _LENGTH_BOUND_ROPE:
        return f"{config.model_type} with length-dependent rotary frequencies runs one session at a time"
    return None


def use_packed(skeleton: Skeleton) -> None:
    """Switch the model to meshd's attention function, which batches several sessions."""
    skeleton.model.set_attn_implementation(NAME)


def use_plain(skeleton: Skeleton) -> None:
    """Switch the modules to transformers' attention, fused if the architecture supports it."""
    try:
        skeleton.model.set_attn_implementation("sdpa")
    except (ValueError, ImportError):
        skeleton.model.set_attn_implementation("eager")


def sample_range(skeleton: Skeleton) -> LayerRange:
    """Return the layers to test: the shortest prefix of the loaded layers that includes every layer type.

    At most 8 layers are returned, to keep start-up fast.
    """
    kinds = skeleton.per_layer.get("layer_types") or [None] * len(skeleton.held)
    wanted, count = set(kinds), 1
    while set(kinds[:count]) != wanted and count < 8:
        count += 1
    return LayerRange(skeleton.held.start, skeleton.held.start + count)


def sample_rows(skeleton: Skeleton, n: int, seed: int = 7) -> torch.Tensor:
    """Return ``n`` random inputs: token ids for the first stage, and hidden states for any other."""
    source = torch.Generator().manual_seed(seed)
    if skeleton.first:
        return torch.randint(0, skeleton.config.vocab_size, (n,), generator=source)
    return torch.randn(n, skeleton.config.hidden_size, generator=source).to(skeleton.torch_dtype)


def prompt_of(rows: int) -> int:
    """Return how many of a test's ``rows`` run as prefill."""
    return rows - rows // _DECODE_ROWS_DIVISOR


class Chunks(Protocol):
    """A function that runs ``rows`` through ``layers`` in a new session, in chunks, and returns all outputs.

    ``ends`` holds the end position of each chunk. `prompt_of` determines how many rows count as the prompt.
    """

    def __call__(self, layers: LayerRange, rows: torch.Tensor, ends: Sequence[int]) -> torch.Tensor: ...


def agrees(passes: Passes, run: Chunks) -> bool:
    """Whether a chunked run with a KV cache matches a single pass of the model without a cache.

    ``run`` processes the test input as two chunks followed by a single token.
    """
    skeleton = passes.skeleton
    layers, rows, ends = _chunked_sample(passes)
    implementation = skeleton.config._attn_implementation
    with _small_windows(skeleton):
        try:
            chunked = run(layers, rows, ends)
        except _MODEL_CODE_ERRORS:
            return False
        skeleton.model.set_attn_implementation("eager")
        try:
            plain = passes.residual(layers, rows, torch.arange(len(rows))[None], None)
        except _MODEL_CODE_ERRORS as reason:
            raise ModelRefused(f"{skeleton.config.model_type} does not run as layers {layers}: {reason}") from None
        finally:
            skeleton.model.set_attn_implementation(implementation)
    return _rows_match(skeleton, chunked, plain, passes.embed(rows) if skeleton.first else rows)


def comparison(passes: Passes, run: Chunks) -> Callable[[], bool]:
    """Compute a sample input now, and return a function that checks the model against that result later.

    The function computes the sample again, and returns whether the two results match up to rounding.
    """
    layers, rows, ends = _chunked_sample(passes)
    before, entered = run(layers, rows, ends), passes.embed(rows) if passes.skeleton.first else rows
    return lambda: _rows_match(passes.skeleton, run(layers, rows, ends), before, entered)


def _chunked_sample(passes: Passes) -> tuple[LayerRange, torch.Tensor, list[int]]:
    """Return the arguments for a `Chunks` test run that processes two chunks and then a single token."""
    skeleton = passes.skeleton
    rows = sample_rows(skeleton, skeleton.at_most(_TRIAL_ROWS))
    total = len(rows)
    passes.set_prompt_length(prompt_of(total))
    ends = sorted({max(1, total * 3 // 5), max(1, total - 1), total})
    return sample_range(skeleton), rows if skeleton.first else rows * _TRIAL_SCALE, ends


def _rows_match(skeleton: Skeleton, chunked: torch.Tensor, plain: torch.Tensor, entered: torch.Tensor) -> bool:
    tolerance = _INT8_TOLERANCE if skeleton.dtype == "int8" else _TOLERANCE[skeleton.torch_dtype]
    moved = plain.float() - entered.float()
    error = (chunked.float() - plain.float()).norm(dim=-1)
    # Also allow for rounding in the residual addition. If a layer's contribution is small, as with untrained weights,
    # that error alone would exceed the relative tolerance.
    rounding = torch.finfo(skeleton.torch_dtype).eps / 2 * plain.float().norm(dim=-1)
    wrong = (error > tolerance * moved.norm(dim=-1) + rounding + 1e-6) | ~error.isfinite()
    allowed = 0 if skeleton.torch_dtype == torch.float32 else _MAX_OUTLIER_FRACTION * len(plain)
    return int(wrong.sum()) <= allowed


def sample_output(passes: Passes) -> tuple[torch.Tensor, torch.Tensor] | None:
    """Run a few sample rows and return (output, input), or None if the layers fail.

    The model stays restricted to the sampled layers afterwards (see `Passes.focus`).
    """
    skeleton = passes.skeleton
    rows = sample_rows(skeleton, skeleton.at_most(_SAMPLE_ROWS))
    passes.set_prompt_length(len(rows))
    try:
        entered = passes.embed(rows) if skeleton.first else rows
        made = passes.residual(sample_range(skeleton), rows, torch.arange(len(rows))[None], None)
    except _MODEL_CODE_ERRORS:
        return None
    return made.float(), entered.float()


def near(skeleton: Skeleton, got: torch.Tensor, expected: torch.Tensor, entered: torch.Tensor) -> bool:
    """Whether ``got`` matches ``expected`` up to rounding, relative to how much the layers changed their input ``entered``."""
    tolerance = _INT8_TOLERANCE if skeleton.dtype == "int8" else _TOLERANCE[skeleton.torch_dtype]
    rounding = torch.finfo(skeleton.torch_dtype).eps / 2 * expected.norm()
    # A NaN result makes this comparison false, and so counts as a mismatch.
    return bool((got - expected).norm() <= tolerance * (expected - entered).norm() + rounding)


@contextmanager
def _small_windows(skeleton: Skeleton) -> Iterator[None]:
    """Temporarily shrink the sliding windows below the test's length, so that the test exercises them."""
    holders = {id(skeleton.config): skeleton.config, id(skeleton.decoder.config): skeleton.decoder.config}
    owners = [*holders.values(), *(module for layer in skeleton.layers for module in layer.modules())]
    saved = [
        (owner, owner.sliding_window) for owner in owners if isinstance(getattr(owner, "sliding_window", None), int)
    ]
    for owner, _ in saved:
        owner.sliding_window = _TRIAL_WINDOW
    try:
        yield
    finally:
        for owner, window in saved:
            owner.sliding_window = window


def _rope_types(config: Any) -> set[str]:
    parameters = getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None) or {}
    nested = [value for value in parameters.values() if isinstance(value, dict)]
    found = {layer.get("rope_type", layer.get("type")) for layer in [parameters, *nested]}
    return {kind for kind in found if isinstance(kind, str)}
