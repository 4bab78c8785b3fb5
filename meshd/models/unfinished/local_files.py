"""Rejects incomplete local files while a pull reads them, so that nothing is read twice.

Files from the Hub do not need this, because their hashes are known. With ``trusts_zeros``, tensors are not scanned. All
calls block, and may raise ModelRefused or OSError.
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

# A text file with this many consecutive zero bytes is treated as incomplete. Valid UTF-16 has isolated zero bytes.
_TEXT_HOLE_BYTES: Final = 16
_TOKEN_TYPE_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class _SearchedTensor(GgufTensor):
    """A tensor that is scanned for the zero-filled gaps of an unfinished download while it is read.

    After the read, its file is checked for changes, so that a resumable import never records data from another version
    of the file as finished.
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
    """Open a GGUF so that reading a tensor raises ModelRefused at the zero-filled gaps of an incomplete download."""
    watch.add(*gguf_parts(path))
    model = open_gguf(path)
    if _has_hole_in_header(model):
        raise ModelRefused(unfinished(path.name, "its header"))
    search = None if trusts_zeros else HoleSearch()
    tensors = (_SearchedTensor(t.name, t.kind, t.shape, t.file, t.start, t.end, search, watch) for t in model.tensors)
    return replace(model, tensors=tuple(tensors))


def local_tensors(folder: Path, tensors: Collection[TensorInfo], *, trusts_zeros: bool) -> list[GgufTensor]:
    """Wrap a checkpoint's ``tensors`` so that reading one raises ModelRefused if its download is incomplete."""
    search = None if trusts_zeros else HoleSearch()
    watch = SourceWatch()
    watch.add(*{folder / tensor.file for tensor in tensors})
    return [_SearchedTensor(t.name, t.dtype, t.shape, folder / t.file, t.start, t.end, search, watch) for t in tensors]


def copy_file(path: Path, tensors: Iterable[GgufTensor], target: Path, copied: Callable[[int], None]) -> None:
    """Copy a weight file byte for byte, reading through ``tensors`` so that their checks run.

    ``copied`` is called with the size of each chunk.
    """
    with target.open("xb") as writing:

        def add(part: GgufTensor) -> None:
            for piece in part.pieces():
                copied(writing.write(piece))

        def add_up_to(end: int) -> None:
            add(GgufTensor("", "", (), path, writing.tell(), end))

        for tensor in sorted(tensors, key=lambda tensor: tensor.start):
            if tensor.file == path and tensor.start >= writing.tell():  # GGUF tensors may overlap.
                add_up_to(tensor.start)
                add(tensor)
        add_up_to(path.stat().st_size)


def require_finished_text(path: Path) -> None:
    """Raise ModelRefused if a config, tokenizer or template file contains a run of zero bytes."""
    with path.open("rb") as file:
        if bytes(_TEXT_HOLE_BYTES) in file.read(JSON_CAP_BYTES):
            raise ModelRefused(unfinished(path.name, "its text"))


def _has_hole_in_header(model: Gguf) -> bool:
    """Return whether a GGUF's metadata strings or token types have a long run of zeros from an incomplete download."""
    texts = (value for value in model.metadata.values() if isinstance(value, str))
    types = model.metadata.get("tokenizer.ggml.token_type")
    is_typed = bytes(map(bool, types)) if isinstance(types, list) else b""
    lacks_types = any(is_typed) and bytes(HOLE_BYTES // _TOKEN_TYPE_BYTES - 1) in is_typed
    return lacks_types or any("\0" * (HOLE_BYTES // 2) in text for text in texts)
