"""Compiles the graph nodes of a forward pass into a sequence of ggml graphs, with Python steps between them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import COMPUTE, VIEW_OPERATORS, Array, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.passage import Port, by_node
from meshd.inference.llama_engine.graph.passes import HIDDEN_STATE, GraphPart
from meshd.inference.llama_engine.graph.rules import NodeRule, Step


class Program:
    """A reusable list of steps that computes ``part`` of a graph.

    ``nodes`` are the graph nodes to compute, and ``rules`` can override how each one is computed.
    """

    def __init__(
        self, part: GraphPart, nodes: Sequence[GgmlTensor], rules: Sequence[NodeRule], backend: CpuBackend
    ) -> None:
        self._rules = rules
        self._backend = backend
        self._rows = _Rows()
        self._steps: list[Callable[[], None]] = [rule.prepare for rule in rules]
        # These graph nodes are collected until the next Python step, and then become one ggml graph.
        self._waiting: list[GgmlTensor] = []
        entry = part.entry.encode()
        leaving = {part.leave.encode(), HIDDEN_STATE} if part.hidden else {part.leave.encode()}
        no_work = set(map(operator, ("NONE", *VIEW_OPERATORS)))
        last = {node.name: node for node in nodes}
        entries = by_node(part.passage.entries if part.passage else ())
        exits = by_node(part.passage.exits if part.passage and not part.leave else ())
        for rule in rules:
            rule.preview(nodes)
        for node in nodes:
            is_last = last[node.name] is node
            if entry and node.name == entry:
                self._then(partial(self._rows.enter, node.rows()))
            elif is_last and node.name in entries:
                self._then(partial(self._rows.enter_at, entries[node.name][0], node.rows()))
            elif node.op not in no_work:
                self._add(node)
            for port in exits.get(node.name, ()) if is_last else ():
                self._then(partial(self._rows.leave_at, port, node.rows()))
            if node.name in leaving:
                self._then(partial(self._rows.leave, node.name, node.rows()))
        self._then(lambda: None)

    def _add(self, node: GgmlTensor) -> None:
        for step in self._steps_of(node):
            if isinstance(step, GgmlTensor):
                self._waiting.append(step)
            else:
                self._then(step)

    def _steps_of(self, node: GgmlTensor) -> Sequence[Step]:
        for rule in self._rules:
            if (steps := rule.steps(node)) is not None:
                return steps
        return [node] if node.flags & COMPUTE else []

    def _then(self, step: Callable[[], None]) -> None:
        """Append a graph of the pending nodes to the program, followed by the Python function ``step``."""
        if self._waiting:
            self._steps.append(partial(self._backend.compute, Graph(self._waiting)))
            self._waiting = []
        self._steps.append(step)
        for rule in self._rules:
            rule.interrupt()

    def run(self, rows: Array) -> Array:
        for step in self.begin(rows):
            step()
        return self.take_output()

    def begin(self, rows: Array) -> Iterator[Callable[[], None]]:
        """Start a pass on ``rows``, and return the steps that the caller must run before `take_output`."""
        self._rows.begin(rows)
        return iter(self._steps)

    def take_output(self) -> Array:
        return self._rows.take()


class _Rows:
    """Holds the input and output arrays of a `Program` during one forward pass.

    The arrays are released after the pass, because many programs are cached and logits are large.
    """

    def __init__(self) -> None:
        self.given: Array = None
        self._found: dict[bytes, Array] = {}  # Outputs are keyed by node name, which several nodes may share.

    def begin(self, given: Array) -> None:
        self.given = given
        self._found.clear()  # An aborted pass may have left outputs behind.

    def enter(self, memory: Array) -> None:
        if memory.shape != self.given.shape:
            raise EngineFailed(f"llama.cpp split a pass of {len(self.given)} rows")
        memory[:] = self.given

    def leave(self, name: bytes, memory: Array) -> None:
        self._found[name] = memory.copy()

    def enter_at(self, port: Port, memory: Array) -> None:
        if memory.size != len(self.given) * port.width:
            raise EngineFailed(f"llama.cpp split a pass of {len(self.given)} rows")
        memory[:] = self.given[:, port.columns].reshape(memory.shape)

    def leave_at(self, port: Port, memory: Array) -> None:
        if not self._found:
            self._found[b""] = self.given.copy()
        self._found[b""][:, port.columns] = memory.reshape(len(self.given), port.width)

    def take(self) -> Array:
        """Return the outputs and drop the references to them. If a token has logits and a hidden state, the logits come first."""
        found = list(self._found.values())
        self._found.clear()
        self.given = None
        return found[0] if len(found) == 1 else np.hstack(found[::-1])
