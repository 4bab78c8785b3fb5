"""Per-architecture rules for sharding a GGUF model, and the metadata that each shard needs.

Given the right metadata, llama.cpp loads layers ``a..b`` as a small model, called a *slice*. The rules differ by
architecture, and a wrong rule silently produces wrong output. The common architectures are listed below, and tests
verify that their slices reproduce the whole model's logits bit for bit. Any other model is inspected in llama.cpp when
it is pulled (`Survey`). If its slices do not match the whole, it stays unsharded (*uncut*), and each replica runs on
one device. The largest models need the extra support in `division.py`.

llama.cpp rejects some layer ranges, for example because it requires a sliding-window layer. Such a slice is padded with
zero-weight placeholder layers that no activations pass through (`BlockLayout`). All functions are pure, and raise
ModelRefused naming the architecture.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final

from msgspec import Meta

from meshd.errors import ModelRefused
from meshd.models.dtypes import GGUF
from meshd.models.gguf.division import INDEXER_TYPES, TABLE, TABLE_LAYERS, Division, NodeName, Size, renumbered
from meshd.models.sizes.kv_budget import Q8_BLOCK_VALUES, SlidingWindow
from meshd.vocabulary import LayerRange, Stride

Metadata = Mapping[str, Any]

SECTION: Final = "gguf"
"""The key under which a stored model's ``config.json`` holds its GGUF metadata."""


@dataclass(frozen=True, slots=True)
class Architecture:
    """How llama.cpp treats the layers of one architecture."""

    embedding: str = "embd"  # llama.cpp's compute graph uses this name for the first layer's input tensor.
    # If this is N, then by default every Nth layer has full attention, and the others use a sliding window.
    window: int = 0
    # If this is N, then by default every Nth layer has full attention, and the others are recurrent.
    recurrent: int = 0
    stride: int = 1  # llama.cpp hard-codes a pattern of layer types that repeats after this many layers.
    fewest: int = 1  # llama.cpp refuses to load a model with fewer layers than this.
    # llama.cpp recognises one model variant by this layer count, so each shard of that variant is padded to the same
    # count.
    whole: int = 0
    large: int = 0  # The model variant with this many layers uses a different attention scale.
    # llama.cpp's compute graph uses this name, followed by the layer number, for each layer's output tensor.
    output: str = "l_out"
    # If llama.cpp, rather than meshd, computes the first layer's input from the token embeddings, this names the
    # embedding lookup in its compute graph.
    lookup: str = ""
    uncut: bool = False  # If this is true, the model cannot be sharded, and its layers need the token ids.

    @property
    def scaled(self) -> bool:
        """Whether meshd multiplies the embeddings by the square root of the hidden size."""
        return self.embedding == "inp_scaled" and not self.lookup


# This table has the sharding rules of each known architecture, keyed by its GGUF name.
ARCHITECTURES: Final[Mapping[str, Architecture]] = {
    **dict.fromkeys(
        ("llama", "qwen2", "qwen3", "qwen3moe", "mistral3", "phi3", "granite", "glm4", "glm4moe"), Architecture()
    ),
    "exaone4": Architecture(window=4, whole=64),
    "olmo2": Architecture(window=4),
    "cohere2": Architecture(window=4),
    "gpt-oss": Architecture(window=2),
    "gemma2": Architecture("inp_scaled", window=2, large=46),
    "gemma3": Architecture("inp_scaled", window=6, large=62),
    "gemma4": Architecture("inp_scaled", window=6, fewest=2),
    "smollm3": Architecture(stride=4),
    "qwen35": Architecture("model.input_embed", recurrent=4),
    "qwen35moe": Architecture("model.input_embed", recurrent=4),
    "qwen3next": Architecture("model.embed_tokens", recurrent=4),
}


@dataclass(frozen=True, slots=True)
class Quirks:
    """Architecture-specific llama.cpp behaviour that automatic inspection (`Survey`) cannot detect."""

    # If this is true, the last layers compute only the tokens whose outputs were requested, using a separate mask.
    prunes_rows: bool = False
    # If this is true, batching several sessions makes llama.cpp write their recurrent states to the wrong place.
    mixes_states: bool = False
    # If this is true, decoding several tokens at once uses a different graph than decoding one token.
    single_rows: bool = False
    # If this is true, the low-order bits of the output depend on the other sessions in the KV cache, even without
    # batching.
    inexact: bool = False
    no_flash_attention: bool = False  # llama.cpp disables flash attention for this architecture.


