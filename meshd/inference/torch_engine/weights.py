"""Memory-mapped checkpoint weights: the tensor index, zero-copy views, and the tensors that a layer range needs.

Reads ``model.safetensors``, or ``model.safetensors.index.json`` and its parts. A header is read only if its file holds a needed
tensor. Only touched pages become resident, and workers on one host share them.

Files are mapped read-only and must never be rewritten in place (write a new name, then rename). Sizes in bytes. Everything
wrong with a file raises `ModelRefused` naming the file, and the tensor where there is one.
"""

from __future__ import annotations

import json
import mmap
import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from math import prod
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

from meshd.errors import ModelRefused
from meshd.vocabulary import LayerRange

MAX_HEADER_BYTES: Final = 100 << 20  # A safetensors header may be at most this large, which is the format's own limit.
# Weights are paged in by chunks of this size, for smooth progress reports and bounded temporary memory.
TOUCH_BYTES: Final = 32 << 20

_DTYPES: Final[Mapping[str, torch.dtype]] = {
    "BF16": torch.bfloat16,
    "F16": torch.float16,
    "F32": torch.float32,
    "F64": torch.float64,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """A tensor's location, as byte offsets from the start of the file."""

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]
    start: int
    end: int


class TensorFile:
    """A safetensors file, with its validated header and a read-only memory map that is created on first use."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.entries = _read_header_untrusted(path)
        self._map: mmap.mmap | None = None

    def view(self, name: str) -> torch.Tensor:
        """Return the tensor as a view of the mapped file, or as a copy if it is misaligned in the file."""
        entry = self.entries[name]
        count = entry.end - entry.start
        if count == 0:
            return torch.empty(entry.shape, dtype=entry.dtype)
        with warnings.catch_warnings():
            # torch warns that the mapping is read-only, which is intended.
            warnings.filterwarnings("ignore", message="The given buffer is not writable")
            raw = torch.frombuffer(self._mapped(), dtype=torch.uint8, count=count, offset=entry.start)
        if entry.start % entry.dtype.itemsize:
            raw = raw.clone()
        return raw.view(entry.dtype).reshape(entry.shape)

    def holds(self, tensor: torch.Tensor) -> bool:
        """Whether the tensor points into this file's memory map."""
        if self._map is None:
            return False
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="The given buffer is not writable")
            base = torch.frombuffer(self._map, dtype=torch.uint8, count=1).data_ptr()
        return base <= tensor.data_ptr() < base + len(self._map)

    def _mapped(self) -> mmap.mmap:
        if self._map is None:
            with self.path.open("rb") as file:
                self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return self._map


class TensorIndex:
    """A model folder's tensors by name. ``files`` maps each tensor to the name of its file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._open: dict[str, TensorFile] = {}
        index = folder / "model.safetensors.index.json"
        single = folder / "model.safetensors"
        if index.exists():
            self.files = _read_index_untrusted(index)
        elif single.exists():
            self.files = dict.fromkeys(self._file(single.name, "").entries, single.name)
        else:
            raise ModelRefused(f"{folder} holds neither model.safetensors nor model.safetensors.index.json")

    def entry(self, name: str, where: str) -> TensorEntry:
        """Return the tensor's location. ``where`` (such as "layer 17") labels it in the error if it is missing."""
        file = self._file(self.files[name], f"{where}: {name}")
        try:
            return file.entries[name]
        except KeyError:
            raise ModelRefused(f"{file.path} does not hold {name} ({where}), although the index says so") from None

    def view(self, name: str) -> torch.Tensor:
        """A zero-copy view of the tensor."""
        return self._file(self.files[name], name).view(name)

    def holds(self, tensor: torch.Tensor) -> bool:
        """Whether the tensor points into one of the memory-mapped checkpoint files."""
        return any(file.holds(tensor) for file in self._open.values())

    def _file(self, name: str, wanted: str) -> TensorFile:
        if name not in self._open:
            path = self.folder / name
            if not path.is_file():
                raise ModelRefused(f"{path} is missing; it holds {wanted}. Pull the model again")
            self._open[name] = TensorFile(path)
        return self._open[name]


