"""The interface by which meshd computes some nodes of llama.cpp's graph in a way of its own.

A pass, a segment's weights and its KV each bring their rules. The first rule that takes a node computes it, and the
library computes the nodes that none takes. Rules are asked when a `Program` is built, and not for every token.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

from meshd.inference.llama_engine.ggml import GgmlTensor

Step: TypeAlias = GgmlTensor | Callable[[], None]
"""A node for the backend, or a function that Python calls once all earlier steps are done."""


class NodeRule(Protocol):
    """One way to compute some nodes of one graph. It sees them in their order."""

    @abstractmethod
    def steps(self, node: GgmlTensor) -> Sequence[Step] | None:
        """Return the steps that take the place of ``node``, or None to leave it to the next rule."""

    def interrupt(self) -> None:
        """Note that Python runs before the next node, and may change a tensor."""
        return

    def prepare(self) -> None:
        """Get ready for a pass whose inputs the library has filled in."""
        return