QUIRKS: Final[Mapping[str, Quirks]] = {
    "gemma4": Quirks(prunes_rows=True),
    "plamo2": Quirks(mixes_states=True),
    "minimax-01": Quirks(single_rows=True),
    "minimax-m3": Quirks(inexact=True),
    **dict.fromkeys(("grok", "inkling2", "inkling2_loop"), Quirks(inexact=True, no_flash_attention=True)),
}
UNPADDED_VOCAB_KEY: Final = "vocab_size_unpadded"
"""A model with this key has fewer tokens than its embedding table and output head have rows."""


@dataclass(frozen=True, slots=True)
class Survey:
    """The cache sizes and sharding rules found by loading a model in llama.cpp, if `ARCHITECTURES` does not cover it.

    The model's manifest stores these results. For each layer, ``cached`` is the number of KV cache values per token,
    and ``states`` is the size in bytes of a session's recurrent state. ``span`` is the sliding window size of the
    layers in ``windowed``. ``stride`` is 0 if the model cannot be sharded. ``own_caches`` means that llama.cpp cannot
    share part of a cache, so each session has its own. ``division`` describes the shard boundaries of a model that
    needs extra rules. If the pinned llama.cpp lacks the architecture, ``needs_llama`` is the value of ``--llama`` that
    the model was surveyed with. ``library`` is the identity of that llama.cpp, and is empty for the pinned one. The
    other fields match those of `Architecture`.
    """

    cached: tuple[Size, ...]
    states: tuple[Size, ...]
    windowed: tuple[Size, ...] = ()
    span: Size = 0
    stride: Size = 0
    lookup: NodeName = ""
    embedding: NodeName = ""
    output: NodeName = ""
    own_caches: bool = False
    division: Division | None = None
    needs_llama: Annotated[str, Meta(pattern=r"\A[0-9A-Za-z]{0,32}\Z")] = ""
    library: Annotated[str, Meta(max_length=64)] = ""

    @property
    def is_divided_form(self) -> bool:
        """Whether the model is sharded by extra rules that its digest does not cover (`Manifest.divided`)."""
        return self.division is not None and (self.division.is_extended or not self.own_caches)


PLANNED_STATES: Final = 13
"""The number of recurrent states whose memory is counted as part of a model's weights.

The engine allocates them at startup. This applies only to models that were inspected in llama.cpp (`Survey`).
"""
WINDOW_KEY: Final = "attention.sliding_window"

_SURVEY: Final = "meshd.survey"  # `GgufFacts.values` stores the model's inspection results (`Survey`) under this key.
_WINDOW_PATTERN_KEY: Final = "attention.sliding_window_pattern"
_RECURRENT_LAYERS_KEY: Final = "attention.recurrent_layers"
_DENSE_LAYERS_KEY: Final = "leading_dense_block_count"
# DeepSeek V4 layers whose KV cache compression ratio has this value also have a sparse-attention indexer.
_INDEXED_RATIO: Final = 4
# This matches the GGUF keys whose lists do not have one entry per layer.
NOT_BY_LAYER: Final = re.compile(r"\.rope\.dimension_sections\Z|\.(ple|engram)\.")
_SOFTMAX, _SIGMOID = 1, 2  # These are llama.cpp's ids for the expert gating functions.


def _architecture_value(metadata: Metadata, key: str) -> Any:
    """Return the value of the metadata key ``ARCHITECTURE.key``, or None."""
    return metadata.get(f"{metadata['general.architecture']}.{key}")


def listed(metadata: Metadata) -> Architecture | None:
    """Return a model's sharding rules from `ARCHITECTURES`.

    Returns None if the table does not cover the model, which must then be inspected in llama.cpp (`Survey`).
    """
    needs_ids = _architecture_value(metadata, "attention.shared_kv_layers") or _architecture_value(
        metadata, "embedding_length_per_layer_input"
    )
    rotated = "prism.hadamard.version" in metadata
    return None if needs_ids or rotated else ARCHITECTURES.get(metadata["general.architecture"])


