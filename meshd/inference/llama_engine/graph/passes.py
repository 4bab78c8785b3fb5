"""Describes a forward pass through part of llama.cpp's graph.

The input rows overwrite the result of one node, and the output rows are read from another. There are two evaluators:
`runner.py` for the CPU and `tap.py` for GPUs. Both use llama.cpp's public evaluation callback, and neither needs a
compiler.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import numpy as np

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.graph.passage import RangePorts
from meshd.inference.llama_engine.graph.rules import NodeRule

LOGITS: Final = "result_output"
"""llama.cpp gives this name to the graph's last node, which holds the logits."""
HIDDEN_STATES: Final = (b"h_nextn", b"result_norm")
"""A draft head reads the first node with one of these names. Most read the final norm, which has only the second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pass:
    """The batch of one forward pass, with each row's sequence and position. All segments share it.

    ``rotary`` overrides the M-RoPE positions (int32, ``[4, n]``). llama.cpp would also index the KV cache by these,
    which puts a whole image at one position. Here every row keeps its own cache position, so images are truncated and
    replicated like text.

    ``undoable`` maps each sequence that has draft tokens, and whose recurrent updates are therefore deferred, to the
    earliest position it may roll back to.
    """

    sequences: list[int]
    positions: list[int]
    tokens: Sequence[int] = ()  # Token ids are supplied only for layers that read them.
    rotary: bytes = b""
    joined: bool = False  # If true, the tokens of the batch attend to each other without a causal mask.
    # In a decode pass, this rule can split some of the matmuls (`MatmulPlan`) or batch them (`Lockstep`).
    matmul: NodeRule | None = None
    shed_version: int = 0  # This identifies the weights that are streamed (`WeightShedder.version`).
    dry: bool = False  # A dry pass only allocates KV cells, and its results are ignored.
    # This marks a dry pass whose state is inspected with `StateMap`. It computes nothing on the CPU, and finds the
    # caches' buffers on a GPU.
    maps_state: bool = False
    undoable: Mapping[int, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class GraphPart:
    """The part of the graph that a pass computes.

    The input rows overwrite the result of the node ``entry``, and the result of the node ``leave`` is returned. If
    ``passage`` is set, it names these nodes instead: ``entry`` is then empty, and ``leave`` is empty or `LOGITS`.
    """

    entry: str
    leave: str
    earlier: bool  # If true, the graph nodes before ``entry`` must be computed too.
    later: bool  # If true, the graph nodes after ``leave`` must be computed too.
    hidden: bool  # If true, each row's hidden state is appended to its logits, for the draft head.
    passage: RangePorts | None


class Evaluator(Protocol):
    """Runs the forward passes of one llama.cpp context."""

    cache_buffers: set[int]  # These are the addresses of the ggml buffers that are known to hold the context's caches.

    def see(self, node: int, ask: bool, _data: int) -> bool:
        """Handle llama.cpp's evaluation callback."""
        ...

    def run(self, what: Pass, part: GraphPart, rows: Array, process: Callable[[], bool]) -> Array | None:
        """Run the float32 ``rows`` through ``part`` and return the output.

        ``process`` submits the batch to llama.cpp. If it returns False, nothing is computed and the result is None.
        """
        ...


def with_hidden(logits: Array, hidden: Array, tokens: int) -> Array:
    """Append each row's hidden state to its logits, after a pass of ``tokens`` tokens.

    ``hidden`` has the shape ``[1, rows, width]``, or ``[rows, streams, width]`` with hyper-connections. Some graphs keep
    a row for every token, and the logits then belong to the last ones.
    """
    if not len(logits):
        return logits
    rows = len(hidden) if len(hidden) > 1 else min(hidden.shape[1], tokens)
    return np.hstack((logits, hidden.reshape(rows, -1)[-len(logits) :]))


def joined_outputs(outputs: Iterable[Array]) -> Array:
    """Concatenate the outputs of one or more passes. An empty one may be narrower, because it has no hidden states."""
    first, *rest = outputs
    filled = [each for each in (first, *rest) if len(each)] or [first]
    return filled[0] if len(filled) == 1 else np.concatenate(filled)
