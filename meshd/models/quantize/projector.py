"""Splits a SmolVLM or Idefics3 checkpoint into its vision projector and its language model.

Names, types and keys match llama.cpp's ``convert_hf_to_gguf.py --mmproj --outtype f16``. The projector depends only on
the checkpoint, so every device produces the same hash. Raises ModelRefused, LocalError or OSError.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any, Final

import gguf
import numpy as np

from meshd.errors import ModelRefused
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.huggingface.hub_tensors import place_of, read_headers, read_tensor_ranges
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import TensorInfo, parse_json_untrusted, read_json
from meshd.models.formats.spec import open_folder
from meshd.models.unfinished.local_files import local_tensors

_VISION_MODEL_TYPES: Final = ("idefics3", "smolvlm")
_VISION_PREFIXES: Final = ("model.vision_model.", "model.connector.")
_TEXT_PREFIX: Final = "model.text_model."
_PREPROCESSOR: Final = "preprocessor_config.json"


def has_projector(config: Mapping[str, Any]) -> bool:
    """Return whether `convert_projector` can build a vision projector from this checkpoint."""
    return config.get("model_type") in _VISION_MODEL_TYPES


def language_config(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the config of a checkpoint's language model."""
    if not has_projector(config) or not isinstance(config.get("text_config"), dict):
        return config
    return {"model_type": "llama", "num_attention_heads": 32, "num_hidden_layers": 32, **config["text_config"]}


def language_tensors(config: Mapping[str, Any], tensors: Iterable[TensorInfo]) -> Iterator[TensorInfo]:
    """Yield a checkpoint's tensors except the vision tensors, renamed as in a text-only model."""
    seeing = has_projector(config)
    for tensor in tensors:
        if not (seeing and tensor.name.startswith(_VISION_PREFIXES)):
            yield replace(tensor, name=tensor.name.replace(_TEXT_PREFIX, "model.")) if seeing else tensor


def convert_projector(origin: Path | HubRepository, target: Path, tell: Progress, *, trusts_zeros: bool) -> None:
    """Write the projector of the checkpoint at ``origin``, if it has one. One tensor is in memory at a time."""
    config = _json(origin, "config.json")
    if not has_projector(config):
        return
    found = open_folder(origin).checkpoint.tensors.values() if isinstance(origin, Path) else read_headers(origin)
    tensors = sorted((each for each in found if each.name.startswith(_VISION_PREFIXES)), key=lambda each: each.name)
    writer = gguf.GGUFWriter(target, "clip")
    try:
        layers = _describe(writer, config, _json(origin, _PREPROCESSOR), tensors)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise ModelRefused(f"the checkpoint's vision encoder is not described as usual: {error!r}") from None
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.MMPROJ, layers)
    for tensor in tensors:
        if (name := names.get_name(tensor.name, (".weight", ".bias"))) is None:
            raise ModelRefused(f"tensor {tensor.name!r} has no place in llama.cpp's projector")
        writer.add_tensor_info(name, tensor.shape, _dtype(tensor), prod(tensor.shape) * _dtype(tensor).itemsize)
    try:
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        total, done = sum(tensor.size_bytes for tensor in tensors), 0
        for tensor in tensors:
            writer.write_tensor_data(_values(origin, tensor, trusts_zeros=trusts_zeros).astype(_dtype(tensor)))
            done += tensor.size_bytes
            tell("convert", done, total)
    finally:
        writer.close()


def _describe(
    writer: Any, config: Mapping[str, Any], preprocessor: Mapping[str, Any], tensors: Iterable[TensorInfo]
) -> int:
    """Add the vision encoder's metadata to ``writer``, and return its number of layers.

    Sizes are taken from the tensor shapes, because configs omit default values.
    """
    vision, shapes = config["vision_config"], {each.name.split(".", 2)[2]: each.shape for each in tensors}
    width, _, patch, _ = shapes["embeddings.patch_embedding.weight"]
    layers = sum(name.endswith("mlp.fc1.weight") for name in shapes)
    counts = {
        "projection_dim": shapes["modality_projection.proj.weight"][0],
        "image_size": vision["image_size"],
        "patch_size": patch,
        "embedding_length": width,
        "feed_forward_length": shapes["encoder.layers.0.mlp.fc1.weight"][0],
        "block_count": layers,
        "attention.head_count": vision.get("num_attention_heads", 16),
        "projector.scale_factor": config.get("scale_factor", 2),
        "preproc_image_size": preprocessor.get("size", {}).get("longest_edge", vision["image_size"]),
    }
    writer.add_string("general.type", "mmproj")
    writer.add_string("clip.projector_type", "idefics3")
    for key in ("has_vision_encoder", "use_gelu"):
        writer.add_bool(f"clip.{key}", True)
    for key, count in counts.items():
        writer.add_uint32(f"clip.vision.{key}", int(count))
    writer.add_float32("clip.vision.attention.layer_norm_epsilon", float(vision.get("layer_norm_eps", 1e-5)))
    for key in ("image_mean", "image_std"):
        writer.add_array(f"clip.vision.{key}", [float(value) for value in preprocessor[key]])
    return layers


def _dtype(tensor: TensorInfo) -> Any:
    return np.dtype("<f2" if len(tensor.shape) == 2 and ".embeddings." not in tensor.name else "<f4")


def _json(origin: Path | HubRepository, name: str) -> Mapping[str, Any]:
    if isinstance(origin, Path):
        return read_json(origin / name)
    return parse_json_untrusted(origin.fetch([origin.require(name)], None)[0].read_bytes(), name)


def _values(origin: Path | HubRepository, tensor: TensorInfo, *, trusts_zeros: bool) -> Any:
    if isinstance(origin, Path):
        pieces = local_tensors(origin, [tensor], trusts_zeros=trusts_zeros)[0].pieces()
    else:
        pieces = (piece for _, piece in read_tensor_ranges(origin, [place_of(origin, tensor)]))
    if tensor.dtype not in ("BF16", "F16", "F32"):
        raise ModelRefused(f"tensor {tensor.name!r} is {tensor.dtype}: only BF16, F16 and F32 can be converted")
    data = np.frombuffer(b"".join(pieces), np.uint8)
    return gguf.quants.dequantize(data, gguf.GGMLQuantizationType[tensor.dtype]).reshape(tensor.shape)
