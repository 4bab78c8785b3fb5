"""Fused layers for the Llama family, with one matmul for Q, K and V, and one for gate and up.

This covers decoders of the form norm, attention, add, norm, gated SiLU, add: Llama, Mistral, Qwen2 and Qwen3 (which
also has QK norm). The fused layers compute the same as transformers' modules with about a third of the operators.
Prepacked and int8 weights are private copies, so they must fit in memory. Attention and the KV cache come from
`attention` and `kv`.

Norms and RoPE match transformers bit for bit. Omitting one rounding step left a quarter of a norm's outputs one bit
off. Only 21 of 48 responses from small random bf16 models then matched transformers, instead of the 32 that
transformers itself matches when run without a cache.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import nn
from torch.nn import functional

from meshd.inference.torch_engine.attention import (
    AttentionParams,
    BlockCall,
    Call,
    GroupCall,
    RowCall,
    StepLayout,
    attend_block,
)
from meshd.inference.torch_engine.devices import HOST
from meshd.inference.torch_engine.linears import Swap, linears
from meshd.inference.torch_engine.model import Skeleton
from meshd.vocabulary import LayerRange

# --- one step, prepared for all layers --------------------------------------------------------------------------------
# Layers of one shape differ only in which part of a session's buffer they use, so all KV views are sliced at the start of a step.
# Slicing in every layer took a third of a decode step (measured, one session).

Attend = Callable[[int, torch.Tensor], None]


@dataclass(frozen=True, slots=True)
class Shape:
    """The attention shape that all layers share: query heads, KV heads (``groups``) and head width."""

    heads: int
    groups: int
    width: int

    @property
    def each(self) -> int:
        """The number of query heads per KV head."""
        return self.heads // self.groups


class UniformStep:
    """The attention state for one batched forward pass through layers that all have the same shape.

    The closures that `_prepare` builds must not refer to this object. A reference cycle would keep the sessions alive
    until the next garbage collection, which was measured to retain hundreds of megabytes under load.
    """

    def __init__(self, layout: StepLayout, shape: Shape, like: torch.Tensor) -> None:
        self._layout = layout
        self._shape = shape
        segments = layout.segments
        self._sizes: Final = [s.n for s in segments] + ([layout.idle] if layout.idle else [])
        self._mixed = like.new_zeros(sum(self._sizes), shape.heads, shape.width)  # Padding rows stay zero.
        self._flat = self._mixed.view(len(self._mixed), -1)
        self._attends: dict[int | None, list[Attend]] = {}
        places = []
        for s in segments:
            whole = s.state.buffer_for(s.end, shape.groups, shape.width, like)
            places.append(whole[:, :, :, s.start : s.end].permute(0, 3, 1, 2, 4).unbind(0))
        self._places: Final = list(zip(*places, strict=True))

    def mix(self, layer: int, turned: torch.Tensor, recipe: AttentionParams) -> torch.Tensor:
        """Cache the new keys and values, and return the attention output ``[T, heads * width]``.

        ``turned`` holds Q, K and V after RoPE, shaped ``[T, heads + 2 * groups, width]``. The next call overwrites the
        result.
        """
        shape = self._shape
        rows = turned.shape[0]
        queries = turned.narrow(1, 0, shape.heads)
        both = turned.narrow(1, shape.heads, 2 * shape.groups).view(rows, 2, shape.groups, shape.width)
        parts = both.split(self._sizes) if len(self._sizes) > 1 else (both,)
        for place, part in zip(self._places[layer], parts, strict=False):  # Padding rows are not cached.
            place.copy_(part)
        attends = self._attends.get(recipe.window)
        if attends is None:
            attends = self._attends[recipe.window] = self._prepare(recipe)
        for attend in attends:
            attend(layer, queries)
        return self._flat

    def _prepare(self, recipe: AttentionParams) -> list[Attend]:
        return [
            self._attend(call, recipe)
            for call in self._layout.calls(recipe.window, self._mixed.dtype, self._shape.each, self._mixed.device)
        ]

    def _attend(self, call: Call, recipe: AttentionParams) -> Attend:
        match call:
            case RowCall():
                return self._rows(call, recipe.scale)
            case GroupCall():
                return self._group(call, recipe.scale)
            case BlockCall():
                return self._block(call, recipe)

    def _rows(self, call: RowCall, scale: float) -> Attend:
        shape, rows = self._shape, call.rows
        n = rows.stop - rows.start
        target = self._mixed[rows].view(n, shape.groups, shape.each, shape.width)
        held = call.state.buffer_for(call.keys.start, shape.groups, shape.width, self._mixed)[:, :, None, :, call.keys]
        keys, values = (part.expand(-1, n, -1, -1, -1).unbind(0) for part in held.unbind(1))

        def attend(layer: int, queries: torch.Tensor) -> None:
            asked = queries[rows].view(n, shape.groups, shape.each, shape.width)
            seen = functional.scaled_dot_product_attention(
                asked, keys[layer], values[layer], attn_mask=call.mask, scale=scale
            )
            target.copy_(seen)

        return attend

    def _group(self, call: GroupCall, scale: float) -> Attend:
        shape, n = self._shape, len(call.states)
        held = [
            state.buffer_for(call.keys.start, shape.groups, shape.width, self._mixed)[:, :, :, call.keys].unbind(0)
            for state in call.states
        ]
        by_layer = list(zip(*held, strict=True))

        rows, mixed = _as_slice(call.rows), self._mixed

        def attend(layer: int, queries: torch.Tensor) -> None:
            asked = queries[rows].view(n, shape.groups, shape.each, shape.width)
            keys, values = torch.stack(by_layer[layer], 1).unbind(0)
            seen = functional.scaled_dot_product_attention(asked, keys, values, attn_mask=call.mask, scale=scale)
            mixed[rows] = seen.reshape(n, shape.heads, shape.width)

        return attend

    def _block(self, call: BlockCall, recipe: AttentionParams) -> Attend:
        mixed = self._mixed

        def attend(layer: int, queries: torch.Tensor) -> None:
            mixed[call.rows] = attend_block(call, layer, queries[call.rows], recipe)

        return attend


def _as_slice(rows: torch.Tensor) -> torch.Tensor | slice:
    """Return the row indices as a slice if they are contiguous, which avoids a gather."""
    first, n = int(rows[0]), len(rows)
    return slice(first, first + n) if torch.equal(rows.cpu(), torch.arange(first, first + n)) else rows


# --- fused layers -----------------------------------------------------------------------------------------------------

# The layers of these architectures can be fused.
FAMILY: Final = frozenset({"llama", "mistral", "qwen2", "qwen3"})

# This is part of the arithmetic fingerprint. Increment it whenever these layers change their rounding.
ARITHMETIC: Final = "fused 3"
# The table of RoPE cosines and sines grows in steps of this many positions.
_TABLE_STEP: Final = 1024

Half = Callable[..., torch.Tensor]


class FusedLayer(nn.Module):
    """One decoder layer with fused QKV and gate/up matmuls. The output and down projections stay separate."""

    def __init__(self, layer: Any, shape: Shape, make: Swap, device: torch.device) -> None:
        super().__init__()
        attention, mlp = layer.self_attn, layer.mlp
        self.shape = shape
        self.middle = mlp.gate_proj.out_features
        self.qkv = _made(make, attention.q_proj, attention.k_proj, attention.v_proj)
        self.out = _made(make, attention.o_proj)
        self.gate_up = _made(make, mlp.gate_proj, mlp.up_proj)
        self.down = _made(make, mlp.down_proj)
        self.norms = Norm.of(layer.input_layernorm, device), Norm.of(layer.post_attention_layernorm, device)
        self.head_norm = _head_norm(attention, shape, device) if hasattr(attention, "q_norm") else None
        window = getattr(attention, "sliding_window", None)
        if not hasattr(attention, "sliding_window") and attention.config.model_type == "mistral":
            window = attention.config.sliding_window  # Mistral keeps the window size only in its config.
        self.recipe = AttentionParams(attention.scaling, window=window)

    def bound(self) -> tuple[Half, AttentionParams, Half]:
        """Return (the function to run before attention, the attention parameters, the function to run after attention).

        The functions are closures, because ``nn.Module`` attribute lookups cost as much as the small operators.
        """
        shape, middle, head_norm = self.shape, self.middle, self.head_norm
        qkv, out, gate_up, down = (part.run for part in (self.qkv, self.out, self.gate_up, self.down))
        before, between = self.norms
        all_heads = shape.heads + 2 * shape.groups

        def enter(x: torch.Tensor, cos: torch.Tensor, sin: torch.Tensor) -> torch.Tensor:
            rows = qkv(before(x)).view(-1, all_heads, shape.width)
            if head_norm is not None:
                asking, values = rows.split((shape.heads + shape.groups, shape.groups), 1)
                rows = torch.cat((head_norm(asking), values), 1)
            return _apply_rope(rows, cos, sin)

        def leave(x: torch.Tensor, mixed: torch.Tensor) -> torch.Tensor:
            x = out(mixed).add_(x)
            gate, up = gate_up(between(x)).view(-1, 2, middle).unbind(1)  # `unbind` is twice as fast as `split` here.
            return down(functional.silu(gate).mul_(up)).add_(x)

        return enter, self.recipe, leave


class FusedLayers(nn.Module):
    """The fused form of a stage's layers, with the embedding and output head if the stage has them.

    ``make`` must put its linears on ``device``. The embedding is only a lookup, so it stays on the host.
    """

    def __init__(self, skeleton: Skeleton, make: Swap, device: torch.device = HOST) -> None:
        super().__init__()
        self._device = device
        # This maps each batch size to its CUDA graph runner (`graphs.LayerGraphs.run`).
        self.graphs: dict[int, Callable[..., torch.Tensor]] = {}
        config = skeleton.config
        width = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
        attention = skeleton.layers[0].self_attn
        self.shape = Shape(attention.q_proj.out_features // width, attention.k_proj.out_features // width, width)
        self.held = skeleton.held
        self.layers = nn.ModuleList(FusedLayer(layer, self.shape, make, device) for layer in skeleton.layers)
        self._embedding = skeleton.decoder.embed_tokens if skeleton.first else None
        self._norm = Norm.of(skeleton.decoder.norm, device) if skeleton.last else None
        self.head = _made(make, skeleton.model.get_output_embeddings()) if skeleton.last else None
        self._runs = [layer.bound() for layer in self.layers]
        self._angles = RopeCache(skeleton.decoder.rotary_emb, self.shape, skeleton.torch_dtype)

    def release(self, skeleton: Skeleton) -> None:
        """Free the weights of the original transformers layers, which the fused layers have replaced."""
        for layer in skeleton.layers:
            for _, _, child in linears(layer):
                child.weight = nn.Parameter(child.weight.detach().to("meta"), requires_grad=False)

    def residual(self, layers: LayerRange, rows: torch.Tensor, layout: StepLayout) -> torch.Tensor:
        """Run ``rows`` (token ids or hidden states) through ``layers``, and return the hidden states."""
        x = rows if rows.is_floating_point() or self._embedding is None else self._embedding(rows)
        x = x.to(self._device)
        cos, sin = self._angles.at(layout.positions()[0], self._device)
        step = UniformStep(layout, self.shape, x)
        part = slice(layers.start - self.held.start, layers.end - self.held.start)
        if recorded := self.graphs.get(len(x)):
            return recorded(part, x, step, cos, sin)
        for number, (enter, recipe, leave) in enumerate(self._runs[part]):
            x = leave(x, step.mix(number, enter(x, cos, sin), recipe))
        return x

    def logits(self, rows: torch.Tensor) -> torch.Tensor:
        """Apply the final norm and output head to the hidden states ``rows``."""
        if self.head is None or self._norm is None:
            raise LookupError("the head is not held here")
        return self.head(self._norm(rows))


class Norm:
    """An RMSNorm that rounds exactly as transformers does, both before and after applying the weight.

    The mean and epsilon share one operator, because ``mean`` converts its divisor to a tensor on every call. The first
    rounding happens as the product is stored, because a separate cast took 2.5 % of a step.
    """

    def __init__(self, weight: torch.Tensor, epsilon: float) -> None:
        self._weight = weight.detach()
        self._epsilon = torch.tensor(epsilon).to(weight.device)
        self._width = torch.tensor(float(weight.shape[-1])).to(weight.device)

    @classmethod
    def of(cls, module: Any, device: torch.device = HOST) -> Norm:
        """Make a `Norm` with the weight and epsilon of a transformers RMSNorm ``module``."""
        return cls(module.weight.to(device), module.variance_epsilon)

    def __call__(self, x: torch.Tensor) -> torch.Tensor:
        wide = x.float()  # Convert to float32 once here, so that each operator below does not have to.
        root = torch.addcdiv(self._epsilon, wide.square().sum(-1, True), self._width).rsqrt_()
        return torch.mul(wide, root, out=torch.empty_like(x)).mul_(self._weight)


class RopeCache:
    """Cache of RoPE cosines and sines for the positions seen so far, computed by the architecture's own module."""

    def __init__(self, rotary: Any, shape: Shape, dtype: torch.dtype) -> None:
        self._rotary = rotary
        self._shape = shape
        self._like = torch.zeros(1, dtype=dtype)
        self._table = torch.empty(0, 2, shape.width, dtype=dtype)

    def at(self, positions: torch.Tensor, device: torch.device = HOST) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the RoPE cosines and sines for Q, K and V, shaped ``[T, heads + 2 * groups, width]``.

        V gets the identity rotation. The sines include the sign flip of ``rotate_half``.
        """
        longest = int(positions.max()) + 1
        if longest > len(self._table):
            self._grow(longest)
        shape = self._shape
        cos, sin = self._table.index_select(0, positions).to(device).unbind(1)
        turning = (-1, shape.heads + shape.groups, -1)
        still = cos.new_ones(len(positions), shape.groups, shape.width)
        return (
            torch.cat((cos[:, None].expand(turning), still), 1),
            torch.cat((sin[:, None].expand(turning), torch.zeros_like(still)), 1),
        )

    def _grow(self, longest: int) -> None:
        end = -(-longest // _TABLE_STEP) * _TABLE_STEP
        cos, sin = self._rotary(self._like, torch.arange(len(self._table), end)[None])
        half = self._shape.width // 2
        sin = torch.cat((-sin[0, :, :half], sin[0, :, half:]), -1)
        self._table = torch.cat((self._table, torch.stack((cos[0], sin), 1)))


def fits(skeleton: Skeleton) -> bool:
    """Whether the model's layers have exactly the Llama structure, and so can be fused."""
    config = skeleton.config
    return (
        config.model_type in FAMILY
        and getattr(config, "hidden_act", None) == "silu"
        and getattr(config, "partial_rotary_factor", None) in (None, 1.0)
        and all(_has_form(layer) for layer in skeleton.layers)
    )


