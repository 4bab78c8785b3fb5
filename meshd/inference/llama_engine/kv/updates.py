"""Defers recurrent state updates, so that rejected draft tokens can be rolled back for free.

A pass with draft tokens leaves the session's recurrent state unchanged, and stores each token's update
(`graph/recurrences.py`) separately. Later passes replay the stored updates, which needs no matmul, and commit those
whose tokens have been accepted. Rejecting a draft token just discards its update. The module is single-threaded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array, CpuBackend, GgmlTensor, operator
from meshd.inference.llama_engine.graph.passes import Pass
from meshd.inference.llama_engine.graph.recurrences import Convolution, Inputs, Recurrence, Scan, state_writes
from meshd.inference.llama_engine.graph.rules import NodeRule, Step
from meshd.inference.llama_engine.graph.state_cells import StateCells, is_gathered_from
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch


@dataclass(frozen=True)
class Updates:
    """The recurrent state updates for the positions ``[start, end)`` that have not been applied yet.

    The state itself is still at position ``start``. Several sequences may share one instance.
    """

    start: int
    end: int
    inputs: Mapping[Recurrence, Inputs] = field(default_factory=dict)

    @cached_property
    def nbytes(self) -> int:
        return sum(values.nbytes for inputs in self.inputs.values() for values in inputs)

    def between(self, start: int, end: int) -> Updates:
        """Return a view of the updates for positions ``[start, end)``."""
        rows = slice(start - self.start, end - self.start)
        held = self.inputs.items() if start < end else ()
        return Updates(start, end, {each: tuple(values[rows] for values in inputs) for each, inputs in held})

    def copy(self) -> Updates:
        """Return a copy that shares no arrays with the original."""
        return Updates(
            self.start, self.end, {each: tuple(map(np.copy, inputs)) for each, inputs in self.inputs.items()}
        )


@dataclass(slots=True)
class _Session:
    """One session's deferred state updates during the current forward pass.

    ``due`` holds the updates to apply now, and ``kept`` holds those that stay deferred. ``rows`` is the number of new
    tokens, and ``grown`` collects the kept updates together with those of the new tokens.
    """

    sequence: int
    rows: int
    due: Updates
    kept: Updates
    grown: dict[Recurrence, Inputs] = field(default_factory=dict)


class DeferredUpdates:
    """Stores each sequence's deferred recurrent state updates. The state of a sequence without any is up to date."""

    def __init__(self, backend: CpuBackend, kernels: Kernels | None) -> None:
        self.by_sequence: dict[int, Updates] = {}
        self._new_scan = partial(Scan, backend=backend, kernels=kernels, scratch=Scratch())
        # The operators are keyed by cache name and offset, and are reused across graphs.
        self._recurrences: dict[tuple[bytes, int], Recurrence] = {}
        self._sessions: list[_Session] = []
        self._defers = False

    @contextmanager
    def passing(self, what: Pass) -> Iterator[None]:
        """Manage the deferred recurrent state updates during the forward pass that runs in this ``with`` block.

        If the pass fails, a sequence keeps its pending updates only if its recurrent state is still valid.
        """
        self._defers = bool(what.undoable)
        self._sessions = []
        first_row = 0
        for sequence, rows in Counter(what.sequences).items():
            start = what.positions[first_row]
            first_row += rows
            held = self.by_sequence.pop(sequence, None) or Updates(start, start)
            edge = max(held.start, min(what.undoable.get(sequence, start), start))
            self._sessions.append(_Session(sequence, rows, held.between(held.start, edge), held.between(edge, start)))
        try:
            yield
            for each in self._sessions if self._defers else ():
                self.by_sequence[each.sequence] = Updates(each.kept.start, each.kept.end + each.rows, each.grown)
        finally:
            self._sessions = []

    def recurrence_of(self, node: GgmlTensor, write: GgmlTensor) -> Recurrence:
        """Return the `Recurrence` for a graph ``node``. ``write`` is the graph node that stores its new state."""
        cache = write.whole()
        place = cache.name, write.view_offs % cache.nb[1]
        if place not in self._recurrences:
            is_convolution = node.op == operator("CONCAT")
            self._recurrences[place] = Convolution(node, write) if is_convolution else self._new_scan(node, write)
        return self._recurrences[place]

    def apply_due(self, cells: StateCells) -> None:
        """Apply the deferred updates of accepted tokens to the recurrent states.

        The computation cannot be aborted, because that would leave the layers at different positions.
        """
        for index, session in enumerate(self._sessions):
            for recurrence, inputs in session.due.inputs.items():
                recurrence.advance(cells.state(recurrence.cache, index)[recurrence.part], inputs)
            if self._defers:
                self.by_sequence[session.sequence] = session.kept

    def defer(self, cells: StateCells, recurrence: Recurrence, given: Inputs, targets: Array) -> None:
        """Compute a recurrent operator's output for this pass, and save its state updates instead of applying them.

        ``given`` holds the operator's inputs and ``targets`` its output buffers. Both are indexed by session.
        """
        for index, session in enumerate(self._sessions):
            kept = session.kept.inputs.get(recurrence) or tuple(values[index, :0] for values in given)
            inputs = tuple(_joined(old, values[index]) for old, values in zip(kept, given, strict=True))
            session.grown[recurrence] = inputs
            state = cells.state(recurrence.cache, index)[recurrence.part]
            recurrence.resume(state, inputs, session.rows, targets[index])


def _joined(old: Array, new: Array) -> Array:
    """Concatenate two arrays of rows into one contiguous array."""
    return np.concatenate([old, new], out=np.empty((len(old) + len(new), *new.shape[1:]), np.float32))


class UpdateRule(NodeRule):
    """A graph rule that applies the recurrent state updates of accepted tokens before a forward pass.

    If ``defers`` is set, it also defers the updates of the pass's own tokens. It must come after the rule ``cells`` in
    the list of rules. Raises EngineFailed.
    """

    def __init__(
        self, updates: DeferredUpdates, cells: StateCells, graph: Mapping[int, GgmlTensor], *, defers: bool
    ) -> None:
        self._updates = updates
        self._cells = cells
        writes = state_writes(graph) if defers else {}
        if writes is None:
            raise EngineFailed("llama.cpp computes the recurrent layers of this pass in an unknown way")
        self._writes = {id(graph[address]): write for address, write in writes.items()}
        self._needless = set(map(id, writes.values()))
        scanned = {write.view_src for address, write in writes.items() if graph[address].op != operator("CONCAT")}
        # A scan reads its state directly from the cache, so the nodes that copy it out are skipped.
        for node in graph.values() if scanned else ():
            cache = node.src[0] and node.source(0).view_src
            if cache in scanned and is_gathered_from(node, cache):
                self._needless.add(id(node))

    def prepare(self) -> None:
        self._updates.apply_due(self._cells)

    def steps(self, node: GgmlTensor) -> Sequence[Step] | None:
        if (write := self._writes.get(id(node))) is None:
            return [] if id(node) in self._needless else None
        recurrence = self._updates.recurrence_of(node, write)
        operands = recurrence.inputs_of(node), recurrence.target_of(node)
        defer = partial(self._updates.defer, self._cells, recurrence, *operands)
        return [defer, node] if isinstance(recurrence, Convolution) else [defer]
