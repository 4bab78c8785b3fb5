"""Compiles the graph nodes of a forward pass into a sequence of ggml graphs, with Python steps between them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import COMPUTE, VIEW_OPERATORS, Array, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.passage import Port, by_node
from meshd.inference.llama_engine.graph.passes import HIDDEN_STATES, GraphPart, with_hidden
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
        leave = part.leave.encode()
        hidden = next((node for node in nodes if node.name in HIDDEN_STATES), None) if part.hidden else None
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
            if node is hidden and all(node.ne):
                self._then(partial(self._rows.keep_hidden, node.floats()[0]))
            if node.name == leave:
                self._then(partial(self._rows.leave, node.rows()))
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
        self._output: Array | None = None
        self._hidden: Array | None = None

    def begin(self, given: Array) -> None:
        self.given = given
        self._output = self._hidden = None  # An aborted pass may have left outputs behind.

    def enter(self, memory: Array) -> None:
        if memory.shape != self.given.shape:
            raise EngineFailed(f"llama.cpp split a pass of {len(self.given)} rows")
        memory[:] = self.given

    def leave(self, memory: Array) -> None:
        self._output = memory.copy()

    def keep_hidden(self, memory: Array) -> None:
        self._hidden = memory.copy()

    def enter_at(self, port: Port, memory: Array) -> None:
        if memory.size != len(self.given) * port.width:
            raise EngineFailed(f"llama.cpp split a pass of {len(self.given)} rows")
        memory[:] = self.given[:, port.columns].reshape(memory.shape)

    def leave_at(self, port: Port, memory: Array) -> None:
        if self._output is None:
            self._output = self.given.copy()
        self._output[:, port.columns] = memory.reshape(len(self.given), port.width)

    def take(self) -> Array:
        """Return the outputs and drop the references to them. If a token has logits and a hidden state, the logits come first."""
        output = self._output if self._hidden is None else with_hidden(self._output, self._hidden, len(self.given))
        self.given = self._output = self._hidden = None
        return output
