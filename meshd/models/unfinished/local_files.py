"""Refuses a user's unfinished file while a pull reads it, so that nothing is read twice. Blocking.

The hub's files need none of this, as their hashes are known. With ``trusts_zeros``, tensors are not searched.
Errors: ModelRefused, OSError.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, TensorInfo
from meshd.models.gguf.reader import Gguf, GgufTensor, gguf_parts, open_gguf
from meshd.models.source_watch import SourceWatch
from meshd.models.unfinished.holes import HOLE_BYTES, HoleSearch, unfinished, unfinished_tensor

_ZEROS_OF_NO_TEXT: Final = 16  # UTF-16 has single ones
_TOKEN_TYPE_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class _SearchedTensor(GgufTensor):
    """A tensor that is searched for holes as it is read.

    Its file is checked for changes after the read, so that a resumable import never saves bytes of another version as finished.
    """

    search: HoleSearch | None
    watch: SourceWatch

    def pieces(self) -> Iterator[bytes]:
        at = 0
        for piece in GgufTensor.pieces(self):
            if self.search is not None:
                self.search.see(self, at, piece)
                if self.name in self.search.found:
                    raise ModelRefused(unfinished_tensor(self.file.name, self.name))
            at += len(piece)
            yield piece
        self.watch.check(self.file)


def open_local_gguf(path: Path, watch: SourceWatch, *, trusts_zeros: bool) -> Gguf:
    """Open a GGUF whose tensors refuse to be read where it is unfinished."""
    watch.add(*gguf_parts(path))
    model = open_gguf(path)
    if _has_hole_in_header(model):
        raise ModelRefused(unfinished(path.name, "its header"))
    search = None if trusts_zeros else HoleSearch()
    tensors = (_SearchedTensor(t.name, t.kind, t.shape, t.file, t.start, t.end, search, watch) for t in model.tensors)
    return replace(model, tensors=tuple(tensors))


def local_tensors(folder: Path, tensors: Collection[TensorInfo], *, trusts_zeros: bool) -> list[GgufTensor]:
    """Return the ``tensors`` of a checkpoint as ones that refuse to be read where it is unfinished."""
    search = None if trusts_zeros else HoleSearch()
    watch = SourceWatch()
    watch.add(*{folder / tensor.file for tensor in tensors})
    return [_SearchedTensor(t.name, t.dtype, t.shape, folder / t.file, t.start, t.end, search, watch) for t in tensors]


def copy_file(path: Path, tensors: Iterable[GgufTensor], target: Path, copied: Callable[[int], None]) -> None:
    """Copy a file of weights byte for byte, reading those of ``tensors`` that lie in it. ``copied`` gets each piece's size."""
    with target.open("xb") as writing:

        def add(part: GgufTensor) -> None:
            for piece in part.pieces():
                copied(writing.write(piece))

        def add_up_to(end: int) -> None:
            add(GgufTensor("", "", (), path, writing.tell(), end))

        for tensor in sorted(tensors, key=lambda tensor: tensor.start):
            if tensor.file == path and tensor.start >= writing.tell():  # those of a GGUF may share their bytes
                add_up_to(tensor.start)
                add(tensor)
        add_up_to(path.stat().st_size)


def require_finished_text(path: Path) -> None:
    """Refuse a config, tokenizer or template that has a hole."""
    with path.open("rb") as file:
        if bytes(_ZEROS_OF_NO_TEXT) in file.read(JSON_CAP_BYTES):
            raise ModelRefused(unfinished(path.name, "its text"))


def _has_hole_in_header(model: Gguf) -> bool:
    """Whether a header that can be parsed has a hole: within a text, or among the types of the tokens."""
    texts = (value for value in model.metadata.values() if isinstance(value, str))
    types = model.metadata.get("tokenizer.ggml.token_type")
    is_typed = bytes(map(bool, types)) if isinstance(types, list) else b""
    lacks_types = any(is_typed) and bytes(HOLE_BYTES // _TOKEN_TYPE_BYTES - 1) in is_typed
    return lacks_types or any("\0" * (HOLE_BYTES // 2) in text for text in texts)