def touch(tensors: Iterable[tuple[str, torch.Tensor]], progress: Callable[[float], None]) -> None:
    """Page in all weights, and raise ModelRefused, naming the tensor, if any are not finite.

    This way a slow disk delays the load rather than the first request.
    """
    todo = [(name, tensor.detach()) for name, tensor in tensors if tensor.is_floating_point() and tensor.numel()]
    total = sum(tensor.nbytes for _, tensor in todo) or 1
    done = 0
    for name, tensor in todo:
        for piece in tensor.reshape(-1).split(TOUCH_BYTES // tensor.element_size()):
            # aminmax propagates infinities and NaN without allocating a tensor-sized temporary.
            low, high = torch.aminmax(piece)
            if not (torch.isfinite(low) and torch.isfinite(high)):
                raise ModelRefused(f"{name} holds weights that are not finite; the checkpoint is damaged")
            done += piece.nbytes
            progress(done / total)


def _read_index_untrusted(path: Path) -> dict[str, str]:
    try:
        document = json.loads(path.read_bytes())
        files = document["weight_map"]
        entries = list(files.items())
    except (OSError, ValueError, KeyError, AttributeError, TypeError) as error:
        raise ModelRefused(f"{path} is not a safetensors index: {error}") from None
    for name, file in entries:
        if not isinstance(name, str) or not isinstance(file, str) or not file or Path(file).name != file:
            raise ModelRefused(f"{path}: {name!r} lies in {file!r}, which is not a file of this folder")
    return dict(entries)


def _read_header_untrusted(path: Path) -> dict[str, TensorEntry]:
    try:
        size = path.stat().st_size
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            if size < 8 or not 2 <= length <= min(MAX_HEADER_BYTES, size - 8):
                raise ModelRefused(f"{path} is not a safetensors file, or is cut short")
            header = json.loads(file.read(length))
        if not isinstance(header, dict):
            raise ValueError("the header is not an object")
        base = 8 + length
        return {
            name: _entry_untrusted(name, fields, base, size)
            for name, fields in header.items()
            if name != "__metadata__"
        }
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ModelRefused(f"{path}: {error}") from None


def _entry_untrusted(name: str, fields: Any, base: int, size: int) -> TensorEntry:
    dtype = _DTYPES.get(fields["dtype"])
    if dtype is None:
        raise ValueError(f"{name} is stored as {fields['dtype']}, which this engine does not compute with")
    shape = tuple(fields["shape"])
    start, end = fields["data_offsets"]
    if not all(type(value) is int and value >= 0 for value in (*shape, start, end)):
        raise ValueError(f"{name} has a malformed header")
    if end - start != prod(shape) * dtype.itemsize:
        raise ValueError(
            f"{name} has {end - start} bytes, its shape {list(shape)} wants {prod(shape) * dtype.itemsize}"
        )
    if base + end > size:
        raise ValueError(f"the file is cut short: {name} ends at byte {base + end} of {size}")
    return TensorEntry(name, dtype, shape, base + start, base + end)


# --- Assigning tensors to stages ---
# Tensor names are resolved with transformers' own renamings (old spellings, fused experts), so Hugging Face checkpoints
# load unchanged. Only names and shapes are read. A tensor that is missing, has the wrong shape or belongs to no stage
# raises `ModelRefused`, which names the file, tensor and layer. This also detects architectures that cannot be sharded.
#
# Decoder submodules with the following names run before the first layer, so they belong to the first stage.

BEFORE_LAYERS: Final = frozenset({
    "embed_tokens", "embeddings", "wte", "wpe", "embed_in", "word_embeddings", "word_embeddings_layernorm", "embed_positions",
    "project_in", "drop", "embed_dropout", "emb_dropout",
})  # fmt: skip
# Decoder submodules with these names run after the last layer, so only the last stage needs them.
AFTER_LAYERS: Final = frozenset({
    "norm", "ln_f", "final_layer_norm", "final_layernorm", "final_norm", "norm_f", "layer_norm", "embedding_norm", "project_out",
})  # fmt: skip


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The locations of the decoder, layers, embedding and output head in a causal language model, for sharding it."""

    decoder: Any  # This module's child named ``layers_name`` holds the layers.
    layers_name: str
    layers_path: str  # The layers' tensor names start with this prefix, such as "model.layers.".
    embedding_path: str
    head_path: str | None
    decoder_path: str
    num_layers: int
    tied: bool


def anatomy(model: Any) -> ModelParts:
    """Locate the model's decoder, layers, embedding and output head. Raises ModelRefused if it has another structure."""
    config = model.config.get_text_config()
    decoder = model.get_decoder() if hasattr(model, "get_decoder") else None
    if decoder is None or decoder is model:
        decoder = model.base_model
    names = {module: name for name, module in model.named_modules()}
    num_layers = config.num_hidden_layers
    # Some models return themselves as the decoder, so nested modules are searched too.
    for owner, (name, child) in ((module, item) for module in decoder.modules() for item in module.named_children()):
        if isinstance(child, nn.ModuleList) and len(child) == num_layers:
            head = model.get_output_embeddings()
            return ModelParts(
                decoder=owner,
                layers_name=name,
                layers_path=names[child] + ".",
                embedding_path=names[model.get_input_embeddings()] + ".",
                head_path=names[head] + "." if head is not None else None,
                decoder_path=names[owner] + "." if names[owner] else "",
                num_layers=num_layers,
                tied=bool(
                    getattr(config, "tie_word_embeddings", False) or getattr(model.config, "tie_word_embeddings", False)
                ),
            )
    raise ModelRefused(f"{type(model).__name__} has no list of {num_layers} layers; it cannot be cut into stages")


@dataclass(frozen=True, slots=True)
class Named:
    """A tensor's names in the checkpoint and in the full model. ``as_stored`` is false if loading merges it with others."""

    source: str
    target: str
    as_stored: bool


def named(model: Any, checkpoint: TensorIndex) -> list[Named]:
    """Map every checkpoint tensor to its name in ``model``, which must not be pruned yet."""
    mapping = get_model_conversion_mapping(model)
    renamings = [entry for entry in mapping if isinstance(entry, WeightRenaming)]
    converters = [entry for entry in mapping if isinstance(entry, WeightConverter)]
    shapes: dict[str, torch.Tensor] = model.state_dict()
    found = []
    for source in checkpoint.files:
        target, pattern = rename_source_key(source, renamings, converters, model.base_model_prefix, shapes)
        found.append(Named(source, target, pattern is None))
    return found


def with_stored_head(parts: ModelParts, tensors: Iterable[Named]) -> ModelParts:
    """Return ``parts`` with the output head untied if the checkpoint stores one, because configs can be wrong."""
    stored = any(tensor.target == f"{parts.head_path}weight" for tensor in tensors)
    return replace(parts, tied=parts.tied and not stored)


@dataclass(frozen=True, slots=True)
class Placed:
    """One tensor to load: its name in the checkpoint and the name to load it under."""

    source: str
    target: str
    where: str


def place(
    model: Any, parts: ModelParts, checkpoint: TensorIndex, tensors: Iterable[Named], layers: LayerRange
) -> list[Placed]:
    """Select the ``tensors`` that ``layers`` need, and renumber them so that ``layers.start`` becomes 0.

    ``model`` must not be pruned yet.
    """
    shapes: dict[str, torch.Tensor] = model.state_dict()
    placer = _Placer(model, parts, layers)
    placed: list[Placed] = []
    for tensor in tensors:
        source, target = tensor.source, tensor.target
        if tensor.as_stored and target not in shapes:
            continue  # Skip unused legacy tensors, such as stored RoPE frequencies.
        where = placer.where(source, target)
        if where is None:
            continue
        entry = checkpoint.entry(source, where)
        if target in shapes and tensor.as_stored and entry.shape != tuple(shapes[target].shape):
            raise ModelRefused(
                f"{checkpoint.folder / checkpoint.files[source]}: {source} ({where}) has shape {list(entry.shape)}, "
                f"{list(shapes[target].shape)} expected"
            )
        placed.append(Placed(source, placer.renumbered(source, target), where))
    return placed


class _Placer:
    """Decides which checkpoint tensors a layer range needs, and gives them labels such as "layer 17" or "head"."""

    def __init__(self, model: Any, parts: ModelParts, layers: LayerRange) -> None:
        self._kind = type(model).__name__
        self._parts = parts
        self._layers = layers
        self._first = layers.start == 0
        self._last = layers.end == parts.num_layers
        paths = {module: name for name, module in model.named_modules()}
        self._children = {
            paths[child] + ".": name for name, child in parts.decoder.named_children() if name != parts.layers_name
        }

    def where(self, source: str, target: str) -> str | None:
        parts = self._parts
        if target.startswith(parts.layers_path):
            number = self._layer_number(target)
            return f"layer {number}" if number in self._layers else None
        if target.startswith(parts.embedding_path):
            return "embedding" if self._first or (self._last and parts.tied) else None
        if parts.head_path and target.startswith(parts.head_path):
            # If the output head is tied to the embedding, the only tensor under this path can be a bias.
            return "head" if self._last else None
        child = next((name for path, name in self._children.items() if target.startswith(path)), None)
        if child in BEFORE_LAYERS:
            return "embedding" if self._first else None
        if child in AFTER_LAYERS:
            return "final norm" if self._last else None
        if child is None and not target.startswith(parts.decoder_path or "\0"):
            return None  # Skip vision towers and other parts that text does not use.
        raise ModelRefused(
            f"{self._kind} cannot be cut into stages: {source} belongs neither to a layer, nor to the embedding, nor to the head"
        )

    def renumbered(self, source: str, target: str) -> str:
        if not target.startswith(self._parts.layers_path):
            return source
        number = self._layer_number(target)
        pattern = rf"(^|\.)({re.escape(self._parts.layers_name)}|layers|h|blocks)\.{number}\."
        return re.sub(pattern, rf"\g<1>\g<2>.{number - self._layers.start}.", source, count=1)

    def _layer_number(self, target: str) -> int:
        return int(target[len(self._parts.layers_path) :].split(".", 1)[0])


def unloaded(model: Any) -> Iterable[str]:
    """Yield the names of parameters and buffers that are still on the meta device."""
    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        if tensor.is_meta:
            yield name