def architecture_of(metadata: Metadata) -> Architecture:
    """Return a model's sharding rules.

    The rules come from inspecting the model in llama.cpp (`Survey`) or from the `ARCHITECTURES` table. Raises
    ModelRefused if neither is available.
    """
    if (survey := metadata.get(_SURVEY)) is not None:
        return Architecture(
            survey.embedding,
            recurrent=int(any(survey.states)),
            stride=survey.stride or 1,
            output=survey.output,
            lookup=survey.lookup,
            uncut=not survey.stride,
        )
    if (found := listed(metadata)) is None:
        name = metadata["general.architecture"]
        raise ModelRefused(f"GGUF architecture {name!r} needs a survey, which its manifest lacks: pull it again")
    return found


def quirks_of(metadata: Metadata) -> Quirks:
    """Return the quirks of a model's architecture. Most have none."""
    return QUIRKS.get(metadata["general.architecture"], Quirks())


def layer_count(metadata: Metadata) -> int:
    """Return the number of layers, excluding draft heads. Raises ModelRefused."""
    if (survey := metadata.get(_SURVEY)) is not None:
        return len(survey.cached)
    name = metadata["general.architecture"]
    count = metadata.get(f"{name}.block_count")
    drafting = metadata.get(f"{name}.nextn_predict_layers") or 0
    if type(count) is not int or type(drafting) is not int or not 0 < count - drafting <= 10_000:
        raise ModelRefused(f"GGUF key '{name}.block_count' is {count!r}")
    return count - drafting


def stride_of(metadata: Metadata) -> Stride:
    """Return the layers at which a pipeline stage may begin, as a step size or as explicit layer numbers.

    To begin elsewhere, a stage would have to be padded with dummy layers that llama.cpp computes for every token.
    """
    rules, count = architecture_of(metadata), layer_count(metadata)
    if (division := division_of(metadata)) is not None:
        return division.cuts
    return count if rules.uncut or count == rules.whole else rules.stride


def survey_of(metadata: Metadata) -> Survey | None:
    """Return the results of inspecting a model in llama.cpp, or None if `ARCHITECTURES` covers the model."""
    return metadata.get(_SURVEY)


def division_of(metadata: Metadata) -> Division | None:
    """Return a model's allowed shard boundaries and the tensors that cross them, or None if it needs no such description."""
    survey = survey_of(metadata)
    return survey.division if survey else None


def row_width(survey: Survey | None, model_width: int) -> int:
    """Return the number of values that one stage sends to the next for each token."""
    return survey.division.width if survey and survey.division else model_width


def pieces_of(metadata: Metadata) -> list[LayerRange]:
    """Return the smallest layer ranges that a stage can run on its own."""
    count = layer_count(metadata)
    if (division := division_of(metadata)) is not None:
        return division.pieces(count)
    if architecture_of(metadata).uncut:
        return [LayerRange(0, count)]
    return [LayerRange(layer, layer + 1) for layer in range(count)]


# --- kinds of layers --------------------------------------------------------------------------------------------------


def windowed_layers(metadata: Metadata) -> list[int]:
    """Return the layers that use sliding-window attention."""
    if (survey := metadata.get(_SURVEY)) is not None:
        return list(survey.windowed)
    usual = architecture_of(metadata).window
    declared = usual and _architecture_value(metadata, WINDOW_KEY)
    return (
        _marked(_architecture_value(metadata, _WINDOW_PATTERN_KEY) or usual, layer_count(metadata)) if declared else []
    )


def attention_span(metadata: Metadata) -> int:
    """Return the sliding window size in tokens, or 0 if the model has none."""
    survey = metadata.get(_SURVEY)
    return int(_architecture_value(metadata, WINDOW_KEY) or 0 if survey is None else survey.span)


def window_of(metadata: Metadata) -> SlidingWindow | None:
    """Return the model's sliding window, if the engine can evict KV entries that fall outside it.

    This requires that the file declares the window size and that the model has no recurrent layers.
    """
    windowed = windowed_layers(metadata)
    if (
        not windowed
        or recurrent_layers(metadata)
        or _architecture_value(metadata, WINDOW_KEY) != (span := attention_span(metadata))
    ):
        return None
    sizes = tuple(2 * cached_values(metadata, [layer]) for layer in range(layer_count(metadata)))
    return SlidingWindow(span, tuple(windowed), sizes)


