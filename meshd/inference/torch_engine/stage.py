"""The pipeline stage that runs a range of a model's layers with torch.

The stage handles tensors, session states and forward passes, but not sockets, queues, sampling or memory budgets. It is
single-threaded. Each session uses one sub-range of the loaded layers.

In deterministic mode (see `determinism`), a token's result depends only on the session's tokens and on which of them
run as prefill. It does not depend on chunking, batching or replay. The constructor raises `ModelRefused`. A step raises
`NeedRows` or `RangeNotHeld` before it computes anything.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import torch

from meshd.errors import ModelRefused, NeedRows, RangeNotHeld
from meshd.inference.torch_engine import determinism, fused, linears
from meshd.inference.torch_engine.attention import SessionRows, StepLayout, laid_out
from meshd.inference.torch_engine.devices import HOST
from meshd.inference.torch_engine.kv import GRAIN_TOKENS, PackedState, SessionState, SingleState, StageCache
from meshd.inference.torch_engine.linears import use_experts
from meshd.inference.torch_engine.model import Passes, build
from meshd.inference.torch_engine.weights import touch
from meshd.inference.worker.stage import Item
from meshd.vocabulary import LayerRange

__all__ = ["Item", "SessionState", "TorchStage"]

# The start-up benchmark measures prefill speed with this many tokens.
_MEASURED_ROWS: Final = 64


class TorchStage:
    """A pipeline stage that runs ``layers`` of the model in ``folder`` with torch on the CPU.

    ``dtype`` is auto, bf16, fp16, fp32 or int8. ``prepack`` is on, off or auto, which prepacks if the private copy of
    the weights fits in ``budget_bytes``. ``progress`` receives values from 0 to 1 during loading. `gpu_stage.GpuStage`
    is the GPU version.
    """

    device = HOST

    def __init__(
        self,
        folder: Path,
        layers: LayerRange,
        *,
        dtype: str = "auto",
        threads: int = 1,
        deterministic: bool = True,
        prepack: str = "auto",
        budget_bytes: int | None = None,
        progress: Callable[[float], None] | None = None,
    ) -> None:
        torch.set_num_threads(threads)
        report = progress or (lambda _done: None)
        self.layers = layers
        self.warnings: list[str] = []
        # These strings describe the batch-invariant block size of each kind of linear layer.
        self.blocks: list[str] = []
        self._skeleton = skeleton = build(folder, layers, dtype)
        self.dtype = skeleton.dtype
        self.num_layers = skeleton.num_layers
        self.hidden_size = int(skeleton.config.hidden_size)
        self.vocab_size = int(skeleton.config.vocab_size)
        use_experts(skeleton.model)
        linears.replace_conv1d(skeleton.model)
        named = [(skeleton.where[name], parameter) for name, parameter in skeleton.model.named_parameters()]
        touch(named, lambda done: report(0.9 * done))
        self._passes = Passes(skeleton)
        self._token_bytes: dict[LayerRange, int] = {}
        self._shapes: dict[LayerRange, tuple[list[tuple[int, int]], bool]] = {}
        self._typed_caches = True
        self._row_by_row = False
        self._widens = False
        self._fused: fused.FusedLayers | None = None
        # This maps a row count to the count after padding.
        self._computed_rows: Callable[[int], int] = lambda rows: rows
        with torch.inference_mode():
            self.packs = self._decide_packing()
            self._passes.focus(layers)
            path = self._swap_linears(prepack, budget_bytes)
            self._keep_head_narrow()
            self.private_bytes = self._count_private()
            self.deterministic = deterministic and self._prove()
            self.arith = determinism.name(
                skeleton, self.device, path=path, packs=self.packs, deterministic=self.deterministic
            )
        report(1.0)

    def state(self, layers: LayerRange | None = None) -> SessionState:
        """Create an empty session for ``layers``, or by default for all loaded layers."""
        layers = layers or self.layers
        self._check(layers)
        kind = PackedState if self.packs else SingleState
        return kind(layers, logs=layers.end < self.num_layers, token_bytes=self._token_bytes_of(layers))

    def kv_shapes(self, layers: LayerRange) -> tuple[list[tuple[int, int]], bool]:
        """Return each layer's (KV heads, head width) in a packed session, and whether all layers share one buffer."""
        self.state(layers)
        return self._shapes[layers]

    @torch.inference_mode()
    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool = True) -> list[torch.Tensor]:
        """Run all items as one batch, and return the output for the last ``emit`` rows of each.

        An output is the hidden states ``[emit, hidden]`` in the stage's dtype. If ``layers`` ends the model and
        ``logits`` is true, it is float32 logits ``[emit, vocabulary]`` instead.

        Each session is first truncated to its item's start. If one is then too short, this raises NeedRows and computes
        nothing. A session must not appear twice in one step.
        """
        self._check(layers)
        for item in items:
            item.state.truncate(item.start)
            self._drop_for_recompute(item)
        for item in items:
            if item.state.have < item.start:
                raise NeedRows(item.state.have)
        live = [item for item in items if item.n]
        head = logits and layers.end == self.num_layers
        made = dict(zip((id(item) for item in live), self._run(layers, live, head), strict=True)) if live else {}
        return [made[id(item)] if item.n else self._nothing(head) for item in items]

    @torch.inference_mode()
    def embed(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the input embeddings ``[n, hidden]`` of ``n`` token ids. Raises RangeNotHeld without layer 0."""
        if self.layers.start:
            raise RangeNotHeld("the embedding is not held here", held=self.layers)
        return self._passes.embed(ids)

    @torch.inference_mode()
    def forward(self, layers: LayerRange, rows: torch.Tensor) -> torch.Tensor:
        """Run ``rows`` through ``layers`` statelessly and return the hidden states. Layer 0 also accepts token ids."""
        self._check(layers)
        n = len(rows)
        return self._run(layers, [Item(self.state(layers), 0, n, n, n, rows)], head=False)[0]

    @torch.inference_mode()
    def lm_head(self, rows: torch.Tensor) -> torch.Tensor:
        """Return float32 logits ``[n, vocabulary]`` for final hidden states. Raises RangeNotHeld without the last layer."""
        if self.layers.end != self.num_layers:
            raise RangeNotHeld("the head is not held here", held=self.layers)
        n = len(rows)
        if idle := self._computed_rows(n) - n:
            rows = torch.cat([rows, rows.new_zeros(idle, self.hidden_size)])
        if self._fused is not None:
            return self._fused_logits(self._fused, rows, n).float()
        keep = torch.arange(len(rows))
        if not self.packs:
            return self._passes.head(rows, keep, None)[:n].cpu().float()
        last = LayerRange(self.num_layers - 1, self.num_layers)
        scratch = PackedState(last, logs=False)
        with laid_out(StepLayout([SessionRows(scratch, 0, len(rows), len(rows), 0)])) as cache:
            return self._passes.head(rows, keep, cache)[:n].cpu().float()

    def measure(self) -> tuple[float, float]:
        """Return the milliseconds per layer for one decode row and for a 64-row prefill chunk.

        Each value is the median of three runs. If the model's context is too short, a smaller chunk is measured and
        scaled up.
        """
        one: list[float] = []
        many: list[float] = []
        chunk = max(1, self._skeleton.at_most(_MEASURED_ROWS + 1) - 1)
        rows = determinism.sample_rows(self._skeleton, chunk + 1)
        for _ in range(3):
            state = self.state()
            for samples, start, end in ((many, 0, chunk), (one, chunk, chunk + 1)):
                began = time.perf_counter()
                self.step(self.layers, [Item(state, start, end - start, 1, chunk, rows[start:end])])
                samples.append((time.perf_counter() - began) * 1e3 / len(self.layers))
        return sorted(one)[1], sorted(many)[1] * _MEASURED_ROWS / chunk

    def _check(self, layers: LayerRange) -> None:
        if not self.layers.covers(layers):
            raise RangeNotHeld(f"layers {layers} are not held here", held=self.layers)

    def _nothing(self, head: bool) -> torch.Tensor:
        if head:
            return torch.empty(0, self.vocab_size)
        return torch.empty(0, self.hidden_size, dtype=self._skeleton.torch_dtype)

    def _run(self, layers: LayerRange, items: Sequence[Item], head: bool) -> list[torch.Tensor]:
        """Run the items and return their outputs.

        If the linears have a separate prefill path (see `linears`), prefill and decode rows run in separate passes.
        """
        run = self._run_packed if self.packs else self._run_single
        if not self._widens:
            return run(layers, items, head)
        parts = [item.split() for item in items]
        prompts, answers = ([part for part in kind if part is not None] for kind in zip(*parts, strict=True))
        with linears.prefill_mode():
            begun = iter(run(layers, prompts, head) if prompts else ())
        ended = iter(run(layers, answers, head) if answers else ())
        out = [
            [next(made) for part, made in zip(both, (begun, ended), strict=True) if part is not None] for both in parts
        ]
        return [torch.cat(rows) if len(rows) > 1 else rows[0] for rows in out]

    # --- packed -------------------------------------------------------------------------------------------------------

    def _lay_out(self, items: Sequence[Item]) -> tuple[StepLayout, torch.Tensor]:
        """Return the step's layout and its concatenated input rows, padded as `determinism` requires."""
        segments: list[SessionRows] = []
        offset = 0
        for item in items:
            if not isinstance(item.state, PackedState):
                raise TypeError("the state is not one of this stage")
            segments.append(SessionRows(item.state, item.start, item.n, item.prompt_len, offset))
            offset += item.n
        rows = items[0].rows if len(items) == 1 else torch.cat([item.rows for item in items])
        if idle := self._pass_rows(items[0], offset) - offset:
            rows = torch.cat([rows, rows.new_zeros(idle, *rows.shape[1:])])
        return StepLayout(segments, idle), rows

    def _pass_rows(self, _first: Item, rows: int, /) -> int:
        """Return the batch size of a forward pass over ``rows`` tokens, including padding."""
        return self._computed_rows(rows)

    def _fused_logits(self, layers: fused.FusedLayers, rows: torch.Tensor, n: int) -> torch.Tensor:
        """Return the logits for the first ``n`` hidden states in ``rows``, as a CPU tensor."""
        return layers.logits(rows)[:n]

    def _packed_residual(self, layers: LayerRange, items: Sequence[Item]) -> torch.Tensor:
        layout, rows = self._lay_out(items)
        if self._fused is not None:
            return self._fused.residual(layers, rows, layout).cpu()
        with laid_out(layout) as cache:
            return self._passes.residual(layers, rows, layout.positions(), cache)

    def _run_packed(self, layers: LayerRange, items: Sequence[Item], head: bool) -> list[torch.Tensor]:
        keep = [slice(0, 0)] * len(items)
        offset = 0
        for i, item in enumerate(items):
            keep[i] = slice(offset + item.n - item.emit, offset + item.n)
            offset += item.n
        if head and any(item.emit for item in items):
            out = self._packed_logits(layers, items, keep)
        else:
            residual = self._packed_residual(layers, items)
            out = self._split_residual(items, residual, head)
        for item in items:
            item.state.have = item.start + item.n
        return out

    def _packed_logits(self, layers: LayerRange, items: Sequence[Item], keep: Sequence[slice]) -> list[torch.Tensor]:
        layout, rows = self._lay_out(items)
        wanted = [row for part in keep for row in range(part.start, part.stop)]
        padded = wanted + [wanted[-1]] * (self._computed_rows(len(wanted)) - len(wanted))
        if self._fused is not None:
            logits = self._fused_logits(self._fused, self._fused.residual(layers, rows, layout)[padded], len(wanted))
        else:
            with laid_out(layout) as cache:
                logits = self._passes.logits(layers, rows, layout.positions(), cache, torch.tensor(padded))
        return list(logits[: len(wanted)].cpu().float().split([item.emit for item in items]))

    def _split_residual(self, items: Sequence[Item], residual: torch.Tensor, head: bool) -> list[torch.Tensor]:
        out, offset = [], 0
        for item in items:
            part = residual[offset : offset + item.n]
            item.state.log(item.start, part)
            offset += item.n
            out.append(self._nothing(head) if head else part[item.n - item.emit :])
        return out

    # --- one session at a time ----------------------------------------------------------------------------------------

    def _cache_of(self, state: SessionState, layers: LayerRange) -> StageCache:
        if not isinstance(state, SingleState):
            raise TypeError("the state is not one of this stage")
        if state.cache is None:
            self._passes.focus(layers)
            state.cache = StageCache.of(self._skeleton.config, typed=self._typed_caches)
        return state.cache

    def _drop_for_recompute(self, item: Item) -> None:
        """Discard a session's KV cache if this step crosses the LongRoPE length limit.

        This applies only to architectures that cannot mix keys computed with the short and the long frequencies.
        """
        limit, state = self._passes.recompute_length, item.state
        if limit is None or not isinstance(state, SingleState) or max(item.whole_prompt_len, state.counts_as) > limit:
            return
        if item.start + item.n > limit:
            state.forget()
            state.counts_as = item.start + item.n

    def _run_single(self, layers: LayerRange, items: Sequence[Item], head: bool) -> list[torch.Tensor]:
        out = []
        for item in items:
            cache = self._cache_of(item.state, layers)
            try:
                out.append(self._one(layers, item, cache, head))
            except BaseException:
                if isinstance(item.state, SingleState):
                    item.state.forget()  # The cache is inconsistent, because only some layers have the new rows.
                raise
            item.state.have = item.start + item.n
        return out

    def _one(self, layers: LayerRange, item: Item, cache: StageCache, head: bool) -> torch.Tensor:
        counts_as = item.state.counts_as if isinstance(item.state, SingleState) else 0
        self._passes.set_prompt_length(max(item.whole_prompt_len, counts_as))
        quiet = item.n - item.emit
        if not head:
            residual = self._single_residual(layers, item.start, item.rows, cache)
            item.state.log(item.start, residual)
            return residual[quiet:]
        parts = []
        for piece in self._pieces(item.start, item.n):
            positions = torch.arange(item.start + piece.start, item.start + piece.stop)[None]
            if piece.stop <= quiet:  # No row of this chunk needs logits.
                self._passes.residual(layers, item.rows[piece], positions, cache)
            else:
                keep = torch.arange(max(piece.start, quiet), piece.stop) - piece.start
                parts.append(self._passes.logits(layers, item.rows[piece], positions, cache, keep).cpu().float())
            cache.seen = item.start + piece.stop
        return torch.cat(parts) if parts else self._nothing(head)

    def _single_residual(self, layers: LayerRange, start: int, rows: torch.Tensor, cache: StageCache) -> torch.Tensor:
        parts = []
        for piece in self._pieces(start, len(rows)):
            positions = torch.arange(start + piece.start, start + piece.stop)[None]
            parts.append(self._passes.residual(layers, rows[piece], positions, cache))
            cache.seen = start + piece.stop
        return torch.cat(parts)

    def _pieces(self, start: int, n: int) -> list[slice]:
        """Split ``n`` rows into forward passes."""
        return [slice(i, i + 1) for i in range(n)] if self._row_by_row and start else [slice(0, n)]

    # --- start --------------------------------------------------------------------------------------------------------

    def _decide_packing(self) -> bool:
        """Test the loaded layers, and return whether several sessions can share one batch.

        Raises ModelRefused if the results are wrong even with one session at a time.
        """
        skeleton = self._skeleton
        kind = skeleton.config.model_type
        why = determinism.why_cannot_batch(skeleton.config)
        if why is None:
            determinism.use_packed(skeleton)
            self.packs = True
            if determinism.agrees(self._passes, self._chunks):
                return True
            why = f"{kind} runs one session at a time: its packed results differ here"
        self.warnings.append(why)
        determinism.use_plain(skeleton)
        self.packs = False
        # Try each way of caching until one gives correct results. The last runs one token at a time, which some
        # recurrent layers require once they have state.
        for self._typed_caches, self._row_by_row in ((True, False), (False, False), (True, True)):
            if determinism.agrees(self._passes, self._chunks):
                return False
        raise ModelRefused(
            f"{kind} cannot be served: this version of transformers computes something else with a cache than without;"
            " take a model of another architecture"
        )

    def _chunks(self, layers: LayerRange, rows: torch.Tensor, ends: Sequence[int]) -> torch.Tensor:
        state = PackedState(layers, logs=True) if self.packs else SingleState(layers, logs=True)
        start = 0
        for end in ends:
            item = Item(state, start, end - start, 0, determinism.prompt_of(len(rows)), rows[start:end])
            self._run(layers, [item], head=False)
            start = end
        return state.boundary(0, start)

    def _swap_linears(self, prepack: str, budget_bytes: int | None, /) -> str:
        """Replace the model's linear layers with faster ones, and return the name of the chosen kernel path."""
        model = self._skeleton.model
        copy = sum(child.weight.nbytes for _, _, child in linears.linears(model) if isinstance(child, torch.nn.Linear))
        fits = budget_bytes is None or self._count_private() + copy <= budget_bytes
        self._widens = self.dtype == "int8" or (self.dtype == "bf16" and not linears.prepacks())
        if self.dtype == "int8":
            path, make = "int8 widened", linears.quantise
        elif self._widens:
            path, make = "stored widened", linears.StoredLinear
        elif self.dtype == "bf16" and (prepack == "on" or (prepack == "auto" and fits)):
            path, make = "prepacked", linears.prepack
        else:
            return "plain"
        if self.packs and self._fuse(make):
            return f"{fused.ARITHMETIC} {path}"
        swapped = linears.swap(model, make) > 0 if self.packs else self._swap_checked(make)
        return path if swapped else "plain"

    def _keep_head_narrow(self) -> None:
        """Disable the upcasting of weights during prefill for the output head.

        The head is the largest weight matrix, and only one token of a prompt goes through it.
        """
        head = self._skeleton.model.get_output_embeddings() if self._fused is None else self._fused.head
        if isinstance(head, linears.DualPathLinear):
            head.widened = None

    def _swap_checked(self, make: linears.Swap) -> bool:
        """Replace the linear layers with faster ones, check the results, and return whether the replacements were kept.

        The replacements expose no weights, so an architecture that reads weights directly (such as Mamba during decode)
        keeps its original layers.
        """
        skeleton, passes = self._skeleton, self._passes
        before = determinism.sample_output(passes)
        passes.focus(self.layers)
        plain = list(linears.linears(skeleton.model))
        made = linears.swap(skeleton.model, make)
        after = determinism.sample_output(passes)
        passes.focus(self.layers)
        right = before is not None and after is not None and determinism.near(skeleton, after[0], *before)
        if made and not right:
            kind = skeleton.config.model_type
            if self.dtype == "int8":
                raise ModelRefused(f"{kind} does not compute the same with int8 weights; use bf16")
            for owner, name, child in plain:
                setattr(owner, name, child)
            self.warnings.append(f"{kind} does not compute the same with prepacked weights; they are off")
            return False
        return made > 0

    def _count_private(self) -> int:
        """Return the bytes of weights held in private memory, rather than mapped from the checkpoint."""
        model, holds = self._skeleton.model, self._skeleton.checkpoint.holds
        copies = [child for root in (model, self._fused) if root is not None for _, _, child in linears.linears(root)]
        return sum(int(getattr(child, "nbytes", 0)) for child in copies) + sum(
            tensor.nbytes for tensor in model.parameters() if not tensor.is_meta and not holds(tensor)
        )

    def _fuse(self, make: linears.Swap) -> bool:
        """Switch to fused layers if the architecture supports them and their results match. Returns True on success."""
        if not fused.fits(self._skeleton):
            return False
        try:
            self._fused = fused.FusedLayers(self._skeleton, make)
        except NotImplementedError:
            return False
        if not determinism.agrees(self._passes, self._chunks):
            self._fused = None
            self.warnings.append("the fused layers differ from the architecture's own here; they are off")
            return False
        self._fused.release(self._skeleton)
        return True

    def _prove(self) -> bool:
        """Enable deterministic arithmetic and test it. Warns if the test fails."""
        problem = self._steady() if self.packs else "sessions are not packed"
        if problem:
            self.warnings.append(f"deterministic arithmetic is off: {problem}")
        return not problem

    def _steady(self) -> str | None:
        """Make the packed layers batch-invariant. Returns None on success, or else the reason for the failure."""
        if self._skeleton.torch_dtype != torch.bfloat16:
            return f"it is for bf16 and int8, not {self.dtype}"
        self._passes.focus(self.layers)
        self.blocks = determinism.steady(self._skeleton.model if self._fused is None else self._fused)
        if not self._widens:
            self._computed_rows = determinism.bucketed_batch_size
        elif not determinism.is_single_row_invariant(self._skeleton.model if self._fused is None else self._fused):
            self._computed_rows = determinism.at_least_two
        problem = determinism.trial(self, self._skeleton)
        # Operators other than matmuls may also round differently for a single token, so pad batches to two and test
        # again.
        if problem and self._widens:
            self._computed_rows = determinism.at_least_two
            problem = determinism.trial(self, self._skeleton)
        return problem

    def _token_bytes_of(self, layers: LayerRange) -> int:
        """Return a session's memory per token on ``layers``, measured once with a test run."""
        if layers not in self._token_bytes:
            self._token_bytes[layers] = self._measure_token_bytes(layers)
        return self._token_bytes[layers]

    @torch.inference_mode()
    def _measure_token_bytes(self, layers: LayerRange) -> int:
        # Measure with as many tokens as the smallest KV buffer holds. Any fixed-size state is averaged over them.
        n = self._skeleton.at_most(GRAIN_TOKENS)
        rows = torch.zeros(n, self.hidden_size, dtype=self._skeleton.torch_dtype)
        log = rows.nbytes // n if layers.end < self.num_layers else 0
        if self.packs:
            packed = PackedState(layers, logs=False)
            self._packed_residual(layers, [Item(packed, 0, 2, 0, 2, rows[:2])])
            shapes = [(0, 0) if held is None else (held.shape[1], held.shape[3]) for held in packed.buffers]
            self._shapes[layers] = shapes, packed.whole is not None
            return log + packed.nbytes // GRAIN_TOKENS
        cache = self._cache_of(SingleState(layers, logs=False), layers)
        self._passes.residual(layers, rows, torch.arange(n)[None], cache)
        return log + -(-cache.nbytes // n)
