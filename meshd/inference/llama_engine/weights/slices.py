"""Describes a layer range of a stored model as its own GGUF (a *slice*), which llama.cpp loads as a small model.

The store keeps tensors with their original bytes (`models/gguf/keep.py`). llama.cpp needs layers numbered from 0, so a
slice renames the tensors and records where each is stored, without copying any weights (`loading.py`). llama.cpp
receives hidden states instead of token ids, so every slice but the last has a dummy vocabulary whose embedding table
and output head are zeros. A model that cannot be sharded is a single slice.

The module raises ModelRefused or WeightsDamaged, and StoreFull or StateError for disk errors.
"""

from __future__ import annotations

import contextlib
import secrets
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from meshd import system
from meshd.errors import MeshdError
from meshd.inference.llama_engine.weights.reader import WeightReader
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.sidecars import DRAFT_HEAD
from meshd.models.formats.spec import open_folder, tensors_of
from meshd.models.gguf.architectures import (
    UNPADDED_VOCAB_KEY,
    BlockLayout,
    GgufFacts,
    architecture_of,
    attention_widths,
    division_of,
    has_table,
    layer_count,
    layout_of,
    part_metadata,
    shard_shared_tensors,
    text_only,
)
from meshd.models.gguf.assistant import ASSISTANT
from meshd.models.gguf.division import TABLE
from meshd.models.gguf.draft_head import head_metadata, loaded_name
from meshd.models.gguf.reader import Gguf, GgufTensor, open_gguf
from meshd.models.gguf.tensor_types import BLOCKS, TYPES
from meshd.models.gguf.writer import Part, write_gguf
from meshd.models.storage.store import SLICE_FILES, ModelStore
from meshd.system.scratch import scratch_file
from meshd.vocabulary import LayerRange

# llama.cpp requires an embedding table, so a shard that does not need one gets a dummy with this many tokens.
PLACEHOLDER_VOCAB_SIZE: Final = 32
# A placeholder tensor uses the first of these types whose block size divides its row length.
_SMALLEST_TYPES: Final = [TYPES[name] for name in ("IQ1_S", "Q4_0", "F16")]


@dataclass(frozen=True, slots=True)
class GgufSlice:
    """A range of layers of the model in ``folder``, described as a standalone GGUF.

    ``metadata`` maps each key to ``(type, value)``. ``attention_widths`` is set if llama.cpp would derive the wrong
    attention scale for these layers. It then holds the width that llama.cpp uses and the correct width.
    """

    folder: Path
    metadata: Mapping[str, tuple[str, Any]]
    parts: list[Part]
    attention_widths: tuple[int, int] | None = None

    @property
    def table_width(self) -> int:
        """The number of values in a row of the embedding table."""
        return next(part.shape[1] for part in self.parts if part.name == "token_embd.weight")

    @contextlib.contextmanager
    def outline(self) -> Iterator[Path]:
        """Yield a temporary sparse GGUF file that has the slice's header but no tensor data."""
        with disk_errors(Path(tempfile.gettempdir())), scratch_file("outline.gguf") as path:
            write_gguf(path, self.metadata, [replace(part, pieces=None) for part in self.parts], lambda _part: None)
            yield path

    @contextlib.contextmanager
    def written(self) -> Iterator[Path]:
        """Yield a temporary GGUF file with the whole slice, in the model's folder.

        It is locked while in use, so that `remove_slices` can recognise files left by a killed process.
        """
        ModelStore(self.folder.parent).require_space(sum(part.size_bytes for part in self.parts))
        path = self.folder / SLICE_FILES.replace("*", secrets.token_hex(8))
        with contextlib.ExitStack() as stack:
            with disk_errors(self.folder):
                lock = stack.enter_context(open(path, "xb+", opener=system.open_movable))
                stack.callback(path.unlink, missing_ok=True)
                system.lock(lock.fileno(), shared=True)
                write_gguf(path, self.metadata, self.parts, lambda _part: None)
            yield path


def slice_of(folder: Path, layers: LayerRange, reader: WeightReader | None = None) -> GgufSlice:
    """Describe ``layers`` of the model in ``folder`` as a standalone GGUF. ``reader`` supplies the tensor data."""
    with disk_errors(folder):
        facts = read_facts(folder)
        tensors = open_folder(folder).tensors_of(layers)
        reader = reader or WeightReader(folder, tensors)
        held = {tensor.name: stored_part(facts, folder, tensor, reader) for tensor in tensors}
        holes = _holes(folder, facts)
    return cut_slice(folder, facts, holes, held, layers)


