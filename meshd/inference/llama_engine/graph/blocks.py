"""Maps the model's layer numbers to llama.cpp's block numbers and graph nodes within a loaded range of layers.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshd.inference.llama_engine.graph.passage import RangePortFinder
from meshd.inference.llama_engine.graph.passes import LOGITS, GraphPart
from meshd.models.gguf.architectures import (
    Metadata,
    architecture_of,
    layer_count,
    layout_of,
    survey_of,
    vocab_size_of,
)
from meshd.vocabulary import LayerRange


class SegmentBlocks:
    """Maps the model's ``layers`` to the blocks (llama.cpp's layers) of the partial model that holds them.

    llama.cpp numbers the blocks from 0, including placeholder blocks. ``table_width`` is the width of the token
    embedding table.
    """

    def __init__(self, metadata: Metadata, layers: LayerRange, table_width: int) -> None:
        self.layers = layers
        self.layout = layout_of(metadata, layers)
        self.ends_model = layers.end == layer_count(metadata)
        self.reads_ids = False  # If true, the segment reads token ids from the last column of its input rows.
        self._metadata = metadata
        self._rules = architecture_of(metadata)
        self._first = self._rules.embedding if layers.start else self._rules.lookup or self._rules.embedding
        self._port_finder: RangePortFinder | None = None
        survey = survey_of(metadata)
        if survey and survey.division:
            self._port_finder = RangePortFinder(survey, survey.division, layers, self.layout, table_width)
            self.reads_ids = survey.division.reads_ids(layers)

    def of(self, layers: LayerRange) -> dict[int, int]:
        """Map llama.cpp's block number to the index within ``layers``, for each of those layers that this segment holds."""
        numbers = enumerate(self.layout.real, self.layers.start)
        return {block: layer - layers.start for layer, block in numbers if layer in layers}

    def padding(self, table_rows: int) -> range:
        """Return the logits that belong to no token, if the segment's output head has ``table_rows``."""
        return range(vocab_size_of(self._metadata, table_rows), table_rows) if self.ends_model else range(0)

    def like(self, layers: Iterable[int]) -> list[int]:
        """Return llama.cpp's numbers for the blocks that hold any of ``layers``, or that are placeholders for them."""
        wanted = set(layers)
        return [block for block, layer in enumerate(self.layout.blocks) if layer in wanted]

    def part(
        self, start: int, end: int, *, skips: bool, stops: bool, logits: bool = False, hidden: bool = False
    ) -> GraphPart:
        """Return the part of the graph for the layers ``[start, end)``, plus the output head if ``logits`` is set.

        ``skips`` is true if the KV cache allows a pass to skip the other layers. ``stops`` is true if the weights allow
        a pass to stop before the end of the graph.
        """
        passage = self._port_finder.between(start, end) if self._port_finder else None
        entry = "" if passage else self._result_of(start)
        leave = LOGITS
        if not logits:
            leave = "" if passage else self._result_of(end)
        needs_later_layers = not skips and end < self.layers.end
        return GraphPart(
            entry=entry,
            leave=leave,
            earlier=not skips or entry == self._first,  # There is no work to skip before the first layer.
            later=needs_later_layers or not stops,
            hidden=hidden and logits,
            passage=passage,
        )

    def _result_of(self, end: int) -> str:
        """Return llama.cpp's name for the output of layer ``end - 1``."""
        block = self.layout.real.start + end - self.layers.start - 1
        if block < 0:
            return self._first
        return self._rules.output if self._rules.uncut else f"{self._rules.output}-{block}"
