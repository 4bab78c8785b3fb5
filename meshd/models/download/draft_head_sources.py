"""Finds the draft head of a model that is pulled: in the model's own file, or in an ``mtp-`` file beside it.

Only the tensors of its block are stored, since the token table and the output matrix are the model's. A model works without its
head, so every trouble is a warning. Blocking; only pulls import it. Errors: OSError.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

from meshd.errors import MeshdError, ModelRefused
from meshd.models.download.huggingface.hub_tensors import open_hub_files
from meshd.models.download.sidecar_sources import SidecarSource, likeness, names_beside
from meshd.models.download.source_hashes import require_stated
from meshd.models.dtypes import GGUF
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.manifest import SidecarRecord
from meshd.models.formats.sidecars import DRAFT_HEAD, record_of
from meshd.models.gguf.architectures import SECTION, Metadata, layer_count
from meshd.models.gguf.reader import Gguf, GgufTensor, open_gguf
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part, write_gguf
from meshd.models.names import plain_quantisation

ARCHITECTURES: Final = ("qwen35", "qwen35moe", "qwen3next", "glm4moe")
"""Those whose head is one block of attention behind the final norm. Tests compare each with llama.cpp's own use of it."""

_NAME: Final = re.compile(r"mtp[-_.](.*\.)?gguf", re.IGNORECASE)
_BEST_FIRST: Final = ("Q8_0", "Q6_K", "Q5_K_M", "Q4_K_M", "Q4_0")  # wider ones are slower, and guess hardly better

_Read = Callable[[GgufTensor], Iterable[bytes]]


class DraftHeadSource(SidecarSource):
    """Where the draft head of a model may come from."""

    SIDECAR = DRAFT_HEAD
    CURE = "a neighbour may have it, or pull the model's own file again"

    def bring(self, model: Path, folder: Path) -> SidecarRecord | None:
        config, target = read_json(model / "config.json"), folder / DRAFT_HEAD.file
        if SECTION not in config or not (self._source.kind == "gguf" or self._source.tag):
            return None
        metadata, faults = {key: value for key, (_, value) in config[SECTION]["metadata"].items()}, []
        if (architecture := metadata["general.architecture"]) not in ARCHITECTURES:
            return None
        try:
            for name in self._candidates(built_in=bool(metadata.get(f"{architecture}.nextn_predict_layers"))):
                try:
                    with self._store.new_folder() as scratch:
                        file, read = self._open(name, scratch)
                        if block := _block(file, metadata, config["hidden_size"]):
                            self._write(target, block, read)
                            return record_of(target)
                except ModelRefused as error:
                    faults.append(f"{PurePosixPath(name).name}: {error.message}")
        except MeshdError as error:
            faults.append(error.message)
        target.unlink(missing_ok=True)
        if faults:
            self._warn(f"this model's draft head is left out, so it will not speed answers up ({faults[0]})")
        return None

    def _candidates(self, *, built_in: bool) -> Iterator[str]:
        """The names of the files that may have the head, the best first."""
        if (repository := self._repository) is not None:
            own, names = repository.gguf_models()[repository.choose_gguf(self._source.tag)][0], repository.names()
        else:
            own, names = Path(self._source.place).name, names_beside(Path(self._source.place))

        def order(name: str) -> tuple[int, int, str]:
            kind = plain_quantisation(PurePosixPath(name).name)
            return -likeness(name, own), _BEST_FIRST.index(kind) if kind in _BEST_FIRST else len(_BEST_FIRST), name

        if built_in:
            yield own
        heads = (name for name in names if _NAME.fullmatch(PurePosixPath(name).name))
        yield from sorted(self._named_after(own, heads, names), key=order)

    def _open(self, name: str, scratch: Path) -> tuple[Gguf, _Read]:
        """A head within the model's file is checked with that file, and one beside it here."""
        if (repository := self._repository) is None:
            path = Path(self._source.place).with_name(name)
            if _NAME.fullmatch(name):
                require_stated([path], self._source.hashes, self._tell)
            return open_gguf(path), GgufTensor.pieces
        parts = next((files for files in repository.gguf_models().values() if name in files), None)
        if parts is None:
            remote = repository.require(name)
            self._store.require_room(repository.lacking_bytes([remote]))
            return open_gguf(repository.fetch([remote], self._tell)[0]), GgufTensor.pieces
        found = open_hub_files(repository, parts, scratch)
        return found.model, lambda tensor: repository.stream(found.files[tensor.file], tensor.start, tensor.end)

    def _write(self, target: Path, block: dict[str, GgufTensor], read: _Read) -> None:
        """The bytes depend on the tensors alone, so all devices get the same hash."""
        total, stage = sum(each.size_bytes for each in block.values()), "download" if self._repository else "copy"
        self._store.require_room(total)
        parts = [Part(name, TYPES[each.kind], each.shape, partial(read, each)) for name, each in sorted(block.items())]
        write_gguf(target, {}, parts, lambda share: self._tell(stage, int(share * total), total))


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
