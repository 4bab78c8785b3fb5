"""Drop-in replacements for `torch.nn.Linear` and mixture-of-experts (MoE) layers.

The linear variants are prepacked bf16, memory-mapped bf16, int8, and fixed row blocks. Prepacking gives oneDNN a
private copy in its own layout, which is about twice as fast for small batches on CPUs with bf16 instructions. It uses
private torch operators, so each shape is tested and keeps the plain linear on failure. int8 weights have one scale per
output row. `determinism` finds how many rows a kernel sums in a fixed order, and blocks of that size are
batch-invariant.

The int8 kernel reads half as many bytes, but its run time grows with every row. The same is true of the bf16 kernel on
CPUs without bf16 instructions, where 128 rows were measured to take ten times as long as in a native dtype. Prefill
(`prefill_mode`) therefore upcasts (*widens*) the weights on the fly, one cache-sized tile at a time. The choice of path
depends only on a row's position in its session.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from torch import nn
from torch.nn import functional
from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS
from transformers.pytorch_utils import Conv1D

from meshd.errors import ModelRefused
from meshd.inference.torch_engine import devices

# The int8 kernel's input width is padded to a multiple of this. With other widths, the kernel reads out of bounds and
# crashes.
_INT8_GRAIN = 16
UNLIMITED = 1 << 30  # With this block size, a batch is never split into blocks.
# Weights are upcast in tiles of this size, so that a tile and its source both fit in a CPU core's cache.
_TILE_BYTES: Final = 2 << 20
_GPU_TILE_WEIGHTS: Final = 16 << 20  # A GPU dequantises this many weights at a time, to bound scratch memory.
# float32 batches are padded to this many rows, because smaller batches would use different kernels.
_MIN_FP32_ROWS: Final = 4
# This is true inside `prefill_mode`.
_prompts: Final[ContextVar[bool]] = ContextVar("_prompts", default=False)
# A `Swap` is a factory that builds a replacement for one linear layer, or for several that share an input.
Swap = Callable[..., nn.Module | None]

# These MoE router modules are never replaced, because they are small and int8 would degrade expert selection.
ROUTER_NAMES = frozenset({"gate", "router", "shared_expert_gate"})


@dataclass(frozen=True, slots=True)
class WeightFacts:
    """The dtype, device and shape of a weight tensor that has been freed.

    This object takes the weight's place, because some modules read its dtype. Computing with it raises an error,
    whereas a tensor without storage would silently give garbage.
    """

    dtype: torch.dtype
    device: torch.device
    shape: torch.Size

    @classmethod
    def of(cls, weight: torch.Tensor) -> WeightFacts:
        return cls(weight.dtype, weight.device, weight.shape)


class RowBlocks(nn.Module):
    """The base class of the replacements for `nn.Linear`.

    It flattens its input, and multiplies at most ``rows`` rows at a time by calling `product`.
    """

    in_features: int
    out_features: int
    rows: int

    def like(self, linear: nn.Linear) -> nn.Module:
        """Return a replacement layer of the same class as this one, with the weights of ``linear``."""
        return type(self)(linear)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.run(x.reshape(-1, self.in_features)).view(*x.shape[:-1], self.out_features)

    def run(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the weights in batch-invariant blocks: ``[n, in] -> [n, out]``."""
        return self.product(flat) if flat.shape[0] <= self.rows else in_blocks(self.product, flat, self.rows)

    def product(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the weights in one call: ``[n, in] -> [n, out]``."""
        raise NotImplementedError


class PrepackedLinear(RowBlocks):
    """A bf16 linear layer whose weight is prepacked in oneDNN's layout."""

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        self.in_features, self.out_features = linear.in_features, linear.out_features
        self.bias = linear.bias
        self.packed = torch.ops.mkldnn._reorder_linear_weight(linear.weight.detach().contiguous(), 1)
        self.weight = WeightFacts.of(linear.weight)
        self.nbytes = linear.weight.nbytes
        self.rows = UNLIMITED

    def product(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the weights in one call: ``[n, in] -> [n, out]``."""
        return torch.ops.mkldnn._linear_pointwise(flat, self.packed, self.bias, "none", [], "")


class DualPathLinear(RowBlocks):
    """A linear layer that uses its stored weights for decode, and upcasts them for prefill."""

    widened: Widened | None

    def run(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the weights, which are upcast during prefill: ``[n, in] -> [n, out]``."""
        return self.widened.run(flat) if self.widened is not None and _prompts.get() else super().run(flat)

    def wide_tiles(self, dtype: torch.dtype, rows: int) -> Iterator[torch.Tensor]:
        """Yield the weights ``[out, in]`` converted to ``dtype``, in tiles of at most ``rows`` rows."""
        raise NotImplementedError


class Int8Linear(DualPathLinear):
    """A linear layer with int8 weights and one scale per output row. Activations stay in bf16."""

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        self.in_features, self.out_features = linear.in_features, linear.out_features
        self.bias = linear.bias
        weight = linear.weight.detach().float()
        # The scale is rounded before the weights are divided by it, because outputs are multiplied by the rounded
        # scale. Otherwise a row could be off by 0.5 %. In a measurement, this raised the greedy tokens that match bf16
        # from 94.4 % to 95.2 %.
        scales = (weight.abs().amax(1) / 127).clamp_min(1e-12).to(linear.weight.dtype)
        quantised = (weight / scales.float()[:, None]).round().clamp(-127, 127).to(torch.int8)
        self.weight = WeightFacts.of(linear.weight)
        self.missing = -linear.in_features % _INT8_GRAIN
        quantised = functional.pad(quantised, (0, self.missing))
        self.register_buffer("quantised", quantised, persistent=False)
        self.register_buffer("scales", scales, persistent=False)
        self.nbytes = quantised.nbytes
        self.rows = UNLIMITED
        self.widened = Widened(self)

    def product(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the weights in one call: ``[n, in] -> [n, out]``."""
        if self.missing:
            flat = functional.pad(flat, (0, self.missing))
        out = torch._weight_int8pack_mm(flat, self.quantised, self.scales)
        return out if self.bias is None else out + self.bias

    def wide_tiles(self, dtype: torch.dtype, rows: int) -> Iterator[torch.Tensor]:
        scales = self.scales.to(dtype)[:, None]
        for part, scale in zip(self.quantised.split(rows), scales.split(rows), strict=True):
            yield part[:, : self.in_features] * scale


class GpuInt8Linear(Int8Linear):
    """A linear layer that dequantises its int8 weights for every matmul, as torch has no int8 kernel for all GPUs."""

    def product(self, flat: torch.Tensor) -> torch.Tensor:
        """Dequantise the weights and multiply rows by them: ``[n, in] -> [n, out]``."""
        tiles = self.wide_tiles(flat.dtype, max(1, _GPU_TILE_WEIGHTS // self.in_features))
        out = torch.cat([functional.linear(flat, tile) for tile in tiles], 1)
        return out if self.bias is None else out + self.bias


class StoredLinear(DualPathLinear):
    """A linear layer whose bf16 weights are memory-mapped from the checkpoint. It may fuse several layers that share an input."""

    def __init__(self, *parts: nn.Linear) -> None:
        super().__init__()
        self.in_features, self.out_features = parts[0].in_features, sum(part.out_features for part in parts)
        self.weight = parts[0].weight
        self.others = nn.ParameterList(part.weight for part in parts[1:])
        self.bias = _joined_bias(parts)
        self.rows = UNLIMITED
        self._parts = [(part.weight.detach(), part.bias) for part in parts]
        self.widened = Widened(self)

    def product(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the weights in one call: ``[n, in] -> [n, out]``."""
        made = [functional.linear(flat, weight, bias) for weight, bias in self._parts]
        return made[0] if len(made) == 1 else torch.cat(made, 1)

    def wide_tiles(self, dtype: torch.dtype, rows: int) -> Iterator[torch.Tensor]:
        for weight, _ in self._parts:
            for part in weight.split(rows):
                yield part.to(dtype)


class Widened(RowBlocks):
    """Wraps a linear layer, and upcasts its weights to a fast native dtype only during the multiplication."""

    def __init__(self, narrow: DualPathLinear) -> None:
        super().__init__()
        self.in_features, self.out_features = narrow.in_features, narrow.out_features
        self.bias = narrow.bias
        self.rows = UNLIMITED
        self._tiles = narrow.wide_tiles
        self._narrow = type(narrow)
        self._dtype, self._fewest = (torch.bfloat16, 2) if prepacks() else (torch.float32, _MIN_FP32_ROWS)

    def like(self, linear: nn.Linear) -> nn.Module:
        return Widened(self._narrow(linear))

    def run(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the upcast weights: ``[n, in] -> [n, out]``.

        Each tile of weights is applied to all rows before the next tile is upcast.
        """
        out = flat.new_empty(len(flat), self.out_features)
        wide, start = flat.to(self._dtype), 0
        for weight in self._tiles(self._dtype, max(1, _TILE_BYTES // (self._dtype.itemsize * self.in_features))):
            end = start + len(weight)
            made = in_blocks(partial(functional.linear, weight=weight), wide, self.rows, self._fewest)
            out[:, start:end] = made if self.bias is None else made.add_(self.bias[start:end])
            start = end
        return out


def prepacks() -> bool:
    """Whether oneDNN supports bf16 matmuls on this CPU, as with AVX-512. If not, fp32 matmuls are faster."""
    supported = getattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", None)
    return supported is not None and bool(supported())


@contextmanager
def prefill_mode() -> Iterator[None]:
    """Make the linear layers use their prefill path, with upcast weights, inside this ``with`` block."""
    token = _prompts.set(True)
    try:
        yield
    finally:
        _prompts.reset(token)


class BlockedLinear(RowBlocks, nn.Linear):
    """An ordinary linear layer that multiplies at most ``rows`` rows at a time, and pads a single leftover row."""

    def __init__(self, linear: nn.Linear) -> None:
        nn.Module.__init__(self)
        self.in_features, self.out_features = linear.in_features, linear.out_features
        self.weight, self.bias = linear.weight, linear.bias
        self.rows = UNLIMITED

    def product(self, flat: torch.Tensor) -> torch.Tensor:
        """Multiply rows by the weights in one call: ``[n, in] -> [n, out]``."""
        return functional.linear(flat, self.weight, self.bias)


def in_blocks(run: Callable[[torch.Tensor], Any], flat: torch.Tensor, rows: int, fewest: int = 2) -> Any:
    """Apply ``run`` to ``flat`` in blocks of ``rows`` rows, and concatenate the outputs.

    ``run`` may return a tensor or a tuple of tensors. The last block is padded to at least ``fewest`` rows.
    """
    last = len(flat) % rows
    whole = functional.pad(flat, (0, 0, 0, fewest - last)) if 0 < last < fewest else flat
    parts = [run(block) for block in whole.split(rows)]
    if isinstance(parts[0], tuple):
        return tuple(torch.cat(outputs)[: len(flat)] for outputs in zip(*parts, strict=True))
    return (torch.cat(parts) if len(parts) > 1 else parts[0])[: len(flat)]


def joined(parts: Sequence[nn.Linear]) -> nn.Linear:
    """Fuse linear layers that share an input into one layer."""
    if len(parts) == 1:
        return parts[0]
    whole = nn.Linear(1, 1, bias=False)
    whole.weight = nn.Parameter(torch.cat([part.weight.detach() for part in parts]), requires_grad=False)
    whole.out_features, whole.in_features = whole.weight.shape
    whole.bias = _joined_bias(parts)
    return whole


def _joined_bias(parts: Sequence[nn.Linear]) -> nn.Parameter | None:
    biases = [part.bias for part in parts if part.bias is not None]
    if len(biases) < 2:
        return biases[0] if biases else None
    return nn.Parameter(torch.cat([bias.detach() for bias in biases]), requires_grad=False)


def replace_conv1d(root: nn.Module) -> None:
    """Replace GPT-2's `Conv1D` layers, which are transposed linear layers, with `nn.Linear`.

    They can then be prepacked and run in blocks like any other linear layer.
    """
    for owner in root.modules():
        for name, child in list(owner.named_children()):
            if isinstance(child, Conv1D):
                linear = nn.Linear(1, 1, bias=child.bias is not None)
                linear.in_features, linear.out_features = child.weight.shape
                linear.weight = nn.Parameter(child.weight.detach().T.contiguous(), requires_grad=False)
                linear.bias = child.bias
                setattr(owner, name, linear)


def routers(root: nn.Module) -> Iterator[nn.Module]:
    """Yield the MoE router modules that are not `nn.Linear` layers.

    They are recognised as leaf modules that have a 2-D ``weight`` and are not per-head norms.
    """
    for module in root.modules():
        matrix = module._parameters.get("weight")
        known = isinstance(module, nn.Linear | nn.Embedding | nn.modules.conv._ConvNd) or any(
            hasattr(module, epsilon) for epsilon in ("variance_epsilon", "eps")
        )
        if matrix is not None and matrix.dim() == 2 and not known and not any(True for _ in module.children()):
            yield module


def linears(root: nn.Module) -> Iterator[tuple[nn.Module, str, nn.Module]]:
    """Yield (parent, attribute name, module) for every original or replacement linear under ``root``."""
    for owner in root.modules():
        for name, child in owner.named_children():
            if isinstance(child, nn.Linear | RowBlocks):
                yield owner, name, child


def prepack(*parts: nn.Linear) -> nn.Module | None:
    """Fuse linear layers into one with prepacked bf16 weights. Returns None if that is unsupported or gives wrong results."""
    linear = joined(parts)
    if linear.weight.dtype != torch.bfloat16:
        return None
    try:
        packed = PrepackedLinear(linear)
        probe = torch.linspace(-1, 1, 2 * linear.in_features).to(torch.bfloat16).view(2, -1)
        if _close(packed(probe), functional.linear(probe, linear.weight, linear.bias)):
            return packed
    except (RuntimeError, AttributeError, NotImplementedError):
        pass
    return None


def quantise(*parts: nn.Linear) -> nn.Module | None:
    """Fuse linear layers into one with int8 weights. Raises ModelRefused if torch has no int8 kernel on this machine."""
    linear = joined(parts)
    try:
        small = Int8Linear(linear)
        small(torch.zeros(2, linear.in_features, dtype=linear.weight.dtype))
    except (RuntimeError, AttributeError, NotImplementedError) as error:
        raise ModelRefused(f"int8 does not work here: {str(error).splitlines()[0]}; use bf16") from None
    return small


def on_gpu(*parts: nn.Linear, device: torch.device, int8: bool) -> nn.Module:
    """Fuse linear layers into one on the host, quantise it if ``int8`` is set, and move it to the GPU ``device``."""
    made = (GpuInt8Linear if int8 else BlockedLinear)(joined(parts))
    devices.move(made, device)
    return made


def swap(root: nn.Module, make: Swap) -> int:
    """Replace each `nn.Linear` under ``root`` with ``make(layer)``, and return how many were replaced.

    A layer stays unchanged if ``make`` returns None.
    """
    made = 0
    for owner, name, child in list(linears(root)):
        if type(child) is nn.Linear and name not in ROUTER_NAMES:
            new = make(child)
            if new is not None:
                setattr(owner, name, new)
                made += 1
    return made


def _close(got: torch.Tensor, expected: torch.Tensor) -> bool:
    error = (got.float() - expected.float()).norm()
    return bool(error <= 0.02 * expected.float().norm() + 1e-6)


# --- Batch-invariant mixture of experts ---
# transformers passes an expert any number of rows, but a single row or more than 32 select different kernels. Here
# every expert gets 2 to 32 rows at a time, and always 32 on a GPU. A row's expert outputs are summed in selection
# order, so order and rounding match transformers' grouped matmuls.

NAME: Final = "meshd_experts"
# An expert's batch is padded to this many tokens on the CPU, because a single token would select another kernel.
_MIN_ROWS: Final = 2
# An expert processes at most this many tokens at a time, because larger batches change the kernels' summation order.
_MAX_ROWS: Final = 32


def use_experts(model: Any) -> None:
    """Make every mixture-of-experts layer of ``model`` use the batch-invariant function `experts`."""
    for module in model.modules():
        if hasattr(module, "is_transposed") and hasattr(module, "has_gate") and hasattr(module, "config"):
            module.config._experts_implementation = NAME


def experts(module: Any, hidden: torch.Tensor, chosen: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Return the weighted sum of the outputs of each row's selected experts.

    ``hidden`` and the result are ``[n, H]``. ``chosen`` and ``weights`` are ``[n, k]``.
    """
    picks = chosen.shape[-1]
    flat = chosen.reshape(-1)
    order = torch.argsort(flat, stable=True)
    parts: torch.Tensor | None = None
    start = 0
    for expert, count in enumerate(torch.bincount(flat, minlength=module.num_experts).tolist()):
        if count == 0 or expert >= module.num_experts:
            continue
        places = order[start : start + count]
        start += count
        rows = hidden[places // picks]
        out = in_blocks(partial(_expert, module, expert), rows, _MAX_ROWS, _MIN_ROWS if rows.is_cpu else _MAX_ROWS)
        if parts is None:
            parts = out.new_empty(len(flat), out.shape[-1])
        parts[places] = out
    if parts is None:
        return torch.zeros_like(hidden)
    weighted = parts.view(*chosen.shape, -1) * weights.view(*chosen.shape, 1)
    return weighted.sum(1).to(hidden.dtype)  # torch accumulates this sum in fp32 for any dtype.


def _expert(module: Any, expert: int, rows: torch.Tensor) -> torch.Tensor:
    up = module.gate_up_proj if module.has_gate else module.up_proj
    up_bias = (
        (module.gate_up_proj_bias if module.has_gate else module.up_proj_bias)[expert] if module.has_bias else None
    )
    middle = _matmul(rows, up[expert], up_bias, module.is_transposed)
    middle = module._apply_gate(middle) if module.has_gate else module.act_fn(middle)
    out = _matmul(
        middle,
        module.down_proj[expert],
        module.down_proj_bias[expert] if module.has_bias else None,
        module.is_transposed,
    )
    return module.post_expert_norm(out) if module.has_post_expert_norm else out


def _matmul(rows: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, transposed: bool) -> torch.Tensor:
    out = functional.linear(rows, weight.T if transposed else weight)
    # The bias is added separately, because transformers' grouped matmuls round before adding it.
    return out if bias is None else out.add_(bias)


ALL_EXPERTS_FUNCTIONS.register(NAME, experts)
