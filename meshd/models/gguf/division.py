"""Shards models whose layers pass on more than one hidden state per token.

The survey inspects llama.cpp's graph to find what crosses each layer boundary (`Division`). Those tensors are
concatenated into one row per token, with the same columns at every boundary:

* the *streams*, which each layer passes to the next;
* the first stream's values at some earlier boundaries, which later layers read again (Kimi K3);
* embeddings that the first stage looks up for later layers (DeepSeek V4.1), so that only one device needs the large
  table;
* the token id, if any layer reads it.

Columns that have not been computed yet are zero. Before layer 0, the first columns hold the token embedding. All
functions are pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Any, Final

import msgspec

from meshd.vocabulary import LayerRange

Size = Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]
NodeName = Annotated[str, msgspec.Meta(max_length=64)]

OWN_CACHES: Final = ("deepseek4", "deepseek41", "glm5-next", "qwen4exp")
"""The architectures for which llama.cpp is known to abort if sessions share part of their cache.

The survey detects any others by provoking that abort.
"""
TABLE: Final = "per_layer_token_embd"
"""The name of the per-layer embedding table, without ``.weight``."""
# This GGUF key lists the layers that read the per-layer embedding table.
TABLE_LAYERS: Final = "ple.layers"
# This GGUF key has a flag for each layer, which is set if the layer has its own sparse-attention indexer.
INDEXER_TYPES: Final = "attention.indexer.types"
ID_UNIT: Final = 2.0**-24
"""The factor by which a token id is multiplied when it is sent between stages along with the activations.

The scaling is lossless. Nodes are verified by the relative error of the whole vector, in which a large unscaled id
would hide errors in the activations.
"""

# llama.cpp requires each head of the per-layer embedding table to have at least this many entries.
_MIN_BUCKETS: Final = 2


@dataclass(frozen=True, slots=True)
class HiddenStream:
    """A hidden state that a layer passes on: the output of graph node ``name``, with ``width`` values for each token."""

    name: NodeName
    width: Size


@dataclass(frozen=True, slots=True)
class LookedUp:
    """The per-layer embeddings that ``layer`` needs. The first stage looks them up, because only it has the large table."""

    layer: Size
    stream: HiddenStream


@dataclass(frozen=True, slots=True)
class Factor:
    """The factor by which ``layer`` multiplies the graph input ``name``. llama.cpp derives it from the layer count."""

    layer: Size
    name: NodeName
    value: float


@dataclass(frozen=True, slots=True)
class Division:
    """The layer boundaries at which a model may be sharded, and the tensors that cross them.

    - ``cuts`` lists the allowed boundaries.
    - ``streams`` lists the hidden states that each layer passes to the next.
    - ``last`` is the name of ``streams[0]`` in llama.cpp's graph after a shard's final layer, if the name differs
      there.
    - ``kept`` lists the boundaries whose value of ``streams[0]`` is read again by later layers.
    - ``id_layers`` lists the layers that read the token id.
    - ``lead`` is the number of the model's first layers that every shard needs. Dummy layers replace those that a shard
      lacks.
    - ``indexer_layers`` lists the layers that have a sparse-attention indexer. Each shard declares its own, and gets a
      dummy layer if it has none. The list is empty unless llama.cpp would infer them from the layer numbers (GLM-5.2),
      or would abort on a shard without one.
    - ``numbered_by_reader`` is true if the graph node of ``streams[0]`` has the number of the layer that reads it,
      instead of the layer that computes it (Step 3.5).
    """

    cuts: tuple[Size, ...]
    streams: Annotated[tuple[HiddenStream, ...], msgspec.Meta(min_length=1)]
    last: NodeName = ""
    kept: tuple[Size, ...] = ()
    looked_up: tuple[LookedUp, ...] = ()
    id_layers: tuple[Size, ...] = ()
    lead: Size = 0
    factors: tuple[Factor, ...] = ()
    indexer_layers: tuple[Size, ...] = ()
    numbered_by_reader: bool = False

    @property
    def is_extended(self) -> bool:
        """Whether the shards depend on fields that releases up to manifest format 5 would ignore."""
        return bool(self.indexer_layers) or self.numbered_by_reader

    @property
    def column_widths(self) -> list[int]:
        """The sizes of the parts of the vector that is sent between stages for each token.

        The parts are the current hidden states, hidden states from earlier layers, per-layer embeddings and the token
        id.
        """
        widths = [stream.width for stream in self.streams]
        widths += [self.streams[0].width] * len(self.kept)
        widths += [each.stream.width for each in self.looked_up]
        return [*widths, 1] if self.id_layers else widths

    @property
    def width(self) -> int:
        """The number of values sent between stages for each token."""
        return sum(self.column_widths)

    def pieces(self, count: int) -> list[LayerRange]:
        """Return the layer ranges between consecutive shard boundaries, for a model of ``count`` layers."""
        return [LayerRange(start, end) for start, end in pairwise([0, *self.cuts, count])]

    def reads_ids(self, layers: LayerRange) -> bool:
        return any(layer in layers for layer in self.id_layers)

    def fits(self, count: int) -> bool:
        """Return whether the shard boundaries and layer numbers are valid for a model of ``count`` layers."""
        layers = [*self.kept, *self.id_layers, *self.indexer_layers, *(each.layer for each in self.looked_up)]
        layers += [each.layer for each in self.factors]
        ascending = all(start < end for start, end in pairwise([0, *self.cuts, count]))
        return bool(self.cuts) and ascending and self.lead <= count and all(layer < count for layer in layers)


def renumbered(own: Mapping[str, Any], blocks: Sequence[int], real: range) -> dict[str, Any]:
    """Return the GGUF metadata entries that contain layer numbers, renumbered for one shard.

    A value of None removes the key. ``own`` has the model's metadata without the architecture prefix. ``blocks`` gives
    the original layer number of each layer in the shard, and those outside the range ``real`` are placeholders.
    """
    block_of = {blocks[block]: block for block in real}
    changed: dict[str, Any] = {}
    for key in ("attention.kv_source_layers", "attention.indexer.source_layers"):
        if isinstance(own.get(key), list):
            changed[key] = [block_of[layer] for layer in own[key] if layer in block_of]
    if (source := own.get(key := "attention.indexer.candidate_source_layer")) is not None:
        changed[key] = block_of.get(source)
    if isinstance(sources := own.get(key := "attention.kv_source_map"), list):
        changed[key] = [block_of[sources[layer]] if block in real else block for block, layer in enumerate(blocks)]
    if hashed := own.get(key := "hash_layer_count"):
        changed[key] = sum(layer < hashed for layer in blocks)
    if own.get(TABLE_LAYERS):
        changed |= _table_keys(own, blocks, is_first=0 in block_of)
    return changed


def _table_keys(own: Mapping[str, Any], blocks: Sequence[int], *, is_first: bool) -> dict[str, Any]:
    """Return the GGUF metadata that describes the per-layer embedding table in one shard.

    Only the first shard has the real table, and it sends the embeddings to the others. They declare the smallest table
    that llama.cpp accepts.
    """
    readers = [block for block, layer in enumerate(blocks) if layer in own[TABLE_LAYERS]]
    if is_first or not readers:
        return {TABLE_LAYERS: readers or None}
    heads = len(readers) * (own["ple.ngram_size"] - 1) * own["ple.heads_per_ngram"]
    return {
        TABLE_LAYERS: readers,
        "ple.layer_multipliers": [1] * len(readers) * own["ple.ngram_size"],
        "ple.head_offsets": [0] * heads,
        "ple.head_vocab_sizes": [_MIN_BUCKETS] * heads,
    }