def whole_outline(folder: Path) -> GgufSlice:
    """Describe the whole model in ``folder`` without its weights, which need not be on this device."""
    with disk_errors(folder):
        facts = read_facts(folder)
        holes = _holes(folder, facts)
    if facts.survey:  # The result must not depend on how the model is sharded.
        facts = replace(facts, survey=replace(facts.survey, stride=0, division=None))
    return cut_slice(folder, facts, holes, holes, LayerRange(0, layer_count(facts.values)))


def is_stored(folder: Path, layers: LayerRange) -> bool:
    """Whether ``layers`` are still on disk. A model can be deleted while it is being served from memory."""
    try:
        tensors_of(folder, layers)
    except MeshdError:
        return False
    return True


def cut_slice(
    folder: Path, facts: GgufFacts, holes: Mapping[str, Part], held: Mapping[str, Part], layers: LayerRange
) -> GgufSlice:
    """Describe ``layers`` as a standalone GGUF that is made of the given tensors.

    ``holes`` has a placeholder without data for every tensor of the model. ``held`` has the real tensors that the
    layers need.
    """
    layout = layout_of(facts.values, layers)
    outer = {name: held.get(name, hole) for name, hole in holes.items() if not name.startswith("blk.")}
    division = division_of(facts.values)
    if layers.end == layer_count(facts.values):
        outer |= {} if architecture_of(facts.values).uncut else _without_table(outer)
    else:
        outer |= _placeholder_vocabulary(outer, takes_ids=division is not None and division.reads_ids(layers))
    if division is not None and layers.start:
        table = outer.pop(f"{TABLE}.weight", None)
        if table is not None and has_table(facts.values, layout):
            outer[table.name] = Part(table.name, table.kind, (PLACEHOLDER_VOCAB_SIZE, table.shape[1]), None)
    parts = [*outer.values(), *_blocks(holes, held, layout), *_shared(facts, layout)]
    return GgufSlice(folder, _metadata(facts, layout, parts), parts, attention_widths(facts.values, layout))


def draft_head_slice(folder: Path) -> GgufSlice:
    """Describe the model's draft head, embedding table and output matrix as a standalone GGUF.

    llama.cpp loads the head as the MTP block of a model whose own layers are missing.
    """
    with disk_errors(folder):
        facts = read_facts(folder)
        file = open_gguf(folder / DRAFT_HEAD.file)
        model = facts.values
        parts = [_head_part(loaded_name(model, each.name), each) for each in file.tensors]
        own = {part.name for part in parts}
        names = [name for name in facts.types if name not in own and not name.startswith(("blk.", TABLE))]
        outer = open_folder(folder).checkpoint.need(names)
        reader = WeightReader(folder, outer)
    parts += [stored_part(facts, folder, tensor, reader) for tensor in outer]
    last_layer = BlockLayout((layer_count(model) - 1,), range(1))
    parts += [part for part in _shared(facts, last_layer) if not part.name.startswith(TABLE)]
    metadata = head_metadata(_typed_metadata(file) or facts.metadata, model)
    return GgufSlice(folder, metadata | without_tokenizer(facts.architecture, parts), parts)


def assistant_slice(folder: Path) -> GgufSlice:
    """Describe Gemma 4's draft head, which is a small model with its own architecture, as a standalone GGUF."""
    with disk_errors(folder):
        file = open_gguf(folder / DRAFT_HEAD.file)
    parts = [_head_part(each.name, each) for each in file.tensors]
    return GgufSlice(folder, _typed_metadata(file) | without_tokenizer(ASSISTANT, parts), parts)


def _head_part(name: str, tensor: GgufTensor) -> Part:
    return Part(name, TYPES[tensor.kind], tensor.shape, tensor.pieces, (tensor.file, tensor.start))


def _typed_metadata(file: Gguf) -> dict[str, tuple[str, Any]]:
    return {key: (file.types[key], value) for key, value in file.metadata.items()}


def placeholder_slice(folder: Path, layers: LayerRange) -> GgufSlice:
    """Describe a placeholder model without weights, whose KV cache has the same shape as that of ``layers``."""
    with disk_errors(folder):
        facts = read_facts(folder)
        holes = _holes(folder, facts)
    layout = BlockLayout(tuple(range(layers.start, layers.end)), range(0))
    outer = {name: hole for name, hole in holes.items() if not name.startswith("blk.")}
    outer |= _placeholder_vocabulary(outer, takes_ids=False)
    parts = [*outer.values(), *_blocks(holes, {}, layout), *_shared(facts, layout)]
    return GgufSlice(folder, _metadata(facts, layout, parts), parts)


