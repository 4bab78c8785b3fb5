"""Sessions and steps over layers of a GGUF model: implements `worker.stage.Stage`.

Batch invariance: the library selects kernels by batch size, and kernels round differently, so position alone must determine a
row's kernel. Prefill runs one pass per block of `PASS_ROWS` positions, counted from the prompt's start and cut by answers.
Decode rows are batched, but get the single-row kernels (`matmul.py`). If steps align with blocks, a row's result
depends only on its session's tokens and schedule, not on batching or replay. See also `pool.py`. Where meshd's own kernels
compute the whole graph (`kernels/`), none of that is needed: any rows may share a pass.

Routes may need a part of the layers: a node with 0..30 may replace one with 15..30. On the processor the others are left out of
the pass. A GPU and recurrent layers cannot do that, so there the layers are held as segments, cut at the boundaries of other
nodes' ranges and run in sequence.

Single-threaded. Rows are float32.
"""

from __future__ import annotations

import platform
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np

from meshd.errors import BadTensor, Busy, EngineFailed, NeedRows, RangeNotHeld
from meshd.inference.llama_engine import arithmetic
from meshd.inference.llama_engine.answer_products import AnswerProducts
from meshd.inference.llama_engine.checkpoints import (
    ANSWER_SPACING,
    GuessedRows,
    Sequences,
    StateCheckpoint,
    WindowCheckpoints,
    checkpoint_for,
    still_needed,
)
from meshd.inference.llama_engine.devices import unused_features
from meshd.inference.llama_engine.draft_head import DraftHead
from meshd.inference.llama_engine.ggml import F16, F32, Array, CpuBackend, tensors_are_known
from meshd.inference.llama_engine.kernels.native import KNOWN_FINGERPRINTS, Kernels
from meshd.inference.llama_engine.kv_layout import buffers_are_known
from meshd.inference.llama_engine.library import VERSION, describe, start, used_features
from meshd.inference.llama_engine.matmul import MOST_ROWS, Matrix
from meshd.inference.llama_engine.pool import GONE, GRAIN, PASS_ROWS
from meshd.inference.llama_engine.segment import VALUE_BYTES, Segment, Segments, SegmentSettings
from meshd.inference.llama_engine.token_table import TokenTable
from meshd.inference.llama_engine.window_budget import WindowBudget
from meshd.inference.llama_engine.window_cache import WindowCache
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.pictures import joined_at, pass_end, rotary_positions
from meshd.inference.worker.copies import all_finite
from meshd.inference.worker.copy_store import Bytes, StateRows
from meshd.inference.worker.messages import no_copies
from meshd.inference.worker.stage import Item, in_passes
from meshd.links.interface import Message
from meshd.models.gguf.architectures import (
    PLANNED_STATES,
    architecture_of,
    attention_layers,
    cached_values,
    layer_count,
    layout_of,
    state_bytes,
    window_of,
)
from meshd.models.kv_budget import (
    RECURRENT_SESSIONS,
    SPARE_CELLS,
    SPARE_SEQUENCES,
    TokenCost,
    beside_states,
    recurrent_sessions,
)
from meshd.models.manifest import read_facts
from meshd.models.spec import open_folder
from meshd.system import device
from meshd.vocabulary import MB, LayerRange

_SESSIONS: Final = 59  # one more costs a row of logits
_BULK_ROWS: Final = 256
_FEWEST_CELLS: Final = 256  # the library makes no smaller pool
_TIMED_LAYERS: Final = 2  # timing all layers would take half of the start-up time
_TIMED_BLOCKS: Final = 3  # unless `_TIMING_MS` are over
_TIMING_MS: Final = 300.0
_TIMED_ROWS: Final = 5
_ANSWER_ROWS: Final = (MOST_ROWS, 7, 3, 1)
"""Candidate decode batch sizes; the first batch-invariant one is used. Products with experts cannot be given the single-row
kernels, and in K- and I-quants they change theirs at 8 rows."""
_REPACKED: Final = frozenset({"Q4_0", "Q4_K", "Q2_K", "IQ4_NL", "MXFP4"})
"""Types that x86 computes faster if their weights are repacked; ARM needs that for most."""