def _has_form(layer: Any) -> bool:
    names = {name for name, _ in layer.named_children()}
    attention = {name for name, _ in layer.self_attn.named_children()}
    mlp = {name for name, child in layer.mlp.named_children() if type(child) is nn.Linear}
    return (
        names == {"self_attn", "mlp", "input_layernorm", "post_attention_layernorm"}
        and attention - {"q_norm", "k_norm"} == {"q_proj", "k_proj", "v_proj", "o_proj"}
        and mlp == {"gate_proj", "up_proj", "down_proj"}
    )


def _made(make: Swap, *parts: Any) -> nn.Module:
    """Use the factory ``make`` to fuse linear layers that share an input into one layer."""
    made = make(*parts)
    if made is None:
        raise NotImplementedError(f"no fast product for {sum(part.out_features for part in parts)} outputs")
    return made


def _head_norm(attention: Any, shape: Shape, device: torch.device) -> Norm:
    """Combine the query and key norms into one `Norm` with per-head weights."""
    q, k = attention.q_norm, attention.k_norm
    if q.variance_epsilon != k.variance_epsilon:
        raise NotImplementedError("queries and keys are normed with different epsilons")
    weight = torch.cat((q.weight.detach().expand(shape.heads, -1), k.weight.detach().expand(shape.groups, -1)))
    return Norm(weight.to(device), q.variance_epsilon)


def _apply_rope(x: torch.Tensor, cos: torch.Tensor, sin: torch.Tensor) -> torch.Tensor:
    """Apply RoPE to ``x``; the sign of the swapped half is already in ``sin``."""
    return (x * cos).add_(x.roll(x.shape[-1] // 2, -1).mul_(sin))