def _holes(folder: Path, facts: GgufFacts) -> dict[str, Part]:
    """Return a placeholder without data for every tensor of the model."""
    return {
        name: _hole(name, facts.types[name], record.shape) for name, record in read_manifest(folder).tensors.items()
    }


def _metadata(facts: GgufFacts, layout: BlockLayout, parts: Iterable[Part]) -> dict[str, tuple[str, Any]]:
    """Return the GGUF metadata for a range of layers, mapping each key to ``(type, value)``.

    For an array, the type is that of its elements.
    """
    changed = part_metadata(facts.values, layout)
    found = {key: value for key, value in facts.metadata.items() if text_only(key)}
    for key, value in changed.items():
        if value is None:
            found.pop(key, None)
        elif key in found and isinstance(value, list) == isinstance(found[key][1], list):
            found[key] = (found[key][0], value)
        else:
            found[key] = ("UINT32", value)
    return found | without_tokenizer(facts.architecture, parts)


def without_tokenizer(architecture: str, parts: Iterable[Part]) -> dict[str, tuple[str, Any]]:
    """Return the GGUF metadata that makes llama.cpp accept token ids without loading a vocabulary.

    llama.cpp then has a token for every row of the embedding table, so `Segment.run` removes the logits of any padding.
    """
    rows = next(part.shape[0] for part in parts if part.name == "token_embd.weight")
    sizes = {f"{architecture}.{key}": ("UINT32", rows) for key in ("vocab_size", UNPADDED_VOCAB_KEY)}
    return {"tokenizer.ggml.model": ("STRING", "no_vocab"), **sizes}


def _without_table(outer: Mapping[str, Part]) -> dict[str, Part]:
    """Return a placeholder for the embedding table, unless the output head is tied to it.

    llama.cpp requires the table even though meshd overwrites the lookup's result, so the placeholder uses the smallest
    possible type.
    """
    if "output.weight" not in outer:
        return {}
    return {"token_embd.weight": _smallest_placeholder(outer["token_embd.weight"])}


def _smallest_placeholder(matrix: Part) -> Part:
    kind = next(kind for kind in _SMALLEST_TYPES if matrix.shape[1] % BLOCKS[kind][0] == 0)
    return Part(matrix.name, kind, matrix.shape, None)


def _placeholder_vocabulary(outer: Mapping[str, Part], *, takes_ids: bool) -> dict[str, Part]:
    """Return placeholder tensors without data for the token embeddings and the output head.

    If ``takes_ids`` is true, the full vocabulary size is kept, because llama.cpp rejects out-of-range token ids.
    """
    if takes_ids:
        return {
            name: _smallest_placeholder(outer[name]) for name in ("token_embd.weight", "output.weight") if name in outer
        }
    return {
        name: Part(name, TYPES[kind], (PLACEHOLDER_VOCAB_SIZE, *outer[name].shape[1:]), None)
        for name, kind in (("token_embd.weight", "F16"), ("output.weight", "F16"), ("output.bias", "F32"))
        if name in outer
    }


def _blocks(holes: Mapping[str, Part], held: Mapping[str, Part], layout: BlockLayout) -> Iterator[Part]:
    """Yield the blocks' tensors. Placeholder blocks have no data, because their weights may be on other nodes."""
    for index, layer in enumerate(layout.blocks):
        prefix, parts = f"blk.{layer}.", held if index in layout.real else holes
        for name in holes:
            if name.startswith(prefix):
                yield replace(parts[name], name=f"blk.{index}.{name.removeprefix(prefix)}")


def _shared(facts: GgufFacts, layout: BlockLayout) -> Iterator[Part]:
    for name, (kind, data) in shard_shared_tensors(facts, layout).items():
        yield replace(_hole(name, kind, (len(data),)), pieces=partial(iter, (data,)))


def stored_part(facts: GgufFacts, folder: Path, tensor: TensorInfo, reader: WeightReader) -> Part:
    """Describe a stored tensor as a `Part` (a tensor of a GGUF file), whose bytes are read through ``reader``."""
    return replace(
        _hole(tensor.name, facts.types[tensor.name], tensor.shape),
        pieces=partial(reader.pieces, tensor),
        place=(folder / tensor.file, tensor.start),
        check=partial(reader.check, tensor),
        take_packed=partial(reader.take_packed, tensor),
    )


def _hole(name: str, kind: str, stored_shape: tuple[int, ...]) -> Part:
    """Return a placeholder tensor without data. The last dimension of ``stored_shape`` is in bytes."""
    values, size = BLOCKS[TYPES[kind]]
    *rows, row_bytes = stored_shape
    return Part(name, TYPES[kind], (*rows, row_bytes // size * values), None)
