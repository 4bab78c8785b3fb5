"""Tells the holes of an unfinished file from the zeros that real weights have. Pure, and small enough for the daemon.

Real zeros follow the model's structure: a bias, the padding of a vocabulary or a norm, a pruned expert, an added layer's output.
A download knows nothing of that. So two things give a hole away:

* it is *torn*: it begins or ends in the middle of a row, and the rows around it have no such zeros;
* it blanks what no model can do without: its token table, its head, or in one layer both a norm and a matrix
  that is not the layer's output.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import prod
from typing import Final, Protocol

HOLE_BYTES: Final = 4096  # a disk's page; torrents have blocks of 16 kB
_STUB_BYTES: Final = 64  # of a hole that goes on in the next tensor
_PROBE_STEP: Final = 509  # odd, since every other byte of a widened number is zero
_LEAST_CONTEXT_BYTES: Final = 256
_BLOCK_WEIGHTS: Final = 32  # quantised blocks and the widths of models are multiples of it
_MOST_BLOCK_WEIGHTS: Final = 256
_PADDED_TO: Final = 128
_MOST_PADDING: Final = 512
_MARGIN: Final = 4  # a tear is so many times as long as any zeros in the rows around it

WAY_OUT: Final = "If those zeros are real, pull it with --allow-zeros"

_NOT_ZERO: Final = re.compile(rb"[^\0]")
_VITAL: Final = re.compile(r"(token_embd|output|output_norm|lm_head|(.+\.)?embed_tokens|(.+\.)?wte)\.weight")
_NORM: Final = re.compile(r".*(norm|ln_[12f])\.weight")
_EXPERT: Final = re.compile(r"experts?\.|_exps|_shexp")
_OUTPUT: Final = re.compile(r"\.(o_proj|out_proj|down_proj|c_proj|wo|w2|attn_output|ffn_down|ssm_out)\.")
_POSITIONS: Final = re.compile(r"pos(itions?)?[_.]")  # half a row of such a table is the sine of 0
_LAYER: Final = re.compile(r".*?\.[0-9]+\.")


class NamedTensor(Protocol):
    """A tensor of a GGUF or of a checkpoint."""

    @property
    def name(self) -> str: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    @property
    def size_bytes(self) -> int: ...


class HoleSearch:
    """Looks for holes in a model's tensors while they are read for another purpose. Each tensor may have a thread of its own.

    ``found`` names the tensors that gave one away.
    """

    def __init__(self) -> None:
        self.found: list[str] = []
        self._blank_bytes: dict[str, int] = {}  # from each tensor's beginning
        self._layers_with_blank_norm: set[str] = set()
        self._layers_with_blank_matrix: set[str] = set()

    def see(self, tensor: NamedTensor, at: int, piece: bytes | memoryview) -> None:
        """Take a tensor's next bytes, which begin at its byte ``at``."""
        if not _may_have_zeros(piece):
            return
        data = bytes(piece)
        if data != bytes(len(data)):
            is_hole = _is_torn(tensor, at, data)
        elif at == 0 or self._blank_bytes.get(tensor.name) == at:
            self._blank_bytes[tensor.name] = at + len(data)
            is_hole = at + len(data) == tensor.size_bytes and self._is_one_blank_too_many(tensor)
        else:
            is_hole = False
        if is_hole:
            self.found.append(tensor.name)

    def _is_one_blank_too_many(self, tensor: NamedTensor) -> bool:
        """Note a tensor that is all zeros, and return whether no model can have that."""
        layer = _LAYER.match(tensor.name)
        if layer is None:
            return _VITAL.fullmatch(tensor.name) is not None
        if _NORM.fullmatch(tensor.name):
            self._layers_with_blank_norm.add(layer[0])
        elif len(tensor.shape) > 1 and not (_EXPERT.search(tensor.name) or _OUTPUT.search(tensor.name)):
            self._layers_with_blank_matrix.add(layer[0])
        return layer[0] in self._layers_with_blank_norm & self._layers_with_blank_matrix


