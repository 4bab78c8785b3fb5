"""The interface for overriding how individual nodes of llama.cpp's graph are computed.

The pass, the segment's weights and its KV cache each supply rules. The first matching rule computes a node, and
llama.cpp computes the nodes that match none. Rules are evaluated when a `Program` is built, not for every token.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

from meshd.inference.llama_engine.ggml import GgmlTensor

Step: TypeAlias = GgmlTensor | Callable[[], None]
"""A step is either a graph node for ggml to compute, or a Python function to call once all earlier steps are done."""


class NodeRule(Protocol):
    """A rule that overrides how some nodes of one graph are computed. It receives the nodes in graph order."""

    @abstractmethod
    def steps(self, node: GgmlTensor) -> Sequence[Step] | None:
        """Return the steps that take the place of ``node``, or None to leave it to the next rule."""

    def preview(self, _nodes: Sequence[GgmlTensor], /) -> None:
        """Show the rule all nodes of the program, before the first call of `steps`."""
        return

    def interrupt(self) -> None:
        """Notify the rule that a Python step, which may modify tensors, runs before the next node."""
        return

    def prepare(self) -> None:
        """Prepare for a pass whose inputs llama.cpp has filled in."""
        return
