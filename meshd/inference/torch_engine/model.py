"""A transformers model pruned to a layer range: loading, LongRoPE and forward passes.

The whole model is first built on the meta device, so that settings that depend on the layer number are right. It is
then pruned to ``[start, end)`` and renumbered from 0. Only that range's tensors are loaded, zero-copy where dtype and
layout allow. Remote code is never run. Raises `ModelRefused` for anything that would make the result wrong.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
from huggingface_hub.errors import StrictDataclassError
from torch import nn
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import convert_and_load_state_dict_in_model
from transformers.generation.utils import GenerationMixin
from transformers.initialization import no_init_weights
from transformers.modeling_utils import LoadStateDictConfig
from transformers.utils import logging as transformers_logging

from meshd.errors import ModelRefused
from meshd.inference.torch_engine import lean
from meshd.inference.torch_engine.devices import HOST
from meshd.inference.torch_engine.weights import (
    AFTER_LAYERS,
    BEFORE_LAYERS,
    ModelParts,
    Placed,
    TensorIndex,
    anatomy,
    named,
    place,
    unloaded,
    with_stored_head,
)
from meshd.vocabulary import LayerRange

# These config lists have one value per layer, which ``forward`` looks up by the stage-local layer number.
PER_LAYER_SETTINGS: Final = ("layer_types", "no_rope_layers", "mlp_layer_types")
_LAYER_INDEX_ATTRIBUTES: Final = ("layer_idx", "layer_id")
# These vision and audio modules are removed from a model, because the torch engine handles only text.
NON_TEXT_MODULES: Final = (
    "vision_tower",
    "visual",
    "vision_model",
    "multi_modal_projector",
    "audio_tower",
    "vision_embed_tokens",
)

DTYPES: Final[dict[str, torch.dtype]] = {
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
    "fp32": torch.float32,
    "int8": torch.bfloat16,  # Only the weights are int8, and everything else is bf16.
}


class PassThrough(nn.Module):
    """An identity module that replaces a module which belongs to another pipeline stage."""

    def forward(self, x: Any = None, *_args: Any, **_kwargs: Any) -> Any:
        return x


class NoPositions(nn.Module):
    """A placeholder for learned position embeddings on a later stage, where the embedding output is discarded."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("zero", torch.zeros(1), persistent=False)

    def forward(self, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        return self.zero


@dataclass(slots=True)
class Skeleton:
    """A transformers model pruned to one stage's layers, with weights loaded. ``config`` is its pruned text config."""

    model: Any
    decoder: Any
    layers_name: str
    layers: list[nn.Module]
    config: Any
    held: LayerRange
    num_layers: int
    dtype: str
    torch_dtype: torch.dtype
    per_layer: dict[str, list[Any]]  # This holds each of `PER_LAYER_SETTINGS`, sliced to the stage's layers.
    where: dict[str, str]  # This maps each parameter name to a label for error messages.
    checkpoint: TensorIndex

    @property
    def hidden_size(self) -> int:
        return int(self.config.hidden_size)

    @property
    def first(self) -> bool:
        return self.held.start == 0

    def at_most(self, rows: int) -> int:
        """Cap the token count ``rows`` at the model's context length.

        Beyond that length there are no learned position embeddings, and some RoPE types change their frequencies.
        """
        context = getattr(self.config, "max_position_embeddings", None)
        return min(rows, context) if isinstance(context, int) and context > 0 else rows

    @property
    def last(self) -> bool:
        return self.held.end == self.num_layers


def build(folder: Path, held: LayerRange, dtype: str) -> Skeleton:
    """Load the layers ``held`` of a transformers model. A ``dtype`` of "auto" uses the checkpoint's dtype."""
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    checkpoint = TensorIndex(folder)
    config = read_config(folder)
    dtype = checkpoint_dtype(config) if dtype == "auto" else dtype
    if dtype not in DTYPES:
        raise ModelRefused(f"dtype {dtype!r} is not one of {', '.join(DTYPES)}")
    torch_dtype = DTYPES[dtype]
    model = _blank(config, torch_dtype)
    tensors = named(model, checkpoint)
    parts = with_stored_head(anatomy(model), tensors)
    if held.end > parts.num_layers:
        raise ModelRefused(f"{folder} has {parts.num_layers} layers, {held} is not among them")
    placed = place(model, parts, checkpoint, tensors, held)
    skeleton = _prune(model, parts, checkpoint, held, dtype)
    _load(skeleton, parts, checkpoint, placed)
    return skeleton


def read_config(folder: Path) -> Any:
    """Load the model's config. Raises ModelRefused if the model is quantised, is not causal or cannot be sharded."""
    try:
        config = AutoConfig.from_pretrained(str(folder), trust_remote_code=False, local_files_only=True)
    except StrictDataclassError as error:  # The reason is on the message's last line.
        raise ModelRefused(f"{folder / 'config.json'}: {str(error).splitlines()[-1].strip()}") from None
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        # AttributeError means that the config names a dtype that torch lacks.
        raise ModelRefused(f"{folder / 'config.json'}: {str(error).splitlines()[0]}") from None
    text = config.get_text_config()
    kind = config.model_type
    if getattr(config, "quantization_config", None):
        raise ModelRefused(f"{kind}: the checkpoint is quantised; pull one with plain bf16, fp16 or fp32 weights")
    if getattr(config, "is_encoder_decoder", False):
        raise ModelRefused(f"{kind} is an encoder-decoder, not a causal language model")
    if getattr(text, "num_kv_shared_layers", 0) or getattr(text, "hidden_size_per_layer_input", 0):
        raise ModelRefused(f"{kind} cannot be cut into stages: its layers use other layers' keys or inputs")
    if getattr(text, "use_bidirectional_attention", None) not in (None, False, "vision"):
        raise ModelRefused(f"{kind} attends in both directions: it does not generate text")
    return config


def checkpoint_dtype(config: Any) -> str:
    """Return meshd's name for the config's dtype, or "fp32" if it declares none."""
    declared = getattr(config, "dtype", None) or getattr(config.get_text_config(), "dtype", None)
    return {torch.bfloat16: "bf16", torch.float16: "fp16"}.get(declared, "fp32")


def _blank(config: Any, dtype: torch.dtype) -> Any:
    for factory in (AutoModelForCausalLM, AutoModelForImageTextToText):
        if type(config) in factory._model_mapping:
            break
    else:
        raise ModelRefused(f"{config.model_type} is not a causal language model that this engine knows")
    try:
        # Skip initialisation: it takes a second even on the meta device.
        with lean.without_algebra(), no_init_weights(), torch.device("meta"):
            model = factory.from_config(config, dtype=dtype, trust_remote_code=False)
    except (ValueError, TypeError, KeyError, ImportError) as error:
        raise ModelRefused(f"{config.model_type}: {str(error).splitlines()[0]}") from None
    model.eval()
    return model


def _prune(model: Any, parts: ModelParts, checkpoint: TensorIndex, held: LayerRange, dtype: str) -> Skeleton:
    decoder, config = parts.decoder, model.config.get_text_config()
    first, last = held.start == 0, held.end == parts.num_layers
    kept = list(getattr(decoder, parts.layers_name))[held.start : held.end]
    setattr(decoder, parts.layers_name, nn.ModuleList(kept))
    for layer in kept:
        for module, attribute in numbered(layer):
            setattr(module, attribute, getattr(module, attribute) - held.start)
    per_layer: dict[str, list[Any]] = {}
    for setting in PER_LAYER_SETTINGS:
        values = getattr(config, setting, None)
        if isinstance(values, list) and len(values) == parts.num_layers:
            per_layer[setting] = values[held.start : held.end]
    _replace_ends(model, parts, first=first, last=last)
    skeleton = Skeleton(
        model=model,
        decoder=decoder,
        layers_name=parts.layers_name,
        layers=kept,
        config=config,
        held=held,
        num_layers=parts.num_layers,
        dtype=dtype,
        torch_dtype=DTYPES[dtype],
        per_layer=per_layer,
        where={},
        checkpoint=checkpoint,
    )
    cut_config(skeleton, LayerRange(0, len(held)))
    return skeleton


def numbered(layer: nn.Module) -> list[tuple[nn.Module, str]]:
    """Return (submodule, attribute name) for each attribute within ``layer`` that stores the layer's index."""
    return [
        (module, name)
        for module in layer.modules()
        for name in _LAYER_INDEX_ATTRIBUTES
        if isinstance(getattr(module, name, None), int)
    ]


def _replace_ends(model: Any, parts: ModelParts, *, first: bool, last: bool) -> None:
    """Replace embedding, norm, head and non-text modules with placeholders unless this stage needs them."""
    decoder, embedding = parts.decoder, model.get_input_embeddings()
    for name, module in list(decoder.named_children()):
        # A norm without weights is kept, because some architectures also use it before the layers.
        if name in AFTER_LAYERS and not last and any(True for _ in module.parameters()):
            setattr(decoder, name, PassThrough())
        if name in BEFORE_LAYERS and not first and not (module is embedding and last and parts.tied):
            setattr(decoder, name, NoPositions() if name in ("wpe", "embed_positions") else PassThrough())
    if parts.head_path and not last:
        owner, _, leaf = parts.head_path.rstrip(".").rpartition(".")
        setattr(model.get_submodule(owner) if owner else model, leaf, PassThrough())
    for owner in (model, model.base_model):
        for name in NON_TEXT_MODULES:
            if hasattr(owner, name):
                delattr(owner, name)


def cut_config(skeleton: Skeleton, local: LayerRange) -> None:
    """Restrict the model's configs to the layers ``local``, which are numbered from the stage's first layer."""
    seen = {id(config): config for config in (skeleton.config, skeleton.decoder.config)}
    for config in seen.values():
        for setting, values in skeleton.per_layer.items():
            with suppress(AttributeError):  # Some configs derive this setting from the layer count, so it is read-only.
                setattr(config, setting, values[local.start : local.end])
        config.num_hidden_layers = len(local)


def _load(skeleton: Skeleton, parts: ModelParts, checkpoint: TensorIndex, placed: list[Placed]) -> None:
    model = skeleton.model
    ties = parts.tied and skeleton.last
    tensors = {item.target: checkpoint.view(item.source) for item in placed}
    if ties:
        model.tie_weights()
    settings = LoadStateDictConfig(weight_mapping=get_model_conversion_mapping(model), dtype=skeleton.torch_dtype)
    try:
        info, _ = convert_and_load_state_dict_in_model(model, tensors, settings)
    except (RuntimeError, ValueError, KeyError) as error:
        raise ModelRefused(f"{checkpoint.folder}: {str(error).splitlines()[0]}") from None
    if info.mismatched_keys or info.conversion_errors or info.error_msgs:
        what = [*info.mismatched_keys, *info.conversion_errors.items(), *info.error_msgs][0]
        raise ModelRefused(f"{checkpoint.folder}: layers {skeleton.held} do not load: {what}")
    if ties:
        model.get_output_embeddings().weight = model.get_input_embeddings().weight
    _fill_buffers(model)
    for missing in unloaded(model):
        raise ModelRefused(f"{checkpoint.folder}: {_original_name(skeleton, parts, missing)} is in none of its files")
    for parameter in model.parameters():
        parameter.requires_grad_(False)
    skeleton.where = {name: _original_name(skeleton, parts, name) for name, _ in model.named_parameters()}


def _original_name(skeleton: Skeleton, parts: ModelParts, name: str) -> str:
    """Return a tensor's label, with its name and layer number in the full model."""
    if not name.startswith(parts.layers_path):
        return name
    local, _, rest = name[len(parts.layers_path) :].partition(".")
    number = int(local) + skeleton.held.start
    return f"layer {number}: {parts.layers_path}{number}.{rest}"


def _fill_buffers(model: Any) -> None:
    """Initialise the buffers that checkpoints omit, such as RoPE frequencies, with the architecture's own code."""
    for module in model.modules():
        blank = [name for name, buffer in module._buffers.items() if buffer is not None and buffer.is_meta]
        if not blank:
            continue
        for name in blank:
            module._buffers[name] = torch.empty_like(module._buffers[name], device="cpu")
        with torch.no_grad(), _parameters_locked(module):
            model._init_weights(module)


@contextmanager
def _parameters_locked(module: nn.Module) -> Iterator[None]:
    """Keep initialisation from touching loaded weights, by marking them as transformers does."""
    for parameter in module.parameters():
        parameter._is_hf_initialized = True
    yield


# --- LongRoPE ---
# LongRoPE has two sets of rotary frequencies, for short and for long sequences. transformers selects one by the highest
# position in a pass, which covers the whole prompt. In meshd, prefill is chunked and a replay mixes prompt and response
# tokens. Each row therefore selects its own set: prompt rows by the prompt's length, and later rows by their position.
#
# A response that crosses the limit has keys from both sets. Phi-3 recomputes its keys instead, so its session is
# dropped and replayed like any lost session.

KIND: Final = "longrope"


class LongRopeSelector:
    """Wraps a decoder's rotary module to select LongRoPE frequencies per row.

    ``reached`` is the prompt length, which is the minimum sequence length assumed for every row of the next pass.
    ``limit`` is the longest sequence that uses the short frequency set.
    """

    def __init__(self, rotary: Any, limit: int) -> None:
        self.limit: Final = limit
        self.reached = 0
        self._run = rotary.forward
        rotary.forward = self._forward

    @classmethod
    def of(cls, skeleton: Any) -> LongRopeSelector | None:
        """Install per-row selection if the model has two frequency sets."""
        rope = getattr(skeleton.config, "rope_parameters", None) or {}
        rotary = getattr(skeleton.decoder, "rotary_emb", None)
        if rope.get("rope_type") != KIND or rotary is None:
            return None
        return cls(rotary, int(rope["original_max_position_embeddings"]))

    def _forward(self, x: torch.Tensor, position_ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        beyond = (position_ids + 1).clamp_min(self.reached) > self.limit
        if not bool(beyond.any()):
            cos, sin = self._run(x, position_ids)
            return cos, sin
        # Appending one position beyond the limit makes transformers use the long frequencies for all rows.
        mark = position_ids.new_full((len(position_ids), 1), self.limit)
        cos, sin = (part[:, :-1] for part in self._run(x, torch.cat([position_ids, mark], 1)))
        if bool(beyond.all()):
            return cos, sin
        short_cos, short_sin = self._run(x, position_ids.clamp_max(self.limit - 1))
        return torch.where(beyond[..., None], cos, short_cos), torch.where(beyond[..., None], sin, short_sin)


def recomputes_past_limit(model: Any) -> bool:
    """Whether the architecture recomputes its KV cache when a sequence crosses the LongRoPE limit."""
    own = type(model).prepare_inputs_for_generation is not GenerationMixin.prepare_inputs_for_generation
    return own and hasattr(model.config, "original_max_position_embeddings")


# --- Forward passes ---
# The model's own ``forward`` runs unchanged, because it applies the masks, RoPE, scaling and soft caps. One hook
# replaces the first layer's input with the incoming hidden states, and another captures the last layer's output. Only
# one pass can run at a time, because selecting a layer range modifies the model.


class _Reached(Exception):
    """Raised by a hook to stop the forward pass once the first layer's input has been captured."""


class Passes:
    """Runs forward passes over any range of a stage's layers.

    Inputs are ``[n, hidden]`` hidden states or ``[n]`` token ids, on the host. Logits are returned on ``device``, where
    the modules are.
    """

    def __init__(self, skeleton: Skeleton) -> None:
        self.skeleton = skeleton
        self.device = HOST
        self._numbered = [numbered(layer) for layer in skeleton.layers]
        self._cache_name = (
            "cache" if "cache" in inspect.signature(skeleton.decoder.forward).parameters else "past_key_values"
        )
        self._lists: dict[LayerRange, nn.ModuleList] = {}
        self._focus: LayerRange | None = None
        self._enter: torch.Tensor | None = None
        self._entered: torch.Tensor | None = None
        self._stop_at_entry = False
        self._leave: torch.Tensor | None = None
        self._left: torch.Tensor | None = None
        self._ranges = LongRopeSelector.of(skeleton)
        for layer in skeleton.layers:
            layer.register_forward_pre_hook(self._before, with_kwargs=True)
            layer.register_forward_hook(self._after)

    @property
    def recompute_length(self) -> int | None:
        """The LongRoPE length at which a growing session must be recomputed, or None for most models."""
        return self._ranges.limit if self._ranges is not None and recomputes_past_limit(self.skeleton.model) else None

    def set_prompt_length(self, length: int) -> None:
        """Tell LongRoPE the prompt's full length, so that every chunk of the prompt uses the same rotary frequencies."""
        if self._ranges is not None:
            self._ranges.reached = length

    def residual(self, layers: LayerRange, rows: torch.Tensor, positions: torch.Tensor, cache: Any) -> torch.Tensor:
        """Run ``rows`` through ``layers``, and return the hidden states before any final norm."""
        self.focus(layers)
        self._call(self.skeleton.decoder, layers, rows, positions, cache)
        return self._take().cpu()

    def logits(
        self, layers: LayerRange, rows: torch.Tensor, positions: torch.Tensor, cache: Any, keep: torch.Tensor
    ) -> torch.Tensor:
        """Run ``rows`` through ``layers`` and the output head, and return ``[len(keep), vocabulary]`` logits.

        ``keep`` selects the rows.
        """
        self.focus(layers)
        out = self._call(self.skeleton.model, layers, rows, positions, cache, logits_to_keep=keep.to(self.device))
        self._take()
        return out.logits[0]

    def embed(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the input embeddings of the tokens ``ids``, exactly as layer 0 receives them."""
        first = LayerRange(self.skeleton.held.start, self.skeleton.held.start + 1)
        self.focus(first)
        self._stop_at_entry = True
        try:
            self._call(self.skeleton.decoder, first, ids, torch.arange(len(ids))[None], None)
        except _Reached:
            pass
        finally:
            self._stop_at_entry = False
        entered, self._entered = self._entered, None
        if entered is None:
            raise RuntimeError("the first layer was never reached")
        return entered.cpu()

    def head(self, rows: torch.Tensor, keep: torch.Tensor, cache: Any) -> torch.Tensor:
        """Return the logits for the final hidden states ``rows``.

        The last layer runs, but its output is replaced with ``rows``, so positions do not matter.
        """
        last = LayerRange(self.skeleton.held.end - 1, self.skeleton.held.end)
        self._leave = rows.to(self.device)
        try:
            return self.logits(last, rows, torch.zeros(1, len(rows), dtype=torch.long), cache, keep)
        finally:
            self._leave = None

    def focus(self, layers: LayerRange) -> None:
        """Restrict the model to ``layers``, given as full-model numbers, and renumber them from 0."""
        if layers == self._focus:
            return
        start = self.skeleton.held.start
        local = LayerRange(layers.start - start, layers.end - start)
        if layers not in self._lists:
            self._lists[layers] = nn.ModuleList(self.skeleton.layers[local.start : local.end])
        setattr(self.skeleton.decoder, self.skeleton.layers_name, self._lists[layers])
        cut_config(self.skeleton, local)
        for number, modules in enumerate(self._numbered[local.start : local.end]):
            for module, attribute in modules:
                setattr(module, attribute, number)
        self._focus = layers

    def _call(
        self, target: Any, layers: LayerRange, rows: torch.Tensor, positions: torch.Tensor, cache: Any, **more: Any
    ) -> Any:
        held = self._lists[layers]
        self._first, self._last = held[0], held[-1]
        self._left = None
        rows, positions = rows.to(self.device), positions.to(self.device)
        inputs: dict[str, Any] = {"position_ids": positions, "use_cache": cache is not None, **more}
        if cache is not None:
            inputs[self._cache_name] = cache
        if rows.is_floating_point():
            self._enter = rows[None]
        if not rows.is_floating_point():
            inputs["input_ids"] = rows[None]
        elif self.skeleton.first:
            # Pass dummy ids, because embeddings may differ in width from hidden states. A hook replaces the result.
            inputs["input_ids"] = positions.new_zeros(1, len(rows))
        else:
            inputs["inputs_embeds"] = rows[None]
        try:
            return target(**inputs)
        finally:
            self._enter = None

    def _take(self) -> torch.Tensor:
        left, self._left = self._left, None
        if left is None:
            raise RuntimeError("the last layer was never reached")
        return left[0]

    def _before(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if module is not self._first:
            return None
        if self._stop_at_entry:
            self._entered = (args[0] if args else kwargs["hidden_states"])[0]
            raise _Reached
        if self._enter is None:
            return None
        if args:
            return (self._enter, *args[1:]), kwargs
        return args, {**kwargs, "hidden_states": self._enter}

    def _after(self, module: nn.Module, _args: Any, output: Any) -> Any:
        if module is not self._last:
            return None
        several = isinstance(output, tuple)
        if self._leave is not None:
            replaced = self._leave[None]
            self._left = replaced
            return (replaced, *output[1:]) if several else replaced
        self._left = output[0] if several else output
        return None