class LlamaState:
    """One session on some of the held layers: its sequence in the library, and the rows that it sent downstream."""

    def __init__(self, stage: LlamaStage, layers: LayerRange) -> None:
        self.layers = layers
        self.have = 0
        self.sequence: int | None = None
        self.checkpoints: list[StateCheckpoint] = []
        self.window_checkpoints = WindowCheckpoints()
        self.guessed = GuessedRows()
        self.guesses_from: int | None = None
        self.overshot = (
            False  # its recurrent state is beyond ``have``, until the next step computes it from a checkpoint
        )
        self._stage = stage
        self.log_from = 0  # a copy may come without the log of earlier positions
        self._wanted = 0
        self._log: Array | None = None

    def truncate(self, n: int) -> None:
        if n < self.have:
            self.cut_back(n)

    def cut_back(self, n: int) -> None:
        """Drop positions from ``n`` on, including those of a failed step. A recurrent state goes back to a checkpoint, unless
        it has the rows that follow that. So does a sliding window that has moved on too far."""
        if self.sequence is not None:
            n = self.window_reach(n)
            self.window_checkpoints = self.window_checkpoints.up_to(n)
            self.checkpoints = [each for each in self.checkpoints if each.position <= n]
            start = self.checkpointed(n) if self._stage.checkpoints else n
            self.guessed = self.guessed.up_to(n)
            self.overshot = self.guessed.between(start, n) is not None
            self.have = n if self.overshot else start
            if not self.overshot:
                self._stage.go_back(self.sequence, start, self.checkpoints[-1] if self.checkpoints else None)

    def checkpointed(self, end: int) -> int:
        """The position of the last checkpoint up to ``end``, or 0."""
        return max((each.position for each in self.checkpoints if each.position <= end), default=0)

    def window_reach(self, end: int) -> int:
        """``end`` if its sliding windows can go on from there, else the last checkpoint before from which they can, or 0."""
        if self.sequence is None or (cache := self._stage.window_cache(self.layers)) is None:
            return end
        places = (at for at in (end, *self.window_checkpoints.positions) if at <= end)
        return max((at for at in places if cache.holds(self.sequence, at)), default=0)

    def reserve(self, tokens: int) -> None:
        self._wanted = max(self._wanted, tokens)
        if self.layers.start > self._stage.layers.start:  # noted here, because stateless calls reserve nothing
            self._stage.entered = self.layers.start

    def bytes_for(self, tokens: int) -> int:
        tokens = max(tokens, self._wanted)
        return self._stage.charge_for(tokens) + self._stage.extra_log_bytes(self.layers) * tokens

    @property
    def nbytes(self) -> int:
        if self.sequence is None:
            return 0
        return self._stage.charge_for(self.have) + self._stage.extra_log_bytes(self.layers) * self.have

    def copy_from(self, source: LlamaState, tokens: int) -> None:
        wanted, tokens = tokens, source.window_reach(tokens)
        self.window_checkpoints = source.window_checkpoints.up_to(tokens)
        self.window_checkpoints.branch = wanted if tokens < wanted else 0
        self._stage.begin_with(self, source, source.have if self._stage.checkpoints else tokens)
        self.have, self.log_from, self.checkpoints = tokens, source.log_from, list(source.checkpoints)
        self.guessed = source.guessed.up_to(tokens)
        if self._stage.checkpoints and (tokens < source.have or source.overshot):
            self.cut_back(tokens)
        if source._log is not None:
            self._log = source._log[: self.have].copy()

    @property
    def log_bytes(self) -> int:
        return 0 if self._log is None else int(self._log.nbytes)

    def boundary(self, start: int, end: int) -> Array:
        """The rows ``[start, end)`` sent downstream. Raises NeedRows(have) when they are not (all) there."""
        if start < min(self.log_from, self.have):
            raise NeedRows(start)
        if self._log is None or not 0 <= start <= end <= self.have:
            raise NeedRows(0 if self._log is None else self.have)
        return self._log[start:end]

    def log(self, start: int, rows: Array) -> None:
        """Keep ``rows`` as positions ``start`` onwards of the boundary log."""
        end = start + len(rows)
        if self._log is None or len(self._log) < end:
            grown = np.empty((self._wanted if end <= self._wanted else end + end // 4, rows.shape[1]), rows.dtype)
            if self._log is not None:
                grown[: len(self._log)] = self._log
            self._log = grown
        self._log[start:end] = rows
        self.log_from = min(self.log_from, start)


class LlamaStage:
    """``layers`` of the GGUF model stored in ``folder``, cut at ``cuts``. ``kv_bytes`` is the most that sessions may take;
    ``precise`` computes in float32, as a qspec needs it. ``gpu`` is a `device.Gpu`'s name.
    ``kernels`` are meshd's own, for a processor. With ``draft_head`` it is a `worker.stage.DraftingStage`.
    Raises ModelRefused, StoreFull."""

    block_rows = PASS_ROWS
    on_progress: Callable[[], None] = staticmethod(lambda: None)  # `worker.stage.ProgressReporter`

    def __init__(
        self,
        folder: Path,
        layers: LayerRange,
        *,
        threads: int,
        kv_bytes: int,
        cuts: Sequence[int] = (),
        gpu: str = "",
        exact: bool = True,
        precise: bool = False,
        draft_head: bool = False,
        kernels: Kernels | None = None,
        progress: Callable[[float], None] = lambda _part: None,
    ) -> None:
        stored, facts = open_folder(folder), read_facts(folder)
        metadata, rules = facts.values, architecture_of(facts.values)
        self.checkpoints, self._uncut = bool(rules.recurrent), rules.uncut
        # For several sessions, the library writes PLaMo 2's states to the wrong place.
        self._shares_passes = bool(attention_layers(metadata)) and metadata["general.architecture"] != "plamo2"
        self.packs = self.runs_ahead = not self.checkpoints
        self.layers, self.num_layers, self.dtype = layers, layer_count(metadata), facts.dtype
        self.hidden_size, self.vocab_size = int(stored.config["hidden_size"]), int(stored.config["vocab_size"])
        self._embedding = TokenTable(stored, facts, rules) if layers.start == 0 else None
        blocks, kv_type = layout_of(metadata, layers).blocks, F32 if precise else F16
        sessions = _SESSIONS
        if state := state_bytes(metadata, blocks):
            sessions = max(RECURRENT_SESSIONS) if precise else recurrent_sessions(kv_bytes, state)
        log_bytes = 0 if layers.end == self.num_layers else 4 * self.hidden_size
        self._cost = TokenCost(max(1, cached_values(metadata, blocks)) * VALUE_BYTES[kv_type] + log_bytes)
        planned = PLANNED_STATES * state_bytes(metadata, range(layers.start, layers.end)) if facts.survey else 0
        self._state_bytes = (sessions + SPARE_SEQUENCES) * state - planned  # what they take of the sessions' budget
        self._sessions, self._kv_bytes = sessions, kv_bytes
        self._most_cells = self._cells_in(kv_bytes)
        # The sessions with `extra_log_bytes`, and the cells whose memory their logs have.
        self._front_parts, self._lent_cells = weakref.WeakSet[LlamaState](), 0
        self.before_growth: Callable[[], None] = lambda: None
        always = not exact or platform.machine().lower() in ("aarch64", "arm64")
        self.kernels = kernels
        self._repacked = not (precise or kernels) and (always or not _REPACKED.isdisjoint(facts.types.values()))
        start()
        self._backend = CpuBackend(threads)
        self._own_graphs = not gpu and tensors_are_known()
        self._skips_layers = self._own_graphs and self.packs and not self._uncut
        window = window_of(metadata) if not precise else None
        self._window = window if window and window.bytes_in(layers) else None
        settings = SegmentSettings(
            metadata,
            gpu,
            sessions + SPARE_SEQUENCES,
            threads,
            self._backend if self._own_graphs else None,
            kv_type,
            self._most_cells,
            self._repacked,
            precise,
            lambda: self.before_growth(),  # noqa: PLW0108  # it is set later
            self._window.span if self._window and self._own_graphs else 0,
            kernels,
        )
        inner = set() if self._skips_layers else {cut for cut in cuts if layers.start < cut < layers.end}
        edges = [layers.start, *sorted(inner), layers.end]
        self._segments = Segments(folder, edges, settings, progress)
        self._budget: WindowBudget | None = None
        if self._window and (cache := self._segments.first.windows):  # layers with one are never cut into segments
            self._cost = TokenCost.split(self._cost.lasting_bytes, self._window.bytes_in(layers), cache.span)
            self._most_cells = self._cells_in(kv_bytes)
            self._budget = WindowBudget(self._segments.first.pool, cache, self._cost, kv_bytes)
        self.entered = layers.start  # where a session last began within the layers
        self._sequences = Sequences(range(GONE + 1, settings.sequences - 1), self._segments.forget)
        self.layer_ms_1 = self.layer_ms_64 = 0.0
        self.deterministic = self.batch_invariant or (exact and not gpu)  # GPU kernels also depend on the pool size
        self._expert_types = {kind for name, kind in facts.types.items() if "_exps" in name}
        tiled = any(kind.startswith("IQ") or kind.endswith("_K") for kind in self._expert_types)
        self._precise = precise
        self._answer_rows = _ANSWER_ROWS[tiled] if self._limits_batches else PASS_ROWS
        self.pairs = self._own_graphs and not precise
        self._products = AnswerProducts(self._matrices, self._backend, exact=self._limits_batches)
        copied = bool(gpu or self._repacked or kernels)
        self.drafter = DraftHead(folder, layers, gpu=gpu, threads=threads, copied=copied) if draft_head else None

    @cached_property
    def inexact(self) -> list[str]:
        """What the library computes in its own way, although meshd's kernels are used."""
        return sorted({name for segment in self._segments for name in segment.inexact})

    @property
    def batch_invariant(self) -> bool:
        """Whether a row's bits depend on its session's tokens alone, and so are the same on every device."""
        return self.kernels is not None and not self.inexact

    @property
    def splits_blocks(self) -> bool:
        return self.batch_invariant and self.packs

    @property
    def bulk_rows(self) -> int:
        """`messages.Loaded.bulk_rows`. One block of a prompt reads nearly all experts, and gives each only a row or two."""
        return _BULK_ROWS if self.batch_invariant and self._expert_types else 0

    @property
    def _limits_batches(self) -> bool:
        """Whether the rows of answers must be kept from the library's kernels for many rows."""
        return self.deterministic and not (self._precise or self.batch_invariant)

    @property
    def arith(self) -> str:
        """The arithmetic's name: the same on nodes whose rows are equal bit for bit."""
        if self.batch_invariant:
            return arithmetic.name_of(KNOWN_FINGERPRINTS)
        own = KNOWN_FINGERPRINTS if self.kernels else None
        gpu = self._segments.first.gpu_model
        return arithmetic.library_name(gpu, PASS_ROWS, self.deterministic, self._repacked, own)

    @property
    def build(self) -> str:
        """The GPU, or the processor's features that the library uses."""
        return self._segments.first.gpu_model or " ".join(used_features())

    def charge_for(self, tokens: int) -> int:
        """The part of the budget that goes with so many cells. A session takes at least its share of the library's sequences, so
        the budget bounds their number too."""
        longest = self._cost.of(self._most_cells - SPARE_CELLS)
        return max(-(-self._cost.of(tokens) * self._kv_bytes // longest), self._kv_bytes // self._sessions)

    def extra_log_bytes(self, layers: LayerRange) -> int:
        """A token's row in the boundary log of ``layers``, where a cell's price lacks it because the stage ends the model."""
        return self.log_bytes if layers.end < self.layers.end == self.num_layers else 0

    def _cells_in(self, kv_bytes: int) -> int:
        return max(_FEWEST_CELLS, self._cost.cells_in(beside_states(kv_bytes, self._state_bytes)))

    # --- worker.stage.Stage --------------------------------------------------------------------------------------------

    def state(self, layers: LayerRange) -> LlamaState:
        if not self.layers.covers(layers) or (self._uncut and layers != self.layers):
            raise RangeNotHeld(f"layers {layers} are not held here", held=self.layers)
        state = LlamaState(self, layers)
        if self.extra_log_bytes(layers):
            self._front_parts.add(state)
        return state

    def resize_kv(self, kv_bytes: int) -> None:
        self._kv_bytes, self._most_cells = kv_bytes, self._cells_in(kv_bytes)
        self._segments.limit(self._most_cells)
        self._divide_budget()

    @property
    def _logs_bytes(self) -> int:
        """The boundary logs that no cell pays for."""
        return sum(state.log_bytes for state in self._front_parts)

    def _make_room_for_logs(self) -> None:
        """Charging a log to its session frees no memory, because a pool keeps that of ended sessions."""
        cells = GRAIN * -(-self._logs_bytes // (GRAIN * self._cost.lasting_bytes))
        if cells != self._lent_cells:
            self._lent_cells = cells
            self._divide_budget()

    def _divide_budget(self) -> None:
        if self._budget:
            self._budget.resize(self._kv_bytes - self._logs_bytes)
        else:
            for segment in self._segments:
                segment.pool.lent_cells = self._lent_cells
        self._keep_limit()

    def _keep_limit(self) -> None:
        """Shrink pools that date from a larger budget, as soon as their sessions fit."""
        if any(segment.pool.cells + segment.pool.lent_cells > self._most_cells for segment in self._segments):
            with suppress(Busy):  # tried again at the next rest
                self.shrink()

    def rest(self) -> bool:
        self._keep_limit()
        if self._skips_layers:
            return False
        with self._products.lock:
            if cut := self._segments.cut(self.entered):
                self._products.reload()
        return cut

    def use_threads(self, threads: int) -> None:
        with self._products.lock:
            self._backend.use_threads(threads)
        if self.drafter is not None:
            self.drafter.threads = threads

    def pair(self, message: Message) -> Message | None:
        """`worker.stage.PairingStage.pair`."""
        return self._products.pair(message)

    def _matrices(self) -> list[list[Matrix]]:
        return [group for segment in self._segments for group in segment.matrices] if self.pairs else []

    def boundary(self, state: Any, start: int, end: int) -> Array:
        return state.boundary(start, end)

    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> list[Array]:
        self._sequences.tidy()
        self._make_room_for_logs()
        for item in items:
            item.state.truncate(item.start)
            if item.state.overshot and item.state.have == item.start:
                self._redo(layers, item, logits=logits)
            if item.state.have < item.start:
                raise NeedRows(item.state.have)
            if item.start < item.whole_prompt_len:
                self._reserve(layers, item.whole_prompt_len, item.start)
        # Without logits the library would hand out those of every row, and a picture's one pass has hundreds.
        logits = (logits or all(item.spans and not item.emit for item in items)) and layers.end == self.num_layers
        found: dict[int, list[Array]] = {id(item.state): [] for item in items}
        try:
            for together in self._passes(items):
                for item in together if self.checkpoints else ():
                    self._prepare_return(item, alone=len(together) == 1)
                for item in together if self._budget else ():
                    item.state.window_checkpoints.before_pass(item.start, item.prompt_len)
                self._slide([item.state for item in together], sum(item.n for item in together))
                for item, part in zip(together, self._run(layers, together, logits=logits), strict=True):
                    found[id(item.state)].append(part)
        except BaseException:
            for item in items:  # some layers may have the rows
                item.state.cut_back(item.start)
            raise
        for item in items:
            item.state.have = item.start + item.n
        width = self.vocab_size + self.hidden_size * bool(self.drafter) if logits else self.hidden_size
        nothing: Array = np.empty((0, width), np.float32)
        return [parts[0] if len(parts) == 1 else np.concatenate([nothing, *parts]) for parts in found.values()]

    def _redo(self, layers: LayerRange, item: Item, *, logits: bool) -> None:
        """Compute the recurrent state before ``item`` from the last checkpoint."""
        start = item.state.checkpointed(item.start)
        rows = item.state.guessed.between(start, item.start)
        item.state.cut_back(start)
        if rows is not None:  # else the checkpoint has given way to another session
            again = Item(item.state, start, len(rows), 0, 0, rows)
            self.step(layers, [replace(again, spans=item.spans)], logits=logits)

    def _passes(self, items: Sequence[Item]) -> Iterator[list[Item]]:
        """Split items into passes: one per prompt block, and small equal batches of decode rows."""
        answers = []
        for whole in items:
            item = yield from self._bulk_passes(whole)
            like_answers = self._precise or (self.splits_blocks and not item.spans)  # a recording repeats no row
            prompt, answer = (None, item) if like_answers else item.split()
            while prompt is not None and prompt.n:
                block, prompt = prompt.cut(pass_end(item.spans, prompt.start, PASS_ROWS) - prompt.start)
                if block is not None:
                    yield [block]
            if answer is not None and answer.n:
                answers.append(answer)
        if not self.packs:
            # With recurrent layers the library would split and reorder sessions with different row counts. With no
            # other layers it splits any sessions whose numbers do not follow each other.
            for answer in answers:
                if answer.n > 1 or not self._shares_passes:
                    yield from self._few_at_once([answer])
            answers = [answer for answer in answers if answer.n == 1 and self._shares_passes]
        yield from self._few_at_once(answers)

    def _bulk_passes(self, item: Item) -> Generator[list[Item], None, Item]:
        """Yield passes of several blocks, and return the rest. A prompt's last blocks stay apart, for their checkpoints."""
        while self.bulk_rows and not item.spans:
            end = min(item.start + self.bulk_rows, item.start + item.n, item.prompt_len - 2 * PASS_ROWS)
            bulk, rest = item.cut(end - end % PASS_ROWS - item.start)
            if bulk is None:
                break
            yield [bulk]
            item = rest or replace(item, start=item.start + item.n, n=0, emit=0, rows=item.rows[:0])
        return item

    def _few_at_once(self, answers: Sequence[Item]) -> Iterator[list[Item]]:
        """Pack decode rows into the fewest passes, of equal size."""
        rows = sum(answer.n for answer in answers)
        passes = -(-rows // self._answer_rows)
        return in_passes(answers, -(-rows // passes) if rows else 0)

    def _run(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> Iterator[Array]:
        """Each item's emitted rows, or their logits at the model's end."""
        rows = np.concatenate([self._embedded(item.rows) for item in items])
        wanted = [row >= item.n - item.emit for item in items for row in range(item.n)]
        out = self._through(layers, items, rows, wanted if logits else None, hidden=logits and bool(self.drafter))
        at = 0
        for item in items:
            part = out[at : at + (item.emit if logits else item.n)]
            at += len(part)
            if layers.end < self.num_layers:  # nothing goes downstream from the end
                item.state.log(item.start, part)
            yield part[len(part) - item.emit :]

    def _embedded(self, rows: Array) -> Array:
        if rows.dtype.names:  # a prompt with pictures (`rows.embedded_untrusted`)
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
        n, last = len(rows), self.layers if self._uncut else LayerRange(self.num_layers - 1, self.num_layers)
        blocks = (block for (block,) in self._passes([Item(self.state(last), 0, n, n, n, rows)]))
        return np.concatenate(
            [self._through(last, [block], block.rows, [True] * block.n, head_only=True) for block in blocks]
        )

    def close(self) -> None:
        """Free the memory. The stage is unusable afterwards."""
        self._products.close()
        if self.drafter is not None:
            self.drafter.close()
        for segment in self._segments:
            segment.close()
        self._backend.close()

    def _through(
        self, layers: LayerRange, items: Sequence[Item], rows: Array, wanted: list[bool] | None, **how: bool
    ) -> Array:
        """All rows through ``layers``, or the logits of those ``wanted``."""
        if not len(rows):
            return np.empty((0, self.hidden_size if wanted is None else self.vocab_size), np.float32)
        sequences = [sequence for item in items for sequence in [self._sequence(item.state)] * item.n]
        positions = [position for item in items for position in range(item.start, item.start + item.n)]
        rotary, joined = _rotary(items), joined_at(items[0].spans, items[0].start) is not None
        tokens = _tokens(items) if self._uncut and not how.get("head_only") else ()
        answers = items[0].start >= items[0].prompt_len and len(rows) <= MOST_ROWS
        after_node = items[0].unwanted if len(items) == 1 else None
        if after_node is None and len(rows) > MOST_ROWS:  # a picture's one pass may take minutes
            after_node = self._advance
        self.on_progress()
        with self._products.lock, self._backend.abortable(after_node):
            matmul = self._products.plan(len(rows)) if answers else None
            for segment in self._segments_of(layers):
                here = wanted if segment.layers.end >= layers.end else None
                rows = segment.run(
                    layers,
                    rows,
                    sequences,
                    positions,
                    here,
                    tokens=tokens,
                    matmul=matmul,
                    rotary=rotary,
                    joined=joined,
                    **how,
                )
        return rows

    def _advance(self) -> bool:
        """An abort callback that only reports progress."""
        self.on_progress()
        return False

    # --- worker.copies.CopyingStage -----------------------------------------------------------------------------------

    @property
    def layout(self) -> str:
        """A position is its keys, then its values, in half precision. Empty where the state cannot be copied."""
        # Released nodes expect recurrent states within the pieces of positions.
        return "" if self._why_no_copies else f"llama.cpp {VERSION} {2 if self.checkpoints else 1}"

    @property
    def _why_no_copies(self) -> str:
        try:
            self.sizes(self.layers)
        except EngineFailed as error:
            return error.message
        return ""

    @property
    def log_bytes(self) -> int:
        return 4 * self.hidden_size

    def sizes(self, layers: LayerRange) -> list[tuple[int, int]]:
        return [
            (segment.widths.get(block, 0), segment.format.snapshot_bytes.get(block, 0))
            for segment in self._segments
            for block in segment.blocks_of(layers)
        ]

    def windows(self, layers: LayerRange) -> dict[int, int]:
        if not (self._window and self._budget):
            return {}
        return {layer: self._window.span for layer in self._window.layers if layer in layers}

    def is_finite(self, rows: StateRows, /) -> bool:
        singles = (np.frombuffer(values, np.float32) for values in (rows.log, *rows.snapshots))
        return all_finite(rows.planes, "fp16") and all(np.isfinite(values).all() for values in singles)

    def read_rows(self, state: Any, part: LayerRange, start: int, end: int) -> StateRows:
        if cache := self.window_cache(part):
            end = cache.stretch_end(state.sequence, start, end)
        planes = []
        for segment in self._segments_of(part):
            by_block = segment.read(state.sequence, start, end)
            planes += [memoryview(by_block[b].ravel() if b in by_block else b"") for b in segment.blocks_of(part)]
        logged = part.end == state.layers.end < self.num_layers and start >= state.log_from
        log = state.boundary(start, end).tobytes() if logged else b""
        return StateRows(start, end - start, planes, memoryview(log))

    def snapshots(self, state: LlamaState, position: int) -> list[Bytes]:
        """`worker.copies.RecurrentStage.snapshots`."""
        sequence = next(
            (each.sequence for each in state.checkpoints if each.position == position), self._sequence(state)
        )
        found = [(segment, segment.snapshots(sequence)) for segment in self._segments_of(state.layers)]
        return [states.get(block, b"") for segment, states in found for block in segment.blocks_of(state.layers)]

    def reach(self, state: LlamaState, end: int) -> int:
        if not self.checkpoints:
            return state.window_reach(min(end, state.have))
        return state.have if end >= state.have and not state.overshot else state.checkpointed(end)

    def write_rows(self, state: Any, parts: Iterable[StateRows], end: int) -> None:
        sequence, start = self._sequence(state), state.have
        try:
            for rows in parts:
                self._slide([state], rows.n)
                for segment in self._segments_of(state.layers):
                    segment.write(sequence, state.layers, rows, end)
                if rows.log:
                    state.log(rows.start, np.frombuffer(rows.log, np.float32).reshape(rows.n, -1))
                else:
                    state.log_from = rows.start + rows.n
            if state.window_reach(end) < end:
                raise Busy("full: the copy's sliding windows have given way")
        except BaseException:
            state.cut_back(start)
            raise
        state.have = end
        if self.checkpoints:
            self._checkpoint(state, StateCheckpoint(end, turn=0))

    def expect(self, layers: LayerRange, tokens: int) -> None:
        self._sequences.tidy()
        self._reserve(layers, tokens, 0)

    @property
    def pool_bytes(self) -> int:
        cells = max(segment.pool.cells for segment in self._segments)
        window_bytes = self._budget.cache_bytes if self._budget else 0
        return self._state_bytes + self._cost.lasting_bytes * cells + window_bytes + self._logs_bytes

    def shrink(self) -> None:
        self._sequences.tidy()
        for segment in self._segments:
            segment.pool.shrink()
        if self._budget:
            self._budget.shrink()

    def _reserve(self, layers: LayerRange, tokens: int, have: int) -> None:
        """Make room for a text and a quarter more. A pool that grows later stalls the answer: 0.5 s at 4,096 cells of SmolLM2."""
        if self._budget:
            self._budget.make_room(tokens - have, max(0, min(tokens, self._cost.kept) - have))
        for segment in self._segments_of(layers):
            segment.pool.expect(tokens + max(PASS_ROWS, tokens // 4) - have)

    def _segments_of(self, layers: LayerRange) -> list[Segment]:
        return [segment for segment in self._segments if segment.layers.overlaps(layers)]

    # --- sessions -----------------------------------------------------------------------------------------------------

    def go_back(self, sequence: int, start: int, checkpoint: StateCheckpoint | None) -> None:
        """Drop a session's tokens from ``start`` on. ``checkpoint`` has the recurrent state of that position."""
        self._segments.forget(sequence, start)
        if checkpoint is not None:
            for segment in self._segments:
                segment.pool.resume(checkpoint.sequence, sequence)

    def window_cache(self, layers: LayerRange) -> WindowCache | None:
        """The cache that drops what has left a sliding window, if some of ``layers`` use one."""
        return self._segments.first.windows if self._window and self._window.bytes_in(layers) else None

    def _slide(self, states: Sequence[LlamaState], rows: int) -> None:
        """Drop what these sessions' windows have left behind, and make room for ``rows`` more."""
        if self._budget and (cache := self._segments.first.windows):
            for state in states:
                cache.slide(self._sequence(state), state.window_checkpoints.positions)
            self._budget.make_room(rows, min(rows, self._cost.kept))

    def _prepare_return(self, item: Item, *, alone: bool) -> None:
        """Before a pass: keep what its session needs to come back here. A checkpoint moves the session's state, which a batch
        must then gather, so there they are rarer."""
        state, guesses = item.state, item.start + item.n > item.final
        state.guesses_from = item.final if guesses else None
        state.checkpoints = still_needed(state.checkpoints, min(item.final, item.start))
        spacing = ANSWER_SPACING if alone and item.start >= item.whole_prompt_len else PASS_ROWS
        self._checkpoint(
            state, checkpoint_for(state.checkpoints, item.start, item.prompt_len, spacing=spacing, guesses=guesses)
        )
        if guesses and item.start >= item.prompt_len:
            state.guessed.add(item.start, item.rows)

    def _checkpoint(self, state: LlamaState, checkpoint: StateCheckpoint | None) -> None:
        """Keep the session's present recurrent state in ``checkpoint``, if one is due and there is a place."""
        if checkpoint is not None and self._sequences.add(state, checkpoint):
            for segment in self._segments:
                segment.pool.checkpoint(self._sequence(state), checkpoint.sequence)

    def begin_with(self, state: LlamaState, source: LlamaState, tokens: int) -> None:
        """Give an empty session the first ``tokens`` of another."""
        if source.sequence is not None:
            sequence = self._sequence(state)
            for segment in self._segments:
                segment.share(source.sequence, sequence, tokens)

    def _sequence(self, state: LlamaState) -> int:
        """The session's sequence number, assigned with its first rows."""
        if state.sequence is None:
            state.sequence = self._sequences.assign(state)
        return state.sequence

    # --- calibration --------------------------------------------------------------------------------------------------

    def measure(self, passed: PassedChecks | None = None, digest: str = "") -> list[str]:
        """Start-up self-check: measures the speed and sets the decode batch size. Returns warnings. ``passed`` remembers the size
        for the model with ``digest``."""
        rows: Array = np.random.default_rng(1).standard_normal(
            (PASS_ROWS + _TIMED_ROWS, self.hidden_size), dtype=np.float32
        )
        if self._uncut:
            rows = np.random.default_rng(1).integers(self.vocab_size, size=len(rows))
        self._measure_speed(rows)
        if model := self._segments.first.gpu_model:
            self._measure_speed(rows)  # the first run compiled the kernels
            inexact = f"on a GPU ({model}) the last bits of a row depend on its batch: a recovery may change tokens"
            return [inexact, *self._fallbacks()]
        trial = "batch", digest, str(self.layers), self.arith, self.build
        if known := next((size for size in _ANSWER_ROWS if passed and passed.has(*trial, size)), None):
            self._answer_rows = known
        elif self._limits_batches:
            self._limit_batch(rows, logits=False)
            # Separately: the head rounds its input, hiding differences in the layers. In groups it needs no trial.
            if self.layers.end == self.num_layers and not self.pairs:
                self._limit_batch(rows, logits=True)
            if passed is not None:
                passed.add(*trial, self._answer_rows)
        warnings = self._fallbacks() + unused_features(describe(), device.processor_features())
        if (over := self._state_bytes - self._kv_bytes * 3 // 4) >= MB:
            warnings.append(f"the states of recurrent layers take {over // MB} MB beyond this node's --capacity-mb")
        return warnings

    def _fallbacks(self) -> list[str]:
        """What costs speed or copies, because the library or the model is not as most are."""
        other, cure = (
            "this build of llama.cpp has other insides than meshd knows",
            "`meshd install` brings the right one",
        )
        gpu = self._segments.first.gpu_model
        found = {
            "llama.cpp rounds otherwise for several rows: answers are computed one row at a time": self._answer_rows
            == 1,
            f"{other} (tensors): batches and long conversations are slower; {cure}": not (self._own_graphs or gpu),
            f"{other} (buffers): long conversations are slower; {cure}": not (buffers_are_known() or gpu),
            "this model's sliding windows keep all tokens here, so the context is shorter than `meshd plan` says": bool(
                self._window and not self._budget
            ),
            no_copies(why := self._why_no_copies): bool(why),
        }
        return [warning for warning, applies in found.items() if applies]

    def _measure_speed(self, rows: Array) -> None:
        layers = self._segments.first.layers
        if self.packs and not self._uncut:  # else a part of a segment takes as long as all of it
            layers = LayerRange(layers.start, min(layers.start + _TIMED_LAYERS, layers.end))

        def layer_ms(state: LlamaState, n: int) -> float:
            began, at = time.perf_counter(), state.have
            self.step(layers, [Item(state, at, n, n, PASS_ROWS, rows[at : at + n])], logits=False)
            return (time.perf_counter() - began) * 1e3 / len(layers)

        # The least time counts: a starting node is busy with much else.
        blocks_ms: list[float] = []
        while len(blocks_ms) < _TIMED_BLOCKS and sum(blocks_ms) * len(layers) < _TIMING_MS:
            state = self.state(layers)
            blocks_ms.append(layer_ms(state, PASS_ROWS))
        self.layer_ms_64 = min(blocks_ms)
        self.layer_ms_1 = min(layer_ms(state, 1) for _ in range(_TIMED_ROWS))

    def _limit_batch(self, rows: Array, *, logits: bool) -> None:
        """Shrink the batch until rows equal those computed alone. Tests all layers, because their types differ."""

        def answer(state: LlamaState, n: int) -> Array:
            return self.step(self.layers, [Item(state, state.have, n, n, 0, rows[state.have :][:n])], logits=logits)[0]

        lone = self.state(self.layers)
        alone = np.concatenate([answer(lone, 1), answer(lone, 1)])
        while self._answer_rows > 1 and not np.array_equal(
            answer(self.state(self.layers), self._answer_rows)[:2], alone
        ):
            self._answer_rows = next(fewer for fewer in _ANSWER_ROWS if fewer < self._answer_rows)


def _rotary(items: Sequence[Item]) -> bytes:
    """`Pass.rotary`."""
    if not any(span.columns for item in items for span in item.spans):
        return b""
    places = [(*place, 0) for item in items for place in rotary_positions(item.spans, item.start, item.n)]
    return bytes(np.array(places, np.int32).T.tobytes())


def _tokens(items: Sequence[Item]) -> list[int]:
    if any(item.rows.dtype == np.float32 for item in items):
        raise BadTensor("this model runs only whole, and takes token ids instead of hidden states")
    return [token for item in items for token in (item.rows["id"] if item.rows.dtype.names else item.rows).tolist()]
