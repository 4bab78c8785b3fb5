"""Describes *embedders*: embedding models and rerankers.

An embedder is stored as a GGUF and is never sharded. Its `EmbedderSpec` is a section of ``config.json`` and so part of
the digest, which ensures that every node computes the same vector for a text. Errors are raised as ModelRefused.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, parse_json_untrusted, read_capped
from meshd.models.gguf.architectures import SECTION
from meshd.models.gguf.tokenizer import PRE_TOKENIZERS

# A stored model's ``config.json`` holds its `EmbedderSpec` under this key.
EMBEDDER_SECTION: Final = "embedder"

EmbedderTask = Literal["embedding", "rerank"]
PoolingMode = Literal["mean", "cls", "last", "max", "mean_sqrt_len", "weighted_mean"]
HeadStep = Literal["linear", "tanh", "gelu", "silu", "relu", "norm", "softmax", "unit"]
"""A step after pooling.

``norm`` is a layer norm, ``unit`` is L2 normalisation, and the others are a linear layer followed by that activation.
"""

POOLING_TYPES: Final[Mapping[PoolingMode, int]] = {"mean": 1, "cls": 2, "last": 3}
"""llama.cpp's ids for the pooling modes that a GGUF can declare."""
_RANK_POOLING_TYPE: Final = 4

ENCODERS: Final = frozenset(
    {"bert", "nomic-bert", "nomic-bert-moe", "jina-bert-v2", "jina-bert-v3", "modern-bert", "neo-bert", "eurobert"}
    | {"gemma-embedding", "gemma-embedding2"}
)
"""llama.cpp's bidirectional encoder architectures, which cannot generate text."""

_Ids = tuple[Annotated[int, Meta(ge=0)], ...]


class EmbedderSpec(Struct, frozen=True, omit_defaults=True):
    """An embedding model's pre- and post-processing settings, such as special tokens and pooling.

    An input's tokens are wrapped in ``before`` and ``after``. The texts of a pair are separated by ``between``, unless
    a ``template`` with ``{query}`` and ``{document}`` is set. The last hidden states are pooled and passed through
    ``head``. The results of several pooling modes are concatenated.
    """

    task: EmbedderTask
    pooling: PoolingMode | Annotated[tuple[PoolingMode, ...], Meta(min_length=2, max_length=6)]
    # An embedding has this many values. For a reranker, the number is 1.
    dimensions: Annotated[int, Meta(ge=1, le=1 << 16)]
    context: Annotated[int, Meta(ge=8)]  # An input may have at most this many tokens, including special tokens.
    # These steps run after pooling. Each is paired with its tensor's name, without ``.weight``.
    head: tuple[tuple[str, HeadStep], ...] = ()
    normalize: bool = False  # If this is true, vectors are scaled to unit length.
    # Nodes that run earlier releases scale a reranker's scores to the range 0 to 1 only if this is true.
    sigmoid: bool = False
    before: _Ids = ()
    between: _Ids = ()
    after: _Ids = ()
    typed: bool = False  # If this is true, a pair's second text has token type 1, as in BERT.
    template: str = ""
    prompt: str = ""  # This text is prepended to every input.
    lowercase: bool = False

    @property
    def pooling_modes(self) -> tuple[PoolingMode, ...]:
        return (self.pooling,) if isinstance(self.pooling, str) else self.pooling


def is_embedder(metadata: Mapping[str, Any]) -> bool:
    """Return whether a GGUF's metadata describes an encoder or declares a pooling type."""
    name = metadata.get("general.architecture")
    return str(name) in ENCODERS or metadata.get(f"{name}.pooling_type") in (
        *POOLING_TYPES.values(),
        _RANK_POOLING_TYPE,
    )


def embedder_in(folder: Path) -> EmbedderSpec | None:
    """Return a stored model's `EmbedderSpec`, or None for a generative model."""
    config = _config_in(folder)
    return embedder_untrusted(config[EMBEDDER_SECTION]) if {SECTION, EMBEDDER_SECTION} <= config.keys() else None