def unfinished(file: str, place: str) -> str:
    """Return the message that refuses a file with a hole in ``place``."""
    return f"{file} is unfinished: part of {place} is still zeros. Let its download end, or get it again"


def unfinished_tensor(file: str, tensor: str) -> str:
    """Return the message that refuses a file with a hole in a tensor. Such zeros may be real after all."""
    return f"{unfinished(file, f'tensor {tensor!r}')}. {WAY_OUT}"


def _may_have_zeros(piece: bytes | memoryview) -> bool:
    """A test that looks at few bytes, and that nearly all pieces of real weights fail."""
    ends = bytes(piece[:_STUB_BYTES]), bytes(piece[-_STUB_BYTES:])
    return not all(map(any, ends)) or bytes(HOLE_BYTES // _PROBE_STEP) in bytes(piece[::_PROBE_STEP])


def _is_torn(tensor: NamedTensor, at: int, data: bytes) -> bool:
    """Whether ``data``, which is not all zeros, has zeros that disregard the tensor's rows."""
    is_last = at + len(data) == tensor.size_bytes
    if len(tensor.shape) < 2:  # many files end in a norm
        ends_blank = is_last and data.endswith(bytes(_STUB_BYTES)) and _NORM.fullmatch(tensor.name) is not None
        return ends_blank and not _is_padding(tensor, len(data) - len(data.rstrip(b"\0")))
    if _POSITIONS.search(tensor.name):
        return False
    row_bytes = tensor.size_bytes // prod(tensor.shape[:-1])
    context_bytes = 2 * (row_bytes + _LEAST_CONTEXT_BYTES)
    for start, end in _zero_runs(data, is_first=at == 0, is_last=is_last):
        into_row_before = -(at + start) % row_bytes if start else 0
        into_row_after = (at + end) % row_bytes if end < len(data) else 0
        tears = (min(into_row, end - start) for into_row in (into_row_before, into_row_after))
        tear_bytes = max((tear for tear in tears if not _is_few_blocks(tear, row_bytes, tensor.shape[-1])), default=0)
        context = data[max(start - context_bytes, 0) : start] + data[end : end + context_bytes]
        is_telling = len(context) >= context_bytes // 2 and tear_bytes >= 2 * _MARGIN
        if is_telling and bytes(tear_bytes // _MARGIN) not in context:
            return True
    return False


def _is_padding(norm: NamedTensor, zero_bytes: int) -> bool:
    """Whether the zeros at the end of a norm round a usual width up."""
    width = prod(norm.shape)
    zeros = zero_bytes * width // norm.size_bytes
    return width % _PADDED_TO == 0 and zeros % _BLOCK_WEIGHTS == 0 and zeros < min(_MOST_PADDING, width // 2)


def _is_few_blocks(zero_bytes: int, row_bytes: int, columns: int) -> bool:
    """Whether zeros at the edge of a quantised row are just a few whole blocks of it, as dead weights give."""
    is_quantised = row_bytes % columns != 0
    weights, rest = divmod(zero_bytes * columns, row_bytes)
    return is_quantised and not rest and weights % _BLOCK_WEIGHTS == 0 and weights <= _MOST_BLOCK_WEIGHTS


def _zero_runs(data: bytes, *, is_first: bool, is_last: bool) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each run of zeros that may be a hole, or the part of one that lies in this tensor."""
    if is_first and data.startswith(bytes(_STUB_BYTES)):
        yield 0, _end_of_zeros(data, 0)
    if is_last and data.endswith(bytes(_STUB_BYTES)):
        yield len(data.rstrip(b"\0")), len(data)
    end = 0
    while (start := data.find(bytes(HOLE_BYTES), end)) >= 0:
        end = _end_of_zeros(data, start)
        yield start, end


def _end_of_zeros(data: bytes, start: int) -> int:
    while data.startswith(bytes(HOLE_BYTES), start):
        start += HOLE_BYTES
    other = _NOT_ZERO.search(data, start)
    return other.start() if other else len(data)
