"""A pipeline stage that runs sessions through layers of a GGUF model, implementing `worker.stage.Stage`.

llama.cpp selects kernels by batch size, and they round differently. For batch invariance, a row's kernel must therefore
depend only on its position. Prefill runs one pass per block of `PASS_ROWS` positions, counted from the start of the
prompt and split at responses. Decode rows are batched, but use the single-row kernels (`matmul.py`). If steps align
with blocks, a row's result depends only on its session's tokens and schedule, not on batching or replay (see also
`cell_pool.py`). None of this is needed when meshd's own kernels compute the whole graph (`kernels/`): any rows may then
share a pass.

A route may use only some of the layers, as when a node with 0..30 replaces one with 15..30. On the CPU, the pass skips
the others. A GPU cannot skip layers, so there the stage is split into segments at other nodes' shard boundaries, and
these run in sequence.

`stage_plan.py` plans the segments, `memory.py` enforces the KV budget, and `states.py` defines the sessions. The stage
is single-threaded, and hidden states are float32.
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec import msgpack, structs

from meshd.errors import BadTensor, Conflict, NeedRows, RangeNotHeld
from meshd.inference.breakpoints import GENERATION_PROMPT_TOKENS
from meshd.inference.engine import PoolResize
from meshd.inference.images import joined_at, pass_end, rotary_positions
from meshd.inference.llama_engine import arithmetic
from meshd.inference.llama_engine.assistant_head import AssistantHead
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.comparison import NO_DEVIATION, Deviation
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.draft_head import DraftHead
from meshd.inference.llama_engine.ggml import Array, CpuBackend
from meshd.inference.llama_engine.gpu.budget import GpuBudget
from meshd.inference.llama_engine.graph.decode_matmuls import DecodeMatmuls
from meshd.inference.llama_engine.graph.matmul import MAX_DECODE_ROWS, Matrix
from meshd.inference.llama_engine.graph.passes import Pass, joined_outputs
from meshd.inference.llama_engine.kernels.attention_division import untiled_bytes_per_cell
from meshd.inference.llama_engine.kernels.coverage import EXTENDED_SUITES
from meshd.inference.llama_engine.kernels.native import KNOWN_FINGERPRINTS, Kernels, Scratch, Suite
from meshd.inference.llama_engine.kv.cell_pool import PASS_ROWS
from meshd.inference.llama_engine.kv.copier import LlamaCopier
from meshd.inference.llama_engine.kv.states import LlamaState
from meshd.inference.llama_engine.kv.value_types import KV_F16, KV_F32, KV_Q8, KvType
from meshd.inference.llama_engine.library import start, used_features
from meshd.inference.llama_engine.segment import Segments
from meshd.inference.llama_engine.settings import SegmentSettings
from meshd.inference.llama_engine.stage_plan import ComputeMode, plan_stage
from meshd.inference.llama_engine.variants import load_segment, sessions_for
from meshd.inference.llama_engine.weights.from_disk.shedding import WeightShedder
from meshd.inference.llama_engine.weights.from_disk.streamer import WeightStreamer
from meshd.inference.llama_engine.weights.reader import WeightReader
from meshd.inference.llama_engine.weights.token_table import TokenTable
from meshd.inference.worker.copying_stage import Bytes, StateRows
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.stage import Item, in_passes
from meshd.links.interface import Message
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.spec import open_folder
from meshd.models.gguf.architectures import Metadata, architecture_of, row_width
from meshd.models.gguf.assistant import takes_assistant
from meshd.models.sizes.kv_budget import kv_bytes_after_states
from meshd.models.sizes.offload import GpuLimit
from meshd.planning.spare_memory import RESERVED_ROWS, WORKING_ROWS
from meshd.planning.workspace import MAX_INDEXER_PAIRS, PassShape, Workspace, plan_workspace
from meshd.system import device
from meshd.vocabulary import MB, LayerRange

# On the CPU, prefill uses batches of this many tokens for MoE models and for weights streamed from disk.
_BULK_PREFILL_ROWS: Final = 256
DECODE_BATCH_SIZES: Final = (MAX_DECODE_ROWS, 7, 3, 1)
"""The candidate decode batch sizes, of which the first batch-invariant one is used.