def missing_pooler_warning(folder: Path) -> str:
    """Return a warning if the model in ``folder`` is a BERT reranker with only one of its two head layers, or else ""."""
    spec = embedder_in(folder)
    if spec is None or spec.task != "rerank" or len(spec.head) > 1 or _config_in(folder).get("model_type") != "bert":
        return ""
    return (
        "this reranker lacks BERT's pooler, which llama.cpp's converter drops, so its scores are unreliable"
        " and all near 0.5: pull the original safetensors model instead"
    )


def _config_in(folder: Path) -> Mapping[str, Any]:
    path = folder / "config.json"
    return parse_json_untrusted(read_capped(path, JSON_CAP_BYTES), path.name) if path.is_file() else {}


def embedder_untrusted(section: object) -> EmbedderSpec:
    """Validate decoded JSON and convert it to an `EmbedderSpec`."""
    try:
        return msgspec.convert(section, EmbedderSpec)
    except msgspec.ValidationError as error:
        raise ModelRefused(f"this embedding model is not described as it must be: {error}") from None


def read_embedder(metadata: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> EmbedderSpec:
    """Read an embedding model's settings from its GGUF metadata and tensor ``shapes``, as ``llama-server`` does."""
    name = metadata["general.architecture"]

    def own(key: str, default: Any = None) -> Any:
        return metadata.get(f"{name}.{key}", default)

    modes = {number: mode for mode, number in POOLING_TYPES.items()}
    common = {"context": own("context_length"), **_special_ids(metadata)}
    if own("decision.block_count"):
        raise ModelRefused(f"this GGUF of architecture {name!r} answers fixed questions, and gives no embeddings")
    classifier = [stem for stem in ("cls", "cls.norm", "cls.output") if f"{stem}.weight" in shapes]
    if own("pooling_type") != _RANK_POOLING_TYPE and (own("pooling_type") in modes or not classifier):
        dense = [stem for stem in ("dense_2", "dense_3") if f"{stem}.weight" in shapes]
        width = shapes[f"{dense[-1]}.weight"][0] if dense else own("embedding_length_out", own("embedding_length"))
        pooling, head = modes.get(own("pooling_type"), "mean"), [(stem, "linear") for stem in dense]
        return embedder_untrusted(
            {"task": "embedding", "pooling": pooling, "dimensions": width, "head": head, "normalize": True, **common}
        )
    if not classifier:
        raise ModelRefused("this GGUF is a reranker without its classifier (tensor 'cls.output.weight')")
    modern, causal = name == "modern-bert", name not in ENCODERS and own("attention.causal", True)
    steps = {
        "cls": own("classifier.activation", "gelu" if modern else "tanh"),
        "cls.norm": "norm",
        "cls.output": "softmax" if name in ("qwen3", "qwen3vl") else "linear",
    }
    return embedder_untrusted(
        {
            "task": "rerank",
            "pooling": "last" if causal else modes.get(own("classifier.pooling_type"), "mean" if modern else "cls"),
            "dimensions": 1,
            "head": [(stem, steps[stem]) for stem in classifier],
            "typed": name == "bert" and shapes.get("token_types.weight", ())[:-1] > (1,),
            "template": metadata.get("tokenizer.chat_template.rerank", ""),
            **common,
        }
    )


def _special_ids(metadata: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Return the special token ids that surround an embedder's input, with llama.cpp's defaults for each tokenizer."""
    keys = {key.removeprefix("tokenizer.ggml."): value for key, value in metadata.items()}
    model, pre = keys.get("model"), str(keys.get("pre"))
    if model == "bert":
        separator = [keys.get("seperator_token_id", 102)]  # The misspelling is part of the GGUF format.
        return {"before": [keys.get("bos_token_id", 101)], "between": separator, "after": separator}

    def added(key: str, token: int | None, *, usually: bool) -> list[Any]:
        return [token] if token is not None and keys.get(f"add_{key}_token", usually) else []

    begins = model == "llama" or (pre in PRE_TOKENIZERS and PRE_TOKENIZERS[pre].adds_bos)
    separates = pre in ("jina-v1-en", "jina-v2-code", "roberta-bpe")
    after = added("eos", keys.get("eos_token_id", keys.get("seperator_token_id")), usually=model == "t5")
    return {
        "before": added("bos", keys.get("bos_token_id"), usually=begins),
        "between": after + added("sep", keys.get("seperator_token_id"), usually=separates),
        "after": after,
    }
