"""Plans the conversion of an embedding model's or a cross-encoder's checkpoint to a GGUF.

Each model family has one function in `FAMILIES`, which sets the metadata and selects the tensors that llama.cpp needs.
The checkpoint's own ``tokenizer.json`` is kept, so a text gets the same token ids as in sentence-transformers. Only
config files, tokenizer files and tensor headers are read. Errors are raised as ModelRefused, naming the architecture,
key or tensor.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import ModelRefused
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.spec import refuse_unsafe
from meshd.models.gguf.architectures import SECTION
from meshd.models.gguf.embedder import POOLING_TYPES, EmbedderSpec, HeadStep, embedder_untrusted
from meshd.models.gguf.reader import GgufTensor
from meshd.models.gguf.tokenizer import Json
from meshd.models.quantize.conversion import (
    Conversion,
    Shape,
    SourcePart,
    count_in,
    general_keys,
    gguf_of,
    number_in,
    plan_weights,
    size_of,
    take_tensor,
)
from meshd.models.quantize.mixtures import ModelShape, tensor_type
from meshd.models.quantize.sentence_transformers import CheckpointFiles, is_classifier, read_pipeline, read_tokenizer

# These prefixes are stripped from a checkpoint's tensor names.
_WRAPPERS: Final = ("bert.", "roberta.", "distilbert.", "mpnet.", "model.", "0.auto_model.")
# This maps the legacy names of layer norm parameters to the current ones.
_OLD_NAMES: Final = {"gamma": "weight", "beta": "bias"}
# These activation names in a config are all accepted as GELU.
_GELU: Final = ("gelu", "gelu_new", "gelu_pytorch_tanh")


class _Plan:
    """Collects the keys and tensors of an embedder's GGUF while its conversion is planned."""

    def __init__(self, config: Json, tensors: list[TensorInfo], mixture: str, scratch: Path) -> None:
        self.config, self.mixture, self.scratch = config, mixture, scratch
        self.sources = {_usual_name(tensor.name): tensor for tensor in tensors}
        self.keys: dict[str, tuple[str, Any]] = {}
        self.made: list[GgufTensor] = []
        self.parts: list[SourcePart] = []
        self.architecture = ""
        self.width = self.layers = 0
        self.spec = EmbedderSpec("embedding", "mean", 1, 8)

    def count(self, key: str, default: int | None = None) -> int:
        return count_in(self.config, key, default)

    def rename(self, **own: str) -> None:
        """Copy family-specific config values to the standard keys. Each argument is ``standard_key="family_key"``."""
        self.config = self.config | {usual: self.config[key] for usual, key in own.items() if key in self.config}

    def assume(self, **allowed: tuple[object, ...]) -> None:
        """Raise ModelRefused if a config key is set to a value outside ``allowed``, since llama.cpp would ignore the setting."""
        for key, values in allowed.items():
            if self.config.get(key) not in (None, *values):
                raise ModelRefused(f"config.json has {key} = {self.config[key]!r}, which llama.cpp would ignore")

    def begin(self, architecture: str, *, layers: int, width: int, heads: int, feed: int, context: int) -> None:
        if width % heads and "head_dim" not in self.config:
            raise ModelRefused(f"config.json: a width of {width} cannot be divided among {heads} heads")
        self.architecture, self.width, self.layers = architecture, width, layers
        self.spec = EmbedderSpec("embedding", "mean", width, context)
        self.set({"block_count": layers, "embedding_length": width, "feed_forward_length": feed})
        self.set({"context_length": context, "attention.head_count": heads, "attention.causal": False})

    def set(self, values: Mapping[str, int | float | str]) -> None:
        kinds = {bool: "BOOL", int: "UINT32", float: "FLOAT32", str: "STRING"}
        self.keys |= {f"{self.architecture}.{key}": (kinds[type(value)], value) for key, value in values.items()}

    def add(self, name: str, source: str, shape: Shape, *, skipped: int = 0, added: float = 0.0) -> None:
        """Add tensor ``name`` from ``source``, dropping the first ``skipped`` rows and adding ``added`` to every value."""
        tensor = take_tensor(self.sources, source, (shape[0] + skipped, *shape[1:]))
        tensor = replace(tensor, shape=shape, start=tensor.start + tensor.size_bytes // tensor.shape[0] * skipped)
        large = name == "token_embd.weight" or name.startswith("blk.")
        build = ModelShape(self.architecture, self.layers, 1, 0, tied=True)
        kind = tensor_type(self.mixture, build, name, shape) if large else "F32"
        start = self.made[-1].end if self.made else 0
        self.made.append(GgufTensor(name, kind, shape, self.scratch, start, start + size_of(math.prod(shape), kind)))
        self.parts.append(SourcePart(tensor, self.made[-1], 0, 0, added))

    def module(self, name: str, source: str, *shape: int, biased: bool = True) -> None:
        """Add a linear layer or a norm, with its bias if it has one."""
        self.add(f"{name}.weight", f"{source}.weight", shape)
        if f"{source}.bias" in self.sources:
            if not biased:
                raise ModelRefused(f"tensor '{source}.bias' has no place in llama.cpp's {self.architecture!r}")
            self.add(f"{name}.bias", f"{source}.bias", shape[:1])

    def blocks(self, prefix: str, modules: Mapping[str, tuple[Any, ...]], *, biased: bool = True) -> None:
        """Add the same modules to every layer. ``modules`` maps llama.cpp's names to the checkpoint's names and shapes."""
        for layer in range(self.layers):
            for name, (source, *shape) in modules.items():
                self.module(f"blk.{layer}.{name}", f"{prefix}.{layer}.{source}", *shape, biased=biased)

    def classify(self, dense: str, activation: HeadStep, output: str, norm: str = "") -> None:
        """Add the classification head to the plan, if the checkpoint is a cross-encoder (reranker)."""
        if not is_classifier(self.config):
            return
        if (last := self.sources.get(f"{output}.weight")) is not None and last.shape[:1] != (1,):
            raise ModelRefused(f"this classifier has {last.shape[0]} labels; only one with a single score can rerank")
        self.module("cls", dense, self.width, self.width)
        if norm:
            self.module("cls.norm", norm, self.width)
        self.module("cls.output", output, 1, self.width)
        middle: list[tuple[str, HeadStep]] = [("cls.norm", "norm")] if norm else []
        self.spec = msgspec.structs.replace(
            self.spec,
            task="rerank",
            pooling="mean" if self.config.get("classifier_pooling") == "mean" else "cls",
            dimensions=1,
            head=(("cls", activation), *middle, ("cls.output", "linear")),
            typed=any(each.name == "token_types.weight" and each.shape[0] > 1 for each in self.made),
        )


def _usual_name(name: str) -> str:
    for wrapper in _WRAPPERS:
        name = name.removeprefix(wrapper)
    stem, dot, last = name.rpartition(".")
    return stem + dot + _OLD_NAMES.get(last, last)


# --- the families -----------------------------------------------------------------------------------------------------

# These strings list the module names of one encoder layer, in the order that `_like_bert` expects.
_BERT_LAYER: Final = (
    "attention.self.query attention.self.key attention.self.value attention.output.dense attention.output.LayerNorm"
    " intermediate.dense output.dense output.LayerNorm"
)
_MPNET_LAYER: Final = (
    "attention.attn.q attention.attn.k attention.attn.v attention.attn.o attention.LayerNorm"
    " intermediate.dense output.dense output.LayerNorm"
)
_DISTILBERT_LAYER: Final = (
    "attention.q_lin attention.k_lin attention.v_lin attention.out_lin sa_layer_norm"
    " ffn.lin1 ffn.lin2 output_layer_norm"
)


def _like_bert(plan: _Plan, prefix: str, layer: str, skipped: int = 0) -> None:
    """Plan a BERT-style encoder.

    ``layer`` lists the module names of one layer. ``skipped`` is the number of unused rows at the start of the position
    embeddings.
    """
    plan.assume(hidden_act=_GELU, position_embedding_type=("absolute",), is_decoder=(False,))
    width, feed = plan.count("hidden_size"), plan.count("intermediate_size")
    layers, heads = plan.count("num_hidden_layers"), plan.count("num_attention_heads")
    context = plan.count("max_position_embeddings") - skipped
    plan.begin("bert", layers=layers, width=width, heads=heads, feed=feed, context=context)
    plan.set({"attention.layer_norm_epsilon": number_in(plan.config, "layer_norm_eps", 1e-12)})
    plan.add("position_embd.weight", "embeddings.position_embeddings.weight", (context, width), skipped=skipped)
    _embeddings(plan, "embeddings.LayerNorm")
    shapes = {
        **dict.fromkeys(("attn_q", "attn_k", "attn_v", "attn_output"), (width, width)),
        "attn_output_norm": (width,),
        "ffn_up": (feed, width),
        "ffn_down": (width, feed),
        "layer_output_norm": (width,),
    }
    plan.blocks(prefix, {name: (source, *shapes[name]) for name, source in zip(shapes, layer.split(), strict=True)})


def _embeddings(plan: _Plan, norm: str) -> None:
    plan.module("token_embd", "embeddings.word_embeddings", plan.count("vocab_size"), plan.width)
    plan.module("token_embd_norm", norm, plan.width)
    if "embeddings.token_type_embeddings.weight" in plan.sources:
        plan.module("token_types", "embeddings.token_type_embeddings", plan.count("type_vocab_size", 2), plan.width)


def _bert(plan: _Plan) -> None:
    _like_bert(plan, "encoder.layer", _BERT_LAYER)
    plan.classify("pooler.dense", "tanh", "classifier")


def _roberta(plan: _Plan) -> None:
    _like_bert(plan, "encoder.layer", _BERT_LAYER, skipped=plan.count("pad_token_id", 1) + 1)
    plan.classify("classifier.dense", "tanh", "classifier.out_proj")


def _mpnet(plan: _Plan) -> None:
    """Plan MPNet: BERT plus a relative position bias, which `llama_engine/graph/relative_bias.py` adds."""
    plan.assume(relative_attention_num_buckets=(32,))
    _like_bert(plan, "encoder.layer", _MPNET_LAYER, skipped=2)
    plan.module("attn_rel_b", "encoder.relative_attention_bias", 32, plan.count("num_attention_heads"))
    plan.classify("classifier.dense", "tanh", "classifier.out_proj")


def _distilbert(plan: _Plan) -> None:
    plan.rename(hidden_size="dim", intermediate_size="hidden_dim", hidden_act="activation")
    plan.rename(num_hidden_layers="n_layers", num_attention_heads="n_heads")
    _like_bert(plan, "transformer.layer", _DISTILBERT_LAYER)
    plan.classify("pre_classifier", "relu", "classifier")


def _nomic_bert(plan: _Plan) -> None:
    off = ("causal", "prenorm", "rotary_emb_interleaved", "use_rms_norm", "moe_every_n_layers", "rotary_emb_scale_base")
    plan.assume(activation_function=("swiglu",), rotary_emb_fraction=(1,), **dict.fromkeys(off, (False,)))
    plan.rename(hidden_size="n_embd", intermediate_size="n_inner", max_position_embeddings="max_trained_positions")
    plan.rename(num_hidden_layers="n_layer", num_attention_heads="n_head", layer_norm_eps="layer_norm_epsilon")
    plan.config = {"max_position_embeddings": 2048} | plan.config
    width, feed = _begin_as_usual(plan, "nomic-bert")
    rope = plan.config.get("rope_parameters")
    theta = number_in(rope if isinstance(rope, dict) else {}, "rope_theta", 1e3)
    plan.set({"attention.layer_norm_epsilon": number_in(plan.config, "layer_norm_eps", 1e-12)})
    plan.set({"rope.freq_base": number_in(plan.config, "rotary_emb_base", theta)})
    _embeddings(plan, "emb_ln")
    plan.blocks("encoder.layers", {"attn_output_norm": ("norm1", width), "layer_output_norm": ("norm2", width)})
    matrices = {
        "attn_qkv": ("attn.Wqkv", 3 * width, width),
        "attn_output": ("attn.out_proj", width, width),
        "ffn_up": ("mlp.fc11", feed, width),
        "ffn_gate": ("mlp.fc12", feed, width),
        "ffn_down": ("mlp.fc2", width, feed),
    }
    plan.blocks("encoder.layers", matrices, biased=False)


def _alternating_attention(plan: _Plan, period: int, full_at: int, thetas: Mapping[str, tuple[str, float]]) -> None:
    """Add the GGUF keys for a model that alternates sliding-window layers with full-attention layers.

    ``thetas`` gives the legacy config key and the default RoPE base for each layer type.
    """
    kinds = ["full_attention" if at % period == full_at else "sliding_attention" for at in range(plan.layers)]
    plan.assume(layer_types=(kinds,), rope_scaling=())
    plan.set({"attention.sliding_window_pattern": period})
    by_kind = plan.config.get("rope_parameters")
    for key, (kind, (older, default)) in zip(("rope.freq_base", "rope.freq_base_swa"), thetas.items(), strict=True):
        rope = by_kind.get(kind) if isinstance(by_kind, dict) else None
        rope = rope if isinstance(rope, dict) else {"rope_theta": plan.config.get(older)}
        if rope.get("rope_type", "default") != "default":
            raise ModelRefused(f"config.json scales positions by {rope['rope_type']!r}, which cannot be converted")
        plan.set({key: number_in(rope, "rope_theta", default)})


def _begin_as_usual(plan: _Plan, architecture: str) -> tuple[int, int]:
    """Begin a plan from the standard config keys, and return the hidden size and the feed-forward size."""
    width, feed = plan.count("hidden_size"), plan.count("intermediate_size")
    layers, heads = plan.count("num_hidden_layers"), plan.count("num_attention_heads")
    context = plan.count("max_position_embeddings")
    plan.begin(architecture, layers=layers, width=width, heads=heads, feed=feed, context=context)
    return width, feed


def _modern_bert(plan: _Plan) -> None:
    plan.assume(hidden_activation=("gelu", "silu"), classifier_activation=("gelu", "silu"))
    width, feed = _begin_as_usual(plan, "modern-bert")
    plan.set({"attention.layer_norm_epsilon": number_in(plan.config, "norm_eps", 1e-5)})
    plan.set({"attention.sliding_window": plan.count("local_attention", 128)})
    plan.set({"hidden_activation": plan.config.get("hidden_activation") or "gelu"})
    thetas = {"full_attention": ("global_rope_theta", 1.6e5), "sliding_attention": ("local_rope_theta", 1e4)}
    _alternating_attention(plan, plan.count("global_attn_every_n_layers", 3), 0, thetas)
    plan.module("token_embd", "embeddings.tok_embeddings", plan.count("vocab_size"), width)
    plan.module("token_embd_norm", "embeddings.norm", width, biased=False)
    plan.module("output_norm", "final_norm", width, biased=False)
    modules = {
        "attn_qkv": ("attn.Wqkv", 3 * width, width),
        "attn_output": ("attn.Wo", width, width),
        "ffn_norm": ("mlp_norm", width),
        "ffn_up": ("mlp.Wi", 2 * feed, width),
        "ffn_down": ("mlp.Wo", width, feed),
    }
    plan.blocks("layers", modules, biased=False)
    for layer in range(1, plan.layers):  # The first layer has no attention norm.
        plan.module(f"blk.{layer}.attn_norm", f"layers.{layer}.attn_norm", width, biased=False)
    plan.classify("head.dense", plan.config.get("classifier_activation") or "gelu", "classifier", norm="head.norm")


def _embedding_gemma(plan: _Plan) -> None:
    if plan.config.get("use_bidirectional_attention") is not True:
        raise ModelRefused("of the models of type 'gemma3_text', only those that attend in both directions embed")
    width, feed = _begin_as_usual(plan, "gemma-embedding")
    head, kv_heads = plan.count("head_dim", 256), plan.count("num_key_value_heads")
    queries, keys = plan.count("num_attention_heads") * head, kv_heads * head
    plan.assume(query_pre_attn_scalar=(head,), hidden_activation=_GELU, attn_logit_softcapping=())
    if plan.mixture == "F16":  # This model's activations overflow F16.
        plan.mixture = "BF16"
    plan.set({"attention.head_count_kv": kv_heads, "attention.key_length": head, "attention.value_length": head})
    plan.set({"attention.layer_norm_rms_epsilon": number_in(plan.config, "rms_norm_eps", 1e-6)})
    plan.set({"attention.sliding_window": plan.count("sliding_window")})
    period = plan.count("_sliding_window_pattern", plan.count("sliding_window_pattern", 6))
    thetas = {"full_attention": ("rope_theta", 1e6), "sliding_attention": ("rope_local_base_freq", 1e4)}
    _alternating_attention(plan, period, period - 1, thetas)
    plan.module("token_embd", "embed_tokens", plan.count("vocab_size"), width)
    matrices = {
        "attn_q": ("self_attn.q_proj", queries, width),
        "attn_k": ("self_attn.k_proj", keys, width),
        "attn_v": ("self_attn.v_proj", keys, width),
        "attn_output": ("self_attn.o_proj", width, queries),
        "ffn_gate": ("mlp.gate_proj", feed, width),
        "ffn_up": ("mlp.up_proj", feed, width),
        "ffn_down": ("mlp.down_proj", width, feed),
    }
    plan.blocks("layers", matrices, biased=False)
    norms = {
        "attn_norm": ("input_layernorm", width),
        "post_attention_norm": ("post_attention_layernorm", width),
        "ffn_norm": ("pre_feedforward_layernorm", width),
        "post_ffw_norm": ("post_feedforward_layernorm", width),
        "attn_q_norm": ("self_attn.q_norm", head),
        "attn_k_norm": ("self_attn.k_norm", head),
    }
    plan.add("output_norm.weight", "norm.weight", (width,), added=1.0)  # Gemma's norms multiply by 1 + weight.
    for layer in range(plan.layers):
        for name, (source, size) in norms.items():
            plan.add(f"blk.{layer}.{name}.weight", f"layers.{layer}.{source}.weight", (size,), added=1.0)


def _decoder(plan: _Plan) -> None:
    """Plan a decoder-based embedding model, which is converted like a chat model without its output head."""
    plan.assume(is_causal=(True,), use_bidirectional_attention=(False,))
    tensors = [replace(each, name=f"model.{name}") for name, each in plan.sources.items() if "lm_head" not in name]
    config = plan.config | {"tie_word_embeddings": True}
    made = plan_weights(config, lambda: tensors, plan.mixture, plan.scratch, {})
    model = made.model
    plan.architecture, plan.width = model.metadata["general.architecture"], plan.count("hidden_size")
    plan.keys = {key: (model.types[key], value) for key, value in model.metadata.items()}
    plan.made, plan.parts = list(model.tensors), list(made.parts)
    plan.spec = EmbedderSpec("embedding", "last", plan.width, plan.count("max_position_embeddings"))


_ENCODERS: Final[Mapping[str, Callable[[_Plan], None]]] = {
    "bert": _bert,
    **dict.fromkeys(("roberta", "xlm-roberta", "camembert"), _roberta),
    "mpnet": _mpnet,
    "distilbert": _distilbert,
    "nomic_bert": _nomic_bert,
    "modernbert": _modern_bert,
}
FAMILIES: Final[Mapping[str, Callable[[_Plan], None]]] = {
    **_ENCODERS,
    "gemma3_text": _embedding_gemma,
    **dict.fromkeys(("qwen2", "qwen3", "llama", "mistral"), _decoder),
}
"""Maps ``model_type`` in ``config.json`` to the function that plans its conversion."""


# --- entry points -----------------------------------------------------------------------------------------------------


def is_embedder_checkpoint(origin: Path | HubRepository) -> bool:
    """Return whether a checkpoint is an encoder, a classifier or a sentence-transformers model."""
    files = CheckpointFiles(origin)
    config = files.json("config.json")
    if not config or SECTION in config:  # A config with a GGUF section belongs to a model in meshd's own store.
        return False
    return str(config.get("model_type")) in _ENCODERS or is_classifier(config) or bool(files.modules())


def plan_embedder(files: CheckpointFiles, mixture: str, scratch: Path) -> Conversion:
    """Plan the GGUF conversion of a checkpoint that `is_embedder_checkpoint` accepts."""
    config = files.json("config.json")
    kind = str(config.get("model_type"))
    if kind not in FAMILIES:
        raise ModelRefused(
            f"meshd cannot convert an embedding model of type {kind[:40]!r} (only {', '.join(FAMILIES)}): "
            "pull a GGUF of it, if llama.cpp runs it"
        )
    if kind != "nomic_bert":  # nomic_bert asks for remote code, but llama.cpp implements it natively.
        refuse_unsafe(config)
    plan = _Plan(config, files.tensors(), mixture, scratch)
    FAMILIES[kind](plan)
    if is_classifier(config) and plan.spec.task != "rerank":
        raise ModelRefused(f"meshd cannot convert a classifier of type {kind!r}: pull a GGUF of it")
    tokenizer = read_tokenizer(files)
    spec, head = read_pipeline(files, plan.spec, tokenizer)
    for module in head:
        plan.sources = {tensor.name: tensor for tensor in files.tensors(module.folder)}
        plan.module(module.name, module.source, *module.shape)
    # This key marks the GGUF as an embedding model.
    plan.set({"pooling_type": POOLING_TYPES.get(spec.pooling_modes[0], POOLING_TYPES["mean"])})
    model = gguf_of(plan.keys | general_keys(plan.architecture, plan.mixture), plan.made)
    checked = embedder_untrusted(msgspec.to_builtins(spec))
    return Conversion(model, tuple(plan.parts), checked, json.loads(tokenizer.to_str()))