def attention_layers(metadata: Metadata) -> list[int]:
    """Return the layers that have a per-token KV cache."""
    if (survey := metadata.get(_SURVEY)) is not None:
        return _marked(list(survey.cached), len(survey.cached))
    return sorted(set(range(layer_count(metadata))) - set(recurrent_layers(metadata)))


def recurrent_layers(metadata: Metadata) -> list[int]:
    """Return the layers that keep one recurrent state per session."""
    if (survey := metadata.get(_SURVEY)) is not None:
        return _marked(list(survey.states), len(survey.states))
    usual = architecture_of(metadata).recurrent
    pattern = (
        _architecture_value(metadata, _RECURRENT_LAYERS_KEY)
        or _architecture_value(metadata, "full_attention_interval")
        or usual
    )
    return _marked(pattern, layer_count(metadata)) if usual else []


def _marked(pattern: int | list[Any], count: int) -> list[int]:
    """Return the indices of the layers that a GGUF layer pattern selects.

    ``pattern`` is either a list with one flag per layer, or an integer N, which selects all layers except every Nth.
    """
    if isinstance(pattern, list):
        return [layer for layer, flag in enumerate(pattern[:count]) if flag]
    return [layer for layer in range(count) if (layer + 1) % pattern]


def cached_values(metadata: Metadata, layers: Iterable[int]) -> int:
    """Return the number of KV cache values per token in ``layers``."""
    if (survey := metadata.get(_SURVEY)) is not None:
        return int(sum(survey.cached[layer] for layer in layers))
    recurrent = recurrent_layers(metadata)
    heads = _cached_heads(metadata, (layer for layer in layers if layer not in recurrent))
    return sum(count * (key_width + value_width) for count, key_width, value_width in heads)


def _cached_heads(metadata: Metadata, layers: Iterable[int]) -> list[tuple[int, int, int]]:
    """Return each layer's KV head count, key size and value size."""
    windowed = windowed_layers(metadata)

    def number(key: str, layer: int) -> int:
        value = _architecture_value(metadata, key)
        return int((value[layer] if isinstance(value, list) else value) or 0)

    def width(key: str, layer: int) -> int:
        usual = number(key, layer) or number("embedding_length", layer) // max(1, number("attention.head_count", layer))
        return (layer in windowed and number(f"{key}_swa", layer)) or usual

    return [
        (
            number("attention.head_count_kv", layer) or number("attention.head_count", layer),
            width("attention.key_length", layer),
            width("attention.value_length", layer),
        )
        for layer in layers
    ]


def vocab_size_of(metadata: Metadata, table_rows: int) -> int:
    """Return the number of tokens of a model whose embedding table has ``table_rows``, without any declared padding.

    Raises ModelRefused.
    """
    size = metadata.get(f"{metadata['general.architecture']}.{UNPADDED_VOCAB_KEY}", table_rows)
    if type(size) is not int or not 0 < size <= table_rows:
        raise ModelRefused(f"a vocabulary of {size!r} tokens does not fit an embedding table of {table_rows} rows")
    return size