MoE matmuls cannot be forced onto the single-row kernels, and for K- and I-quants they switch kernels at 8 rows.
"""


class ExactnessLost(SystemExit):
    """A pass needs llama.cpp's rounding, although the stage has advertised bit-identical results on every device.

    This terminates the engine, because its arithmetic fingerprint cannot change while it runs.
    """


class LlamaStage:
    """A stage that runs ``layers`` of the GGUF model in ``folder``, split into segments at ``cuts``.

    ``kv_bytes`` is the sessions' memory budget. ``precise`` selects float32, for recording a qspec. A ``brief`` stage
    will run only a few prompts. ``gpus`` receive as many weights as fit alongside the KV cache for sessions of up to
    ``context`` tokens. ``kernels`` are meshd's CPU kernels. With ``draft_head`` the stage is a
    `worker.stage.DraftingStage`. With ``disk`` it is a `worker.sleep.SleepingStage`, which streams its weights from
    disk. ``known_inexact`` names operators that are known to need llama.cpp, even if no graph at load time shows it.
    ``deviation`` says how the library differs from the pinned one. Raises ModelRefused, WeightsDamaged or StoreFull.
    """

    block_rows = PASS_ROWS
    # The stage calls this during long computations to show that it is not stuck (`worker.stage.ProgressReporter`).
    on_progress: Callable[[], None] = staticmethod(lambda: None)
    # The stage calls these three so that the worker can free memory (`worker.stage.InterruptibleStage`).
    between_reads: Callable[[], None] = staticmethod(lambda: None)
    between_moves: Callable[[], None] = staticmethod(lambda: None)
    should_abort: Callable[[], bool] = staticmethod(lambda: False)
    # The stage calls this before it raises `ExactnessLost`.
    on_exactness_lost: Callable[[], None] = staticmethod(lambda: None)
    _is_between_passes = False

    def __init__(
        self,
        folder: Path,
        layers: LayerRange,
        *,
        threads: int,
        kv_bytes: int,
        kv_type: KvType = KV_F16,
        cuts: Sequence[int] = (),
        gpus: Sequence[GpuLimit] = (),
        context: int = 0,
        exact: bool = True,
        precise: bool = False,
        brief: bool = False,
        draft_head: bool = False,
        kernels: Kernels | None = None,
        known_inexact: Sequence[str] = (),
        deviation: Deviation = NO_DEVIATION,
        packing_threads: int = 0,
        packed: dict[str, Array] | None = None,
        disk: WeightStreamer | None = None,
        progress: Callable[[float], None] = lambda _part: None,
    ) -> None:
        stored = open_folder(folder)
        facts = read_facts(folder)
        self.layers = layers
        self.dtype = facts.dtype
        self.hidden_size = row_width(facts.survey, int(stored.config["hidden_size"]))
        self.vocab_size = int(stored.config["vocab_size"])
        self.kernels = kernels
        self._known_inexact = known_inexact
        self._deviation = deviation
        # This C function speeds up sampling, by finding the token ids whose random noise exceeds a threshold.
        self.noise_scan = kernels.noise_reaching if kernels else None
        self.disk = disk
        self._weights_space_bytes = 0  # The KV pools and the cache of streamed weights share this budget.
        # This tracks the largest batch size so far, because the working memory of that batch stays allocated.
        self._widest_rows = RESERVED_ROWS
        if disk is not None:
            disk.on_progress = self._after_read
        self.before_growth: Callable[[], None] = lambda: None
        self.before_pass: Callable[[], None] = lambda: None
        self.after_resize: Callable[[PoolResize], None] = lambda _resize: None
        self._embedding = TokenTable(stored, facts, architecture_of(facts.values), disk) if layers.start == 0 else None

        start()
        kv_type = KV_F32 if precise else kv_type
        self.mode = ComputeMode(
            exact=exact,
            precise=precise,
            brief=brief,
            kv_type=kv_type,
            own_graphs=not gpus and supports(Feature.OWN_GRAPHS),
            own_kernels=kernels is not None,
            arm=platform.machine().lower() in ("aarch64", "arm64"),
            from_disk=disk is not None,
            gpus=bool(gpus),
            gpu_bytes=sum(gpu.size_mb for gpu in gpus) * MB,
        )
        plan = plan_stage(facts, layers, self.mode, hidden_size=self.hidden_size, kv_bytes=kv_bytes, cuts=cuts)
        self.plan = plan
        self.num_layers = plan.num_layers
        self.checkpoints = plan.recurrent
        self.packs = not plan.recurrent
        self.runs_ahead = not plan.recurrent
        self.pairs = self.mode.own_graphs and not precise and disk is None
        self.log_bytes = plan.row_bytes

        self.workspace = self._plan_workspace(stored.config, context, max(packing_threads, threads), kv_bytes)
        self.gpus = GpuBudget(gpus, read_manifest(folder).spec, layers, context) if gpus else None
        self.drafter = self._new_drafter(folder, facts.values, threads) if draft_head else None
        if self.drafter and self.gpus:
            self.drafter.gpu = self.gpus.set_aside(self.drafter.size_bytes)

        self._reader = WeightReader(folder, () if disk else stored.tensors_of(layers), progress, packed=packed)
        self._backend = CpuBackend(threads)
        self._shedder = self._new_shedder(folder, threads)
        settings = SegmentSettings(
            folder=folder,
            metadata=facts.values,
            reader=self._reader,
            gpus=self.gpus,
            sequences=plan.sequences,
            threads=threads,
            backend=self._backend if self.mode.own_graphs else None,
            kv_type=kv_type,
            most_cells=plan.cells_in(kv_bytes, plan.cost),
            repacked=plan.repacked,
            precise=precise,
            cached=lambda: self.memory.sequences.cached(),  # noqa: PLW0108  # The budget is created later.
            before_growth=self._before_growth,
            on_move=self._on_move,
            after_resize=lambda resize: self.after_resize(resize),  # noqa: PLW0108  # The callback is assigned later.
            may_page=plan.may_page and supports(Feature.PAGED_CACHE),
            window=plan.window,
            kernels=kernels,
            attention_scratch=Scratch(self.workspace.attention_bytes),
            on_fallback=self._on_fallback,
            packing_threads=max(packing_threads, threads),
            disk=disk,
            shedder=self._shedder,
        )
        self._segments = Segments(load_segment, plan.edges, settings)
        self._reader.finish(settings.packing_threads)
        # From now on, the reader reports progress only when weights are reloaded.
        self._reader.progress = lambda _part: self.on_progress()
        ram_bytes = self.gpus.ram_bytes if self.gpus else sys.maxsize
        self.memory, self._empty_state = sessions_for(plan, self._segments, kv_bytes, ram_bytes)
        self.copier = LlamaCopier(self.memory, kv_type, deviation.state)

        # GPUs are not deterministic, because their kernels also depend on the KV pool size.
        self.deterministic = self.batch_invariant or (exact and not gpus)
        # A decode batch has at most this many tokens. `calibration.py` may lower the limit.
        self.answer_rows = DECODE_BATCH_SIZES[plan.tiled_experts] if self.limits_batches else PASS_ROWS
        if self.limits_batches and plan.single_rows:
            self.answer_rows = 1
        self._products = DecodeMatmuls(self._matrices, self._backend, exact=self.limits_batches)

    def _plan_workspace(self, config: Mapping[str, Any], context: int, threads: int, kv_bytes: int) -> Workspace:
        plan = self.plan
        threads = max(threads, device.cores(efficient=True))  # The kernels plan for this many.
        head_width = int(config.get("head_dim") or 0)
        shape = PassShape(
            row_bytes=plan.row_bytes,
            tokens=min(plan.cells_in(kv_bytes, plan.cost), context or sys.maxsize),
            best_rows=_BULK_PREFILL_ROWS if plan.expert_types else PASS_ROWS,
            block_rows=PASS_ROWS,
            threads=threads,
            score_bytes=untiled_bytes_per_cell(head_width, threads) if self.kernels else 0,
            has_indexer=plan.has_indexer,
        )
        return plan_workspace(shape, kv_bytes)

    def _new_shedder(self, folder: Path, threads: int) -> WeightShedder | None:
        if self.kernels and self.disk is None and self.mode.own_graphs and supports(Feature.STREAMING):
            return WeightShedder(folder, self.kernels, self._backend, threads, self._after_read)
        return None

    def _new_drafter(self, folder: Path, metadata: Metadata, threads: int) -> DraftHead:
        if takes_assistant(metadata):
            return AssistantHead(folder, self.layers, threads=threads, kv_type=self.mode.kv_type, read=self.read_rows)
        copied = bool(self.gpus or self.plan.repacked or self.kernels)
        return DraftHead(folder, self.layers, threads=threads, copied=copied, kernels=self.kernels)

    @cached_property
    def inexact(self) -> list[str]:
        """The operators and weight types that have no meshd kernel, and so fall back to llama.cpp's rounding."""
        found = (name for segment in self._segments for name in segment.coverage.inexact)
        return sorted({*found, *self._known_inexact})

    def _on_fallback(self, name: str) -> None:
        if self.batch_invariant:
            self.on_exactness_lost()
            raise ExactnessLost(
                f"meshd has no kernel for this model's {name} at this context length and batch size,"
                " so the layers must be reloaded to use llama.cpp's"
            )

    @property
    def loading_warnings(self) -> list[str]:
        """The warnings from loading the weights, without duplicates."""
        of_models = (warning for segment in self._segments for warning in segment.model.warnings)
        return sorted({*of_models, *self._reader.warnings})

    @property
    def batch_invariant(self) -> bool:
        """Whether results depend only on a session's own tokens, and so are bit-identical on every device."""
        return self.kernels is not None and not self.inexact

    @property
    def splits_blocks(self) -> bool:
        return self.batch_invariant and self.packs

    @property
    def bulk_rows(self) -> int:
        """The prefill batch size if computing several blocks per pass is faster, or else 0.

        That is so for MoE models, where one block reads nearly all experts but gives each only a row or two. It is also
        so when streaming from disk, where every pass reads the weights again.
        """
        if self.gpus:
            return self.gpus.bulk_rows
        if not self.batch_invariant:
            return 0
        if self.disk:  # Its passes take their memory from the cached weights (`_max_prefill_rows`).
            return _BULK_PREFILL_ROWS
        return self.workspace.rows if self.plan.expert_types else 0

    @property
    def limits_batches(self) -> bool:
        """Whether decode batches must stay small, because llama.cpp's large-batch kernels round differently."""
        return self.deterministic and not (self.mode.precise or self.batch_invariant)

    @property
    def arith(self) -> str:
        """The arithmetic fingerprint, which is the same on nodes that produce bit-identical results."""
        own = [KNOWN_FINGERPRINTS[suite] if self.kernels else None for suite in self._suites()]
        if self.batch_invariant:
            return arithmetic.kernels_name(own, self._deviation.graph)
        setup = self.gpu_model + self.mode.kv_type.layout_suffix
        if self.gpus:
            return arithmetic.gpu_name(setup)
        return arithmetic.library_name(setup, PASS_ROWS, self.deterministic, self.plan.repacked, *own)

    def _suites(self) -> Iterator[Suite]:
        """Yield the self-test suites that cover this model's kernels."""
        yield Suite.COMMON
        if self.kernels and self.plan.has_further_weights:
            yield Suite.FURTHER_WEIGHTS
        if self.mode.kv_type is KV_Q8:
            yield Suite.Q8_KV
        if any(segment.coverage.is_extended for segment in self._segments):
            yield from EXTENDED_SUITES

    @property
    def build(self) -> str:
        """The GPU model, or else the CPU features that llama.cpp uses."""
        return self.gpu_model or " ".join(used_features())

    @property
    def gpu_model(self) -> str:
        """The model names of the stage's GPUs, or "" on the CPU."""
        return self.gpus.model if self.gpus else ""

    # --- worker.stage.Stage --------------------------------------------------------------------------------------------

    def state(self, layers: LayerRange) -> LlamaState:
        if not self.plan.allows(layers):
            raise RangeNotHeld(f"layers {layers} are not held here", held=self.layers)
        return self._empty_state(layers)

    def resize_kv(self, kv_bytes: int) -> None:
        with self._moving_kv():
            self.memory.resize(kv_bytes)

    def limit_caches(self, spare_bytes: int, memory_bytes: int) -> None:
        """Limit the KV pools and the cache of streamed weights (`worker.stage.PooledStage`)."""
        self.memory.limit(spare_bytes)
        self._weights_space_bytes = memory_bytes
        self._fit_weights()

    def trim_weights(self, size_bytes: int) -> None:
        """Shrink the cache of streamed weights (`worker.stage.InterruptibleStage`)."""
        if self.disk is not None:
            self.disk.cache.trim(size_bytes)

    @property
    def sheddable_bytes(self) -> int:
        return self._shedder.sheddable_bytes if self._shedder and self.batch_invariant else 0

    @property
    def shed_bytes(self) -> int:
        return self._shedder.shed_bytes if self._shedder else 0

    @property
    def extra_weights_bytes(self) -> int:
        if self.disk is not None:
            return self.disk.cache.cached_bytes
        return -self._shedder.saved_bytes if self._shedder else 0

    def shed_weights(self, size_bytes: int) -> None:
        if self._shedder and (size_bytes > 0 or self.shed_bytes) and self.batch_invariant:
            self._products.close()  # A tensor-parallel partner would read the freed weights.
            self._shedder.shed(size_bytes)

    def _before_growth(self) -> None:
        self.before_growth()
        self._fit_weights()

    @contextmanager
    def _moving_kv(self) -> Iterator[None]:
        """Allow `between_moves` in this block, which must lie outside a forward pass."""
        self._is_between_passes = True
        try:
            yield
        finally:
            self._is_between_passes = False

    def _on_move(self) -> None:
        self.on_progress()
        if self._is_between_passes:
            self.between_moves()

    def _fit_weights(self) -> None:
        if self.disk is not None:
            self.disk.cache.resize(self._weights_space_bytes and self._weight_cache_bytes_for(self._widest_rows))

    def _weight_cache_bytes_for(self, rows: int) -> int:
        """Return the bytes left for caching weights from disk, after the KV pools and a pass of ``rows`` rows."""
        return self._weights_space_bytes - self.pool_bytes - rows * WORKING_ROWS * self.log_bytes

    @property
    def notes(self) -> bytes:
        """The serialised `DiskNotes` that speed up the stage's next load from disk (`worker.sleep.SleepingStage`)."""
        return msgpack.encode(structs.replace(self.disk.notes, answer_rows=self.answer_rows)) if self.disk else b""

    @property
    def tokens_in(self) -> Callable[[int], int]:
        return self.memory.pool_cost.tokens_in

    def rest(self) -> bool:
        self.reclaim()
        self.memory.logs.file.trim()
        if self.plan.skips_layers or self.shed_bytes:
            return False
        for pool in self._segments.pools():
            pool.rest()
        if self.gpus:
            self._segments.regain_gpus()
        with self._products.lock:
            if cut := self._segments.cut(self._segments.entered):
                self._products.reload()
        return cut

    def use_threads(self, threads: int) -> None:
        with self._products.lock:
            self._backend.use_threads(threads)
        for segment in self._segments:
            segment.kv.use_threads(threads)
        if self.drafter is not None:
            self.drafter.threads = threads

    def pair(self, message: Message) -> Message | None:
        """Handle a tensor parallelism request (`worker.stage.PairingStage`)."""
        if self.shed_bytes:
            raise Conflict("some of this engine's weights are on disk")
        return self._products.pair(message)

    def _matrices(self) -> list[list[Matrix]]:
        return [group for segment in self._segments for group in segment.matrices] if self.pairs else []

    def boundary(self, state: Any, start: int, end: int) -> Array:
        return state.boundary(start, end)

    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> list[Array]:
        self.memory.sequences.tidy()
        with self._moving_kv():
            self.memory.fit_logs()
        for item in items:
            item.state.truncate(item.start)
            if item.state.overshot and item.state.have == item.start:
                self._redo(layers, item, logits=logits)
            if item.state.have < item.start:
                raise NeedRows(item.state.have)
        self._prepare_step(layers, items)
        # In the last stage, requesting hidden states makes llama.cpp return logits for every token, and a batch with an
        # image or on a GPU has hundreds. If such a step needs no output, request an empty set of logits instead.
        ends = layers.end == self.num_layers
        logits = ends and (logits or all((item.spans or self.gpus) and not item.emit for item in items))
        found: dict[int, list[Array]] = {id(item.state): [] for item in items}
        try:
            for together in self._passes(items, bulk=logits or not (ends and self.gpus)):
                self._prepare_pass(together)
                for item, part in zip(together, self._run(layers, together, logits=logits), strict=True):
                    found[id(item.state)].append(part)
        except BaseException:
            for item in items:  # Roll back, because some layers may already have cached the rows.
                item.state.roll_back(item.start)
            raise
        for item in items:
            item.state.have = item.start + item.n
        nothing: Array = np.empty((0, self.vocab_size if logits else self.hidden_size), np.float32)
        return [joined_outputs([nothing, *parts]) for parts in found.values()]

    def _prepare_step(self, layers: LayerRange, items: Sequence[Item]) -> None:
        """Make space in the KV pools before the first pass, while weights can still be shed for it. Raises Busy."""
        with self._moving_kv():
            for item in items:
                if item.start < item.whole_prompt_len:
                    self.memory.reserve(layers, item.whole_prompt_len, item.start, item.state.sequence)
            self.memory.prepare_step(layers, {item.state.own_sequence(): item.n for item in items if item.n})

    def _prepare_pass(self, items: Sequence[Item]) -> None:
        """Take the checkpoints that are due, and free the memory that a pass needs. Raises Busy."""
        rows = unreserved_rows = 0
        for item in items:
            item.state.before_pass(item, alone=len(items) == 1)
            rows += item.n
            unreserved_rows += 0 if item.state.is_reserved(item.start + item.n) else item.n
        if rows > self._widest_rows:
            self._widest_rows = rows
            self._fit_weights()
        self.before_pass()
        if unreserved_rows:
            self.memory.require_space(unreserved_rows)

    def _redo(self, layers: LayerRange, item: Item, *, logits: bool) -> None:
        """Rebuild the recurrent state at the start of ``item`` by recomputing the tokens since the last checkpoint."""
        start, rows = item.state.rewind(item.start)
        if rows is not None:
            again = Item(item.state, start, len(rows), 0, 0, rows)
            self.step(layers, [replace(again, spans=item.spans)], logits=logits)

    def _passes(self, items: Sequence[Item], *, bulk: bool = False) -> Iterator[list[Item]]:
        """Split ``items`` into forward passes. Each prefill block gets its own pass, and decode tokens are batched evenly."""
        if self._can_batch_all(items):
            most_rows = self._max_prefill_rows(max((item.start for item in items), default=0))
            yield from _in_equal_passes([item for item in items if item.n], most_rows)
            return
        answers = []
        for whole in items:
            item = (yield from self._bulk_passes(whole)) if bulk else whole
            # Prompt tokens can be batched like decode tokens if the kernels are batch-invariant, or while recording
            # reference outputs, which never recomputes a token.
            like_answers = self.mode.precise or (self.splits_blocks and not item.spans)
            prompt, answer = (None, item) if like_answers else item.split()
            while prompt is not None and prompt.n:
                block_rows = min(PASS_ROWS, self._max_prefill_rows(prompt.start)) if self.gpus else PASS_ROWS
                block, prompt = prompt.cut(pass_end(item.spans, prompt.start, block_rows) - prompt.start)
                if block is not None:
                    yield [block]
            if answer is not None and answer.n:
                answers.append(answer)
        if not self.packs:
            # Batch only the single-token steps of a recurrent model, because llama.cpp would split and reorder sessions
            # with different token counts. A purely recurrent model is never batched, because llama.cpp also splits
            # sessions whose sequence ids are not consecutive.
            for answer in answers:
                if answer.n > 1 or not self._batches_sessions:
                    yield from _in_equal_passes([answer], self.answer_rows)
            answers = [answer for answer in answers if answer.n == 1 and self._batches_sessions]
        yield from _in_equal_passes(answers, self.answer_rows)

    @property
    def _batches_sessions(self) -> bool:
        """Whether a recurrent model may decode one token for each of several sessions in one pass."""
        runs_in_lockstep = self.plan.own_caches and self.batch_invariant and not (self.disk or self.shed_bytes)
        return self.plan.shares_passes or runs_in_lockstep

    def _can_batch_all(self, items: Sequence[Item]) -> bool:
        """Whether all ``items`` can be batched together in large passes, without separating prefill from decode."""
        needs_no_checkpoints = self.splits_blocks and self.plan.window is None
        has_few_logits = sum(item.emit for item in items) <= PASS_ROWS
        has_images = any(item.spans for item in items)
        return bool(self.bulk_rows) and needs_no_checkpoints and has_few_logits and not has_images

    def _max_prefill_rows(self, start: int) -> int:
        """Return the largest prefill batch size in tokens, for a batch that begins at position ``start``.

        This is `bulk_rows`, unless such a batch would take too much memory or GPU time. That happens with very long
        contexts, and if the stage streams from disk with a small budget.
        """
        is_cramped = self.disk is not None and self._weight_cache_bytes_for(self.bulk_rows) < 0
        if is_cramped:
            return PASS_ROWS
        if not (self.gpus or self.plan.has_indexer):
            return self.bulk_rows
        # In a shared KV pool, the scores and masks have a column for the cells of all sessions.
        cells = start if self.plan.own_caches else self._segments.pools()[0].used
        if self.gpus:
            return self.gpus.batch_rows(max(start, cells))
        blocks = max(1, MAX_INDEXER_PAIRS // (max(cells, 1) * PASS_ROWS))
        return min(blocks * PASS_ROWS, self.bulk_rows)

    def _bulk_passes(self, item: Item) -> Generator[list[Item], None, Item]:
        """Yield multi-block prefill passes and return the remainder of ``item``.

        A prompt's last blocks run separately, so that they get checkpoints.
        """
        while self.bulk_rows and not item.spans:
            bulk, rest = item.cut(self._bulk_end(item) - item.start)
            if bulk is None:
                break
            yield [bulk]
            item = rest or replace(item, start=item.start + item.n, n=0, emit=0, rows=item.rows[:0])
        return item

    def _bulk_end(self, item: Item) -> int:
        end = item.start + min(self._max_prefill_rows(item.start), item.n)
        # On a GPU, a model without recurrent layers may end a batch at any position.
        if self.gpus and not self.plan.recurrent:
            return end if item.n > PASS_ROWS else item.start
        # The end of the prompt runs in small passes, so that it gets checkpoints. That part is shorter on a GPU,
        # because every extra pass uploads the weights from RAM again.
        apart = GENERATION_PROMPT_TOKENS if self.gpus else 2 * PASS_ROWS
        end = min(end, item.prompt_len - apart)
        return end - end % PASS_ROWS

    def _run(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> Iterator[Array]:
        """Run one pass and yield each item's output: hidden states, or logits if ``logits`` is true."""
        rows = np.concatenate([self._embedded(item.rows) for item in items])
        wanted = [row >= item.n - item.emit for item in items for row in range(item.n)]
        out = self._through(layers, items, rows, wanted if logits else None, hidden=logits and bool(self.drafter))
        at = 0
        for item in items:
            part = out[at : at + (item.emit if logits else item.n)]
            at += len(part)
            # Log the output for replay after a failover. The last stage sends nothing downstream, so it needs no log.
            if layers.end < self.num_layers:
                item.state.log.release_before(item.replay_from, item.whole_prompt_len)
                item.state.log.write(item.start, part)
            yield part[len(part) - item.emit :]

    def _embedded(self, rows: Array) -> Array:
        if rows.dtype.names:  # A prompt with images arrives already embedded (`rows.embedded_untrusted`).
            return rows["row"]
        return rows if rows.dtype == np.float32 else self.embed(rows)

    def embed(self, ids: Array) -> Array:
        if self._embedding is None:
            raise RangeNotHeld("the embedding is not held here", held=self.layers)
        return self._embedding(ids)

    def forward(self, layers: LayerRange, rows: Array) -> Array:
        n = len(rows)
        return self.step(layers, [Item(self.state(layers), 0, n, n, n, rows)], logits=False)[0]

    def lm_head(self, rows: Array) -> Array:
        n = len(rows)
        last = LayerRange(self.plan.pieces[-1].start, self.num_layers)
        blocks = (block for (block,) in self._passes([Item(self.state(last), 0, n, n, n, rows)]))
        return np.concatenate(
            [self._through(last, [block], block.rows, [True] * block.n, head_only=True) for block in blocks]
        )

    def close(self) -> None:
        """Free the memory. The stage is unusable afterwards."""
        self._products.close()
        self.memory.logs.file.close()
        if self.disk is not None:
            self.disk.cache.close()
        if self._shedder is not None:
            self._shedder.close()
        if self.drafter is not None:
            self.drafter.close()
        for segment in self._segments:
            segment.close()
        self._backend.close()

    def _through(
        self, layers: LayerRange, items: Sequence[Item], rows: Array, wanted: list[bool] | None, **how: bool
    ) -> Array:
        """Run one pass through ``layers``, and return all hidden states, or the logits of the ``wanted`` rows."""
        if not len(rows):
            return np.empty((0, self.hidden_size if wanted is None else self.vocab_size), np.float32)
        sequences = [sequence for item in items for sequence in [item.state.own_sequence()] * item.n]
        positions = [position for item in items for position in range(item.start, item.start + item.n)]
        joined = joined_at(items[0].spans, items[0].start) is not None
        tokens = _tokens(items) if self.plan.uncut and not how.get("head_only") else ()
        answers = items[0].start >= items[0].prompt_len and len(rows) <= MAX_DECODE_ROWS
        after_node = items[0].unwanted if len(items) == 1 else None
        # Report progress during large passes, because one pass over an image can take minutes.
        if after_node is None and len(rows) > MAX_DECODE_ROWS:
            after_node = self._advance
        self.on_progress()
        wanted_of = {each: wanted if each.layers.end >= layers.end else None for each in self._segments.of(layers)}
        with self._moving_kv():  # A pass that is larger than any before moves the cells into a new context.
            for segment, here in wanted_of.items():
                segment.fit_pass(layers, len(rows), here)
        with self._products.lock, self._backend.abortable(after_node):
            what = Pass(
                sequences=sequences,
                positions=positions,
                tokens=tokens,
                rotary=_rotary(items),
                joined=joined,
                matmul=self._products.plan(len(rows)) if answers else None,
                shed_version=self._shedder.version if self._shedder else 0,
                undoable={
                    item.state.own_sequence(): item.final - 1
                    for item in items
                    if item.state.defers and item.has_draft_tokens
                },
            )
            for segment, here in wanted_of.items():
                rows = segment.run(what, layers, rows, here, **how)
        return rows

    def _after_read(self) -> None:
        self.on_progress()
        self.between_reads()

    def _advance(self) -> bool:
        """Report progress from ggml's abort callback, and return whether to abort."""
        self.on_progress()
        return self.should_abort()

    # --- worker.copying_stage.CopyingStage -----------------------------------------------------------------------------------

    @property
    def layout(self) -> str:
        return self.copier.layout

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        return self.copier.sizes(layers)

    def is_finite(self, rows: StateRows, /) -> bool:
        return self.copier.is_finite(rows)

    def read_rows(self, state: Any, part: LayerRange, start: int, end: int) -> StateRows:
        return self.copier.read_rows(state, part, start, end)

    def write_rows(self, state: Any, parts: Iterable[StateRows], end: int) -> None:
        self.copier.write_rows(state, parts, end)

    def snapshots(self, state: Any, position: int) -> list[Bytes]:
        with self._products.lock:  # The lock is needed because applying deferred updates uses the backend.
            return self.copier.snapshots(state, position)

    def reach(self, state: LlamaState, end: int) -> int:
        return state.reach(end)

    def windows(self, layers: LayerRange) -> dict[int, int]:
        return self.memory.windows(layers)

    @property
    def blocks(self) -> BlockStore | None:
        stores = [segment.kv.store for segment in self._segments]
        pools = {layer: pool for store in stores if store for layer, pool in store.pools.items()}
        return BlockStore(pools) if all(stores) else None

    def use_blocks(self, blocks: BlockStore) -> None:
        self.reclaim()
        for segment in self._segments:
            segment.kv.use_store(blocks)

    def reclaim(self) -> None:
        self.memory.sequences.tidy()

    @property
    def pool_bytes(self) -> int:
        return self.memory.pool_bytes + (self.disk.held_bytes if self.disk else 0)

    @property
    def reserved_bytes(self) -> int:
        return self.memory.reserved_bytes

    @property
    def unallocated_bytes(self) -> int:
        return self.memory.unallocated_bytes

    @property
    def fixed_bytes(self) -> int:
        return self.memory.kv_bytes - kv_bytes_after_states(self.memory.kv_bytes, self.plan.state_bytes)

    @property
    def checkpoint_bytes(self) -> int:
        return self.memory.checkpoint_bytes

    @property
    def checkpoint_places(self) -> int | None:
        return self.memory.sequences.checkpoint_capacity if self.plan.recurrent else None

    def drop_checkpoints(self, *, marks: bool) -> None:
        self.memory.drop_checkpoints(marks=marks)

    def expect(self, layers: LayerRange, tokens: int) -> None:
        self.memory.sequences.tidy()
        with self._moving_kv():
            self.memory.reserve(layers, tokens, 0)

    def shrink(self) -> None:
        with self._moving_kv():
            self.memory.shrink()


def _in_equal_passes(items: Sequence[Item], most_rows: int) -> Iterator[list[Item]]:
    """Divide the tokens of ``items`` evenly among as few passes of at most ``most_rows`` tokens as possible."""
    rows = sum(item.n for item in items)
    passes = -(-rows // most_rows)
    return in_passes(items, -(-rows // passes) if rows else 0)


def _rotary(items: Sequence[Item]) -> bytes:
    """Return the tokens' M-RoPE positions (`Pass.rotary`), or empty bytes if no image needs them."""
    if not any(span.columns for item in items for span in item.spans):
        return b""
    places = [(*place, 0) for item in items for place in rotary_positions(item.spans, item.start, item.n)]
    return bytes(np.array(places, np.int32).T.tobytes())


def _tokens(items: Sequence[Item]) -> list[int]:
    if any(item.rows.dtype == np.float32 for item in items):
        raise BadTensor("this model cannot be sharded, and takes token ids instead of hidden states")
    return [token for item in items for token in (item.rows["id"] if item.rows.dtype.names else item.rows).tolist()]
