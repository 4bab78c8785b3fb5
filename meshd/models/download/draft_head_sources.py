"""Finds the draft head of a model that is pulled: in the model's own file, or in an ``mtp-`` file beside it.

Only the tensors of its block are stored, since the token table and the output matrix are the model's. A model works without its
head, so every trouble is a warning. Blocking; only pulls import it. Errors: OSError.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

from meshd.errors import MeshdError, ModelRefused
from meshd.models.download.sidecar_sources import SidecarSource, likeness, named_after
from meshd.models.dtypes import GGUF
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.manifest import SidecarRecord
from meshd.models.formats.sidecars import DRAFT_HEAD, record_of
from meshd.models.gguf.architectures import SECTION, Metadata, layer_count
from meshd.models.gguf.reader import Gguf, GgufTensor
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part, write_gguf
from meshd.models.names import plain_quantisation
from meshd.models.sources.source import FilesBeside, ReadTensor

ARCHITECTURES: Final = ("qwen35", "qwen35moe", "qwen3next", "glm4moe")
"""Those whose head is one block of attention behind the final norm. Tests compare each with llama.cpp's own use of it."""

_NAME: Final = re.compile(r"mtp[-_.](.*\.)?gguf", re.IGNORECASE)
_BEST_FIRST: Final = ("Q8_0", "Q6_K", "Q5_K_M", "Q4_K_M", "Q4_0")  # wider ones are slower, and guess hardly better


class DraftHeadSource(SidecarSource):
    """Finds a model's draft head in the model's source, and writes it as a sidecar file."""

    SIDECAR = DRAFT_HEAD
    CURE = "a neighbour may have it, or pull the model's own file again"

    def bring(self, model: Path, folder: Path) -> SidecarRecord | None:
        config, target = read_json(model / "config.json"), folder / DRAFT_HEAD.file
        files = self._source.files_beside(self._context)
        if SECTION not in config or not self._source.is_gguf or files is None:
            return None
        metadata, faults = {key: value for key, (_, value) in config[SECTION]["metadata"].items()}, []
        if (architecture := metadata["general.architecture"]) not in ARCHITECTURES:
            return None
        try:
            for name in self._candidates(files, built_in=bool(metadata.get(f"{architecture}.nextn_predict_layers"))):
                try:
                    with self._context.store.new_folder() as scratch:
                        file, read = files.open(name, scratch)
                        if block := _block(file, metadata, config["hidden_size"]):
                            self._write(target, block, read)
                            return record_of(target)
                except ModelRefused as error:
                    faults.append(f"{PurePosixPath(name).name}: {error.message}")
        except MeshdError as error:
            faults.append(error.message)
        target.unlink(missing_ok=True)
        if faults:
            self._context.warn(f"this model's draft head is left out, so it will not speed answers up ({faults[0]})")
        return None

    def _candidates(self, files: FilesBeside, *, built_in: bool) -> Iterator[str]:
        """The names of the files that may have the head, the best first."""
        own = files.model_file()

        def order(name: str) -> tuple[int, int, str]:
            kind = plain_quantisation(PurePosixPath(name).name)
            return -likeness(name, own), _BEST_FIRST.index(kind) if kind in _BEST_FIRST else len(_BEST_FIRST), name

        if built_in:
            yield own
        heads = (name for name in files.names() if _NAME.fullmatch(PurePosixPath(name).name))
        yield from sorted(named_after(own, heads, files), key=order)

    def _write(self, target: Path, block: dict[str, GgufTensor], read: ReadTensor) -> None:
        """Write the head's tensors as a GGUF. The bytes depend on the tensors alone, so all devices get the same hash."""
        total = sum(each.size_bytes for each in block.values())
        stage = "copy" if self._source.local else "download"
        self._context.store.require_space(total)
        parts = [Part(name, TYPES[each.kind], each.shape, partial(read, each)) for name, each in sorted(block.items())]
        write_gguf(target, {}, parts, lambda share: self._context.report(stage, int(share * total), total))


def _block(file: Gguf, model: Metadata, width: int) -> dict[str, GgufTensor]:
    """The tensors of the head in ``file``, by their names within the block. Raises ModelRefused for what would make llama.cpp
    abort; it refuses other wrong shapes by itself."""
    if (other := file.metadata.get("general.architecture")) != model["general.architecture"]:
        raise ModelRefused(f"it is of architecture {other!r}, so it belongs to another model")
    prefix = f"blk.{layer_count(model)}."
    block = {each.name.removeprefix(prefix): each for each in file.tensors if each.name.startswith(prefix)}
    if not block and any(each.name.startswith("blk.0.") for each in file.tensors):
        return {}  # a model's file from which it was removed
    if (joining := block.get("nextn.eh_proj.weight")) is None or joining.shape != (width, 2 * width):
        raise ModelRefused("it has no draft head for a model of this size")
    for tensor in block.values():
        if tensor.kind not in (("F32",) if tensor.name.endswith(("norm.weight", ".bias")) else GGUF):
            raise ModelRefused(f"{tensor.name} has the type {tensor.kind}")
    return block