def why_no_q8(metadata: Metadata) -> str:
    """Return why a model's KV cache cannot be quantised to Q8_0, or "" if it can."""
    survey = survey_of(metadata)
    heads = _cached_heads(metadata, attention_layers(metadata))
    if not heads:
        return "it has only recurrent layers"
    if survey is not None and survey.own_caches:
        return "its cache is of a kind of its own"
    if quirks_of(metadata).no_flash_attention:
        return "that needs flash attention, which llama.cpp lacks for it"
    uneven = [width for _, *widths in heads for width in widths if width % Q8_BLOCK_VALUES]
    if uneven:
        return f"its heads have {uneven[0]} values, which is no multiple of {Q8_BLOCK_VALUES}"
    # When it quantises the KV cache, llama.cpp rotates the keys or values if the head size is an even number of Q8_0
    # blocks. It decides this from the first layer that it loads, so nodes with different shards agree only if all
    # layers give the same result.
    rotations = {tuple(width // Q8_BLOCK_VALUES % 2 for width in widths) for _, *widths in heads}
    return "its heads differ in width so that nodes would store them differently" if len(rotations) > 1 else ""


def state_bytes(metadata: Metadata, layers: Iterable[int]) -> int:
    """Return the bytes of recurrent state per session in ``layers``."""
    if (survey := metadata.get(_SURVEY)) is not None:
        return int(sum(survey.states[layer] for layer in layers))
    kernel, inner, size, groups = (
        int(_architecture_value(metadata, f"ssm.{key}") or 0)
        for key in ("conv_kernel", "inner_size", "state_size", "group_count")
    )
    recurrent = recurrent_layers(metadata)
    return 4 * (size * inner + (kernel - 1) * (inner + 2 * groups * size)) * sum(layer in recurrent for layer in layers)


# --- model slices -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class BlockLayout:
    """The layers (blocks) of the small model that llama.cpp loads for one shard.

    Each entry of ``blocks`` is the index of the original layer whose type and shapes the block has. Blocks outside the
    range ``real`` are placeholders with zero weights.
    """

    blocks: tuple[int, ...]
    real: range


def layout_of(metadata: Metadata, layers: LayerRange) -> BlockLayout:
    """Return the blocks to load for a shard: ``layers``, plus the placeholder layers that llama.cpp needs to run them."""
    rules, count = architecture_of(metadata), layer_count(metadata)
    own = range(layers.start, layers.end)
    if rules.uncut and len(own) < count:
        raise ModelRefused(f"this model of architecture {metadata['general.architecture']!r} cannot be sharded")
    if (division := division_of(metadata)) is not None:
        return _sharded_layout(metadata, division, layers)
    kinds = windowed_layers(metadata), recurrent_layers(metadata), attention_layers(metadata)
    more = [kind[0] for kind in kinds if kind and not set(kind) & set(own)]
    more += [layers.start] * ((count if count == rules.whole else rules.fewest) - len(own) - len(more))
    before = list(range(layers.start - layers.start % rules.stride, layers.start))
    # llama.cpp requires a Llama 4 model to have a layer without RoPE, so a short shard is padded until it has one.
    if metadata["general.architecture"] == "llama4" and len(own) < count:
        more = list(range(layers.end, min(count, layers.start - len(before) + rules.stride)))
    while len(own) < count and _is_lite(metadata, len(before) + len(own) + len(more)):
        more.append(layers.start)
    # In the last stage, placeholder layers come before the real ones. In other stages they come after the real layers
    # and are never computed.
    if layers.end == count:
        before, more = before + more, []
    return BlockLayout((*before, *own, *more), range(len(before), len(before) + len(own)))


def _sharded_layout(metadata: Metadata, division: Division, layers: LayerRange) -> BlockLayout:
    count = layer_count(metadata)
    # llama.cpp expects the dense layers and the layers counted by ``hash_layer_count`` at the start of a model.
    leading = max(_architecture_value(metadata, key) or 0 for key in (_DENSE_LAYERS_KEY, "hash_layer_count"))
    if not {layers.start, layers.end} <= {0, *division.cuts, count}:
        legal = ", ".join(map(str, division.cuts))
        raise ModelRefused(f"layers {layers} are not a valid range: this model can be split only at {legal}")
    recurrent = recurrent_layers(metadata)
    others = [layer for layer in range(count) if layer not in recurrent]
    rotating = _layers_with(metadata, "attention.rope_pattern", 1)
    indexing = list(division.indexer_layers) or _layers_with(metadata, "attention.compress_ratios", _INDEXED_RATIO)

    def stand_in(kind: list[int]) -> int:
        """Choose which of the layers in ``kind`` a dummy padding layer should take its type and shapes from.

        Layers at a shard boundary are preferred, followed by layers that need not be at the start of the model.
        """
        return min(kind, key=lambda layer: (layer not in (0, *division.cuts), layer < leading, layer))

    # Each recurrent layer costs memory in every session, so most recurrent layers in the padding before the shard are
    # replaced with non-recurrent ones.
    replaced = [layer for layer in recurrent[1:] if layer >= leading and others]
    before = [stand_in(others) if layer in replaced else layer for layer in range(min(division.lead, layers.start))]
    own = range(layers.start, layers.end)
    after: list[int] = []
    # If a model mixes recurrent and attention layers, each shard must include a layer that reads the per-layer
    # embedding table. Without one, llama.cpp omits the token positions when it saves the cache of the sparse-attention
    # indexer.
    at_table = _architecture_value(metadata, TABLE_LAYERS) if recurrent and others else None
    for kind in (at_table, windowed_layers(metadata), recurrent, others, rotating, indexing):
        if kind and set(kind).isdisjoint([*before, *own, *after]):
            layer = stand_in(kind)
            goes_first = layers.end == count or layer < min(leading, layers.start)
            (before if goes_first else after).append(layer)
    if not layers.start:
        after += [
            _architecture_value(metadata, TABLE_LAYERS)[0] for each in division.looked_up if each.layer not in own
        ]
    return BlockLayout((*before, *own, *after), range(len(before), len(before) + len(own)))


def _layers_with(metadata: Metadata, key: str, value: int) -> list[int]:
    """Return the layers whose entry in the metadata list ``key`` is ``value``, or none if the key is not a list."""
    values = _architecture_value(metadata, key)
    return _marked([each == value for each in values], layer_count(metadata)) if isinstance(values, list) else []


def has_table(metadata: Metadata, layout: BlockLayout) -> bool:
    """Return whether the shard described by ``layout`` must include the per-layer embedding table.

    For a model with explicit shard boundaries (`Division`), the table is omitted if none of the shard's layers reads
    it, because llama.cpp rejects unused tensors.
    """
    readers = _architecture_value(metadata, TABLE_LAYERS) or ()
    return division_of(metadata) is None or any(layer in readers for layer in layout.blocks)


def text_only(key: str) -> bool:
    """Return whether a metadata key is kept for text-only inference.

    Qwen3-VL's DeepStack key is dropped. It adds image features to several layers, and would only add zeros for text.
    """
    return not key.endswith(".n_deepstack_layers") or not key.startswith("qwen3vl")


def _is_lite(metadata: Metadata, blocks: int) -> bool:
    """Return whether llama.cpp would identify a model with this many layers as DeepSeek V2 Lite."""
    return metadata["general.architecture"] == "deepseek2" and blocks in (26, 27)


def part_metadata(metadata: Metadata, layout: BlockLayout) -> dict[str, Any]:
    """Return the GGUF metadata that differs between a shard and the whole model. A value of None removes the key."""
    name, count, blocks = metadata["general.architecture"], layer_count(metadata), layout.blocks
    if architecture_of(metadata).uncut and not _architecture_value(metadata, "nextn_predict_layers"):
        return {}
    changed: dict[str, Any] = {"block_count": len(blocks), "nextn_predict_layers": None}
    by_layer = {
        key: [value[layer] for layer in blocks]
        for key, value in metadata.items()
        if isinstance(value, list) and len(value) >= count and not NOT_BY_LAYER.search(key)
    }
    for key, kind in (
        (_WINDOW_PATTERN_KEY, windowed_layers(metadata)),
        (_RECURRENT_LAYERS_KEY, recurrent_layers(metadata)),
    ):
        if kind:
            changed[key] = [int(layer in kind) for layer in blocks]
    if dense := _architecture_value(metadata, _DENSE_LAYERS_KEY):
        changed[_DENSE_LAYERS_KEY] = sum(layer < dense for layer in blocks)
    if (division := division_of(metadata)) is not None:
        own = {key.removeprefix(f"{name}."): value for key, value in metadata.items()}
        changed |= renumbered(own, blocks, layout.real)
        if division.indexer_layers:
            changed[INDEXER_TYPES] = [int(layer in division.indexer_layers) for layer in blocks]
    heads = by_layer.get(f"{name}.attention.head_count")
    if heads and not heads[0]:  # llama.cpp sizes every layer's attention by the first layer's head count.
        heads[0] = _architecture_value(metadata, "attention.head_count")[0]
    if name == "deepseek2":  # For older files, llama.cpp infers these two keys from the layer count.
        glm = count in (47, 48) and _architecture_value(metadata, "vocab_size") == 154_880
        changed["expert_gating_func"] = _architecture_value(metadata, "expert_gating_func") or (
            _SIGMOID if glm else _SOFTMAX
        )
        changed["attention.q_lora_rank"] = _architecture_value(metadata, "attention.q_lora_rank") or 0
    return by_layer | {f"{name}.{key}": value for key, value in changed.items()}


def attention_widths(metadata: Metadata, layout: BlockLayout) -> tuple[int, int] | None:
    """Return the head size that llama.cpp would use to scale a shard's attention, and the size that it should use.

    Attention scores are divided by the square root of this size. Returns None if no correction is needed.
    """
    if layer_count(metadata) != architecture_of(metadata).large or len(layout.blocks) == layer_count(metadata):
        return None
    heads = _architecture_value(metadata, "attention.head_count")
    right = _architecture_value(metadata, "embedding_length") // (heads[0] if isinstance(heads, list) else heads)
    return _architecture_value(metadata, "attention.key_length") or right, right


def shard_shared_tensors(facts: GgufFacts, layout: BlockLayout) -> dict[str, tuple[str, bytes]]:
    """Return the small shared tensors, such as RoPE frequency factors, that one shard of the model needs."""
    metadata, shared = facts.values, dict(facts.shared)
    if facts.architecture == "gemma4" and set(layout.blocks) <= set(windowed_layers(metadata)):
        shared.pop("rope_freqs.weight", None)  # llama.cpp rejects a tensor that no layer reads.
    if not has_table(metadata, layout):
        shared.pop(f"{TABLE}.scale", None)
    # For LongRoPE, llama.cpp picks the short or long factors by the KV cache size, which grows and differs between
    # nodes. Both sets therefore get the values used at the model's full context length.
    sets = "rope_factors_short.weight", "rope_factors_long.weight"
    if all(name in shared for name in sets):
        context = _architecture_value(metadata, "context_length") or 0
        long = context > (_architecture_value(metadata, "rope.scaling.original_context_length") or context)
        shared |= dict.fromkeys(sets, shared[sets[long]])
    return shared


@dataclass(frozen=True, slots=True)
class GgufFacts:
    """The GGUF section of a stored model's `config.json`.

    ``dtype`` is the dominant tensor type, and ``quantisation`` is the name of the scheme, such as Q4_K_M. ``metadata``
    maps each key to its type and value, and ``types`` maps each tensor to its type. ``shared`` has the type and bytes
    of the small tensors that every stage needs, such as RoPE factors.
    """

    dtype: str
    quantisation: str
    metadata: Mapping[str, tuple[str, Any]]
    types: Mapping[str, str]
    shared: Mapping[str, tuple[str, bytes]]
    survey: Survey | None = None

    @property
    def architecture(self) -> str:
        return str(self.metadata["general.architecture"][1])

    @property
    def values(self) -> dict[str, Any]:
        """The GGUF metadata values without their types, plus the model's inspection results (`Survey`) under a private key."""
        return {key: value for key, (_, value) in self.metadata.items()} | {_SURVEY: self.survey}


def _from_json(kind: str, value: Any) -> Any:
    if not kind.startswith("FLOAT"):
        return value
    return list(map(float, value)) if isinstance(value, list) else float(value)


def facts_of(config: Mapping[str, Any], survey: Survey | None) -> GgufFacts | None:
    """Parse the GGUF section of a stored config, or return None for other formats. Raises ModelRefused if corrupt."""
    section = config.get(SECTION)
    if section is None:
        return None
    try:
        facts = GgufFacts(
            dtype=section["dtype"],
            quantisation=str(section["quantization"]),
            metadata={key: (str(kind), _from_json(kind, value)) for key, (kind, value) in section["metadata"].items()},
            types=dict(section["types"]),
            shared={name: (str(kind), bytes.fromhex(data)) for name, (kind, data) in section["shared"].items()},
            survey=survey,
        )
        cached_values(facts.values, range(layer_count(facts.values)))
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise ModelRefused(f"config.json describes a GGUF and is damaged: {error!r}") from error
    if facts.dtype not in GGUF:
        raise ModelRefused(f"config.json: {facts.dtype!r} is not a type of GGUF tensors that can be run")
    return facts
